//! Histories that are written by hand, in which a pool could lose working addresses. The promises
//! forbid each needless loss, so these tests add what has to be there in the end. All times are virtual.

use std::time::Duration;

use crawl_api::proxy::DeletionPolicy;

use super::cloud::StopCause;
use super::history::{CheckFault, Edit, Event, History, Pick};
use super::{HistoryResult, run_without_breach};

/// Runs a history, and asserts that exactly its first `count` machines serve at its end.
fn assert_first_machines_stay(history: &History, count: usize) -> HistoryResult {
    let outcome = run_without_breach(history);
    let serving = outcome.machines.iter().enumerate();
    let serving = serving
        .filter(|(_, it)| it.serves(outcome.end))
        .map(|(index, _)| index);
    assert!(serving.eq(0..count), "{}", outcome.story);
    outcome
}

/// Runs a history in which no machine may be deleted, and none may be bought after the first `count`.
fn assert_nothing_is_replaced(history: &History, count: usize) {
    let outcome = assert_first_machines_stay(history, count);
    assert_eq!(outcome.machines.len(), count, "{}", outcome.story);
}

#[test]
fn a_pool_keeps_its_first_addresses_after_a_peak() {
    let events = [
        (3, Event::Edit(Edit::Scale(4))),
        (3, Event::Edit(Edit::Scale(2))),
    ];
    // The cloud of zone c bills by the second.
    assert_first_machines_stay(&History::of_plain_pool(2, &["c"], &events), 2);
}

#[test]
#[ignore = "group: slow"]
fn a_pool_keeps_its_first_addresses_whatever_their_paid_time() {
    for minutes in [3, 45, 58] {
        let events = [
            (minutes, Event::Edit(Edit::Scale(4))),
            (5, Event::Edit(Edit::Scale(1))),
            (0, Event::Edit(Edit::Scale(2))),
        ];
        assert_first_machines_stay(&History::of_plain_pool(2, &["a"], &events), 2);
    }
}

#[test]
fn harmless_edits_replace_no_machine() {
    let events = [
        (2, Event::Edit(Edit::SwapNetworks)),
        (1, Event::ReformatCloudInit),
        (1, Event::Edit(Edit::SwapSecret)),
        (1, Event::ReformatCloudInit),
        (1, Event::Edit(Edit::RemoveReplicas)),
    ];
    let mut history = History::of_plain_pool(2, &["a"], &events);
    history.setup.allow_two_networks();
    history.setup.single = Some(DeletionPolicy::Delete);
    assert_nothing_is_replaced(&history, 3);
}

#[test]
#[ignore = "group: slow"]
fn machines_that_a_schedule_stops_for_the_night_stay() {
    let events = [(3, Event::StopAll), (8 * 60, Event::StartAll)];
    assert_nothing_is_replaced(&History::of_plain_pool(5, &["a", "b"], &events), 5);
}

#[test]
#[ignore = "group: slow"]
fn a_drained_machine_stays_while_it_is_down() {
    for cause in [StopCause::Shutdown, StopCause::Breakdown] {
        let events = [
            (3, Event::Maintain(Pick(0), cause)),
            (90, Event::StartAll),
            (0, Event::UndrainAll),
        ];
        assert_nothing_is_replaced(&History::of_plain_pool(3, &["a", "b"], &events), 3);
    }
}

#[test]
#[ignore = "group: slow"]
fn a_check_that_no_machine_can_pass_replaces_none() {
    for fault in [CheckFault::WrongExitIp, CheckFault::DeadUrl] {
        let events = [
            (3, Event::SpoilCheck(Pick(0), fault)),
            (20, Event::Resume),
            (20, Event::RepairChecks),
        ];
        assert_nothing_is_replaced(&History::of_plain_pool(2, &["a", "b"], &events), 2);
    }
}

#[test]
#[ignore = "group: slow"]
fn machines_stay_while_the_operator_has_the_credentials_of_another_account() {
    let events = [(3, Event::SwitchAccount), (40, Event::SwitchAccount)];
    assert_nothing_is_replaced(&History::of_plain_pool(2, &["a"], &events), 2);
}

#[test]
#[ignore = "group: slow"]
fn a_paid_spare_pushes_out_no_machine_that_may_come_back() {
    let outages = [
        (Event::StopAll, 20),
        (Event::Maintain(Pick(0), StopCause::Shutdown), 20),
        (Event::Maintain(Pick(1), StopCause::Breakdown), 20),
        (Event::SpoilCheck(Pick(0), CheckFault::WrongExitIp), 20),
        (Event::SpoilCheck(Pick(1), CheckFault::DeadUrl), 20),
        (Event::Break(Pick(0)), 3),
        (Event::Break(Pick(1)), 3),
    ];
    for (outage, minutes) in outages {
        let events = [
            (3, Event::Edit(Edit::Scale(3))),
            (3, Event::Edit(Edit::Scale(2))),
            (1, outage),
            (minutes, Event::StartAll),
            (0, Event::UndrainAll),
            (0, Event::RepairChecks),
        ];
        assert_first_machines_stay(&History::of_plain_pool(2, &["a"], &events), 2);
    }
}

#[test]
#[ignore = "group: slow"]
fn a_single_machine_that_stays_down_is_replaced() {
    let minutes_until_successor = |outage, is_spot| {
        let mut history = History::of_plain_pool(3, &["a"], &[(3, outage)]);
        if is_spot {
            history.setup.use_spot();
        }
        let outcome = run_without_breach(&history);
        assert_eq!(outcome.machines.len(), 4, "{}", outcome.story);
        let wait = outcome.machines[3]
            .created
            .saturating_sub(Duration::from_mins(3));
        wait.as_secs() / 60
    };
    assert!((0..2).contains(&minutes_until_successor(Event::Preempt(Pick(0)), true)));
    assert!((5..7).contains(&minutes_until_successor(Event::Preempt(Pick(0)), false)));
    assert!((5..8).contains(&minutes_until_successor(Event::Break(Pick(0)), false)));
}
