//! Tests that a bad download of a pool's list of proxies cannot take its working members away.
//!
//! The pool has one member for each line of the list, and here the lines differ only in their port.
//! While the pool does not trust a download, its condition `ListValid` has the reason
//! `ListUnconfirmed`. Otherwise the reason is `ListRead`.
//!
//! A member passes its probes if its line is in `Cluster::working`. `run` lets the pool act on a list
//! until nothing is left to do, and `download` does that with a new download.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{Cluster, list_valid};
use crate::pool::list::kept_members::History;

fn line(port: u8) -> String {
    format!("http://me:secret@h:{port}")
}

/// A pool with the ports 1 to 4. All proxies with a port below 10 work.
fn working_pool() -> Cluster {
    let mut cluster = Cluster {
        working: (1..10).map(line).collect(),
        ..Cluster::default()
    };
    assert_eq!(cluster.download(&[1, 2, 3, 4]), "ListRead");
    cluster
}

impl Cluster {
    /// Downloads a list of these ports, five seconds after the last one. Returns the reason of ListValid.
    fn download(&mut self, ports: &[u8]) -> String {
        let lines: Vec<_> = ports.iter().copied().map(line).collect();
        self.download_text(&lines.join("\n"))
    }

    /// Downloads this text, five seconds after the last list. Returns the reason of `ListValid`.
    fn download_text(&mut self, text: &str) -> String {
        let download = self.download.get_or_insert_default();
        download.ended += Duration::from_secs(5);
        download.passwords_failed = false;
        self.probe();
        let state = self.run(text);
        list_valid(&state).reason
    }

    /// The ports of the members, in ascending order.
    fn ports(&self) -> Vec<u16> {
        let endpoints = self.proxies.values().flat_map(|proxy| &proxy.spec.endpoint);
        let ports: BTreeSet<_> = endpoints.map(|endpoint| endpoint.port).collect();
        ports.into_iter().collect()
    }

    fn working_members(&self) -> usize {
        let members = self.members();
        members
            .keys()
            .filter(|line| self.working.contains(line))
            .count()
    }
}

/// Twenty times, the vendor's list has a single proxy that does not work. Each gets a member that
/// replaces the previous wrong one, and the four working members stay throughout.
#[test]
fn errors_remove_nothing_however_long_they_last() {
    let mut cluster = working_pool();
    for port in 10..30 {
        assert_eq!(cluster.download(&[port]), "ListUnconfirmed");
        assert_eq!(cluster.ports(), [1, 2, 3, 4, port.into()]);
    }
    // A member that fails in this time stays too, and so does everything after a restart.
    cluster.working.retain(|working| *working != line(1));
    cluster.download.as_mut().unwrap().history = History::default();
    cluster.download(&[29]);
    cluster.working.push(line(1));
    cluster.download(&[29]);
    // This list works, but it is shorter than the pool, and one download does not confirm that.
    assert_eq!(cluster.download(&[1]), "ListUnconfirmed");
    assert_eq!(cluster.ports(), [1, 2, 3, 4]);
    assert_eq!(cluster.download(&[1, 2, 3, 4]), "ListRead");
    // These are the first four members, and one for each of the twenty wrong lists.
    assert_eq!(cluster.created, 24);
}

#[test]
fn each_successor_that_works_replaces_one_member() {
    let mut cluster = working_pool();
    for _ in 0..5 {
        assert_eq!(cluster.download(&[5, 10, 11, 12]), "ListUnconfirmed");
        assert_eq!(cluster.working_members(), 4);
        // The four lines have members, of which only port 5 works, so three old members stay.
        assert_eq!(cluster.ports().len(), 7);
    }
    assert_eq!(cluster.download(&[5, 6, 7, 8]), "ListRead");
    assert_eq!(cluster.ports(), [5, 6, 7, 8]);
}

/// No member works any more, so the pool has nothing to protect and follows the first new list.
#[test]
fn members_that_fail_make_room_for_new_ones_at_once() {
    let mut cluster = working_pool();
    cluster.working.clear();
    assert_eq!(cluster.download(&[10, 11]), "ListRead");
    assert_eq!(cluster.ports(), [10, 11]);
}

#[test]
fn a_shorter_list_is_followed_after_three_downloads() {
    let mut cluster = working_pool();
    // The complete list in the middle resets the count, so only the last two downloads confirm.
    for ports in [&[1, 2][..], &[1], &[1, 2, 3, 4], &[1, 2], &[1, 2]] {
        cluster.download(ports);
        assert_eq!(cluster.ports(), [1, 2, 3, 4]);
    }
    assert_eq!(cluster.download(&[1, 2]), "ListRead");
    assert_eq!(cluster.ports(), [1, 2]);
}

#[test]
fn a_refused_line_does_not_make_the_list_shorter() {
    let mut cluster = working_pool();
    let list = format!(
        "{}\n{}\n{}\nhttp://h:4:me:secret,US",
        line(1),
        line(2),
        line(3)
    );
    for _ in 0..5 {
        assert_eq!(cluster.download_text(&list), "InvalidLines");
        assert_eq!(cluster.working_members(), 4);
    }
}

/// A shorter list needs three confirmations. Responses that may be cut off count only once a
/// minute, so these are the downloads at the seconds 0, 60 and 120.
#[test]
fn responses_that_may_be_cut_off_confirm_a_list_after_two_minutes() {
    let mut cluster = working_pool();
    cluster.download.as_mut().unwrap().may_be_cut_off = true;
    for _ in (0..120).step_by(5) {
        assert_eq!(cluster.download(&[1, 2]), "ListUnconfirmed");
    }
    assert_eq!(cluster.download(&[1, 2]), "ListRead");
}

#[test]
fn a_new_password_is_used_if_it_works_or_the_old_one_fails() {
    let mut cluster = working_pool();
    let list = (1..5)
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
        .replace("secret", "new");
    let count_new_passwords = |cluster: &Cluster| {
        cluster
            .members()
            .keys()
            .filter(|line| line.contains("new"))
            .count()
    };
    assert_eq!(cluster.download_text(&list), "ListUnconfirmed");
    assert_eq!(count_new_passwords(&cluster), 0);
    cluster.working.push(line(1).replace("secret", "new"));
    cluster.working.retain(|working| *working != line(2));
    assert_eq!(cluster.download_text(&list), "ListUnconfirmed");
    // Port 1 accepts the new password, and port 2 no longer works with the old one.
    assert_eq!(count_new_passwords(&cluster), 2);
    assert_eq!(cluster.created, 4);
}

#[test]
fn the_list_is_downloaded_early_when_half_of_its_members_have_failed() {
    let mut cluster = working_pool();
    let list = (1..5).map(line).collect::<Vec<_>>().join("\n");
    for (port, needs_download) in [(1, false), (2, true)] {
        cluster.working.retain(|working| *working != line(port));
        cluster.probe();
        assert_eq!(
            cluster.run(&list).list.unwrap().needs_download,
            needs_download
        );
    }
    // A list that is half broken all the time is no reason to download it early.
    cluster.download(&[1, 2, 3, 4]);
    assert!(!cluster.run(&list).list.unwrap().needs_download);
}

/// `state` shows the pool before it has tried the wrong passwords, and `run` after they have
/// failed. The condition is the same, so the status does not change with each attempt.
#[test]
fn the_condition_stays_the_same_while_new_passwords_are_tried_again() {
    let mut cluster = working_pool();
    let list = (1..5)
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
        .replace("secret", "wrong");
    let before_the_probes = list_valid(&cluster.state(Ok(&list)));
    assert_eq!(before_the_probes.reason, "ListUnconfirmed");
    assert_eq!(list_valid(&cluster.run(&list)), before_the_probes);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

    /// Two downloads, whatever they are, cost no working member. A list that stays is followed in the end.
    #[test]
    fn the_pool_survives_any_two_lists_and_follows_one_that_stays(
        bad in prop::collection::vec(prop::collection::vec(1..20_u8, 1..8), 2),
        last in prop::collection::btree_set(1..10_u8, 1..8),
    ) {
        let mut cluster = working_pool();
        for ports in bad {
            cluster.download(&ports);
            prop_assert!(cluster.working_members() >= 4);
        }
        let last: Vec<_> = last.into_iter().collect();
        for _ in 0..6 {
            cluster.download(&last);
        }
        prop_assert_eq!(cluster.ports(), last.into_iter().map(u16::from).collect::<Vec<_>>());
    }
}
