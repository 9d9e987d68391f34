//! Remembers which *placements* of a pool, such as zones, are *exhausted*: the cloud has recently
//! refused a member a machine there, or keeps preempting spot instances.
//!
//! Only a member shows such a problem, and the pool soon deletes it to try another placement.
//! Without this memory, its successor would go to the same placement again.
//!
//! Each reconciliation of a pool calls [`ExhaustedPlacements::update`]. Here, `now` is compared with
//! the times in a member's status, and `elapsed` is the monotonic time by which the memory expires.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use parking_lot::Mutex;

use crate::placement::{
    PlacementState, describe, index_of, is_refused, is_refused_by_provider, lacks_capacity,
    stock_message,
};

/// How long new members avoid a placement that has given a member no machine.
pub(crate) const EXHAUSTED_FOR: Duration = Duration::from_mins(15);

/// A restart or a resume lets members buy whose creates were withheld. They get this time to show
/// that, or the pool would delete them with the machines that they have just bought.
const TIME_TO_TRY_AFRESH: SignedDuration = SignedDuration::from_secs(30);

/// A spot placement is exhausted if it has had more preemptions than this within
/// [`PREEMPTION_WINDOW`].
const MAX_PREEMPTIONS: usize = 3;
const PREEMPTION_WINDOW: SignedDuration = SignedDuration::from_hours(1);

/// What a pool remembers about an exhausted placement.
#[derive(Debug, Default)]
struct Exhaustion {
    /// The monotonic time at which the placement may be tried again.
    until: Duration,
    /// The number of instances that the placement had when the cloud refused one more. The pool
    /// tries it again before `until` if it has fewer. It is `None` if the problem is not a quota.
    quota: Option<usize>,
}

/// What one pool remembers about its placements.
#[derive(Debug, Default)]
struct PoolMemory {
    exhausted: HashMap<PoolPlacement, Exhaustion>,
    /// The tokens of the pool's `replaceRequests`, and the time of `kubectl px resume`, at its last reconciliation.
    tokens: BTreeSet<String>,
    /// When this memory has begun, or was last cleared.
    since: Option<Timestamp>,
}

impl PoolMemory {
    /// Forgets the refusals that have expired, or all of them after a resume or if `replaceRequests` has a new entry.
    /// An owner often replaces members to move them back to a placement that has room again. If
    /// the pool still avoided that placement, the owner would give up addresses for nothing.
    fn forget_refusals(&mut self, pool: &ProxyPool, now: Timestamp, elapsed: Duration) {
        let tokens: BTreeSet<_> = pool
            .spec
            .replace_requests
            .iter()
            .map(|it| it.token.clone())
            .chain(pool.annotations().get(names::ANNOTATION_RESUME).cloned())
            .collect();
        if self.since.is_none() || !tokens.is_subset(&self.tokens) {
            self.exhausted.clear();
            self.since = Some(now);
        }
        self.tokens = tokens;
        let placements = &pool.spec.placements;
        self.exhausted
            .retain(|placement, it| it.until > elapsed && placements.contains(placement));
    }

    /// Whether the member's create was withheld before this memory began, and may be sent at any moment.
    fn may_try_afresh(&self, member: &Proxy, now: Timestamp) -> bool {
        let Some((since, withheld)) = self.since.zip(member.condition(c::WITHHELD)) else {
            return false;
        };
        withheld.reason == c::REASON_CREATES_FAILING
            && withheld.last_transition_time.0 <= since
            && now.duration_since(since) < TIME_TO_TRY_AFRESH
            && !is_refused_by_provider(member, now)
    }

    /// Remembers that a placement with these members has a problem now, so that new members avoid
    /// it for [`EXHAUSTED_FOR`].
    fn record_problem(
        &mut self,
        placement: &PoolPlacement,
        members: &[&Proxy],
        now: Timestamp,
        elapsed: Duration,
    ) {
        let exhaustion = self.exhausted.entry(placement.clone()).or_default();
        exhaustion.until = elapsed + EXHAUSTED_FOR;
        // Only a member that is not being deleted shows the quota. The number of instances may
        // have changed since a deleted member was refused.
        let mut staying = members
            .iter()
            .filter(|it| it.metadata.deletion_timestamp.is_none());
        let Some(refused) = staying.find(|it| is_refused(it, now)) else {
            return;
        };
        exhaustion.quota = if lacks_capacity(refused) && stock_message(refused).is_none() {
            Some(count_instances(members))
        } else {
            None
        };
    }

    /// The state of a placement with these members. One that had a problem earlier stays exhausted,
    /// unless the problem was a quota and the placement has since fallen below it.
    fn state_of(
        &self,
        placement: &PoolPlacement,
        members: &[&Proxy],
        has_problem_now: bool,
    ) -> PlacementState {
        let remembered = self.exhausted.get(placement);
        let quota = remembered.and_then(|it| it.quota);
        let is_below_quota = quota.is_some_and(|quota| count_instances(members) < quota);
        PlacementState {
            placement: placement.clone(),
            exhausted: has_problem_now || (remembered.is_some() && !is_below_quota),
            has_failed_boots: false, // `Trials::update` sets this
            has_reached_quota: quota.is_some(),
        }
    }
}

/// The exhausted placements by the pool's UID. They are only in memory, so after a restart a pool
/// tries each of them once more.
#[derive(Debug, Default)]
pub(crate) struct ExhaustedPlacements(Mutex<HashMap<String, PoolMemory>>);

impl ExhaustedPlacements {
    /// Finds out from the members which placements are exhausted. Returns the pool's placements,
    /// and a message for each newly exhausted one.
    pub(crate) fn update(
        &self,
        pool: &ProxyPool,
        members: &[Arc<Proxy>],
        now: Timestamp,
        elapsed: Duration,
    ) -> (Vec<PlacementState>, Vec<String>) {
        let placements = &pool.spec.placements;
        let mut pools = self.0.lock();
        let memory = pools.entry(pool.uid().unwrap_or_default()).or_default();
        // This comes first, so that a problem which members still show is recorded again below.
        memory.forget_refusals(pool, now, elapsed);
        let mut states = Vec::new();
        let mut messages = Vec::new();
        for (placement, its_members) in placements.iter().zip(group_by_placement(pool, members)) {
            let mut witnesses = its_members.clone();
            witnesses.retain(|member| !memory.may_try_afresh(member, now));
            let problem = describe_problem(placement, &witnesses, now);
            if let Some(problem) = &problem {
                let is_news = !memory.exhausted.contains_key(placement);
                if is_news {
                    messages.push(announce_exhaustion(placement, problem));
                }
                memory.record_problem(placement, &its_members, now, elapsed);
            }
            states.push(memory.state_of(placement, &its_members, problem.is_some()));
        }
        (states, messages)
    }

    /// Forgets a pool that was deleted.
    pub(crate) fn forget(&self, pool_uid: &str) {
        self.0.lock().remove(pool_uid);
    }
}

/// The members of each of the pool's placements, in the order of the placements.
fn group_by_placement<'a>(pool: &ProxyPool, members: &'a [Arc<Proxy>]) -> Vec<Vec<&'a Proxy>> {
    let mut groups = vec![Vec::new(); pool.spec.placements.len()];
    for member in members {
        if let Some(index) = index_of(pool, member) {
            groups[index].push(&**member);
        }
    }
    groups
}

/// The message for a placement that has just become exhausted.
fn announce_exhaustion(placement: &PoolPlacement, problem: &str) -> String {
    format!(
        "{} {problem}; new members go elsewhere for {} min, where there is an alternative",
        describe(placement),
        EXHAUSTED_FOR.as_secs() / 60
    )
}

/// How many instances of these members count for the cloud's quota.
fn count_instances(members: &[&Proxy]) -> usize {
    members.iter().filter(|it| uses_quota(it)).count()
}

/// Whether a member has an instance, or is about to get one.
fn uses_quota(member: &Proxy) -> bool {
    member.has_instance()
        || (member.metadata.deletion_timestamp.is_none() && !lacks_capacity(member))
}

/// The problem that these members show in their placement now: a refusal, or many preemptions.
fn describe_problem(
    placement: &PoolPlacement,
    members: &[&Proxy],
    now: Timestamp,
) -> Option<String> {
    // A paused member does not try again, so its refusal may be very old.
    let mut trying = members.iter().filter(|member| !member.spec.paused);
    if let Some(refused) = trying.find(|member| is_refused(member, now)) {
        let what = if lacks_capacity(refused) {
            "has no capacity"
        } else {
            "gives a member no machine"
        };
        // The member is about to be deleted, so only this text keeps the cloud's answer.
        let causes = [c::PROVISIONED, c::WITHHELD]
            .into_iter()
            .filter_map(|type_| refused.condition(type_))
            .map(|it| format!(" ({}: {})", it.reason, it.message));
        return Some(format!("{what}{}", causes.collect::<String>()));
    }
    let preemptions = members
        .iter()
        .filter_map(|member| member.status.as_ref())
        .flat_map(|status| &status.instance_failures)
        .filter(|failure| failure.reason == c::REASON_PREEMPTED)
        .filter(|failure| now.duration_since(failure.time.0) < PREEMPTION_WINDOW)
        .count();
    if placement.spot && preemptions > MAX_PREEMPTIONS {
        return Some("preempts spot instances too often".into());
    }
    None
}
