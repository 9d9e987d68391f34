//! Plays a pool, its members and their cloud in memory, for the tests of placements and updates.
//!
//! The pool's decisions come from the real `plan`. A *pass* is one reconciliation of the pool. The clock stands still at
//! second 1,000. A new member has no status until the cloud has answered, and is then ready or refused.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::names::ANNOTATION_SURPLUS_SINCE;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Boot, BootState, Phase, Proxy, ProxyStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::pool::expectations::Expectations;
use crate::pool::plan::{Action, plan};
use crate::pool::state::PoolState;
use crate::pool::tests::{at, cache, known_leases, pool, provisioned};
use crate::pool::{act, read, status};

/// A pool and its members. Only the exhausted placements and `status.deleteFirst` last from one pass to the next.
pub(super) struct Fleet {
    pub(super) pool: ProxyPool,
    pub(super) proxies: BTreeMap<String, Proxy>,
    /// The names of the members that have a lease.
    pub(super) leased: BTreeSet<String>,
    /// How many instances a zone can have.
    pub(super) quotas: BTreeMap<&'static str, usize>,
    /// The zones that sell no instance, although the quota has room.
    pub(super) sold_out: BTreeSet<&'static str>,
    /// The operator's memory of the placements that have refused a machine. A restart loses it.
    pub(super) exhausted: ExhaustedPlacements,
    /// How many members the pool has ever created. It is also the clock for their creation times:
    /// the member with the number n is created at second n.
    pub(super) created: i64,
    /// How many more instances the Proxy controller may create within `limits.createsPerHour`.
    pub(super) creates_left: usize,
    /// The lowest number of ready members during the last call of [`Fleet::settle`].
    pub(super) fewest_ready: usize,
    /// The highest number of members during the last call of [`Fleet::settle`].
    pub(super) most_members: usize,
}

/// Placements in the zones a, b and c, as many as there are weights.
pub(super) fn zones(weights: &[i32]) -> Value {
    let zones = ["a", "b", "c"].iter().zip(weights);
    zones
        .map(|(zone, weight)| json!({"zone": zone, "weight": weight}))
        .collect()
}

/// Gives a member a machine that fails its probes from the start.
pub(super) fn fail(proxy: &mut Proxy) {
    *proxy = provisioned(proxy.clone(), Phase::Unhealthy);
    let boot = Boot::new(c::api_time(at(0)), BootState::Pending);
    proxy.status.as_mut().unwrap().boot = Some(boot);
    let refused = ConditionUpdate::new(c::HEALTHY, false, "ConnectionRefused", "");
    c::set(
        &mut proxy.status.as_mut().unwrap().conditions,
        refused,
        None,
        at(0),
    );
}

/// Lets the cloud refuse the instance of a member.
fn refuse(proxy: &mut Proxy, reason: &'static str) {
    let mut status = ProxyStatus::default();
    let refused = ConditionUpdate::new(c::PROVISIONED, false, reason, "cannot create it");
    c::set(&mut status.conditions, refused, None, at(0));
    proxy.status = Some(status);
}

impl Fleet {
    /// A pool with these fields in its spec, after it has settled. It has no members unless they set `replicas`.
    pub(super) fn new(spec: Value) -> Self {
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

    /// A settled pool that spreads its members over the zones a, b and c with these weights.
    pub(super) fn spread(replicas: i32, weights: &[i32]) -> Self {
        let placements = zones(weights);
        Self::new(
            json!({"replicas": replicas, "placementPolicy": "Spread", "placements": placements}),
        )
    }

    /// Replaces fields of the pool's spec, without running a pass.
    pub(super) fn edit(&mut self, fields: Value) {
        let mut spec = json!(self.pool.spec);
        let Value::Object(fields) = fields else {
            panic!("{fields}");
        };
        spec.as_object_mut().unwrap().extend(fields);
        self.pool.spec = serde_json::from_value(spec).unwrap();
    }

    pub(super) fn edit_and_settle(&mut self, fields: Value) {
        self.edit(fields);
        self.settle();
    }

    /// Runs passes until nothing is left to do. The cloud answers one new member whenever the pool waits, so the
    /// pool sees each answer before the next.
    pub(super) fn settle(&mut self) {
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

    /// What a pass would see now.
    pub(super) fn state(&self) -> PoolState {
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

    /// Carries out an action of the pool. The cloud does not answer new members yet.
    pub(super) fn apply(&mut self, action: Action) {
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
            refuse(proxy, c::REASON_OUT_OF_STOCK);
        } else if zones_at_quota.contains_key(zone.as_str()) {
            refuse(proxy, c::REASON_QUOTA_EXCEEDED);
        } else if self.creates_left == 0 {
            return false;
        } else {
            self.creates_left -= 1;
            *proxy = provisioned(proxy.clone(), Phase::Ready);
        }
        true
    }

    /// Asks the pool to replace all members, which makes them outdated. It runs no pass.
    pub(super) fn request_all(&mut self) {
        self.edit(json!({"replaceRequests": [{"token": "1"}]}));
    }

    /// Makes all members outdated, by letting them report that a Secret of their instance has changed. It runs no
    /// pass.
    pub(super) fn outdate_all_by_secret(&mut self) {
        for proxy in self.proxies.values_mut() {
            let conditions = &mut proxy.status.as_mut().unwrap().conditions;
            let drifted = ConditionUpdate::new(c::DRIFTED, true, c::REASON_SECRET_CHANGED, "");
            c::set(conditions, drifted, None, at(self.created));
        }
    }

    pub(super) fn names_in(&self, zone: &str) -> BTreeSet<String> {
        let members = self.proxies.values().filter(|it| it.zone() == Some(zone));
        members.map(Proxy::name_any).collect()
    }

    /// The numbers of members in the zones a, b and c.
    pub(super) fn counts(&self) -> [usize; 3] {
        ["a", "b", "c"].map(|zone| self.names_in(zone).len())
    }

    /// The condition of this type that a pass would write into the pool's status now.
    pub(super) fn condition(&self, type_: &str) -> Option<Condition> {
        let status = status::compute_status(&self.pool, &self.state(), None, at(1000));
        c::find(&status.conditions, type_).cloned()
    }
}
