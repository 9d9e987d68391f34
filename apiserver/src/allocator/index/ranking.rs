//! The order in which free proxies are leased.
//!
//! A proxy that *flaps* between healthy and unhealthy comes last. That is a criterion of its own and not just a high
//! latency, or an idle flapping proxy would beat every good proxy that is in use.

use std::collections::{BTreeSet, HashMap};

use crawl_api::endpoint::Scheme;
use crawl_api::pool::LeasePolicy;

use crate::allocator::model::constraints::SchemeSet;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};

/// Sort key of a free proxy: the smallest is leased first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Flapping proxies come last, whatever their load.
    pub(crate) flapping: bool,
    /// The serial number of the exit's bad result for the target, so that the latest one ranks last. It is 0 if the
    /// exit's latest result was good.
    pub(crate) bad_result: u64,
    /// Number of sessions that remember the exit for the target.
    pub(crate) sessions: usize,
    /// How the exit is used for the target. It counts only for a lease that rotates through the pool, and is
    /// otherwise the same for all proxies.
    pub(crate) site_use: SiteUse,
    /// The number of used slots for `LeastLoaded`. For `Pack` it is inverted, so that the fullest proxy comes first.
    pub(super) load: usize,
    /// Latency bucket; unknown comes last.
    pub(super) latency: u32,
    /// Sequence number of the last release; 0 if there is none.
    pub(crate) last_release: u64,
    pub(super) proxy: ProxyId,
}

/// How an exit is used for the target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SiteUse {
    pub(crate) leases: usize,
    /// Sequence number of the last release for the target.
    pub(crate) last_use: u64,
    pub(crate) is_gateway: bool,
}

/// One of the values of a [`Rank`], by which the debug log explains an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Criterion {
    Flapping,
    BadResult,
    Sessions,
    SiteLeases,
    SiteLastUse,
    Gateway,
    Load,
    Latency,
    LastRelease,
}

impl Criterion {
    /// All criteria, in the order of the fields of [`Rank`].
    pub(crate) const ALL: [Self; 9] = [
        Self::Flapping,
        Self::BadResult,
        Self::Sessions,
        Self::SiteLeases,
        Self::SiteLastUse,
        Self::Gateway,
        Self::Load,
        Self::Latency,
        Self::LastRelease,
    ];
}

/// Free proxies by scheme, sorted by rank.
#[derive(Debug, Default)]
pub(super) struct RankedProxies {
    by_scheme: [BTreeSet<Rank>; SchemeSet::SIZE],
    ranks: HashMap<ProxyId, (Scheme, Rank)>,
    /// The serial number of the last choice that used this ranking.
    pub(super) last_used: u64,
}

impl Rank {
    pub(super) fn new(
        policy: LeasePolicy,
        used_slots: usize,
        info: &ProxyInfo,
        last_release: u64,
        proxy: ProxyId,
    ) -> Self {
        let load = match policy {
            LeasePolicy::LeastLoaded => used_slots,
            LeasePolicy::Pack => usize::MAX - used_slots,
        };
        let latency = match info.latency_bucket {
            0 => u32::MAX,
            known => known,
        };
        Self {
            flapping: info.flapping,
            bad_result: 0,
            sessions: 0,
            site_use: SiteUse::default(),
            load,
            latency,
            last_release,
            proxy,
        }
    }

    /// The criterion that decides between two proxies; `None` if they are equally good.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<Criterion> {
        Criterion::ALL
            .into_iter()
            .find(|criterion| match criterion {
                Criterion::Flapping => self.flapping != other.flapping,
                Criterion::BadResult => self.bad_result != other.bad_result,
                Criterion::Sessions => self.sessions != other.sessions,
                Criterion::SiteLeases => self.site_use.leases != other.site_use.leases,
                Criterion::SiteLastUse => self.site_use.last_use != other.site_use.last_use,
                Criterion::Gateway => self.site_use.is_gateway != other.site_use.is_gateway,
                Criterion::Load => self.load != other.load,
                Criterion::Latency => self.latency != other.latency,
                Criterion::LastRelease => self.last_release != other.last_release,
            })
    }

    /// Whether this rank is better than `other` when the last releases and the proxy IDs are ignored.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        let key = |rank: &Self| Self {
            last_release: 0,
            proxy: 0,
            ..*rank
        };
        key(self) < key(other)
    }
}

impl RankedProxies {
    /// Sets the rank of a proxy; `None` removes it.
    pub(super) fn set(&mut self, proxy: ProxyId, rank: Option<(Scheme, Rank)>) {
        if self.ranks.get(&proxy).copied() == rank {
            return;
        }
        if let Some((scheme, rank)) = self.ranks.remove(&proxy)
            && let Some(ranks) = self.by_scheme.get_mut(SchemeSet::index(scheme))
        {
            ranks.remove(&rank);
        }
        if let Some((scheme, rank)) = rank
            && let Some(ranks) = self.by_scheme.get_mut(SchemeSet::index(scheme))
        {
            ranks.insert(rank);
            self.ranks.insert(proxy, (scheme, rank));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ranks.len()
    }

    /// Whether a proxy with one of `schemes` is free.
    pub(super) fn has_any(&self, schemes: SchemeSet) -> bool {
        let mut sorted = self.by_scheme.iter().zip(schemes.flags());
        sorted.any(|(ranks, is_included)| is_included && !ranks.is_empty())
    }

    /// The free proxies with the same scheme that rank behind this one, best first.
    pub(super) fn behind(&self, proxy: ProxyId) -> impl Iterator<Item = ProxyId> + '_ {
        let from_own_rank = self.ranks.get(&proxy).and_then(|(scheme, rank)| {
            Some(
                self.by_scheme
                    .get(SchemeSet::index(*scheme))?
                    .range(*rank..),
            )
        });
        from_own_rank
            .into_iter()
            .flatten()
            .skip(1)
            .map(|rank| rank.proxy)
    }

    /// Free proxies with one of `schemes`, best first.
    pub(super) fn iter(&self, schemes: SchemeSet) -> impl Iterator<Item = Rank> + '_ {
        let mut sorted: Vec<_> = self
            .by_scheme
            .iter()
            .zip(schemes.flags())
            .filter(|(ranks, is_included)| *is_included && !ranks.is_empty())
            .map(|(ranks, _)| ranks.iter().copied().peekable())
            .collect();
        // Merges the sorted lists, by always taking from the one whose next rank is smallest.
        std::iter::from_fn(move || {
            if let [only] = &mut *sorted {
                return only.next();
            }
            sorted
                .iter_mut()
                .filter_map(|ranks| ranks.peek().copied().map(|rank| (rank, ranks)))
                .min_by_key(|(rank, _)| *rank)
                .and_then(|(_, ranks)| ranks.next())
        })
    }
}
