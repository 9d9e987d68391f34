//! Tests of pools with several placements, and of `replaceRequests`, with which an owner asks a
//! pool to replace members. The pool and its cloud are played in memory.
//!
//! A *placement* is a zone in which members can run, and a *spread* divides them among the
//! placements by weight. A *pass* is one reconciliation of the pool. A *roll* is a rolling update,
//! and its *canary* is the first new member, which has to work before more are replaced. A member
//! is *surplus* if the pool has shrunk and no longer needs it.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::names::ANNOTATION_SURPLUS_SINCE;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Phase, Proxy, ProxyStatus};
use crawl_api::stock::OutOfStock;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::expectations::Expectations;
use super::member::Outdated;
use super::placement::ExhaustedPlacements;
use super::plan::{Action, plan};
use super::state::PoolState;
use super::tests::{at, cache, known_leases, pool, provisioned};
use super::{act, read, status};

mod quotas;

/// A pool and its members. Only the exhausted placements and `status.deleteFirst` last from one pass to the next.
struct Fleet {
    pool: ProxyPool,
    proxies: BTreeMap<String, Proxy>,
    leased: BTreeSet<String>,
    /// How many instances a zone can have.
    quotas: BTreeMap<&'static str, usize>,
    /// The zones that sell no instance, although the quota has room.
    sold_out: BTreeSet<&'static str>,
    exhausted: ExhaustedPlacements,
    /// How many members the pool has ever created. It is also the clock for their creation times:
    /// the member with the number n is created at second n.
    created: i64,
    /// How many more instances the Proxy controller may create within `limits.createsPerHour`.
    creates_left: usize,
    /// The lowest number of ready members during the last call of [`Fleet::settle`].
    fewest_ready: usize,
    /// The highest number of members during the last call of [`Fleet::settle`].
    most_members: usize,
}

/// Placements in the zones a, b and c, as many as there are weights.
fn zones(weights: &[i32]) -> Value {
    let zones = ["a", "b", "c"].iter().zip(weights);
    zones
        .map(|(zone, weight)| json!({"zone": zone, "weight": weight}))
        .collect()
}

/// Makes a member unhealthy.
fn fail(proxy: &mut Proxy) {
    *proxy = provisioned(proxy.clone(), Phase::Unhealthy);
    let refused = ConditionUpdate::new(c::HEALTHY, false, "ConnectionRefused", "");
    c::set(
        &mut proxy.status.as_mut().unwrap().conditions,
        refused,
        None,
        at(0),
    );
}

/// Lets the cloud refuse the instance of a member. Only the message tells a lack of stock from a quota.
fn refuse(proxy: &mut Proxy, message: String) {
    let mut status = ProxyStatus::default();
    let refused = ConditionUpdate::new(c::PROVISIONED, false, c::REASON_QUOTA_EXCEEDED, message);
    c::set(&mut status.conditions, refused, None, at(0));
    proxy.status = Some(status);
}

impl Fleet {
    fn new(spec: Value) -> Self {
        let mut fleet = Self {
            pool: pool(0),
            proxies: BTreeMap::new(),
            leased: BTreeSet::new(),
            quotas: BTreeMap::new(),
            sold_out: BTreeSet::new(),
            exhausted: ExhaustedPlacements::default(),
            created: 0,
            creates_left: usize::MAX,
            fewest_ready: 0,
            most_members: 0,
        };
        fleet.edit_and_settle(spec);
        fleet
    }

    fn spread(replicas: i32, weights: &[i32]) -> Self {
        let placements = zones(weights);
        Self::new(
            json!({"replicas": replicas, "placementPolicy": "Spread", "placements": placements}),
        )
    }

    /// Replaces fields of the pool's spec, without running a pass.
    fn edit(&mut self, fields: Value) {
        let mut spec = json!(self.pool.spec);
        let Value::Object(fields) = fields else {
            panic!("{fields}");
        };
        spec.as_object_mut().unwrap().extend(fields);
        self.pool.spec = serde_json::from_value(spec).unwrap();
    }

    fn edit_and_settle(&mut self, fields: Value) {
        self.edit(fields);
        self.settle();
    }

    /// Runs passes, and lets the cloud answer, until nothing is left to do.
    fn settle(&mut self) {
        self.fewest_ready = usize::MAX;
        self.most_members = 0;
        for _ in 0..500 {
            let ready = self
                .proxies
                .values()
                .filter(|it| it.phase() == Phase::Ready);
            self.fewest_ready = self.fewest_ready.min(ready.count());
            self.most_members = self.most_members.max(self.proxies.len());
            let state = self.state();
            let action = plan(&state);
            let status = status::compute_status(&self.pool, &state, None, at(1000));
            self.pool.status.get_or_insert_default().delete_first = status.delete_first;
            if action == Action::Nothing {
                let has_answered = self.answer_one_create();
                if !has_answered {
                    return;
                }
            }
            self.apply(action);
        }
        panic!("the passes do not end");
    }

    fn state(&self) -> PoolState {
        let proxies: Vec<_> = self.proxies.values().cloned().collect();
        let none = Expectations::default();
        let now = at(1000);
        let elapsed = std::time::Duration::ZERO;
        let observed = read::read(
            &self.pool,
            &cache(&proxies),
            &none,
            &self.exhausted,
            now,
            elapsed,
        );
        let mut state = PoolState::new(&self.pool, &observed, now);
        state.lease_counts = known_leases(self.leased.iter().map(|name| (name.clone(), 1)));
        state
    }

    fn apply(&mut self, action: Action) {
        if let Action::Create(count, placement) = action {
            (0..count).for_each(|_| self.create(placement.as_ref()));
        } else if let Action::Delete(_, members) = action {
            self.proxies
                .retain(|name, _| members.iter().all(|it| it.name != *name));
        } else if let Action::MarkSurplus(members) = action {
            for member in members {
                // Without an address, a surplus member is idle at once.
                let annotations = self
                    .proxies
                    .get_mut(&member.name)
                    .unwrap()
                    .annotations_mut();
                annotations.insert(ANNOTATION_SURPLUS_SINCE.into(), at(0).to_string());
            }
        } else {
            assert_eq!(action, Action::Nothing);
        }
    }

    fn create(&mut self, placement: Option<&PoolPlacement>) {
        let mut proxy = act::build_member(&self.pool, placement);
        let name = format!("m{:03}", self.created);
        proxy.metadata.name = Some(name.clone());
        proxy.metadata.uid = Some(name.clone());
        proxy.metadata.creation_timestamp = Some(Time(at(self.created)));
        self.proxies.insert(name, proxy);
        self.created += 1;
    }

    /// Lets the cloud start or refuse the instance of one new member. Returns whether it has done
    /// so.
    fn answer_one_create(&mut self) -> bool {
        let running = self
            .proxies
            .values()
            .filter(|it| it.phase() == Phase::Ready);
        let mut zones_at_quota = self.quotas.clone();
        zones_at_quota.retain(|zone, quota| {
            running
                .clone()
                .filter(|it| it.zone() == Some(*zone))
                .count()
                >= *quota
        });
        let Some(proxy) = self.proxies.values_mut().find(|it| it.status.is_none()) else {
            return false;
        };
        let zone = proxy.zone().unwrap_or_default().to_owned();
        if self.sold_out.contains(zone.as_str()) {
            let stock = OutOfStock::new(&zone, Some("small"));
            refuse(proxy, format!("cannot create it: {stock}: request 17"));
        } else if zones_at_quota.contains_key(zone.as_str()) {
            refuse(proxy, "the quota is used up".into());
        } else if self.creates_left == 0 {
            return false;
        } else {
            self.creates_left -= 1;
            *proxy = provisioned(proxy.clone(), Phase::Ready);
        }
        true
    }

    /// Asks the pool to replace all members.
    fn request_all(&mut self) {
        self.edit(json!({"replaceRequests": [{"token": "1"}]}));
    }

    /// Lets all members report that a Secret of their instance has changed.
    fn change_secret(&mut self) {
        for proxy in self.proxies.values_mut() {
            let conditions = &mut proxy.status.as_mut().unwrap().conditions;
            let drifted = ConditionUpdate::new(c::DRIFTED, true, c::REASON_SECRET_CHANGED, "");
            c::set(conditions, drifted, None, at(self.created));
        }
    }

    fn names_in(&self, zone: &str) -> BTreeSet<String> {
        let members = self.proxies.values().filter(|it| it.zone() == Some(zone));
        members.map(Proxy::name_any).collect()
    }

    /// The numbers of members in the zones a, b and c.
    fn counts(&self) -> [usize; 3] {
        ["a", "b", "c"].map(|zone| self.names_in(zone).len())
    }

    fn condition(&self, type_: &str) -> Option<Condition> {
        let status = status::compute_status(&self.pool, &self.state(), None, at(1000));
        c::find(&status.conditions, type_).cloned()
    }
}

#[test]
fn without_a_policy_the_placements_are_an_order_of_preference() {
    let fleet = Fleet::new(json!({"replicas": 12, "placements": [{"zone": "a"}, {"zone": "b"}]}));
    assert_eq!(fleet.counts(), [12, 0, 0]);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

#[test]
fn a_pool_keeps_its_shares_when_it_grows_and_shrinks() {
    for weights in [[1, 1, 1], [3, 2, 1], [1, 10, 1]] {
        let mut fleet = Fleet::spread(0, &weights);
        let total: i32 = weights.iter().sum();
        for replicas in [12, 13, 14, 120, 119, 36, 5, 4, 3, 2, 1, 12] {
            fleet.edit_and_settle(json!({"replicas": replicas}));
            assert_eq!(fleet.proxies.len(), usize::try_from(replicas).unwrap());
            for (count, weight) in fleet.counts().into_iter().zip(weights) {
                // Each placement is less than one member away from its exact share.
                let error = i32::try_from(count).unwrap() * total - replicas * weight;
                assert!(error.abs() < total, "{weights:?}: {:?}", fleet.counts());
            }
            assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
        }
    }
}

#[test]
fn a_pool_shrinks_by_its_idle_members_and_says_that_it_is_uneven() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.leased = fleet.names_in("a");
    fleet.edit_and_settle(json!({"replicas": 6}));
    assert_eq!(fleet.counts(), [4, 1, 1]);
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(uneven.reason, "SpreadUneven");
    assert!(
        uneven
            .message
            .starts_with("placement a (on demand) has 4 members instead of 2,")
    );
    fleet.edit_and_settle(json!({"replicas": 12}));
    assert_eq!(fleet.counts(), [4, 4, 4]);
}

#[test]
fn a_pool_that_grows_again_takes_its_surplus_members_back_evenly() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit(json!({"replicas": 3}));
    fleet.apply(plan(&fleet.state()));
    fleet.edit(json!({"replicas": 6}));
    let Action::Reuse(members) = plan(&fleet.state()) else {
        panic!("no member is used again");
    };
    let placements: BTreeSet<_> = members.iter().map(|it| it.placement).collect();
    assert_eq!(members.len(), 3);
    assert_eq!(placements.len(), 3);
}

#[test]
fn the_others_take_the_share_of_a_placement_that_is_full_paused_or_too_expensive() {
    let mut fleet = Fleet::spread(0, &[1, 1, 1]);
    fleet.quotas.insert("b", 0);
    fleet.edit_and_settle(json!({"replicas": 12}));
    assert_eq!(fleet.counts(), [6, 0, 6]);
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(uneven.reason, "SpreadUneven");
    assert!(
        uneven.message.contains("Replace no member yet"),
        "{uneven:?}"
    );

    let spread_with = |placements: Value, limits: Value| {
        Fleet::new(
            json!({"replicas": 12, "placementPolicy": "Spread", "placements": placements, "limits": limits}),
        )
    };
    let paused = spread_with(
        json!([{"zone": "a", "paused": true}, {"zone": "b"}, {"zone": "c"}]),
        Value::Null,
    );
    assert_eq!(paused.counts(), [0, 6, 6]);
    assert_eq!(paused.condition(c::PLACEMENTS_MET), None);
    let prices = json!([{"zone": "a", "pricePerHour": "4"}, {"zone": "b", "pricePerHour": "1"}]);
    let limited = spread_with(prices, json!({"pricePerHour": "18"}));
    // Two members at 4 and ten at 1 cost exactly the limit of 18.
    assert_eq!(limited.counts(), [2, 10, 0]);
    let uneven = limited.condition(c::PLACEMENTS_MET).unwrap();
    assert!(uneven.message.contains("limits.pricePerHour"), "{uneven:?}");
    let twice = spread_with(
        json!([{"zone": "a"}, {"zone": "b"}, {"zone": "a"}]),
        Value::Null,
    );
    // Zone a is listed twice, so it has twice the weight.
    assert_eq!(twice.counts(), [8, 4, 0]);
}

#[test]
fn a_spread_waits_until_the_cache_shows_its_last_members() {
    let mut fleet = Fleet::spread(0, &[1, 1, 1]);
    fleet.edit(json!({"replicas": 12}));
    let lagging = PoolState {
        expected: 4,
        ..fleet.state()
    };
    assert_eq!(plan(&lagging), Action::Nothing);
}

#[test]
fn members_of_a_removed_placement_are_shown_and_move_only_on_request() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    let mut template = json!(fleet.pool.spec.template);
    template["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/restartedAt": "2027-01-01T00:00:00Z"});
    fleet.edit(json!({"template": template}));
    assert!(fleet.state().members.iter().all(|it| it.outdated.is_none()));

    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit_and_settle(json!({"placements": zones(&[1, 1])}));
    assert_eq!(fleet.created, 12);
    let outside = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(outside.reason, "OutsidePlacements");
    assert!(
        outside
            .message
            .contains("4 members in zone c of provider local")
    );
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "leave c", "zone": "c"}]}));
    assert_eq!(fleet.created, 16);
    assert_eq!(fleet.counts(), [6, 6, 0]);
    assert_eq!(fleet.fewest_ready, 12);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

#[test]
fn members_in_the_default_zone_count_for_the_placement_that_names_it() {
    let mut fleet = Fleet::new(json!({"replicas": 2}));
    for proxy in fleet.proxies.values_mut() {
        proxy.status.as_mut().unwrap().zone = Some("a".into());
    }
    fleet.edit_and_settle(
        json!({"replicas": 6, "placementPolicy": "Spread", "placements": zones(&[1, 1, 1])}),
    );
    assert_eq!(fleet.counts(), [2, 2, 2]);
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);
}

#[test]
fn a_member_that_has_not_noticed_a_changed_secret_yet_is_no_canary() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    fleet.edit(json!({"strategy": {"maxSurge": 3, "maxUnavailable": 3}}));
    let mut state = fleet.state();
    for member in &mut state.members[..6] {
        member.outdated = Some(Outdated::Drifted(at(500)));
    }
    assert!(matches!(plan(&state), Action::Create(1, _)));
}

#[test]
fn a_request_for_one_member_is_not_held_up_by_another_that_is_drained() {
    let mut fleet = Fleet::spread(12, &[1, 1, 1]);
    let drained = fleet.proxies.get_mut("m001").unwrap();
    *drained = provisioned(drained.clone(), Phase::Draining);
    drained.spec.drain = true;
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "1", "proxies": ["m000"]}]}));
    assert!(!fleet.proxies.contains_key("m000"));
    assert!(fleet.proxies.contains_key("m001"));
    assert_eq!(fleet.created, 13);
    assert_eq!(fleet.fewest_ready, 11);
}

#[test]
fn only_the_successors_of_a_request_halt_it() {
    for replicas in [5, 12] {
        let mut fleet = Fleet::spread(replicas, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m001").unwrap());
        fleet.edit(json!({"replaceRequests": [{"token": "1", "proxies": ["m000"]}]}));
        assert_eq!(
            fleet.condition(c::PROGRESSING).unwrap().reason,
            "RollingOut"
        );
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.values_mut().last().unwrap());
        assert_eq!(
            fleet.condition(c::PROGRESSING).unwrap().reason,
            "RolloutHalted"
        );
    }
}

#[test]
fn a_password_that_is_due_counts_like_old_age() {
    let mut fleet = Fleet::spread(1, &[1]);
    let status = fleet
        .proxies
        .get_mut("m000")
        .unwrap()
        .status
        .as_mut()
        .unwrap();
    let due = ConditionUpdate::new(c::DRIFTED, true, c::REASON_ROTATION_DUE, "");
    c::set(&mut status.conditions, due, None, at(0));
    assert_eq!(fleet.state().members[0].outdated, Some(Outdated::Age));
}

#[test]
fn a_roll_keeps_the_share_of_a_placement_that_is_at_its_quota() {
    for (zone, surge) in [("a", 1), ("a", 3), ("b", 3), ("c", 1), ("c", 3)] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.quotas.insert(zone, 4);
        let old = fleet.names_in(zone);
        fleet.leased.clone_from(&old);
        fleet.edit_and_settle(
            json!({"strategy": {"maxSurge": surge}, "replaceRequests": [{"token": "1"}]}),
        );
        assert_eq!(fleet.counts(), [4, 4, 4], "zone {zone}, surge {surge}");
        assert_eq!(fleet.fewest_ready, 12, "zone {zone}, surge {surge}");
        assert!(fleet.names_in(zone).is_disjoint(&old));
    }
}

#[test]
fn a_request_is_not_held_up_by_an_unhealthy_member_that_it_leaves_out() {
    for (request, created) in [
        (json!({"token": "1", "proxies": ["m000"]}), 13),
        (json!({"token": "1", "zone": "a"}), 16),
    ] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m011").unwrap());
        fleet.edit_and_settle(json!({"replaceRequests": [request]}));
        assert!(!fleet.proxies.contains_key("m000"));
        assert!(fleet.proxies.contains_key("m011"));
        assert_eq!(fleet.created, created);
        assert_eq!(fleet.counts(), [4, 4, 4]);
        assert_eq!(fleet.fewest_ready, 11);
    }
}

#[test]
fn removing_or_pausing_the_placement_of_a_failing_canary_ends_the_halt() {
    for placements in [
        json!([{"zone": "b"}, {"zone": "c"}]),
        json!([{"zone": "a", "paused": true}, {"zone": "b"}, {"zone": "c"}]),
    ] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.edit(json!({"replaceRequests": [{"token": "1"}]}));
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.get_mut("m012").unwrap());
        assert_eq!(plan(&fleet.state()), Action::Nothing);
        fleet.edit_and_settle(json!({"placements": placements}));
        assert_eq!(fleet.counts(), [0, 6, 6]);
        assert_eq!(fleet.fewest_ready, 12);

        // After a change of the template, the failing canary stays. An older release may have begun
        // that update, and an upgrade of the operator must delete no machine.
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fleet.edit(json!({"template": {"spec": {"provider": "mock", "port": 8081}}}));
        fleet.apply(plan(&fleet.state()));
        fail(fleet.proxies.get_mut("m012").unwrap());
        fleet.edit(json!({"placements": placements}));
        assert_eq!(plan(&fleet.state()), Action::Nothing);

        // A failing member that is no successor stays where it is.
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        fail(fleet.proxies.get_mut("m000").unwrap());
        fleet.edit_and_settle(
            json!({"placements": placements, "replaceRequests": [{"token": "1", "zone": "b"}]}),
        );
        assert_eq!(fleet.counts(), [4, 4, 4]);
        assert_eq!(fleet.created, 16);
    }
}

#[test]
fn old_members_serve_while_their_successors_wait_for_creates_per_hour() {
    // Each round may start six instances. After the first round, the pool has created its twelve
    // original members, six successors that run, and a surge of three that wait for an instance.
    for start in [Fleet::request_all, Fleet::change_secret] {
        let mut fleet = Fleet::spread(12, &[1, 1, 1]);
        start(&mut fleet);
        for (created, reason) in [
            (21, c::REASON_ROLLING_OUT),
            (24, c::REASON_ROLLOUT_COMPLETE),
        ] {
            fleet.creates_left = 6;
            fleet.settle();
            assert_eq!(fleet.created, created);
            assert_eq!(fleet.fewest_ready, 12);
            assert_eq!(fleet.most_members, 15);
            assert_eq!(fleet.condition(c::PROGRESSING).unwrap().reason, reason);
        }
    }
}

#[test]
fn members_in_a_later_placement_are_shown_with_what_they_cost() {
    let with_later_price = |price: &str| {
        let placements = json!([
            {"zone": "a", "pricePerHour": "0.01"},
            {"zone": "b", "pricePerHour": price},
        ]);
        let mut fleet = Fleet::new(json!({"placements": placements}));
        fleet.quotas.insert("a", 1);
        fleet.edit_and_settle(json!({"replicas": 3}));
        assert_eq!(fleet.counts(), [1, 2, 0]);
        fleet
    };
    let mut fleet = with_later_price("0.025");
    let dearer = fleet.condition(c::PLACEMENTS_MET).unwrap();
    assert_eq!(dearer.reason, "DearerPlacement");
    let mut expected = fleet.names_in("b");
    expected.insert("has 2 members in placement b".into());
    expected.insert("That costs 0.72 more a day (0.05 an hour instead of 0.02).".into());
    for part in expected {
        assert!(dearer.message.contains(&part), "{part:?} in {dearer:?}");
    }
    fleet.edit(json!({"placements": [{"zone": "a", "paused": true}, {"zone": "b"}]}));
    assert_eq!(fleet.condition(c::PLACEMENTS_MET), None);

    let later = with_later_price("0.01").condition(c::PLACEMENTS_MET);
    assert_eq!(later.unwrap().reason, "LaterPlacement");
}

#[test]
fn an_uneven_spread_says_what_it_costs() {
    let placements = json!([
        {"zone": "a", "pricePerHour": "0.01"},
        {"zone": "b", "pricePerHour": "0.03"},
    ]);
    let mut fleet = Fleet::new(json!({"placementPolicy": "Spread", "placements": placements}));
    fleet.quotas.insert("a", 0);
    fleet.edit_and_settle(json!({"replicas": 4}));
    let uneven = fleet.condition(c::PLACEMENTS_MET).unwrap();
    let cost = "That costs 0.96 more a day (0.12 an hour instead of 0.08).";
    assert!(uneven.message.contains(cost), "{uneven:?}");
}

/// Two members run in zone a, which has no room for more, and two younger ones in zone b.
fn with_members_in_a_later_placement() -> Fleet {
    let mut fleet = Fleet::new(json!({"placements": [{"zone": "a"}, {"zone": "b"}]}));
    fleet.quotas.insert("a", 2);
    fleet.edit_and_settle(json!({"replicas": 4}));
    assert_eq!(fleet.counts(), [2, 2, 0]);
    fleet
}

#[test]
fn a_pool_that_shrinks_keeps_its_preferred_placement() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.edit_and_settle(json!({"replicas": 2}));
    assert_eq!(fleet.counts(), [2, 0, 0]);
}

#[test]
fn a_pool_takes_back_the_members_of_its_preferred_placement_first() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.edit(json!({"replicas": 0}));
    fleet.apply(plan(&fleet.state()));
    fleet.edit(json!({"replicas": 2, "placements": [{"zone": "b"}, {"zone": "a"}]}));
    let Action::Reuse(members) = plan(&fleet.state()) else {
        panic!("no member is used again");
    };
    let names: BTreeSet<_> = members.into_iter().map(|it| it.name).collect();
    assert_eq!(names, fleet.names_in("b"));
}

#[test]
fn a_request_tries_a_placement_again_that_has_just_refused_a_machine() {
    let mut fleet = with_members_in_a_later_placement();
    fleet.quotas.clear();
    fleet.edit_and_settle(json!({"replaceRequests": [{"token": "back", "zone": "b"}]}));
    assert_eq!(fleet.counts(), [4, 0, 0]);
}

#[test]
fn no_working_member_makes_way_for_one_that_the_cache_does_not_show_yet() {
    let mut fleet = Fleet::new(json!({"replicas": 3}));
    fleet.edit(json!({"replicas": 4}));
    let lagging = PoolState {
        expected: 3,
        ..fleet.state()
    };
    assert_eq!(plan(&lagging), Action::Nothing);
}
