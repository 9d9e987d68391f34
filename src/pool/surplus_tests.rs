//! Tests of a pool that shrinks while its members have leases: one for each rule, and one with
//! random events. The pool and the lease API are played in memory.
//!
//! Such a pool marks members as *surplus*. They get no new leases, and are deleted when they are
//! idle, unless the pool grows again first. `World::members` shows them in brackets, as in `m0
//! (m1)`. A *pass* is one reconciliation of the pool.
//!
//! `World::new(&[2, 1, 0])` has the members m0, m1 and m2 with two, one and no leases. Those with
//! fewer leases become surplus first. `scale` and `wait` let the pool react, and any other change
//! needs a `settle`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::names::{ANNOTATION_SURPLUS_DEADLINE, ANNOTATION_SURPLUS_SINCE};
use crawl_api::pool::{PoolLimits, ProxyPool, ProxyPoolStatus};
use crawl_api::progress::RECONCILING;
use crawl_api::proxy::{Billing, Boot, BootState, Phase, Proxy, WholeHours};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::expectations::Expectations;
use super::lease_counts::LeaseCounts;
use super::plan::{Action, DeletionReason, plan};
use super::state::PoolState;
use super::tests::{at, member, pool, provisioned, state_at};
use super::{act, cooldown_growth, status};
use crate::lease_api_client::LeaseView;

/// A pool, its members and a lease API. The operator keeps nothing between passes, as if it restarted after each.
#[derive(Debug)]
struct World {
    pool: ProxyPool,
    proxies: BTreeMap<String, Proxy>,
    leases: BTreeMap<String, i32>,
    /// The members as the lease API has seen them. It grants leases by these.
    seen: BTreeMap<String, Proxy>,
    /// While this is set, the lease API sees no changes of the members.
    api_lags: bool,
    api_is_down: bool,
    /// How the cloud bills new machines.
    whole_hours: Option<WholeHours>,
    /// The present time, in seconds.
    second: i64,
    /// The last resourceVersion that a member has got.
    version: u64,
    /// How many members the pool has ever created.
    created: usize,
    /// Why members were deleted that had leases, or could still get some.
    revoked: Vec<DeletionReason>,
}

impl World {
    /// A pool with one member for each number. The members m0, m1 and so on have that number of
    /// leases.
    fn new(leases: &[i32]) -> Self {
        let mut world = Self {
            pool: pool(leases.len().try_into().unwrap()),
            proxies: BTreeMap::new(),
            leases: BTreeMap::new(),
            seen: BTreeMap::new(),
            api_lags: false,
            api_is_down: false,
            whole_hours: None,
            second: 0,
            version: 0,
            created: 0,
            revoked: Vec::new(),
        };
        world.settle();
        let names = world.proxies.keys().cloned();
        world.leases = names.zip(leases.iter().copied()).collect();
        world
    }

    /// A pool at a cloud that bills each started hour.
    fn with_paid_time(replicas: i32) -> Self {
        let mut world = Self::new(&[]);
        world.whole_hours = Some(WholeHours::Every);
        world.scale(replicas);
        world
    }

    fn state(&self) -> PoolState {
        let proxies: Vec<_> = self.proxies.values().cloned().collect();
        let none = Expectations::default();
        let now = at(self.second);
        let mut state = state_at(&self.pool, &proxies, &none, now, 0);
        if plan(&state) == Action::CountLeases {
            state.lease_counts = self.read_leases();
        }
        state
    }

    fn read_leases(&self) -> LeaseCounts {
        if self.api_is_down {
            return LeaseCounts::Unavailable;
        }
        let view = |(name, proxy): (&String, &Proxy)| {
            let view = LeaseView::Endpoint {
                observed: proxy.resource_version().unwrap(),
                accepting: proxy.accepts_leases().is_ok(),
                active: self.leases.get(name).copied().unwrap_or(0),
            };
            (proxy.uid().unwrap(), view)
        };
        LeaseCounts::Known(self.seen.iter().map(view).collect())
    }

    fn status(&self) -> ProxyPoolStatus {
        status::compute_status(&self.pool, &self.state(), None, at(self.second))
    }

    /// The pool's condition `Shrinking`.
    fn shrinking(&self) -> Condition {
        let conditions = self.status().conditions;
        c::find(&conditions, c::SHRINKING).unwrap().clone()
    }

    fn scale(&mut self, replicas: i32) {
        self.pool.spec.replicas = Some(replicas);
        self.settle();
    }

    /// Advances the time, and lets the pool react.
    fn wait(&mut self, seconds: i64) {
        self.second += seconds;
        self.settle();
    }

    /// Runs passes until there is nothing to do.
    fn settle(&mut self) {
        for _ in 0..200 {
            if !self.api_lags {
                self.seen = self.proxies.clone();
            }
            let action = plan(&self.state());
            if action == Action::Nothing {
                return;
            }
            self.apply(action);
        }
        panic!("the passes do not end: {self:?}");
    }

    fn apply(&mut self, action: Action) {
        let now = at(self.second).to_string();
        if let Action::Create(count, _) = action {
            (0..count).for_each(|_| self.create());
        } else if let Action::MarkSurplus(members) = action {
            for member in members {
                self.annotate(&member.name, ANNOTATION_SURPLUS_SINCE, Some(now.clone()));
            }
        } else if let Action::Reuse(members) = action {
            for member in members {
                self.annotate(&member.name, ANNOTATION_SURPLUS_SINCE, None);
                self.annotate(&member.name, ANNOTATION_SURPLUS_DEADLINE, None);
            }
        } else if let Action::SetDeadlines(members) = action {
            for (member, deadline) in members {
                let deadline = deadline.map(|time| time.to_string());
                self.annotate(&member.name, ANNOTATION_SURPLUS_DEADLINE, deadline);
            }
        } else if let Action::Delete(reason, members) = action {
            for member in members {
                self.proxies.remove(&member.name);
                let leases = self.leases.remove(&member.name).unwrap_or(0);
                if leases > 0 || self.grants(&member.name) {
                    self.revoked.push(reason);
                }
            }
        } else {
            panic!("{action:?}");
        }
    }

    /// Whether the lease API would grant a lease on this member.
    fn grants(&self, name: &str) -> bool {
        let seen = self.seen.get(name);
        seen.is_some_and(|proxy| proxy.accepts_leases().is_ok())
    }

    fn create(&mut self) {
        let name = format!("m{}", self.created);
        self.created += 1;
        let mut proxy = member(&name, self.second);
        proxy.metadata.annotations = act::build_member(&self.pool, None).metadata.annotations;
        let mut proxy = provisioned(proxy, Phase::Ready);
        proxy.status.as_mut().unwrap().endpoint = Some(Endpoint {
            scheme: Scheme::Http,
            host: name.clone(),
            port: 1,
        });
        let since = c::api_time(at(self.second));
        proxy.status.as_mut().unwrap().billing = self.whole_hours.map(|it| Billing::new(since, it));
        self.proxies.insert(name.clone(), proxy);
        self.set_healthy(&name, true);
    }

    /// Changes a member, and gives it a new resourceVersion.
    fn change(&mut self, name: &str, change: impl FnOnce(&mut Proxy)) {
        self.version += 1;
        let proxy = self.proxies.get_mut(name).unwrap();
        proxy.metadata.resource_version = Some(self.version.to_string());
        change(proxy);
    }

    fn set_healthy(&mut self, name: &str, is_healthy: bool) {
        self.change(name, |proxy| {
            for type_ in [c::HEALTHY, c::READY] {
                let update = ConditionUpdate::new(type_, is_healthy, "Probed", "");
                let conditions = &mut proxy.status.as_mut().unwrap().conditions;
                c::set(conditions, update, None, at(0));
            }
        });
    }

    fn annotate(&mut self, name: &str, key: &str, value: Option<String>) {
        self.change(name, |proxy| {
            proxy.annotations_mut().remove(key);
            let annotation = value.map(|value| (key.to_owned(), value));
            proxy.annotations_mut().extend(annotation);
        });
    }

    /// The names of all members. Those of surplus ones are in brackets.
    fn members(&self) -> String {
        let show = |(name, proxy): (&String, &Proxy)| {
            if proxy.is_surplus() {
                format!("({name})")
            } else {
                name.clone()
            }
        };
        let names: Vec<_> = self.proxies.iter().map(show).collect();
        names.join(" ")
    }
}

#[test]
fn a_surplus_member_stays_for_as_long_as_it_has_leases() {
    let mut world = World::new(&[2, 1, 0]);
    world.scale(1);
    world.wait(1_000_000);
    assert_eq!(world.members(), "m0 (m1)");
    let status = world.status();
    assert_eq!(status.replicas, 1);
    assert_eq!(status.ready_replicas, 1);
    assert_eq!(status.surplus_replicas, Some(1));
    // Otherwise Flux and `helm --wait` would wait for the lease too.
    assert!(!c::is_true(&status.conditions, RECONCILING));
    let Condition {
        reason, message, ..
    } = world.shrinking();
    assert_eq!(reason, "WaitingForLeases");
    assert!(message.contains("m1 has 1 lease."), "{message}");
    // By now, the pause between two counts of the leases has grown to its maximum of 15 seconds.
    assert_eq!(world.state().next_change, Some(Duration::from_secs(15)));

    world.pool.status = Some(status);
    world.leases.clear();
    world.settle();
    assert_eq!(world.members(), "m0");
    assert_eq!(world.revoked, []);
    assert!(c::find(&world.status().conditions, c::SHRINKING).is_none());
}

#[test]
fn a_pool_that_grows_again_uses_its_surplus_members_even_at_its_limit() {
    let mut world = World::new(&[1, 1, 1]);
    world.pool.spec.limits = Some(PoolLimits {
        replicas: Some(3),
        ..PoolLimits::default()
    });
    world.change("m0", |proxy| proxy.spec.cordoned = true);
    world.scale(0);
    assert_eq!(world.members(), "(m0) (m1) (m2)");
    world.pool.spec.replicas = Some(2);
    assert!(c::find(&world.status().conditions, c::WITHHELD).is_none());
    world.settle();
    assert_eq!(world.members(), "(m0) m1 m2", "the cordoned one is last");
    world.pool.spec.limits = None;
    world.scale(4);
    assert_eq!(world.members(), "m0 m1 m2 m3");
}

/// The member has no lease, but the lease API has not seen the mark and could still grant one. So
/// the pool waits, and the lease that arrives in this time is not revoked.
#[test]
fn a_lease_that_is_granted_before_the_lease_api_has_seen_the_mark_keeps_its_member() {
    let mut world = World::new(&[0]);
    world.api_lags = true;
    world.scale(0);
    assert!(world.grants("m0"));
    assert!(world.shrinking().message.contains("has not confirmed"));
    world.leases.insert("m0".into(), 1);
    world.api_lags = false;
    world.settle();
    assert_eq!(world.members(), "(m0)");
}

/// Neither member has a lease, but the pool cannot know that while the lease API is down. That
/// shows in `Shrinking`, and not in `Withheld`. Only in a cluster without any lease API would both
/// go at once.
#[test]
fn without_an_answer_of_the_lease_api_surplus_members_stay_and_can_be_used_again() {
    let mut world = World::new(&[0, 0]);
    world.api_is_down = true;
    world.scale(0);
    world.wait(1_000_000);
    assert_eq!(world.shrinking().reason, "LeaseAPIUnavailable");
    let mut state = world.state();
    state.lease_counts = LeaseCounts::Awaited("503".into());
    let status = status::compute_status(&world.pool, &state, None, at(0));
    assert!(c::find(&status.conditions, c::WITHHELD).is_none());
    state.lease_counts = LeaseCounts::NoLeaseApi;
    assert!(matches!(plan(&state), Action::Delete(DeletionReason::Idle, all) if all.len() == 2));
    world.scale(1);
    assert_eq!(world.members(), "m0 (m1)");
}

#[test]
fn a_deadline_is_announced_five_minutes_ahead_and_can_be_taken_back() {
    let mut world = World::new(&[1]);
    world.pool.spec.surplus_timeout_seconds = Some(3_600);
    world.scale(0);
    assert!(
        world
            .shrinking()
            .message
            .contains("at 1970-01-01T01:00:00Z")
    );
    let announced = |world: &World| world.proxies["m0"].surplus_deadline();
    // Five minutes before the deadline is second 3,300.
    world.wait(3_299);
    assert_eq!(announced(&world), None);
    world.wait(1);
    assert_eq!(announced(&world), Some(at(3_600)));
    world.pool.spec.surplus_timeout_seconds = Some(7_200);
    world.wait(300);
    assert_eq!(announced(&world), None);
    world.wait(3_599);
    assert_eq!(world.members(), "(m0)");
    world.wait(1);
    assert_eq!(world.revoked, [DeletionReason::Overdue]);
}

/// m0 has fewer leases, so it becomes surplus. When the next machine of m1 fails, the two swap their roles.
#[test]
fn a_surplus_member_takes_the_place_of_one_whose_machine_has_never_worked() {
    let mut world = World::new(&[1, 2]);
    world.scale(1);
    world.set_healthy("m1", false);
    let boot = Boot::new(c::api_time(at(0)), BootState::Failed);
    world.change("m1", |it| it.status.as_mut().unwrap().boot = Some(boot));
    world.settle();
    assert_eq!(world.members(), "m0 (m1)");
}

#[test]
fn a_surplus_member_that_has_lost_its_instance_goes_without_the_lease_api() {
    let mut world = World::new(&[0]);
    world.api_is_down = true;
    world.scale(0);
    world.change("m0", |proxy| proxy.status.as_mut().unwrap().endpoint = None);
    world.settle();
    assert_eq!(world.members(), "");
}

/// The pool shrinks to m2, and a new template gives it the successor m3, which fails. While the
/// rollout is halted, no lease is revoked, and growing to three reuses m0. When m3 recovers, all
/// three old members are deleted despite their leases, including the surplus m1.
#[test]
fn surplus_members_do_not_hold_up_a_rollout_and_are_drained_at_its_end() {
    let mut world = World::new(&[1, 1, 2]);
    world.scale(1);
    world.pool.spec.template.spec.port = 3300;
    world.apply(plan(&world.state()));
    world.set_healthy("m3", false);
    world.settle();
    assert_eq!(world.members(), "(m0) (m1) m2 m3", "the rollout has halted");
    world.scale(3);
    assert_eq!(world.members(), "m0 (m1) m2 m3");
    assert_eq!(world.revoked, []);
    world.set_healthy("m3", true);
    world.settle();
    assert_eq!(world.members(), "m3 m4 m5");
    assert_eq!(world.revoked, [DeletionReason::Outdated; 3]);
}

#[test]
fn the_maximum_age_also_applies_to_surplus_members() {
    let mut world = World::new(&[1]);
    world.pool.spec.max_age_seconds = Some(600);
    world.scale(0);
    world.wait(600);
    assert_eq!(world.revoked, [DeletionReason::Outdated]);
}

#[test]
fn a_pass_over_an_outdated_cache_marks_no_second_member_and_deletes_no_reused_one() {
    let mut world = World::new(&[0, 0]);
    // Plans after the pool has set or removed the mark of m0, which the cache does not show yet.
    let plan_after = |world: &World, is_surplus| {
        let expectations = Expectations::default();
        expectations.expect_surplus(&world.pool, "uid-m0", is_surplus, Duration::ZERO);
        let proxies: Vec<_> = world.proxies.values().cloned().collect();
        let mut state = state_at(&world.pool, &proxies, &expectations, at(0), 1);
        state.lease_counts = LeaseCounts::NoLeaseApi;
        plan(&state)
    };
    world.pool.spec.replicas = Some(1);
    assert_eq!(plan_after(&world, true), Action::Nothing);
    world.annotate("m0", ANNOTATION_SURPLUS_SINCE, Some(at(0).to_string()));
    world.pool.spec.replicas = Some(2);
    assert_eq!(plan_after(&world, false), Action::Nothing);
}

/// The pool has two members, and its `AutoScaler` allows three and counts exits in cooldown. So
/// `status.growsForCooldowns` is true. Each change in the loop, and then a limit of the pool, keeps
/// a third member from being added.
#[test]
fn a_pool_grows_for_cooldowns_only_while_an_autoscaler_can_add_members_for_them() {
    let grows = |world: &World, change: Value| {
        let mut scaler = json!({
            "metadata": {"name": "eu", "namespace": "fleet"},
            "spec": {
                "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
                "minReplicas": 1,
                "maxReplicas": 3,
                "metrics": [{"name": "m", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "countCooldown": true, "targetPerReplica": 1}],
            },
            "status": {"conditions": [{
                "type": "Ready", "status": "True", "reason": "", "message": "", "lastTransitionTime": "1970-01-01T00:00:00Z",
            }]},
        });
        let change = change.as_object().unwrap().clone();
        scaler["spec"].as_object_mut().unwrap().extend(change);
        let scalers = [Arc::new(serde_json::from_value(scaler).unwrap())];
        let mut state = world.state();
        state.max_replicas_for_cooldowns = cooldown_growth::max_replicas(&world.pool, &scalers);
        status::compute_status(&world.pool, &state, None, at(0)).grows_for_cooldowns
    };
    let mut world = World::new(&[0, 0]);
    assert!(grows(&world, json!({})));
    for change in [
        json!({"maxReplicas": 2}),
        json!({"dryRun": true}),
        json!({"paused": true}),
        json!({"pausedDirection": "Up"}),
        json!({"metrics": [{"name": "m", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 1}]}),
        json!({"targetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "eu"}}),
    ] {
        assert!(!grows(&world, change.clone()), "{change}");
    }
    world.pool.spec.limits = Some(PoolLimits {
        replicas: Some(2),
        ..PoolLimits::default()
    });
    assert!(!grows(&world, json!({})));
    world.set_healthy("m1", false);
    let at_maximum = json!({"maxReplicas": 2});
    assert!(grows(&world, at_maximum), "the last member is on its way");
}

/// Lets one random event happen. `number` is the pool's new size, or chooses a member. The kinds
/// that share an arm make that event twice as likely.
fn apply_random_event(world: &mut World, kind: i32, number: u8) {
    let member = world.proxies.keys().cycle().nth(number.into()).cloned();
    match (kind, member) {
        (0 | 1, _) => world.pool.spec.replicas = Some(number.into()),
        (2, _) => world.api_lags = !world.api_lags,
        (3, _) => world.api_is_down = !world.api_is_down,
        (4 | 5, Some(name)) if world.grants(&name) => {
            *world.leases.entry(name).or_default() += 1;
        },
        (6, Some(name)) => {
            world.leases.insert(name, 0);
        },
        (7, Some(name)) => {
            let is_healthy = number.is_multiple_of(2);
            world.set_healthy(&name, is_healthy);
        },
        _ => {},
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each event is a kind and a number for `apply_random_event`.
    #[test]
    fn scaling_revokes_no_lease_buys_no_needless_member_and_leaves_no_idle_surplus(
        events in prop::collection::vec((0..8, 0..5_u8), 1..40),
    ) {
        let mut world = World::new(&[1, 1, 1]);
        for (kind, number) in events {
            let created_before = world.created;
            let members_before = world.proxies.len();
            apply_random_event(&mut world, kind, number);
            world.wait(1_000);
            let replicas = usize::try_from(world.pool.replicas()).unwrap();
            prop_assert_eq!(&world.revoked, &[]);
            prop_assert_eq!(world.state().members.len(), replicas);
            prop_assert_eq!(world.created - created_before, replicas.saturating_sub(members_before));
        }
        world.api_lags = false;
        world.api_is_down = false;
        world.leases.clear();
        world.settle();
        prop_assert_eq!(world.state().surplus, []);
    }
}

const MINUTE: i64 = 60;

#[test]
fn an_idle_member_stays_until_shortly_before_its_paid_hour_ends() {
    let mut world = World::with_paid_time(2);
    world.wait(65 * MINUTE);
    world.scale(0);
    let Condition {
        reason, message, ..
    } = world.shrinking();
    assert_eq!(reason, "UsingPaidTime");
    let end = format!("m0 is paid until {}", at(120 * MINUTE));
    assert!(message.contains(&end), "{message}");
    world.scale(1);
    // The paid hour ends at minute 120, and the member is deleted three minutes earlier, at 117.
    world.wait(51 * MINUTE);
    assert_eq!(world.members(), "m0 (m1)");
    world.wait(MINUTE);
    assert_eq!(world.members(), "m0");
}

#[test]
fn the_newest_member_goes_first_and_comes_back_last_whatever_its_paid_time() {
    let mut world = World::with_paid_time(1);
    world.wait(30 * MINUTE);
    world.scale(2);
    // The older member has 20 paid minutes left, and the younger one 50.
    world.wait(10 * MINUTE);
    world.scale(1);
    assert_eq!(world.members(), "m0 (m1)");
    world.scale(0);
    world.scale(1);
    assert_eq!(world.members(), "m0 (m1)");
}

#[test]
fn a_paid_member_does_not_push_out_a_machine_that_has_served_and_fails_for_a_moment() {
    let mut world = World::with_paid_time(1);
    world.wait(MINUTE);
    world.scale(2);
    world.scale(1);
    world.set_healthy("m0", false);
    world.settle();
    assert_eq!(world.members(), "m0 (m1)");
}

#[test]
fn paid_time_keeps_no_member_that_the_pool_could_not_use_again() {
    let changes: [fn(&mut World); 6] = [
        |world| world.pool.spec.use_paid_time = Some(false),
        |world| world.pool.spec.template.spec.port += 1,
        |world| world.set_healthy("m0", false),
        |world| world.change("m0", |proxy| proxy.spec.drain = true),
        |world| world.change("m0", |proxy| proxy.spec.cordoned = true),
        |world| world.pool.spec.limits = serde_json::from_value(json!({"replicas": 0})).unwrap(),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut world = World::with_paid_time(1);
        world.scale(0);
        assert_eq!(world.members(), "(m0)");
        change(&mut world);
        world.settle();
        assert_eq!(world.members(), "", "change {index}");
    }
}

/// m0 is billed by the hour, and m1, which is created later, by the second. Only m0 is worth
/// keeping.
#[test]
fn a_machine_that_is_billed_by_the_second_goes_at_once() {
    let mut world = World::with_paid_time(1);
    world.whole_hours = None;
    world.scale(2);
    world.scale(0);
    assert_eq!(world.members(), "(m0)");
}

/// At the deadline the member is not deleted, because its hour is paid for. The announced deadline
/// ends its leases, and is removed when the pool uses the member again.
#[test]
fn a_timeout_ends_the_leases_of_a_paid_member_and_keeps_its_machine() {
    let mut world = World::with_paid_time(1);
    world.pool.spec.surplus_timeout_seconds = Some(600);
    world.leases.insert("m0".into(), 1);
    world.scale(0);
    world.wait(10 * MINUTE);
    assert_eq!(world.proxies["m0"].surplus_deadline(), Some(at(600)));
    world.scale(1);
    assert_eq!(world.members(), "m0");
    assert_eq!(world.proxies["m0"].surplus_deadline(), None);
}

/// The owner asks to replace m1, and the limit allows no third machine. The surplus m0 can take its
/// place, so nothing has to be deleted first.
#[test]
fn a_pool_at_its_limit_takes_a_paid_member_back_before_it_deletes_an_old_one() {
    let mut world = World::with_paid_time(2);
    world.pool.spec.limits = serde_json::from_value(json!({"replicas": 2})).unwrap();
    world.scale(1);
    assert_eq!(world.members(), "(m0) m1");
    let request = json!([{"token": "1", "proxies": ["m1"]}]);
    world.pool.spec.replace_requests = serde_json::from_value(request).unwrap();
    assert!(matches!(plan(&world.state()), Action::Reuse(_)));
    world.settle();
    assert_eq!(world.members(), "m0");
}
