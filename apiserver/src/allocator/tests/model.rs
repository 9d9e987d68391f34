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

fn exit_of(proxy: &ProxyInfo) -> Arc<str> {
    exit_id(proxy.exit_ip.as_deref(), &proxy.uid)
}

/// The exit of the proxy that a lease has.
fn exit_of_lease(row: &LeaseRow, proxies: &[ProxyInfo]) -> Arc<str> {
    exit_of(proxies.iter().find(|proxy| proxy.uid == row.proxy).unwrap())
}

/// Changes a proxy, and shows it to the allocator.
fn change_proxy(
    simulation: &Simulation,
    proxy: &mut ProxyInfo,
    change: impl FnOnce(&mut ProxyInfo),
) {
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
    let leases: Vec<_> = simulation.leases.values().collect();
    for (index, one) in leases.iter().enumerate() {
        for other in &leases[..index] {
            let has_same_target = one.target.is_some() && one.target == other.target;
            let has_same_session = one.session.is_some() && one.session == other.session;
            if has_same_target && !has_same_session {
                assert_ne!(
                    exit_of_lease(one, proxies),
                    exit_of_lease(other, proxies),
                    "two leases for one target behind one exit: {leases:?}"
                );
            }
        }
    }
}

/// Time between two leases for a target; `None` unless more than half of the proxies are in cooldown for it, for everybody.
fn pace(simulation: &Simulation, proxies: &[ProxyInfo], target: &str) -> Option<Duration> {
    let is_in_cooldown = |proxy: &&ProxyInfo| {
        let exit = exit_of(proxy);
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
    if !cooldown_ends.iter().any(is_recent) {
        return false;
    }
    next_paced_grant(simulation, constraints).is_some_and(|next| next > now)
}

/// When the allocator would grant the next lease for this target, if it is paced.
fn next_paced_grant(simulation: &Simulation, constraints: &LeaseConstraints) -> Option<Duration> {
    simulation.allocator.shared().update(|state| {
        state.end_cooldowns(simulation.now());
        state
            .proxies()
            .next_paced_grant(&LeaseRequest::of(constraints))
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
    let exit = exit_of(proxy);
    let leases = || simulation.leases.values();
    let taken = leases().filter(|row| row.proxy == proxy.uid).count();
    let is_used_for_target = target.is_some()
        && leases()
            .filter(|row| row.target.as_deref() == target && !may_share_exit(row))
            .any(|row| exit_of_lease(row, proxies) == exit);
    let is_in_cooldown = simulation.cooldowns.values().any(|cooldown| {
        let owner = &cooldown.key.namespace;
        cooldown.exit == exit
            && (&*cooldown.target == ALL_TARGETS || Some(&*cooldown.target) == target)
            && (cooldown.shared || *owner == proxy.namespace || *owner == constraints.namespace)
            && cooldown.ends_at > simulation.now()
    });
    let has_free_slot = proxy.accepting.is_ok() && taken < proxy.max_leases;
    has_free_slot && !is_used_for_target && !is_in_cooldown
}

/// Checks that one of the `free` proxies was chosen, and a flapping one only if all of them are flapping.
fn check_choice(free: &[ProxyInfo], answer: &Result<Slot, Denial>) {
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

/// The exit that the store has for each session.
fn stored_session_exits(simulation: &Simulation) -> BTreeMap<Arc<SessionKey>, Arc<str>> {
    simulation
        .sessions
        .values()
        .map(|record| (Arc::clone(&record.session), Arc::clone(&record.exit.exit)))
        .collect()
}

/// Checks that the allocator lists exactly the tokens of the stored leases of a proxy.
fn check_tokens(simulation: &Simulation, proxy: &ProxyInfo) {
    let on_proxy = simulation
        .leases
        .values()
        .filter(|row| row.proxy == proxy.uid);
    let mut stored: Vec<_> = on_proxy.map(|row| row.token).collect();
    stored.sort_unstable();
    let bindings = simulation.allocator.bindings(&proxy.uid);
    assert_eq!(bindings.unwrap_or_default().live_tokens, stored);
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

/// One sequence of steps: the allocator, and what the test remembers in order to predict its answers.
struct Run {
    simulation: Simulation,
    proxies: Vec<ProxyInfo>,
    /// When the next lease for each paced target may be granted.
    next_paced: BTreeMap<Arc<str>, Duration>,
    cooldown_ends: Vec<Duration>,
    /// The exit of each session. It never changes, because all exits stay.
    session_exits: BTreeMap<Arc<SessionKey>, Arc<str>>,
}

/// What a create may get.
#[derive(Default)]
struct Prediction {
    /// The proxies that are free for a lease without a session.
    free: Vec<ProxyInfo>,
    /// The exit of the lease's session, if the lease must get it.
    required_exit: Option<Arc<str>>,
}

/// Creates of leases.
impl Run {
    /// The time between two leases for this target, if it is paced.
    fn pace_of(&self, constraints: &LeaseConstraints) -> Option<Duration> {
        let target = constraints.target.as_deref()?;
        pace(&self.simulation, &self.proxies, target)
    }

    /// Whether a lease must wait because its target is paced.
    fn is_too_early(&self, constraints: &LeaseConstraints) -> bool {
        if let Some(target) = &constraints.target
            && self.pace_of(constraints).is_some()
            && let Some(next_grant) = self.next_paced.get(target)
            && *next_grant > self.simulation.now()
        {
            return true;
        }
        is_half_open(&self.simulation, constraints, &self.cooldown_ends)
    }

    /// The exit of a lease's session, if nothing but the session's other leases is in the way.
    fn free_session_exit(&self, constraints: &LeaseConstraints) -> Option<Arc<str>> {
        let session = constraints.session_key()?;
        let exit = self.session_exits.get(&session)?;
        let is_of_session = |row: &LeaseRow| row.session.as_ref() == Some(&session);
        let has_free_proxy = self
            .proxies
            .iter()
            .filter(|proxy| exit_of(proxy) == *exit)
            .any(|proxy| {
                is_free(
                    &self.simulation,
                    &self.proxies,
                    proxy,
                    constraints,
                    is_of_session,
                )
            });
        has_free_proxy.then(|| Arc::clone(exit))
    }

    fn predict(&self, constraints: &LeaseConstraints) -> Prediction {
        if self.is_too_early(constraints) {
            return Prediction::default();
        }
        let no_lease = |_: &LeaseRow| false;
        let mut free = self.proxies.clone();
        free.retain(|proxy| {
            is_free(
                &self.simulation,
                &self.proxies,
                proxy,
                constraints,
                no_lease,
            )
        });
        Prediction {
            free,
            required_exit: self.free_session_exit(constraints),
        }
    }

    /// Asks for a lease, and checks the answer. Which proxies are free is predictable only while no write is pending.
    fn grant(&mut self, constraints: &LeaseConstraints) {
        let is_predictable = self.simulation.pending.is_empty();
        let prediction = self.predict(constraints);
        let Some(answer) = self.simulation.start_grant(constraints) else {
            return; // The decision depends on a pending write.
        };
        if is_predictable {
            if let Ok(slot) = &answer
                && constraints.session.is_some()
            {
                let exit = exit_of(&slot.proxy);
                assert!(
                    prediction
                        .required_exit
                        .is_none_or(|required| required == exit),
                    "{slot:?}"
                );
            } else {
                check_choice(&prediction.free, &answer);
            }
        }
        match answer {
            Ok(slot) => self.remember_grant(constraints, &slot),
            Err(denial) => {
                assert_eq!(denial.counts.values().sum::<usize>(), denial.candidates);
                assert_eq!(denial.candidates, self.proxies.len());
                assert!(denial.retry_seconds(self.simulation.now()) >= 1);
            },
        }
    }

    /// Notes when the next lease for a paced target may come, and which exit a new session has got.
    fn remember_grant(&mut self, constraints: &LeaseConstraints, slot: &Slot) {
        if let Some(target) = &constraints.target
            && let Some(interval) = self.pace_of(constraints)
        {
            // A lease that joins its session on an exit does not count, which may depend on a pending write.
            let next_grant = match constraints.session {
                Some(_) => next_paced_grant(&self.simulation, constraints).unwrap_or_default(),
                None => self.simulation.now() + interval,
            };
            self.next_paced.insert(Arc::clone(target), next_grant);
        }
        if let Some(session) = constraints.session_key() {
            let exit = exit_of(&slot.proxy);
            self.session_exits.entry(session).or_insert(exit);
        }
    }
}

/// The other steps. A parameter `choice` is any number, and chooses one of the things that exist.
impl Run {
    fn new() -> Self {
        let simulation = Simulation::new();
        let proxies = fleet();
        for proxy in &proxies {
            simulation.allocator.observe_proxy(proxy.clone());
        }
        Self {
            simulation,
            proxies,
            next_paced: BTreeMap::new(),
            cooldown_ends: Vec::new(),
            session_exits: BTreeMap::new(),
        }
    }

    fn play(&mut self, step: &Step) {
        match *step {
            Step::Grant {
                target,
                namespace,
                session,
            } => {
                let mut constraints = match session {
                    Some(session) => for_session(TARGETS[target], &session.to_string()),
                    None => for_target(TARGETS[target]),
                };
                constraints.namespace = NAMESPACES[namespace].into();
                self.grant(&constraints);
            },
            Step::Release(choice) => {
                if let Some(uid) = self.simulation.pick_lease(choice) {
                    self.simulation.start_release(&uid);
                }
            },
            Step::Renew(choice) => self.renew(choice),
            Step::Advance(seconds) => {
                self.simulation.clock.advance(Duration::from_secs(seconds));
                self.simulation.expire();
            },
            Step::Limit { proxy, max } => self.change_limits(proxy, |proxy| {
                proxy.max_leases = max;
                proxy.accepting = if max == 0 {
                    Err(NotAccepting::Unleasable)
                } else {
                    Ok(())
                };
            }),
            Step::Accept { proxy, accepting } => self.change_limits(proxy, |proxy| {
                proxy.accepting = if accepting && proxy.max_leases > 0 {
                    Ok(())
                } else {
                    Err(NotAccepting::Draining)
                };
            }),
            Step::Flap { proxy, flapping } => {
                let index = proxy % self.proxies.len();
                change_proxy(&self.simulation, &mut self.proxies[index], |proxy| {
                    proxy.flapping = flapping;
                });
            },
            Step::Decide { at, reported } => self.decide(at, reported),
            Step::Refuse {
                proxy,
                target,
                namespace,
                refusal,
            } => self.refuse(proxy, TARGETS[target], NAMESPACES[namespace], refusal),
            Step::Forgive(choice) => self.delete_cooldown(choice),
            Step::Settle => {
                self.simulation.delete_ended_cooldowns();
                self.simulation.settle();
                self.simulation.write_sessions();
                check_memory(&self.simulation);
                assert_eq!(stored_session_exits(&self.simulation), self.session_exits);
            },
            Step::Crash => {
                self.next_paced.clear();
                self.simulation.crash(&self.proxies);
                self.session_exits = stored_session_exits(&self.simulation);
                check_memory(&self.simulation);
            },
        }
    }

    fn renew(&mut self, choice: usize) {
        let Some(uid) = self.simulation.pick_lease(choice) else {
            return;
        };
        let ends_at = self.simulation.now() + TTL;
        let row = self.simulation.leases.get_mut(&uid).unwrap();
        row.renewals += 1;
        let renewed = jiff::Timestamp::from_second(row.renewals).unwrap();
        self.simulation
            .allocator
            .confirm_renewal(&uid, renewed, ends_at);
    }

    /// Changes a proxy, and starts the write of its new limits.
    fn change_limits(&mut self, choice: usize, change: impl FnOnce(&mut ProxyInfo)) {
        let index = choice % self.proxies.len();
        let proxy = &mut self.proxies[index];
        change_proxy(&self.simulation, proxy, change);
        self.simulation.start_write_limits(&proxy.uid);
    }

    /// Lets the store decide a pending transaction. If that is a grant and commits, it must be within the limits.
    fn decide(&mut self, choice: usize, reported: bool) {
        if self.simulation.pending.is_empty() {
            return;
        }
        let index = choice % self.simulation.pending.len();
        let granted_on = self.simulation.pending[index].granted_on();
        let is_committed = self.simulation.decide(index, reported);
        if is_committed && let Some(proxy_uid) = granted_on {
            check_limits(&self.simulation, &proxy_uid);
        }
        self.simulation.resync();
    }

    fn refuse(&mut self, choice: usize, target: Option<&str>, namespace: &str, refusal: BanKind) {
        let proxy = &self.proxies[choice % self.proxies.len()];
        let report = RefusalReport {
            refusal,
            exit: exit_of(proxy),
            target: target.unwrap_or(ALL_TARGETS).into(),
            proxy_namespace: Arc::clone(&proxy.namespace),
            lease_namespace: namespace.into(),
            used_until: self.simulation.now(),
            retry_after: Duration::ZERO,
            banned_proxy: None,
        };
        if let Some(cooldown) = self.simulation.report(&report) {
            self.cooldown_ends.push(cooldown.ends_at);
        }
    }

    fn delete_cooldown(&mut self, choice: usize) {
        let cooldowns = &mut self.simulation.cooldowns;
        let index = choice % cooldowns.len().max(1);
        if let Some(key) = cooldowns.keys().nth(index).cloned() {
            cooldowns.remove(&key);
            self.simulation.allocator.remove_cooldown(&key);
        }
    }
}

/// Plays the steps, with some checks after each one and others at the end.
fn check_sequence(steps: &[Step]) {
    let mut run = Run::new();
    for step in steps {
        run.play(step);
        check_logins(&run.simulation);
        check_targets(&run.simulation, &run.proxies);
    }
    run.simulation.settle();
    check_memory(&run.simulation);
    for proxy in &run.proxies {
        check_tokens(&run.simulation, proxy);
    }
    check_retry_time(&mut run.simulation);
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
        check_sequence(&steps);
    }
}
