//! The proxies that a lease can choose from: those of a pool, of a namespace, or with certain labels.
//!
//! A group keeps its members with a free slot in a *ranking*, best first. A choice walks the ranking and skips the
//! members that cannot serve the lease. If it might have to skip many, the *class* of the lease (all leases with the
//! same target and needs) gets a ranking of its own. A lease *spreads* if it wants the exit that its site has not
//! seen for longest. The age of a ranking is measured in choices, not in time.

use std::collections::{BTreeSet, HashMap};

use crawl_api::endpoint::Scheme;
use crawl_api::pool::LeasePolicy;
use crawl_api::proxy::ExitMode;
use kube::core::{Selector, SelectorExt};

use super::exit_limits::ExitLimits;
use super::ranking::{Rank, RankedProxies};
use super::release_rate::ReleaseRates;
use super::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::limits::bad_exits::SiteExits;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::fair_share::SlotUsage;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::rules::LeaseClass;

/// The most members that a choice may skip because they cannot serve the target. Beyond it, leases for this target get their
/// own ranking, which has only the members that can serve them.
pub(super) const MAX_SKIPPED: usize = 64;

/// A class keeps its ranking while a choice without it might skip this number of members. It is well below
/// [`MAX_SKIPPED`], so that a ranking is not added and dropped again and again.
const MIN_SKIPPED_TO_KEEP: usize = MAX_SKIPPED / 4;
/// The most members that a choice compares for a lease that spreads. In a larger group, such leases need their own ranking.
pub(super) const MAX_SEARCHED: usize = 128;
/// The most classes of leases that have their own ranking. For others, members are skipped.
const MAX_CLASS_RANKINGS: usize = 64;
/// A ranking can be replaced only after it has been unused for at least this number of choices.
const MIN_UNUSED: u64 = 1000;
/// In a large group, a ranking must have been unused for this number of choices per member. The cost of sorting the
/// group for a new ranking is thus spread over many choices.
const UNUSED_PER_MEMBER: u64 = 8;

/// The members of one set of candidates, with their rankings and with sums over all of them.
#[derive(Debug)]
pub(super) struct CandidateGroup {
    pub(super) policy: LeasePolicy,
    pub(super) members: BTreeSet<ProxyId>,
    /// Number of members that restrict their targets.
    restricted: usize,
    /// Number of members that cannot keep the exit of a session.
    rotating: usize,
    /// The leases of all members, by target.
    pub(super) targets: Counts,
    pub(super) slots: SlotUsage,
    pub(super) releases: ReleaseRates,
    /// Members with a free slot.
    pub(super) free: RankedProxies,
    /// Cooldowns of the exits of all members, by target.
    pub(super) cooldowns: Counts,
    /// Number of members that are in cooldown for everybody, by target. Those whose cooldown applies to all targets
    /// count only for [`ALL_TARGETS`].
    pub(super) members_in_cooldown: Counts,
    /// Sessions that remember the exits of all members, by target.
    pub(super) sessions: Counts,
    /// Members with a free slot that can serve certain leases.
    pub(super) free_by_class: HashMap<LeaseClass, RankedProxies>,
    /// The serial number of the last choice from this group.
    last_used: u64,
}

/// The label selector that decides which proxies are members of a group.
#[derive(Debug)]
pub(super) struct LabelGroup {
    pub(super) id: GroupId,
    pub(super) selector: Option<Selector>,
    pub(super) candidates: Candidates,
    /// Sequence number of the lookup that used it last.
    pub(super) last_used: u64,
}

impl CandidateGroup {
    pub(super) fn new(policy: LeasePolicy) -> Self {
        Self {
            policy,
            members: BTreeSet::new(),
            restricted: 0,
            rotating: 0,
            targets: Counts::default(),
            slots: SlotUsage::default(),
            releases: ReleaseRates::default(),
            free: RankedProxies::default(),
            cooldowns: Counts::default(),
            members_in_cooldown: Counts::default(),
            sessions: Counts::default(),
            free_by_class: HashMap::new(),
            last_used: 0,
        }
    }

    pub(super) fn add(&mut self, id: ProxyId, proxy: &TrackedProxy) {
        self.members.insert(id);
        self.targets.add_all(&proxy.usage.targets().sums());
        self.slots
            .count_namespaces(|counts| counts.add_all(proxy.usage.namespaces()));
        self.cooldowns.add_all(&proxy.cooldowns);
        self.members_in_cooldown
            .add_each(&proxy.targets_in_shared_cooldown());
        self.sessions.add_all(&proxy.sessions);
        self.restricted += usize::from(restricts_targets(proxy));
        self.rotating += usize::from(rotates(proxy));
    }

    pub(super) fn remove(&mut self, id: ProxyId, proxy: &TrackedProxy) {
        self.members.remove(&id);
        self.targets.subtract_all(&proxy.usage.targets().sums());
        self.slots
            .count_namespaces(|counts| counts.subtract_all(proxy.usage.namespaces()));
        self.slots.remove(id);
        self.cooldowns.subtract_all(&proxy.cooldowns);
        self.members_in_cooldown
            .subtract_each(&proxy.targets_in_shared_cooldown());
        self.sessions.subtract_all(&proxy.sessions);
        let restricted = usize::from(restricts_targets(proxy));
        self.restricted = self.restricted.saturating_sub(restricted);
        self.rotating = self.rotating.saturating_sub(usize::from(rotates(proxy)));
        self.free.set(id, None);
        for ranking in self.free_by_class.values_mut() {
            ranking.set(id, None);
        }
    }

    /// Adds an empty ranking for a class of leases if it needs one. If this returns `true`, the caller must update
    /// the ranks of all members.
    pub(super) fn add_class_ranking(
        &mut self,
        class: &LeaseClass,
        choice_number: u64,
        limits: &ExitLimits,
    ) -> bool {
        self.last_used = choice_number;
        if !self.may_skip(class, MAX_SKIPPED, limits) || self.free_by_class.contains_key(class) {
            return false;
        }
        if self.free_by_class.len() >= MAX_CLASS_RANKINGS {
            let oldest = self
                .free_by_class
                .iter()
                .min_by_key(|(_, ranking)| ranking.last_used);
            let unused = oldest
                .filter(|(_, ranking)| self.is_unused(ranking))
                .map(|(class, _)| class.clone());
            let Some(unused) = unused else {
                return false;
            };
            self.free_by_class.remove(&unused);
        }
        let ranking = self.free_by_class.entry(class.clone()).or_default();
        ranking.last_used = choice_number;
        true
    }

    fn is_unused(&self, ranking: &RankedProxies) -> bool {
        let members = u64::try_from(self.members.len()).unwrap_or_default();
        let choices = MIN_UNUSED.max(UNUSED_PER_MEMBER * members);
        ranking.last_used + choices <= self.last_used
    }

    /// The ranking for a class of leases, or the one for the same leases in all namespaces. The latter also has
    /// members that are in cooldown for this namespace only.
    pub(super) fn ranking(&self, class: &LeaseClass) -> Option<&RankedProxies> {
        let own = self.free_by_class.get(class);
        own.or_else(|| self.free_by_class.get(&class.in_all_namespaces()))
    }

    /// Records that a choice has used the ranking that [`Self::ranking`] returns for this class.
    pub(super) fn mark_used(&mut self, class: &LeaseClass, choice_number: u64) {
        self.last_used = choice_number;
        for class in [class, &class.in_all_namespaces()] {
            if let Some(ranking) = self.free_by_class.get_mut(class) {
                ranking.last_used = choice_number;
                break;
            }
        }
    }

    /// Updates the rank of a member in all rankings.
    pub(super) fn update_rank(&mut self, id: ProxyId, proxy: &TrackedProxy, limits: &ExitLimits) {
        self.slots
            .set(id, proxy.usage.used_slots(), proxy.free_slots());
        self.free.set(id, self.general_rank(id, proxy));
        self.update_class_ranks(id, proxy, |_| true, limits);
    }

    /// Updates the rank of a member in the rankings for certain leases. Drops those that are no longer needed.
    pub(super) fn update_class_ranks(
        &mut self,
        id: ProxyId,
        proxy: &TrackedProxy,
        is_affected: impl Fn(&LeaseClass) -> bool,
        limits: &ExitLimits,
    ) {
        let general = self.general_rank(id, proxy);
        // The rankings are taken out meanwhile, because the checks below borrow the whole group.
        let mut rankings = std::mem::take(&mut self.free_by_class);
        rankings.retain(|class, ranking| {
            if !is_affected(class) {
                return true;
            }
            if !self.needs_ranking(class, ranking, limits) {
                return false;
            }
            let class_rank = match general {
                Some((scheme, rank)) if limits.may_serve(class, id, proxy) => {
                    Some((scheme, limits.rank_for(class, proxy, rank)))
                },
                Some(_) | None => None,
            };
            ranking.set(id, class_rank);
            true
        });
        self.free_by_class = rankings;
    }

    /// Whether a class should keep its ranking. In a large group, leases that spread always profit from one, so theirs
    /// is dropped once nobody uses it.
    fn needs_ranking(
        &self,
        class: &LeaseClass,
        ranking: &RankedProxies,
        limits: &ExitLimits,
    ) -> bool {
        if class.spreads && self.is_unused(ranking) {
            return false;
        }
        self.may_skip(class, MIN_SKIPPED_TO_KEEP, limits)
    }

    /// The rank of a member without regard to the target; `None` if it has no free slot.
    pub(super) fn general_rank(&self, id: ProxyId, proxy: &TrackedProxy) -> Option<(Scheme, Rank)> {
        if !proxy.has_free_slot() {
            return None;
        }
        let info = proxy.info.as_ref()?;
        let last_release = proxy.last_release(None);
        let rank = Rank::new(
            self.policy,
            proxy.usage.used_slots(),
            info,
            last_release,
            id,
        );
        Some((info.scheme(), rank))
    }

    pub(super) fn has_target_lists(&self) -> bool {
        self.restricted > 0
    }

    pub(super) fn has_rotating(&self) -> bool {
        self.rotating > 0
    }

    /// Whether a choice may skip at least `limit` members, because they cannot serve the leases, their exits are bad, sessions
    /// remember their exits, or a lease that spreads has used them recently.
    fn may_skip(&self, class: &LeaseClass, limit: usize, limits: &ExitLimits) -> bool {
        if class.spreads {
            return self.members.len() > MAX_SEARCHED;
        }
        let target = class.target.as_deref();
        let count = |counts: &Counts| counts.get(Some(ALL_TARGETS)) + counts.get(target);
        let rotating = if class.has_session { self.rotating } else { 0 };
        let bad_exits = limits.bad_exits_for(class).map_or(0, SiteExits::len);
        let in_use = self.targets.get(target) + count(&self.sessions);
        let unfit = count(&self.cooldowns) + bad_exits + self.restricted + rotating;
        in_use + unfit >= limit
    }
}

fn restricts_targets(proxy: &TrackedProxy) -> bool {
    proxy
        .info
        .as_ref()
        .is_some_and(ProxyInfo::restricts_targets)
}

fn rotates(proxy: &TrackedProxy) -> bool {
    let info = proxy.info.as_ref();
    info.is_some_and(|info| info.exit_mode == ExitMode::Rotating)
}

impl LabelGroup {
    /// Whether a proxy of its namespace belongs to the group.
    pub(super) fn matches(&self, proxy: &ProxyInfo) -> bool {
        let selector = self.selector.as_ref();
        let pool = self.candidates.pool();
        (pool.is_none() || pool == proxy.pool.as_ref())
            && selector.is_some_and(|selector| selector.matches(&proxy.labels))
    }
}
