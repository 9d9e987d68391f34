//! Summarises a pool and its members as a [`PoolState`], from which `plan` chooses the next action
//! and `status` computes the conditions. It does no I/O.
//!
//! A *placement* is an entry of the pool's `placements`, such as a zone. It is *exhausted* if it
//! has recently given a member no machine. A member is *surplus* if the pool has shrunk and no
//! longer needs it. A pool with a *list* of proxies has one member for each of its lines.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PoolStrategy, ProxyPool};
use crawl_api::proxy::Proxy;
use crawl_api::replace_request::RequestProgress;
use jiff::Timestamp;
use kube::ResourceExt;

use super::expectations::Expected;
use super::lease_counts::LeaseCounts;
use super::limits::{self, Headroom};
use super::list::members::ListState;
use super::member::{self, Member};
use super::plan::batch_size;
use super::read::Observed;
use super::replicas;
use super::requests;
use super::spread::Spread;
use super::surplus::SurplusMember;
use super::template::Template;
use crate::brakes::failed_boots::Trials;
use crate::placement::PlacementState;
use crate::placement::prices;

/// How often a pool is reconciled while a placement is exhausted, because no event reports the end of that state.
const PLACEMENT_RECHECK: Duration = Duration::from_mins(1);

/// A pool and its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PoolState {
    /// `spec.replicas`, or the number of endpoints in the list.
    pub replicas: usize,
    /// The members that are neither surplus nor being deleted. Without those whose lines were removed from the list.
    pub members: Vec<Member>,
    /// The surplus members, which are deleted when their leases have ended. They count for the
    /// limits. They do not count for a rolling update, because a lease could hold it up for ever.
    pub surplus: Vec<SurplusMember>,
    /// The `maxReplicas` of an AutoScaler that adds members when exits are in cooldown, if any does.
    pub max_replicas_for_cooldowns: Option<usize>,
    /// Members that the pool has to adopt, each with its resourceVersion.
    pub ownerless: Vec<(Member, Option<String>)>,
    /// How many members were created that the cache does not show yet.
    pub expected: usize,
    /// How many members are being deleted. Their instances may still exist. This also counts the
    /// members that are on their way out because their lines were removed from the list.
    pub terminating: usize,
    /// The names of the terminating members that are paused, so that their deletion waits.
    pub paused_terminating: Vec<String>,
    /// How many of `paused_terminating` are outdated.
    pub outdated_paused_terminating: usize,
    /// How far each entry of `replaceRequests` has come.
    pub requests: Vec<RequestProgress>,
    /// The provider of new members, unless their placement names another.
    pub template_provider: Option<String>,
    pub placements: Vec<PlacementState>,
    /// What the pool knows about machines that pass no probe, if it has had any.
    pub trials: Option<Trials>,
    /// The weights of the placements, or `None` if these are an order of preference.
    pub spread: Option<Spread>,
    /// How many more members the limits allow.
    pub headroom: Headroom,
    /// How many members have no price, if the price is limited.
    pub unpriced: usize,
    /// What the members cost together, if there are prices.
    pub price_per_hour: Option<String>,
    /// Why it is unknown whether the old members need other machines.
    pub template_problem: Option<String>,
    pub strategy: PoolStrategy,
    /// The pool has `maxAgeSeconds`, so its owner prefers new addresses to old ones.
    pub has_max_age: bool,
    /// The rollout has found no capacity for a surge, so it deletes members before it creates
    /// others.
    pub delete_first: bool,
    /// The leases of the members. They begin as `NotRead`, and are read only if `plan` asks for them.
    pub lease_counts: LeaseCounts,
    /// The list compared with the members, or `None` without `external.listFrom`.
    pub list: Option<ListState>,
    /// The time until this state changes without an event.
    pub next_change: Option<Duration>,
}

impl PoolState {
    pub(super) fn new(pool: &ProxyPool, observed: &Observed, now: Timestamp) -> Self {
        let Observed {
            proxies,
            expected,
            placements,
            newly_exhausted: _,
            trials,
            edits,
            list,
            taken_names,
            max_replicas_for_cooldowns,
        } = observed;
        let template = Template::of(pool).with_harmless_edits(edits);
        let mut undeleted = undeleted_members(pool, &template, observed, now);
        // Surplus members are adopted too, so this comes before they are taken out.
        let ownerless = ownerless_members(&undeleted);
        let surplus = take_surplus(pool, &mut undeleted, expected, now);

        let mut replicas = replicas::wanted(pool, undeleted.len() + expected.created.len());
        let mut list_state = None;
        let members: Vec<Member> = if let Some(list) = list {
            let (compared, staying) = ListState::new(pool, list, undeleted, taken_names, expected);
            replicas = compared.endpoints;
            list_state = Some(compared);
            staying
        } else {
            undeleted.into_iter().map(|(_, member)| member).collect()
        };

        // Terminating members count too, because their instances still cost money.
        let prices: Vec<_> = proxies
            .iter()
            .map(|proxy| prices::price_of(pool, proxy))
            .collect();
        let expected_creates = expected.created.len();
        let limits = pool.spec.limits.clone().unwrap_or_default();
        let mut headroom = limits::compute_headroom(&limits, placements, &prices, expected_creates);
        if trials.as_ref().is_some_and(|it| it.record.stopped) {
            headroom.stop_for_failed_boots();
        }
        Self {
            replicas,
            list: list_state,
            ownerless,
            terminating: proxies.len() - members.len() - surplus.len(),
            paused_terminating: paused_terminating(proxies),
            outdated_paused_terminating: count_outdated_paused_terminating(
                pool, &template, proxies, now,
            ),
            requests: requests::count_members(pool, proxies, now),
            max_replicas_for_cooldowns: *max_replicas_for_cooldowns,
            expected: expected_creates,
            headroom,
            unpriced: match limits.price_per_hour {
                Some(_) => prices.iter().filter(|price| price.is_none()).count(),
                None => 0,
            },
            price_per_hour: limits::price_per_hour(placements, &prices),
            template_provider: pool.spec.template.spec.provider.clone(),
            placements: placements.clone(),
            trials: trials.clone(),
            spread: Spread::of(pool),
            strategy: pool.spec.strategy.clone(),
            has_max_age: pool.spec.max_age_seconds.is_some(),
            delete_first: pool
                .status
                .as_ref()
                .is_some_and(|status| status.delete_first),
            lease_counts: LeaseCounts::NotRead,
            next_change: next_change(&members, &surplus, placements),
            template_problem: edits.problem.clone(),
            surplus,
            members,
        }
    }

    /// The members that are not being deleted, including the surplus ones.
    pub(super) fn live_members(&self) -> impl Iterator<Item = &Member> {
        let surplus = self.surplus.iter().map(|surplus| &surplus.member);
        self.members.iter().chain(surplus)
    }

    /// The position of a member's placement in the pool's order of preference. A placement that is paused or removed comes
    /// last. In a spread, the shares decide instead, so all members have the same position.
    pub(super) fn preference(&self, member: &Member) -> usize {
        if self.spread.is_some() {
            return 0;
        }
        let open = member
            .placement
            .filter(|index| !self.placements[*index].placement.paused);
        open.unwrap_or(usize::MAX)
    }

    /// Whether deleting this member may free a quota for a new one. A quota belongs to one
    /// provider, so the member must be at a provider that has reached its quota, or at the provider
    /// of all placements. In a pool without placements, that is the template's provider.
    pub(super) fn may_free_quota(&self, member: &Member) -> bool {
        let is_at_template_provider = member.provider == self.template_provider;
        if self.placements.is_empty() {
            return is_at_template_provider;
        }
        let has_same_provider = |state: &PlacementState| match &state.placement.provider {
            Some(provider) => member.provider.as_ref() == Some(provider),
            None => is_at_template_provider,
        };
        let mut at_quota = self.placements.iter().filter(|it| it.has_reached_quota);
        at_quota.any(has_same_provider) || self.placements.iter().all(has_same_provider)
    }

    /// How many members one reconciliation creates, changes or deletes at most.
    pub(super) fn batch_size(&self) -> usize {
        batch_size(self.members.len() + self.surplus.len() + self.terminating)
    }

    pub(super) fn first_batch<T: Clone>(&self, all: &[T]) -> Vec<T> {
        all.iter().take(self.batch_size()).cloned().collect()
    }
}

/// The members that are not being deleted, each with its Proxy. Deletes and patches that the cache
/// does not show yet count as done.
fn undeleted_members(
    pool: &ProxyPool,
    template: &Template<'_>,
    observed: &Observed,
    now: Timestamp,
) -> Vec<(Arc<Proxy>, Member)> {
    let Observed {
        proxies, expected, ..
    } = observed;
    let template_changes = member::template_changes(proxies, now);
    let mut members = Vec::new();
    for (proxy, template_changed) in proxies.iter().zip(template_changes) {
        if proxy.metadata.deletion_timestamp.is_some() {
            continue;
        }
        let mut member = Member::new(pool, template, proxy, template_changed, now);
        if expected.deleted.contains_key(&member.uid) {
            continue;
        }
        if expected.patched.contains_key(&member.uid) {
            member.patch = None;
            member.has_outdated_status = true;
        }
        members.push((Arc::clone(proxy), member));
    }
    members
}

/// The members that have no owner, each with its resourceVersion.
fn ownerless_members(members: &[(Arc<Proxy>, Member)]) -> Vec<(Member, Option<String>)> {
    members
        .iter()
        .filter(|(proxy, _)| proxy.pool().is_none())
        .map(|(proxy, member)| (member.clone(), proxy.metadata.resource_version.clone()))
        .collect()
}

/// Takes the surplus members out of `members`. A mark that was just set or removed counts, even if
/// the cache does not show that yet.
fn take_surplus(
    pool: &ProxyPool,
    members: &mut Vec<(Arc<Proxy>, Member)>,
    expected: &Expected,
    now: Timestamp,
) -> Vec<SurplusMember> {
    members
        .extract_if(.., |(proxy, member)| {
            match expected.surplus.get(&member.uid) {
                Some((is_surplus, _)) => *is_surplus,
                None => proxy.is_surplus(),
            }
        })
        .map(|(proxy, member)| SurplusMember::new(pool, &proxy, member, now))
        .collect()
}

/// The time until the first of these parts of a pool's state changes without an event.
fn next_change(
    members: &[Member],
    surplus: &[SurplusMember],
    placements: &[PlacementState],
) -> Option<Duration> {
    let avoids_placement =
        placements.iter().any(|it| it.exhausted) || members.iter().any(|it| it.relocatable);
    let waits = [
        members.iter().filter_map(|member| member.next_change).min(),
        surplus.iter().map(SurplusMember::next_check).min(),
        avoids_placement.then_some(PLACEMENT_RECHECK),
    ];
    waits.into_iter().flatten().min()
}

/// Counts the outdated members whose deletion waits because they are paused.
fn count_outdated_paused_terminating(
    pool: &ProxyPool,
    template: &Template<'_>,
    members: &[Arc<Proxy>],
    now: Timestamp,
) -> usize {
    // The time of the template's change has no influence on whether a member is outdated.
    let template_changed = now;
    members
        .iter()
        .filter(|proxy| is_paused_terminating(proxy))
        .map(|proxy| Member::new(pool, template, proxy, template_changed, now))
        .filter(|member| member.outdated.is_some())
        .count()
}

/// The names of the members whose deletion waits because they are paused.
fn paused_terminating(members: &[Arc<Proxy>]) -> Vec<String> {
    let paused = members.iter().filter(|it| is_paused_terminating(it));
    paused.map(|it| it.name_any()).collect()
}

/// Whether the deletion of a member waits, because it is paused.
fn is_paused_terminating(member: &Proxy) -> bool {
    member.spec.paused && member.is_managed() && member.metadata.deletion_timestamp.is_some()
}
