//! Plays random sequences of grants, renewals, releases, bans, changes of proxies, lost responses and crashes. The
//! store decides their transactions in random order. No sequence may exceed a limit or lose a slot.
//!
//! A target is *paced* while most proxies are in cooldown for it: new leases for it are then spaced out. After the
//! cooldowns, the pool is *half-open*, and stays paced for up to a minute. A lease's *token* is the serial number
//! under which it got its proxy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::NotAccepting;
use proptest::prelude::*;

use super::simulation::{LeaseRow, Simulation, TTL, for_session, for_target};
use crate::allocator::ban_history::BanKind;
use crate::allocator::constraints::{LeaseConstraints, SessionKey};
use crate::allocator::cooldown_api::RefusalReport;
use crate::allocator::cooldowns::ALL_TARGETS;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::proxy_info::{ProxyInfo, exit_id};
use crate::allocator::{Denial, Slot, grants_record, testing};

/// The namespaces of the leases. The proxies are in `fleet`.
const NAMESPACES: [&str; 3] = ["fleet", "crawlers", "others"];
const TARGETS: [Option<&str>; 3] = [None, Some("a.example"), Some("b.example")];

/// One operation. Its numbers choose from the constants above, or from the leases, proxies or transactions that
/// exist.
#[derive(Clone, Debug)]
enum Step {
    Grant {
        target: usize,
        namespace: usize,
        session: Option<usize>,
    },
    Release(usize),
    Renew(usize),
    Advance(u64),
    /// Changes `maxLeases` of a proxy.
    Limit {
        proxy: usize,
        max: usize,
    },
    Accept {
        proxy: usize,
        accepting: bool,
    },
    Flap {
        proxy: usize,
        flapping: bool,
    },
    /// The store decides a pending transaction. Its response is lost unless `reported`.
    Decide {
        at: usize,
        reported: bool,
    },
    /// A holder reports that a site has refused the exit of a proxy.
    Refuse {
        proxy: usize,
        target: usize,
        namespace: usize,
        refusal: BanKind,
    },
    /// A user deletes a cooldown.
    Forgive(usize),
    /// The store decides all pending transactions.
    Settle,
    Crash,
}

fn refusal() -> impl Strategy<Value = BanKind> {
    prop_oneof![3 => Just(BanKind::RateLimited), 1 => Just(BanKind::Banned)]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..TARGETS.len(), 0..NAMESPACES.len(), prop::option::weighted(0.4, 0..3_usize))
            .prop_map(|(target, namespace, session)| Step::Grant { target, namespace, session }),
        4 => any::<usize>().prop_map(Step::Release),
        2 => any::<usize>().prop_map(Step::Renew),
        2 => (1..90_u64).prop_map(Step::Advance),
        1 => (any::<usize>(), 0..4_usize).prop_map(|(proxy, max)| Step::Limit { proxy, max }),
        1 => (any::<usize>(), any::<bool>())
            .prop_map(|(proxy, accepting)| Step::Accept { proxy, accepting }),
        1 => (any::<usize>(), any::<bool>())
            .prop_map(|(proxy, flapping)| Step::Flap { proxy, flapping }),
        6 => (any::<usize>(), prop::bool::weighted(0.9))
            .prop_map(|(at, reported)| Step::Decide { at, reported }),
        2 => (any::<usize>(), 0..TARGETS.len(), 0..NAMESPACES.len(), refusal())
            .prop_map(|(proxy, target, namespace, refusal)| {
                Step::Refuse { proxy, target, namespace, refusal }
            }),
        1 => any::<usize>().prop_map(Step::Forgive),
        2 => Just(Step::Settle),
        1 => Just(Step::Crash),
    ]
}

/// Four proxies with two slots each. The last two share an exit.
fn fleet() -> Vec<ProxyInfo> {
    let mut proxies: Vec<_> = ["a", "b", "c", "d"]
        .map(|name| testing::proxy(name, 2))
        .into();
    for proxy in &mut proxies[2..] {
        proxy.exit_ip = Some("203.0.113.9".into());
    }
    proxies
}

fn observe(simulation: &Simulation, proxy: &mut ProxyInfo, change: impl FnOnce(&mut ProxyInfo)) {
    change(proxy);
    proxy.resource_version += 1;
    simulation.allocator.observe_proxy(proxy.clone());
}

/// Checks that the last grant was within the limits of the stored record.
fn check_limits(simulation: &Simulation, granted_on: &str) {
    let (_, record) = &simulation.records[&grants_record::key(granted_on)];
    assert!(
        record.accepting,
        "granted on a record that refuses: {record:?}"
    );
    let held = simulation
        .leases
        .values()
        .filter(|row| &*row.proxy == granted_on);
    assert!(
        held.count() <= record.max_leases,
        "over the limit: {record:?}"
    );
}

/// Checks that each exit has at most one lease for each target, which is the default limit. The leases of a session count
/// as one.
fn check_targets(simulation: &Simulation, proxies: &[ProxyInfo]) {
    let exit = |uid: &str| {
        let proxy = proxies.iter().find(|proxy| &*proxy.uid == uid).unwrap();
        proxy
            .exit_ip
            .clone()
            .unwrap_or_else(|| Arc::clone(&proxy.uid))
    };
    let mut taken: Vec<_> = simulation
        .leases
        .values()
        .filter_map(|row| {
            let lease = Arc::clone(&row.key.uid);
            let identity = row.session.clone().ok_or(lease);
            Some((exit(&row.proxy), row.target.clone()?, identity))
        })
        .collect();
    taken.sort();
    taken.dedup();
    let all = taken.len();
    taken.dedup_by_key(|(exit, target, _)| (Arc::clone(exit), Arc::clone(target)));
    assert_eq!(
        taken.len(),
        all,
        "two leases for one target behind one exit: {:?}",
        simulation.leases
    );
}

/// Time between two leases for a target; `None` unless more than half of the proxies are in cooldown for it, for everybody.
fn pace(simulation: &Simulation, proxies: &[ProxyInfo], target: &str) -> Option<Duration> {
    let is_in_cooldown = |proxy: &&ProxyInfo| {
        let exit = exit_id(proxy.exit_ip.as_deref(), &proxy.uid);
        simulation.cooldowns.values().any(|cooldown| {
            cooldown.exit == exit
                && [ALL_TARGETS, target].contains(&&*cooldown.target)
                && cooldown.shared
                && cooldown.ends_at > simulation.now()
        })
    };
    let in_cooldown = proxies.iter().filter(is_in_cooldown).count();
    let others = u32::try_from(proxies.len() - in_cooldown).unwrap();
    (in_cooldown * 2 > proxies.len()).then(|| Duration::from_mins(1) / others.max(1))
}

/// Whether a lease is paced shortly after the end of a cooldown. This asks the allocator; `random_operations` checks the exact rule.
fn is_half_open(
    simulation: &Simulation,
    constraints: &LeaseConstraints,
    cooldown_ends: &[Duration],
) -> bool {
    let now = simulation.now();
    // A minute of being half-open, and at most a minute until the next lease.
    let is_recent = |end: &Duration| (*end..*end + Duration::from_mins(2)).contains(&now);
    cooldown_ends.iter().any(is_recent)
        && simulation.allocator.shared().update(|state| {
            state.end_cooldowns(now);
            state
                .proxies()
                .next_paced_grant(&LeaseRequest::of(constraints))
                > Some(now)
        })
}

/// Whether a proxy can be leased when no write is pending. `may_share_exit` tells which leases do not count for the limit
/// of one lease per exit and target.
fn is_free(
    simulation: &Simulation,
    proxies: &[ProxyInfo],
    proxy: &ProxyInfo,
    constraints: &LeaseConstraints,
    may_share_exit: impl Fn(&LeaseRow) -> bool,
) -> bool {
    let target = constraints.target.as_deref();
    let exit = |uid: &str| {
        let proxy = proxies.iter().find(|proxy| &*proxy.uid == uid).unwrap();
        proxy.exit_ip.as_ref().unwrap_or(&proxy.uid)
    };
    let held = simulation.leases.values();
    let taken = held.clone().filter(|row| row.proxy == proxy.uid).count();
    let is_used_for_target = held
        .filter(|row| exit(&row.proxy) == exit(&proxy.uid) && !may_share_exit(row))
        .any(|row| target.is_some() && row.target.as_deref() == target);
    let exit_id = exit_id(proxy.exit_ip.as_deref(), &proxy.uid);
    let is_in_cooldown = simulation.cooldowns.values().any(|cooldown| {
        let owner = &cooldown.key.namespace;
        cooldown.exit == exit_id
            && (&*cooldown.target == ALL_TARGETS || Some(&*cooldown.target) == target)
            && (cooldown.shared || *owner == proxy.namespace || *owner == constraints.namespace)
            && cooldown.ends_at > simulation.now()
    });
    let has_free_slot = proxy.accepting.is_ok() && taken < proxy.max_leases;
    has_free_slot && !is_used_for_target && !is_in_cooldown
}

/// Checks that one of the `free` proxies was chosen, and a flapping one only if all of them are flapping.
fn check_choice(free: &[&ProxyInfo], answer: &Result<Slot, Denial>) {
    match answer {
        Ok(slot) => {
            let chosen = free
                .iter()
                .find(|proxy| proxy.uid == slot.proxy.uid)
                .expect("a free proxy is chosen");
            let steady = free.iter().any(|proxy| !proxy.flapping);
            assert!(!chosen.flapping || !steady, "{chosen:?} of {free:?}");
        },
        Err(denial) => assert!(free.is_empty(), "{denial:?} although {free:?}"),
    }
}

/// Checks that memory has the same leases as the store.
fn check_memory(simulation: &Simulation) {
    let totals = simulation.allocator.totals();
    assert_eq!(
        totals.active_leases,
        simulation.leases.len(),
        "as many as are stored"
    );
    for row in simulation.leases.values() {
        let tracked = simulation
            .allocator
            .lease(&row.key.uid)
            .expect("a stored lease is tracked");
        assert!(tracked.committed);
    }
}

/// Checks that the store has the exit of each session.
fn check_sessions(simulation: &Simulation, exits: &BTreeMap<Arc<SessionKey>, Arc<str>>) {
    let records = simulation.sessions.values();
    let stored: BTreeMap<_, _> = records
        .map(|record| (Arc::clone(&record.session), Arc::clone(&record.exit.exit)))
        .collect();
    assert_eq!(stored, *exits);
}

/// What the test remembers in order to predict the allocator's answers.
#[derive(Default)]
struct Expected {
    /// When the next lease for each paced target may be granted.
    next_paced: BTreeMap<&'static str, Duration>,
    cooldown_ends: Vec<Duration>,
    /// The exit of each session. It never changes, because all exits stay.
    session_exits: BTreeMap<Arc<SessionKey>, Arc<str>>,
}

fn exit_of(proxy: &ProxyInfo) -> Arc<str> {
    exit_id(proxy.exit_ip.as_deref(), &proxy.uid)
}

/// Asks for a lease, and checks the answer. Which proxies are free is predictable only while no write is pending.
fn check_grant(
    simulation: &mut Simulation,
    proxies: &[ProxyInfo],
    expected: &mut Expected,
    constraints: &LeaseConstraints,
    target: Option<&'static str>,
) {
    let session = constraints.session_key();
    let is_predictable = simulation.pending.is_empty();
    let paced = target.and_then(|target| Some((target, pace(simulation, proxies, target)?)));
    let next_grant = paced.and_then(|(target, _)| expected.next_paced.get(target));
    let is_too_early = next_grant.is_some_and(|next| *next > simulation.now())
        || is_half_open(simulation, constraints, &expected.cooldown_ends);
    let free: Vec<_> = proxies
        .iter()
        .filter(|_| !is_too_early)
        .filter(|proxy| is_free(simulation, proxies, proxy, constraints, |_| false))
        .collect();
    // A session must get its own exit if that is free, apart from the session's other leases.
    let is_of_session = |row: &LeaseRow| row.session == session;
    let is_free_for_session = |exit: &Arc<str>| {
        let mut with_exit = proxies.iter().filter(|proxy| exit_of(proxy) == *exit);
        with_exit.any(|proxy| is_free(simulation, proxies, proxy, constraints, is_of_session))
    };
    let required_exit = session
        .as_ref()
        .and_then(|session| expected.session_exits.get(session))
        .cloned()
        .filter(|exit| !is_too_early && is_free_for_session(exit));

    let answer = simulation.start_grant(constraints);

    if let (Some((target, pace)), Some(Ok(_))) = (paced, &answer) {
        expected.next_paced.insert(target, simulation.now() + pace);
    }
    match answer.as_ref().filter(|_| is_predictable) {
        Some(Ok(slot)) if session.is_some() => {
            let exit = exit_of(&slot.proxy);
            assert!(
                required_exit.is_none_or(|required| required == exit),
                "{slot:?}"
            );
        },
        Some(answer) => check_choice(&free, answer),
        None => {},
    }
    if let (Some(session), Some(Ok(slot))) = (session, &answer) {
        let exit = exit_of(&slot.proxy);
        expected.session_exits.entry(session).or_insert(exit);
    }
    if let Some(Err(denial)) = answer {
        assert_eq!(denial.counts.values().sum::<usize>(), denial.candidates);
        assert_eq!(denial.candidates, proxies.len());
        assert!(denial.retry_seconds(simulation.now()) >= 1);
    }
}

fn run(steps: Vec<Step>) {
    let mut simulation = Simulation::new();
    let mut proxies = fleet();
    let mut expected = Expected::default();
    for proxy in &proxies {
        simulation.allocator.observe_proxy(proxy.clone());
    }
    for step in steps {
        let count = proxies.len();
        match step {
            Step::Grant {
                target,
                namespace,
                session,
            } => {
                let constraints = LeaseConstraints {
                    namespace: NAMESPACES[namespace].into(),
                    ..match session {
                        Some(session) => for_session(TARGETS[target], &session.to_string()),
                        None => for_target(TARGETS[target]),
                    }
                };
                check_grant(
                    &mut simulation,
                    &proxies,
                    &mut expected,
                    &constraints,
                    TARGETS[target],
                );
            },
            Step::Release(at) => {
                let uid = simulation
                    .leases
                    .keys()
                    .nth(at % simulation.leases.len().max(1))
                    .cloned();
                if let Some(uid) = uid {
                    simulation.start_release(&uid);
                }
            },
            Step::Renew(at) => {
                let at = at % simulation.leases.len().max(1);
                let now = simulation.now();
                if let Some(row) = simulation.leases.values_mut().nth(at) {
                    row.renewals += 1;
                    let renewed = jiff::Timestamp::from_second(row.renewals).unwrap();
                    simulation
                        .allocator
                        .confirm_renewal(&row.key.uid, renewed, now + TTL);
                }
            },
            Step::Advance(seconds) => {
                simulation.clock.advance(Duration::from_secs(seconds));
                simulation.expire();
            },
            Step::Limit { proxy, max } => {
                let proxy = &mut proxies[proxy % count];
                observe(&simulation, proxy, |proxy| {
                    proxy.max_leases = max;
                    proxy.accepting = if max == 0 {
                        Err(NotAccepting::Unleasable)
                    } else {
                        Ok(())
                    };
                });
                simulation.start_write_limits(&proxy.uid.clone());
            },
            Step::Accept { proxy, accepting } => {
                let proxy = &mut proxies[proxy % count];
                let accepting = if accepting && proxy.max_leases > 0 {
                    Ok(())
                } else {
                    Err(NotAccepting::Draining)
                };
                observe(&simulation, proxy, |proxy| proxy.accepting = accepting);
                simulation.start_write_limits(&proxy.uid.clone());
            },
            Step::Flap { proxy, flapping } => {
                let proxy = &mut proxies[proxy % count];
                observe(&simulation, proxy, |proxy| proxy.flapping = flapping);
            },
            Step::Decide { at, reported } => {
                if !simulation.pending.is_empty() {
                    let at = at % simulation.pending.len();
                    let granted_on = simulation.pending[at].granted_on();
                    let committed = simulation.decide(at, reported);
                    if let Some(proxy_uid) = granted_on.filter(|_| committed) {
                        check_limits(&simulation, &proxy_uid);
                    }
                    simulation.resync();
                }
            },
            Step::Refuse {
                proxy,
                target,
                namespace,
                refusal,
            } => {
                let proxy = &proxies[proxy % count];
                let cooldown = simulation.report(&RefusalReport {
                    refusal,
                    exit: exit_id(proxy.exit_ip.as_deref(), &proxy.uid),
                    target: TARGETS[target].unwrap_or(ALL_TARGETS).into(),
                    proxy_namespace: Arc::clone(&proxy.namespace),
                    lease_namespace: NAMESPACES[namespace].into(),
                    used_until: simulation.now(),
                    retry_after: Duration::ZERO,
                    banned_proxy: None,
                });
                expected
                    .cooldown_ends
                    .extend(cooldown.map(|cooldown| cooldown.ends_at));
            },
            Step::Forgive(at) => {
                let at = at % simulation.cooldowns.len().max(1);
                if let Some(key) = simulation.cooldowns.keys().nth(at).cloned() {
                    simulation.cooldowns.remove(&key);
                    simulation.allocator.remove_cooldown(&key);
                }
            },
            Step::Settle => {
                simulation.delete_ended_cooldowns();
                simulation.settle();
                simulation.write_sessions();
                check_memory(&simulation);
                check_sessions(&simulation, &expected.session_exits);
            },
            Step::Crash => {
                expected.next_paced.clear();
                simulation.crash(&proxies);
                let sessions = simulation.sessions.values();
                expected.session_exits = sessions
                    .map(|record| (Arc::clone(&record.session), Arc::clone(&record.exit.exit)))
                    .collect();
                check_memory(&simulation);
            },
        }
        check_logins(&simulation);
        check_targets(&simulation, &proxies);
    }
    simulation.settle();
    check_memory(&simulation);
    for proxy in &proxies {
        let on_proxy = simulation
            .leases
            .values()
            .filter(|row| row.proxy == proxy.uid);
        let mut stored: Vec<_> = on_proxy.map(|row| row.token).collect();
        stored.sort_unstable();
        let bindings = simulation.allocator.bindings(&proxy.uid);
        assert_eq!(bindings.unwrap_or_default().live_tokens, stored);
    }
    check_retry_time(&mut simulation);
}

/// Checks that a client gets a proxy when it retries after the time in the denial.
fn check_retry_time(simulation: &mut Simulation) {
    let Some(Err(denial)) = simulation.start_grant(&for_target(Some("a.example"))) else {
        return;
    };
    if denial.free_at.is_none() {
        return;
    }
    // `expected_at` is only a guess that others will release their leases early, so it is left out.
    let certain = Denial {
        expected_at: None,
        ..denial.clone()
    };
    let wait = certain.retry_seconds(simulation.now());
    simulation
        .clock
        .advance(Duration::from_secs(u64::from(wait)));
    simulation.expire();
    let answer = simulation.start_grant(&for_target(Some("a.example")));
    assert!(
        matches!(answer, Some(Ok(_))),
        "waited {wait} s for {denial:?}, got {answer:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "group: slow"]
    fn no_sequence_exceeds_a_limit_or_loses_a_slot(steps in prop::collection::vec(step(), 1..60)) {
        run(steps);
    }
}

/// Checks that the list of valid tokens for each proxy's machine admits every stored lease, whatever writes are
/// pending or have failed.
fn check_logins(simulation: &Simulation) {
    for row in simulation.leases.values() {
        let bindings = simulation.allocator.bindings(&row.proxy).unwrap();
        assert!(
            bindings.admits(row.token),
            "{bindings:?} lacks {}",
            row.token
        );
    }
}
