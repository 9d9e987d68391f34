//! One lease of a site: the pace that its holder was told, and how much of it the holder uses. Times are seconds of
//! the monotonic clock.
//!
//! A holder *keeps pace* if it follows the rate that it is told. A *turn* is the permission to send one request at
//! that rate. A holder is *silent* if its report is overdue.

use std::sync::Arc;

use crawl_api::pace::{HostPace, Pace, RateLimit};

use super::shares::{Claim, Demand, HeldRate};
use crate::allocator::limits::recent_requests::Batch;

/// The seconds by which a report must be overdue before its holder counts as silent.
const OVERDUE_SECONDS: f64 = 10.0;

/// A lease that has a proxy, as far as it matters for its pace.
#[derive(Clone, Debug)]
pub(crate) struct SiteLease {
    pub(crate) namespace: Arc<str>,
    pub(crate) proxy_namespace: Arc<str>,
    /// It is `None` for a gateway, which has no exit to pace.
    pub(crate) exit: Option<Arc<str>>,
    pub(crate) name: Arc<str>,
    pub(crate) keeps_pace: bool,
    pub(crate) rotates: bool,
    /// The host in its target, and whether that is the registrable domain itself.
    pub(crate) host: Arc<str>,
    pub(crate) is_whole_domain: bool,
}

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) lease: SiteLease,
    /// The highest rate at which the holder may be sending now.
    pub(super) held: HeldRate,
    /// The last pace that it got, and when.
    pub(super) told: Option<(Pace, f64)>,
    pub(super) demand: Demand,
    /// The turns in its last report, which may have been about its previous exit.
    pub(super) last_batch: Option<Batch>,
    /// Whether it keeps no pace, or has reported requests that it cannot count.
    pub(super) is_unpaced: bool,
    /// The hosts that it was sending to at its last report. It is `None` unless each host has its own pace.
    pub(super) hosts: Option<Vec<String>>,
    /// The rate that was learned for its exit. A larger share of a ceiling would be of no use to it.
    pub(super) most_of_exit: Option<f64>,
    /// When its last request started, if it has said so in order to leave its exit.
    pub(super) last_request: Option<f64>,
    /// When its next report is due.
    pub(super) report_due: Option<f64>,
    /// The seconds by which that report was overdue at the last check.
    pub(super) overdue: f64,
}

impl SiteLease {
    /// Whether the lease or its proxy is in this namespace, so that the namespace's limits apply to the lease.
    pub(super) fn is_in(&self, namespace: &str) -> bool {
        *self.namespace == *namespace || *self.proxy_namespace == *namespace
    }
}

impl Holder {
    /// Whether the lease gets a share of the ceilings that this namespace has set.
    pub(super) fn shares_ceiling_of(&self, namespace: &str) -> bool {
        self.lease.keeps_pace && self.lease.is_in(namespace)
    }

    /// What the holder has of a ceiling, and what it could use. A silent holder gets no more than it has, and loses
    /// even that when its report is overdue by `timeout` seconds.
    pub(super) fn claim(&self, timeout: Option<f64>) -> Claim {
        let has_timed_out = timeout.is_some_and(|seconds| self.overdue >= seconds);
        let held = if has_timed_out {
            HeldRate::Rate(0.0)
        } else {
            self.held
        };
        let mut claim = self.demand.claim(held);
        if self.overdue >= OVERDUE_SECONDS || matches!(held, HeldRate::AtMost(_)) {
            claim.wanted = claim.wanted.min(held.most());
        }
        claim
    }

    pub(super) fn told_rate(&self) -> Option<f64> {
        let (pace, _) = self.told.as_ref()?;
        pace.requests_per_second.map(|rate| rate.0)
    }

    /// The lowest rate that it was told, for the whole lease or for a host that it sends to, and the limit behind it.
    pub(super) fn lowest_rate(&self) -> Option<(f64, RateLimit)> {
        let (pace, _) = self.told.as_ref()?;
        let is_used = |host: &&HostPace| self.hosts.iter().flatten().any(|name| *name == host.name);
        let rates = pace
            .hosts
            .iter()
            .filter(is_used)
            .map(|host| (host.requests_per_second, host.limited_by))
            .chain([(pace.requests_per_second, pace.limited_by)])
            .filter_map(|(rate, limit)| Some((rate?.0, limit?)));
        lowest(rates)
    }

    /// The limit that holds it back. A holder that has stopped reporting is held back by nothing.
    pub(super) fn limited_by(&self, now: f64) -> Option<RateLimit> {
        let (_, limit) = self.lowest_rate()?;
        (self.demand.wants_more && self.is_reporting(now)).then_some(limit)
    }

    /// Whether its next report is not yet overdue by [`OVERDUE_SECONDS`].
    pub(super) fn is_reporting(&self, now: f64) -> bool {
        self.told.as_ref().is_some_and(|(pace, at)| {
            now < at + OVERDUE_SECONDS + f64::from(pace.report_after_milliseconds) / 1000.0
        })
    }
}

/// The lowest of some rates, with the limit that causes it.
pub(super) fn lowest(rates: impl Iterator<Item = (f64, RateLimit)>) -> Option<(f64, RateLimit)> {
    rates.min_by(|(a, _), (b, _)| a.total_cmp(b))
}
