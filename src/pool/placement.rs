//! Finds out which placement a member of a pool is in, and which placements have room for more.
//!
//! A *placement* is an entry of the pool's `placements`: a provider, zone and machine type, on spot
//! or on demand. It is identified by its index in that list. It is *exhausted* if it has recently
//! given a member no machine, or keeps losing spot instances. New members then avoid it for
//! [`EXHAUSTED_FOR`]. In this file, a *refusal* always comes from the cloud.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Placement, Proxy, ProxySpec};
use crawl_api::{conditions as c, names, stock};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use parking_lot::Mutex;

use super::limits::{self, Price};

/// How long new members avoid a placement that has given a member no machine.
pub(super) const EXHAUSTED_FOR: Duration = Duration::from_mins(15);

/// The time after which a member without an instance counts as refused, if its provider answers with an error or not at all.
const PROVIDER_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// A spot placement is exhausted if it has had more preemptions than this within
/// [`PREEMPTION_WINDOW`].
const MAX_PREEMPTIONS: usize = 3;
const PREEMPTION_WINDOW: SignedDuration = SignedDuration::from_hours(1);

/// A placement of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlacementState {
    pub placement: PoolPlacement,
    /// It has given a member no machine recently.
    pub exhausted: bool,
    /// It has reached a quota recently, so its old members may have to make room for their successors.
    pub has_reached_quota: bool,
}

impl PlacementState {
    /// Whether new members may go there.
    pub(super) fn is_usable(&self) -> bool {
        !self.placement.paused && !self.exhausted
    }

    pub(super) fn price(&self) -> Price {
        limits::price_in(&self.placement).unwrap_or_default()
    }
}

/// The placements for new members, in order of preference: those that are usable, or the first one
/// that is not paused if all are exhausted.
pub(super) fn candidates(placements: &[PlacementState]) -> Vec<usize> {
    let usable: Vec<_> = (0..placements.len())
        .filter(|index| placements[*index].is_usable())
        .collect();
    if usable.is_empty() {
        let first = placements
            .iter()
            .position(|placement| !placement.placement.paused);
        return first.into_iter().collect();
    }
    usable
}

/// The provider and the placement of a member that the template creates in one of the pool's
/// placements.
pub(super) fn merge(template: &ProxySpec, chosen: &PoolPlacement) -> (Option<String>, Placement) {
    let PoolPlacement {
        provider,
        zone,
        machine_type,
        spot,
        paused: _,
        weight: _,
        price_per_hour: _,
    } = chosen;
    let provider = provider.clone().or_else(|| template.provider.clone());
    // The zones, machine types and images of one provider mean nothing at another.
    let inherited = if provider == template.provider {
        template.placement.clone().unwrap_or_default()
    } else {
        Placement::default()
    };
    let placement = Placement {
        zone: zone.clone().or(inherited.zone),
        machine_type: machine_type.clone().or(inherited.machine_type),
        spot: *spot,
        ..inherited
    };
    (provider, placement)
}

/// Which of the pool's placements a member is in.
pub(super) fn index_of(pool: &ProxyPool, member: &Proxy) -> Option<usize> {
    let requested = member.spec.placement.as_ref();
    let zone = requested.and_then(|it| it.zone.as_deref());
    // A member that has asked for no zone runs in its provider's default zone, which a placement may name.
    index_in_zone(pool, member, zone)
        .or_else(|| index_in_zone(pool, member, zone.or_else(|| member.zone())))
}

/// Among the placements with this zone, finds the first one whose machine type fits the member best.
fn index_in_zone(pool: &ProxyPool, member: &Proxy, zone: Option<&str>) -> Option<usize> {
    let is_spot = member.spec.placement.as_ref().is_some_and(|it| it.spot);
    let fitting = pool
        .spec
        .placements
        .iter()
        .enumerate()
        .filter_map(|(index, placement)| {
            let (provider, merged) = merge(&pool.spec.template.spec, placement);
            let is_same_place = provider == member.spec.provider
                && merged.zone.as_deref() == zone
                && merged.spot == is_spot;
            if !is_same_place {
                return None;
            }
            Some((TypeFit::of(member, placement, &merged)?, index))
        });
    fitting.min().map(|(_, index)| index)
}

/// Why the machine type of a placement fits a member. The best fit comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TypeFit {
    /// The member has asked for the same as a new member of the placement would.
    Requested,
    /// The placement names the type that the member has got as its provider's default.
    Running,
    /// The placement leaves the type to the template, and the member has that of an earlier template.
    EarlierTemplate,
    /// The member has an instance of an unknown type, for example because an earlier release has created it.
    Unknown,
}

impl TypeFit {
    /// `merged` is what a new member of the placement asks for. Returns `None` if the member has another type.
    fn of(member: &Proxy, placement: &PoolPlacement, merged: &Placement) -> Option<Self> {
        let wanted = merged.machine_type.as_deref();
        let requested = member.spec.placement.as_ref();
        let requested_type = requested.and_then(|it| it.machine_type.as_deref());
        let is_from_template = !member
            .annotations()
            .contains_key(names::ANNOTATION_PLACEMENT_MACHINE_TYPE);
        if wanted == requested_type {
            Some(Self::Requested)
        } else if wanted == member.machine_type() {
            Some(Self::Running)
        } else if placement.machine_type.is_none() && is_from_template {
            Some(Self::EarlierTemplate)
        } else if member.machine_type().is_none() && member.has_instance() {
            Some(Self::Unknown)
        } else {
            None
        }
    }
}

/// Says where a member runs, in the words of the flags of `kubectl px replace`.
pub(super) fn describe_place(member: &Proxy) -> String {
    let place = PoolPlacement {
        provider: member.spec.provider.clone(),
        zone: member.zone().map(str::to_owned),
        machine_type: member.machine_type().map(str::to_owned),
        spot: member.spec.placement.as_ref().is_some_and(|it| it.spot),
        ..PoolPlacement::default()
    };
    describe_as("zone", &place)
}

/// Whether a member should leave its placement if that is exhausted: it gets no instance there, or its instance was preempted.
pub(super) fn is_relocatable(member: &Proxy, now: Timestamp) -> bool {
    is_refused(member, now) || reason(member, c::PROVISIONED) == Some(c::REASON_PREEMPTED)
}

/// Whether a member gets no instance in its placement. Its provider has refused it, or still fails after [`PROVIDER_TIMEOUT`], or
/// its create is withheld with the reason `CreatesFailing`.
fn is_refused(member: &Proxy, now: Timestamp) -> bool {
    let is_create_withheld = reason(member, c::WITHHELD) == Some(c::REASON_CREATES_FAILING);
    let has_clear_refusal = matches!(
        reason(member, c::PROVISIONED),
        Some(
            c::REASON_QUOTA_EXCEEDED
                | c::REASON_FORBIDDEN
                | c::REASON_INVALID_SPEC
                | c::REASON_CREDENTIALS_REJECTED
        )
    );
    let has_waited = provider_deadline(member).is_some_and(|end| end <= now);
    let is_turned_away = is_create_withheld || has_clear_refusal || has_waited;
    !member.has_instance() && is_turned_away
}

/// If the member's provider fails, returns the time from which the member counts as refused.
pub(super) fn provider_deadline(member: &Proxy) -> Option<Timestamp> {
    let provisioned = member.condition(c::PROVISIONED);
    let failing = provisioned.filter(|it| it.reason == c::REASON_PROVIDER_ERROR)?;
    let since = failing.last_transition_time.0;
    since.checked_add(PROVIDER_TIMEOUT).ok()
}

/// The reason of a member's condition of this type.
fn reason<'a>(member: &'a Proxy, type_: &str) -> Option<&'a str> {
    Some(&member.condition(type_)?.reason)
}

/// Whether a member has no instance because the provider has no quota or capacity for it.
pub(super) fn lacks_capacity(member: &Proxy) -> bool {
    let provisioned = member.condition(c::PROVISIONED);
    provisioned.is_some_and(|it| it.reason == c::REASON_QUOTA_EXCEEDED) && !member.has_instance()
}

/// What a pool remembers about an exhausted placement.
#[derive(Debug, Default)]
struct Exhaustion {
    /// The monotonic time at which the placement may be tried again.
    until: Duration,
    /// The number of instances that the placement had when the cloud refused one more. The pool
    /// tries it again before `until` if it has fewer.
    quota: Option<usize>,
}

/// What one pool remembers about its placements.
#[derive(Debug, Default)]
struct PoolMemory {
    exhausted: HashMap<PoolPlacement, Exhaustion>,
    /// The tokens of the pool's `replaceRequests` at its last reconciliation.
    tokens: BTreeSet<String>,
}

impl PoolMemory {
    /// Forgets the refusals that have expired, or all of them if `replaceRequests` has a new entry.
    /// An owner often replaces members to move them back to a placement that has room again. If
    /// the pool still avoided that placement, the owner would give up addresses for nothing.
    fn forget_refusals(&mut self, pool: &ProxyPool, elapsed: Duration) {
        let tokens: BTreeSet<_> = pool
            .spec
            .replace_requests
            .iter()
            .map(|it| it.token.clone())
            .collect();
        if !tokens.is_subset(&self.tokens) {
            self.exhausted.clear();
        }
        self.tokens = tokens;
        let placements = &pool.spec.placements;
        self.exhausted
            .retain(|placement, it| it.until > elapsed && placements.contains(placement));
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
        let is_out_of_stock = stock::remedy_for(refused).is_some();
        exhaustion.quota = if lacks_capacity(refused) && !is_out_of_stock {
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
            has_reached_quota: quota.is_some(),
        }
    }
}

/// The exhausted placements by the pool's UID. They are only in memory, so after a restart a pool
/// tries each of them once more.
#[derive(Debug, Default)]
pub(super) struct ExhaustedPlacements(Mutex<HashMap<String, PoolMemory>>);

impl ExhaustedPlacements {
    /// Finds out from the members which placements are exhausted. Returns the pool's placements,
    /// and a message for each newly exhausted one.
    pub(super) fn update(
        &self,
        pool: &ProxyPool,
        members: &[Arc<Proxy>],
        now: Timestamp,
        elapsed: Duration,
    ) -> (Vec<PlacementState>, Vec<String>) {
        let placements = &pool.spec.placements;
        let mut pools = self.0.lock();
        let memory = pools.entry(pool.uid().unwrap_or_default()).or_default();
        memory.forget_refusals(pool, elapsed);
        let mut states = Vec::new();
        let mut messages = Vec::new();
        for (placement, its_members) in placements.iter().zip(group_by_placement(pool, members)) {
            let problem = describe_problem(placement, &its_members, now);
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
    pub(super) fn forget(&self, pool_uid: &str) {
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
        return Some(match refused.condition(c::PROVISIONED) {
            Some(answer) => format!("{what} ({}: {})", answer.reason, answer.message),
            None => what.into(),
        });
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

/// Names a placement for a message, such as `placement b (spot)`.
pub(super) fn describe(placement: &PoolPlacement) -> String {
    describe_as("placement", placement)
}

fn describe_as(noun: &str, place: &PoolPlacement) -> String {
    let market = if place.spot { "spot" } else { "on demand" };
    let kind = match &place.machine_type {
        Some(machine_type) => format!("{machine_type}, {market}"),
        None => market.to_owned(),
    };
    match (&place.provider, &place.zone) {
        (Some(provider), Some(zone)) => format!("{noun} {zone} of provider {provider} ({kind})"),
        (Some(provider), None) => format!("provider {provider} ({kind})"),
        (None, Some(zone)) => format!("{noun} {zone} ({kind})"),
        (None, None) => format!("the template's zone ({kind})"),
    }
}
