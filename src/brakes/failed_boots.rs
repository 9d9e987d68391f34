//! Gets a pool out of *failed boots*, which are new machines that pass no probe in time. It does no I/O.
//!
//! Such a member has no address to lose, so the pool deletes it and creates another in a placement that has had no
//! failed boot. That is a *trial*, and the other members follow only after it has passed a probe. When every placement
//! has failed, the cause is probably not in the machines, so the pool *stops*. Until its owner resumes or edits it, it
//! only replaces machines that have served, and buys a single trial machine if no failed one is left.
//!
//! A move deletes the member that shows the failure, so `status.failedBoots` remembers the placements.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::{FailedBoots, FailedPlacement, ProxyPool};
use crawl_api::proxy::{BootState, DeletionPolicy, Proxy};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::Store;

use super::exhaustion::EXHAUSTED_FOR;
use crate::instance_facts::may_have_served;
use crate::placement::{self, PlacementState, prices};
use crate::spec_hash;

/// What a pool knows about its failed boots in one pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trials {
    /// The value for `status.failedBoots`.
    pub record: FailedBoots,
    /// Whether members may move. They need a placement to go to, and the status must have stored `record`.
    pub may_move: bool,
    /// The number of members with a failed boot, including those that are being deleted.
    pub failed_members: usize,
}

/// When the machine of a member was created, if its boot has failed and the pool may move the member. With the policy
/// Abandon, the machine would keep running.
pub(crate) fn failed_since(member: &Proxy) -> Option<Timestamp> {
    let boot = member.boot().filter(|it| it.state == BootState::Failed)?;
    let has_to_stay = member.spec.paused
        || member.spec.drain
        || member.spec.deletion_policy == DeletionPolicy::Abandon;
    (!has_to_stay).then_some(boot.since.0)
}

/// Whether this member of a stopped pool may get a machine. Only a member with a new machine notices that a Secret or a
/// firewall is mended. So if no member has one, the oldest of those that wait gets it.
pub(super) fn is_trial(member: &Proxy, proxies: &Store<Proxy>) -> bool {
    let pool_uid = member.pool().map(|pool| &pool.uid);
    let order = |it: &Proxy| (it.creation_timestamp(), it.name_any());
    let comes_first = |peer: &Proxy| {
        let is_active = !peer.spec.paused && peer.metadata.deletion_timestamp.is_none();
        peer.pool().map(|pool| &pool.uid) == pool_uid
            && peer.metadata.uid != member.metadata.uid
            && is_active
            && !may_have_served(peer)
            && (peer.has_instance() || order(peer) < order(member))
    };
    proxies.find(comes_first).is_none()
}

impl Trials {
    /// Brings the pool's record up to date, and marks the placements that new members have to avoid as exhausted. Returns
    /// `None` if there is nothing to remember.
    pub(crate) fn update(
        pool: &ProxyPool,
        members: &[Arc<Proxy>],
        placements: &mut [PlacementState],
        now: Timestamp,
    ) -> Option<Self> {
        let failed: Vec<_> = members
            .iter()
            .filter_map(|member| Some((&**member, failed_since(member)?)))
            .collect();
        if placements.is_empty() || (failed.is_empty() && stored(pool).is_none()) {
            return None;
        }
        let record = compute_record(pool, members, &failed, now);
        if failed.is_empty() && record.placements.is_empty() {
            return None;
        }
        // If one member with a failed boot frees too little, the pool deletes the next.
        let money = money_beside(pool, members, |it| failed_since(it).is_none());
        let has_destination = placements.iter().enumerate().any(|(index, it)| {
            it.is_usable() && !has_failed(&record, index) && it.price() <= money
        });
        // Without a failed machine, nothing shows a repair. So the pool buys again if it cannot pay for any other placement.
        // A member that only waits for a machine could move, so it takes none of that money.
        let unspent = money_beside(pool, members, Proxy::has_instance);
        let cheapest_other = (0..placements.len())
            .filter(|index| !placements[*index].placement.paused && !has_failed(&record, *index))
            .map(|index| placements[index].price())
            .min();
        let has_to_retry = failed.is_empty() && cheapest_other.is_some_and(|price| price > unspent);
        // A placement gets a second chance if no other has a machine to try, because one bad machine proves little.
        for entry in &record.placements {
            let state = &mut placements[entry.index];
            let is_given_up = entry.repeated && !has_to_retry;
            state.has_failed_boots = has_destination || is_given_up || record.stopped;
            state.exhausted |= state.has_failed_boots;
        }
        Some(Self {
            may_move: has_destination && stored(pool) == Some(&record),
            failed_members: failed.len(),
            record,
        })
    }

    /// A message for each placement whose failure the status does not have yet.
    pub(crate) fn announce(&self, pool: &ProxyPool) -> Vec<String> {
        let is_new = |index| !stored(pool).is_some_and(|it| has_failed(it, index));
        let indices = self.record.placements.iter().map(|it| it.index);
        let announce = |index: usize| {
            format!(
                "a new machine in {} has passed no probe within provisioningTimeoutSeconds; the pool tries one member \
                 elsewhere, where there is an alternative",
                placement::describe(&pool.spec.placements[index])
            )
        };
        indices.filter(|it| is_new(*it)).map(announce).collect()
    }
}

fn stored(pool: &ProxyPool) -> Option<&FailedBoots> {
    pool.status.as_ref()?.failed_boots.as_ref()
}

pub(crate) fn has_failed(record: &FailedBoots, index: usize) -> bool {
    record.placements.iter().any(|it| it.index == index)
}

/// Adds the members in `failed` to the stored record, and removes what no longer counts.
fn compute_record(
    pool: &ProxyPool,
    members: &[Arc<Proxy>],
    failed: &[(&Proxy, Timestamp)],
    now: Timestamp,
) -> FailedBoots {
    let mut record = stored(pool).cloned().unwrap_or_default();
    let settings_hash = hash_settings(pool);
    if record.settings_hash != settings_hash {
        record.settings_hash = settings_hash;
        record.placements.clear();
        record.edited = stored(pool).map(|_| c::api_time(now));
    }
    // An edit of a Secret does not change the pool, but its members notice it.
    let secret_edits = members.iter().filter_map(|it| secret_changed_since(it));
    let edited = secret_edits
        .max()
        .max(record.edited.as_ref().map(|it| it.0));
    let placements = &pool.spec.placements;
    record
        .placements
        .retain(|it| Some(it.since.0) >= edited && it.index < placements.len());

    let mut still_failing = Vec::new();
    for &(member, since) in failed.iter().filter(|(_, since)| Some(*since) >= edited) {
        for index in placement::indices_of(pool, member) {
            add_failure(pool, &mut record.placements, index, since);
            still_failing.push(index);
        }
    }
    record
        .placements
        .retain(|it| still_failing.contains(&it.index) || !is_forgiven(pool, members, it, now));

    let open = (0..placements.len()).filter(|index| !placements[*index].paused);
    record.stopped = open.clone().count() > 1 && open.into_iter().all(|it| has_failed(&record, it));
    record
}

/// A hash of all that an owner may change to end failed boots. `replicas` is left out, because an AutoScaler changes it.
fn hash_settings(pool: &ProxyPool) -> String {
    let mut spec = pool.spec.clone();
    spec.replicas = Some(0);
    // Stored hashes leave out `usePaidTime: false`. With another hash, an upgrade would count as an edit.
    spec.use_paid_time = spec.use_paid_time.filter(|is_used| *is_used);
    let resume = pool.annotations().get(names::ANNOTATION_RESUME);
    spec_hash::versioned("v1", &(spec, resume))
}

fn secret_changed_since(member: &Proxy) -> Option<Timestamp> {
    let drifted = member.condition(c::DRIFTED)?;
    (drifted.reason == c::REASON_SECRET_CHANGED).then_some(drifted.last_transition_time.0)
}

fn add_failure(
    pool: &ProxyPool,
    entries: &mut Vec<FailedPlacement>,
    index: usize,
    since: Timestamp,
) {
    let Some(entry) = entries.iter_mut().find(|it| it.index == index) else {
        entries.push(FailedPlacement::new(index, c::api_time(since)));
        return;
    };
    let timeout = pool.spec.template.spec.provisioning_timeout();
    entry.repeated |= since.duration_since(entry.since.0) >= timeout;
    entry.since.0 = entry.since.0.max(since);
}

/// Whether a placement without failing members may be tried again. That takes a healthy machine which is no older than the
/// failed ones, because older machines say nothing about new boots. If it is elsewhere, the placement is still avoided for
/// a while, and until all members have moved.
fn is_forgiven(
    pool: &ProxyPool,
    members: &[Arc<Proxy>],
    entry: &FailedPlacement,
    now: Timestamp,
) -> bool {
    let timeout = pool.spec.template.spec.provisioning_timeout();
    let since_failure = now.duration_since(entry.since.0) - timeout;
    let has_rested = Duration::try_from(since_failure).is_ok_and(|time| time >= EXHAUSTED_FOR);
    let has_all_members = usize::try_from(pool.replicas()).is_ok_and(|it| members.len() >= it);
    let may_return = has_rested && has_all_members;
    let is_newer = |member: &Proxy| member.boot().is_some_and(|it| it.since >= entry.since);
    let mut working = members.iter().filter(|it| it.is_healthy() && is_newer(it));
    working.any(|it| may_return || placement::indices_of(pool, it).contains(&entry.index))
}

/// What the limits allow a new member to cost beside the members that stay.
fn money_beside(
    pool: &ProxyPool,
    members: &[Arc<Proxy>],
    stays: impl Fn(&Proxy) -> bool,
) -> prices::Price {
    let price = |member: &Proxy| prices::price_of(pool, member).unwrap_or_default();
    let Some(limit) = pool.spec.limits.as_ref().and_then(prices::price_limit) else {
        return prices::Price::MAX;
    };
    let staying = members.iter().filter(|it| stays(it));
    limit.saturating_sub(prices::sum(staying.map(|it| price(it))))
}

#[cfg(test)]
mod tests {
    use crawl_api::conditions::ConditionUpdate;
    use crawl_api::proxy::Boot;
    use serde_json::json;

    use super::*;
    use crate::brakes::exhaustion::ExhaustedPlacements;
    use crate::pool::tests::{at, cache, member, member_at, placed};

    /// A member whose machine was created at the second `created`.
    fn booted(pool: &ProxyPool, index: usize, created: i64, state: BootState) -> Proxy {
        let mut member = member_at(pool, &format!("{index}-{created}"), index);
        let boot = Boot::new(c::api_time(at(created)), state);
        member.status.get_or_insert_default().boot = Some(boot);
        member
    }

    /// Whether a pool that has stopped stays so, when a machine in its first placement begins to pass its probes.
    fn stays_stopped(created: i64) -> bool {
        let mut pool = placed(4);
        let failed = [(0, 1000), (1, 1600), (2, 2200)]
            .map(|(index, since)| (booted(&pool, index, since, BootState::Failed), at(since)));
        let failed: Vec<_> = failed.iter().map(|(it, since)| (it, *since)).collect();
        let record = compute_record(&pool, &[], &failed, at(2800));
        assert!(record.stopped);
        pool.status.get_or_insert_default().failed_boots = Some(record);

        let mut member = booted(&pool, 0, created, BootState::Passed);
        let healthy = ConditionUpdate::new(c::HEALTHY, true, c::REASON_READY, "");
        let conditions = &mut member.status.get_or_insert_default().conditions;
        c::set(conditions, healthy, None, at(3000));
        compute_record(&pool, &[Arc::new(member)], &failed[2..], at(3000)).stopped
    }

    #[test]
    fn an_empty_pool_returns_to_a_failed_placement_only_if_it_can_pay_for_no_other() {
        for (limit, returns) in [("1", true), ("2", false)] {
            let mut pool = placed(1);
            let placements = json!([{"pricePerHour": "1"}, {"zone": "b", "pricePerHour": "2"}]);
            pool.spec.placements = serde_json::from_value(placements).unwrap();
            pool.spec.limits = serde_json::from_value(json!({"pricePerHour": limit})).unwrap();
            let mut failure = FailedPlacement::new(0, c::api_time(at(0)));
            failure.repeated = true;
            let record = FailedBoots {
                placements: vec![failure],
                settings_hash: hash_settings(&pool),
                ..FailedBoots::default()
            };
            pool.status.get_or_insert_default().failed_boots = Some(record);
            let exhausted = ExhaustedPlacements::default();
            let (mut states, _) = exhausted.update(&pool, &[], at(0), Duration::ZERO);
            Trials::update(&pool, &[], &mut states, at(0));
            assert_eq!(states[0].is_usable(), returns, "limit {limit}");
        }
    }

    #[test]
    fn neither_replicas_nor_unused_paid_time_count_as_an_edit() {
        let mut pool = placed(4);
        let before = hash_settings(&pool);
        pool.spec.replicas = None;
        pool.spec.use_paid_time = Some(false);
        assert_eq!(hash_settings(&pool), before);
    }

    #[test]
    fn only_one_member_of_a_stopped_pool_is_its_trial() {
        let pool = placed(3);
        let with_machine = |state| {
            let mut member = booted(&pool, 0, 50, state);
            member.status.get_or_insert_default().provider_id = Some("mock://a/1".into());
            member
        };
        let trials = |other: Proxy| {
            let waiting = [member("older", 1), member("newer", 2)];
            let proxies = cache(&[&waiting[..], &[other]].concat());
            waiting.map(|it| is_trial(&it, &proxies))
        };
        assert_eq!(trials(with_machine(BootState::Passed)), [true, false]);
        assert_eq!(trials(with_machine(BootState::Pending)), [false, false]);
        assert_eq!(trials(with_machine(BootState::Failed)), [false, false]);
    }

    #[test]
    fn a_failed_machine_that_recovers_lifts_the_stop_but_an_old_one_that_flaps_does_not() {
        assert!(!stays_stopped(1000));
        assert!(stays_stopped(0));
    }
}
