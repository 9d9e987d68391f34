//! The result of counting a pool's demand, which the steps in the sibling modules fill in.

use std::collections::BTreeMap;

use crate::allocator::model::denial::NO_CANDIDATES;
use crate::allocator::rules::Reason;

/// The numbers of a `LeaseDemand`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolDemand {
    pub active: usize,
    /// The active leases that crawls have beyond their need.
    pub extra: usize,
    /// The waiting leases of `for_scaling` whose crawl has other exits.
    pub spare: usize,
    /// Every waiting lease counts as waiting here, whatever it waits for.
    pub all: UnservedLeases,
    /// Only the leases that a larger pool would help. Those that wait for a cooldown count like those denied for it.
    pub for_scaling: UnservedLeases,
    /// The number of denied leases, by the reason for their denial.
    pub denial_reasons: BTreeMap<&'static str, usize>,
    /// The pool size that would serve all leases despite the cooldowns. It is 0 if no cooldown is in their way.
    pub proxies_wanted_with_cooldown: usize,
    /// The number of members that accept leases.
    pub leasable: usize,
    /// The slots of the leasable members.
    pub capacity: usize,
    /// The number of members that accept no leases, by reason.
    pub not_leasable: BTreeMap<&'static str, usize>,
    /// The leasable members beyond the first one of each exit.
    pub duplicate_exits: usize,
    /// The unserved leases that accept only the exit of their session.
    pub need_own_exit: usize,
    /// The unserved leases that no member suits, for example because of their scheme or target.
    pub fit_no_proxy: usize,
    /// The unserved leases whose site is at a limit that more exits would not raise.
    pub at_site_limit: usize,
}

/// The leases of a pool that have no proxy, and what they add to the busiest site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnservedLeases {
    pub waiting: usize,
    pub denied: usize,
    pub denied_in_cooldown: usize,
    /// The highest number of active, waiting and denied leases for one site, counted as for `maxLeasesPerTarget`.
    pub largest_target_wanted: usize,
    /// The same number, but including the leases of `denied_in_cooldown`.
    pub largest_target_wanted_with_cooldown: usize,
}

/// The name under which the main reason of a denial is shown.
pub(super) fn name(reason: Option<Reason>) -> &'static str {
    reason.map_or(NO_CANDIDATES, Reason::name)
}
