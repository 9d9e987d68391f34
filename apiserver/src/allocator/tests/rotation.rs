//! Tests leases that rotate through a pool.
//!
//! A *crawl* is the set of leases that one process has for one site. Its holder regularly *offers* the exit of each
//! lease back. The lease then keeps it, exchanges it for another one, or *gives way*: it ends, so that a waiting
//! lease gets the exit. The leases that a crawl has beyond its need are *extra*.
//!
//! `private_pool(&[5; 3])` is a pool of three proxies with five slots each, whose uids are `uid-0` to `uid-2`. Whatever
//! its slots, an exit has room for only one lease for the shop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::RequestCounts;
use crawl_api::pace::PaceReport;
use crawl_api::pool::LeasePolicy;
use crawl_api::proxy::NotAccepting;
use crawl_api::rotation::RotationRequest;
use futures::FutureExt;

use super::fair_shares::{private_pool, shared_pool, take_all, wait};
use super::simulation::{Simulation, for_session, for_target};
use crate::allocator::Move;
use crate::allocator::constraints::{CrawlKey, LeaseConstraints};
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::proxy_info::{Lifecycle, ProxyInfo};
use crate::allocator::sites::Refusal;
use crate::allocator::testing::{pool, proxy};

const SHOP: Option<&str> = Some("shop.example");

/// Why a holder offers its exit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Offer {
    /// It wants the next exit.
    Always,
    /// It would keep its exit, unless that is needed elsewhere.
    OnlyIfNeeded,
}

/// The constraints of a crawl at the shop, which needs 16 leases.
pub(super) fn crawl(namespace: &str, id: &str) -> LeaseConstraints {
    let key = CrawlKey {
        namespace: namespace.into(),
        id: id.into(),
        needed_leases: 16,
        keeps_pace: false,
    };
    LeaseConstraints {
        namespace: namespace.into(),
        crawl: Some(Arc::new(key)),
        ..for_target(SHOP)
    }
}

/// Grants and stores a lease, and returns its uid.
pub(super) fn take(simulation: &mut Simulation, constraints: &LeaseConstraints) -> Arc<str> {
    simulation.expect_grant(constraints);
    simulation.settle();
    format!("lease-{}", simulation.lease_count).into()
}

/// Offers the exit of a lease. The transaction is pending afterwards, if there is one.
fn start_rotation(simulation: &mut Simulation, uid: &Arc<str>, offer: Offer) {
    let row = simulation.leases[uid].clone();
    let constraints = crawl(&row.key.namespace, &row.crawl.unwrap().id);
    let request = RotationRequest {
        only_if_needed: offer == Offer::OnlyIfNeeded,
        ..RotationRequest::default()
    };
    simulation.clock.advance(Duration::from_millis(20));
    let is_dry_run = false;
    let rotating = simulation.allocator.rotate(
        uid,
        &constraints,
        request,
        RequestCounts::default(),
        is_dry_run,
    );
    match rotating.now_or_never().unwrap().unwrap() {
        Move::Exchange(exchange) => {
            let (slot, extras) = *exchange.unwrap();
            simulation.add_pending_grant(row.key, &slot, extras);
        },
        Move::GiveWay => simulation.start_release(uid),
        Move::Stay(_) => {},
    }
}

/// Offers the exit of a lease, and stores all that follows. Returns the proxy that the lease has afterwards, or
/// `None` if it has ended.
pub(super) fn rotate(simulation: &mut Simulation, uid: &Arc<str>, offer: Offer) -> Option<String> {
    start_rotation(simulation, uid, offer);
    simulation.settle();
    simulation.start_bindings();
    simulation.settle();
    simulation.leases.get(uid).map(|row| row.proxy.to_string())
}

/// Lets crawlers compete for the exits of a pool, and returns the percentage of the exits that each has held on average.
///
/// The first crawler takes all exits at the start. Then each crawler always has one waiting lease, and all leases of
/// crawls offer their exits in each of 100 rounds.
fn compete(simulation: &mut Simulation, crawlers: &[LeaseConstraints]) -> Vec<usize> {
    const ROUNDS: usize = 100;
    let exits = take_all(simulation, &crawlers[0]);
    let mut waiting: Vec<_> = crawlers.iter().map(|it| wait(simulation, it)).collect();
    // For each crawler, the sum of its leases in all rounds.
    let mut held = vec![0; crawlers.len()];
    for _ in 0..ROUNDS {
        for (uid, row) in simulation.leases.clone() {
            let owner = crawlers.iter().position(|it| it.crawl == row.crawl);
            held[owner.unwrap()] += 1;
            if row.crawl.is_some() {
                rotate(simulation, &uid, Offer::OnlyIfNeeded);
            }
            // A crawler whose waiting lease has got an exit asks for another one.
            for (waiting_uid, crawler) in waiting.iter_mut().zip(crawlers) {
                if simulation.leases.contains_key(waiting_uid) {
                    *waiting_uid = wait(simulation, crawler);
                }
            }
        }
    }
    held.into_iter()
        .map(|leases: usize| 100 * leases / (ROUNDS * exits))
        .collect()
}

#[test]
fn a_crawl_uses_all_exits_equally_whatever_their_latency_and_their_other_sites() {
    // The larger pool takes another path, because it keeps a sorted list of its proxies for the crawl.
    for exits in [100, 300] {
        check_equal_use(exits);
    }
}

/// Rotates 16 leases three times as often as there are exits, and checks that each exit is visited three times.
fn check_equal_use(exits: u32) {
    let mut simulation = private_pool(&[]);
    for number in 0..exits {
        let latency_bucket = 16 << (number % 5);
        simulation.allocator.observe_proxy(ProxyInfo {
            latency_bucket,
            ..proxy(&number.to_string(), 5)
        });
    }
    for _ in 0..30 {
        take(&mut simulation, &for_target(Some("other.example")));
    }
    let leases: Vec<_> = (0..16)
        .map(|_| take(&mut simulation, &crawl("crawlers", "a")))
        .collect();
    let mut visits = BTreeMap::new();
    for uid in leases
        .iter()
        .cycle()
        .take(3 * usize::try_from(exits).unwrap())
    {
        let proxy = rotate(&mut simulation, uid, Offer::Always);
        *visits.entry(proxy).or_insert(0) += 1;
    }
    assert_eq!(
        visits.into_values().collect::<Vec<_>>(),
        vec![3; usize::try_from(exits).unwrap()]
    );
}

/// The session has used `uid-0`, so the crawl rotates through the other two. With the policy `Pack`, it stops
/// rotating.
#[test]
fn a_crawl_keeps_its_exit_in_a_packed_pool_and_leaves_that_of_a_session_alone() {
    let mut simulation = private_pool(&[5; 3]);
    let session = take(&mut simulation, &for_session(SHOP, "account"));
    simulation.start_release(&session);
    let uid = take(&mut simulation, &crawl("crawlers", "a"));
    let visited = |simulation: &mut Simulation| -> BTreeSet<_> {
        (0..6)
            .filter_map(|_| rotate(simulation, &uid, Offer::Always))
            .collect()
    };
    assert_eq!(
        visited(&mut simulation),
        ["uid-1", "uid-2"].map(String::from).into()
    );
    let packed = PoolInfo {
        lease_policy: LeasePolicy::Pack,
        ..PoolInfo::DEFAULT
    };
    simulation.allocator.observe_pool(&pool(), Some(packed));
    assert_eq!(visited(&mut simulation).len(), 1);
}

/// The lease stays while its surplus proxy is the only one, and moves when proxy 1 appears. Proxy 2 causes no further
/// move, because proxy 1 is not surplus.
#[test]
fn a_lease_leaves_a_surplus_proxy_as_soon_as_another_has_room() {
    let mut simulation = private_pool(&[5]);
    let uid = take(&mut simulation, &crawl("crawlers", "a"));
    simulation.allocator.observe_proxy(ProxyInfo {
        accepting: Err(NotAccepting::Surplus),
        lifecycle: Lifecycle::Surplus,
        resource_version: 2,
        ..proxy("0", 5)
    });
    assert_eq!(
        rotate(&mut simulation, &uid, Offer::OnlyIfNeeded).unwrap(),
        "uid-0"
    );
    for name in ["1", "2"] {
        simulation.allocator.observe_proxy(proxy(name, 5));
        assert_eq!(
            rotate(&mut simulation, &uid, Offer::OnlyIfNeeded).unwrap(),
            "uid-1"
        );
    }
}

#[test]
fn crawlers_get_equal_shares_of_four_exits() {
    for number in [1, 2, 3, 8] {
        let crawlers: Vec<_> = (0..number)
            .map(|id| crawl("crawlers", &id.to_string()))
            .collect();
        let shares = compete(&mut private_pool(&[5; 4]), &crawlers);
        // Each has at least 90 % of an equal part.
        assert!(
            shares.iter().all(|share| share * number >= 90),
            "{shares:?}"
        );
    }
}

#[test]
fn a_namespace_keeps_half_of_the_exits_against_many_crawlers_of_another() {
    let mut crawlers: Vec<_> = (0..7).map(|id| crawl("others", &id.to_string())).collect();
    crawlers.push(crawl("crawlers", "alone"));
    let shares = compete(&mut shared_pool(&[5; 4]), &crawlers);
    let share_of_lone_crawler = shares[7];
    assert!(share_of_lone_crawler >= 48, "{shares:?}");
    // The seven crawlers of the other namespace share the other half, which is 7 % for each.
    assert!(shares.iter().all(|share| *share >= 6), "{shares:?}");
}

#[test]
fn leases_that_never_rotate_get_at_most_half_of_the_exits_from_a_crawl() {
    let crawlers = [crawl("crawlers", "a"), for_target(SHOP)];
    // The crawl gives up two of four exits, but not its only one. The other crawler begins with none, so its
    // average stays just below half.
    assert_eq!(compete(&mut private_pool(&[5; 4]), &crawlers), [50, 49]);
    assert_eq!(compete(&mut private_pool(&[5]), &crawlers), [100, 0]);
}

#[test]
fn extra_leases_leave_an_eighth_of_a_quota_to_others() {
    let mut simulation = private_pool(&[5; 40]);
    let quota = ("crawlers".into(), "quota".into());
    simulation
        .allocator
        .shared()
        .update(|state| state.observe_quota(quota, Some(24)));
    let constraints = crawl("crawlers", "a");
    let uid = take(&mut simulation, &constraints);
    while simulation.allocator.free_exits(&uid, &constraints) > 0 {
        take(&mut simulation, &constraints);
    }
    // The crawl leaves 3 of the 24 leases. Once another lease has taken one of these, the crawl gives one up.
    assert_eq!(simulation.leases.len(), 21);
    assert!(rotate(&mut simulation, &uid, Offer::OnlyIfNeeded).is_some());
    take(&mut simulation, &for_target(None));
    assert_eq!(rotate(&mut simulation, &uid, Offer::OnlyIfNeeded), None);
}

/// The lease tries to move from `uid-0` to `uid-1`, and the allocator never hears the outcome. After it has read the
/// store again, the other proxy must be free for one lease, and so must that of the lease after its release.
#[test]
fn an_exchange_whose_write_fails_or_gets_no_answer_leaves_the_lease_on_exactly_one_proxy() {
    for is_committed in [false, true] {
        let mut simulation = private_pool(&[1, 1]);
        let uid = take(&mut simulation, &crawl("crawlers", "a"));
        start_rotation(&mut simulation, &uid, Offer::Always);
        if is_committed {
            simulation.finish_oldest_write_without_response();
        }
        simulation.pending.clear();
        simulation.settle();
        let has_moved = &*simulation.leases[&uid].proxy == "uid-1";
        assert_eq!(has_moved, is_committed);
        assert_eq!(take_all(&mut simulation, &for_target(SHOP)), 1);
        let used: BTreeSet<_> = simulation.leases.values().map(|row| &row.proxy).collect();
        assert_eq!(used.len(), 2);
        simulation.start_release(&uid);
        simulation.settle();
        assert_eq!(take_all(&mut simulation, &for_target(SHOP)), 1);
    }
}

/// A return to the refused exit could prove a ban. That is worth a request only if the pool replaces banned proxies
/// and the crawl belongs to its owner. Otherwise the later crawls take the other exit.
#[test]
fn short_crawls_return_to_a_refused_exit_only_if_its_pool_would_replace_it() {
    // Three crawls run one after the other, and the first is refused. The pool is in the namespace `fleet`.
    for (replaces_banned, namespace, returns) in [
        (true, "fleet", true),
        (true, "crawlers", false),
        (false, "fleet", false),
    ] {
        let mut simulation = private_pool(&[1, 1]);
        let info = PoolInfo {
            replaces_banned,
            ..PoolInfo::DEFAULT
        };
        simulation.allocator.observe_pool(&pool(), Some(info));
        let mut exits = Vec::new();
        for refusal in [Some(Refusal::default()), None, None] {
            let uid = take(&mut simulation, &crawl(namespace, "a"));
            exits.push(Arc::clone(&simulation.leases[&uid].proxy));
            let report = PaceReport {
                successes: refusal.is_none().into(),
                ..PaceReport::default()
            };
            simulation.allocator.report_pace(&uid, &report, refusal);
            simulation.start_release(&uid);
            simulation.settle();
            simulation.clock.advance(Duration::from_mins(1));
        }
        assert_eq!(exits[1..].contains(&exits[0]), returns, "{exits:?}");
    }
}
