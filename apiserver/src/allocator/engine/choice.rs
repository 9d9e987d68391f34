//! The result of choosing a proxy for a lease: the proxy, and the step of the choice that has found it.
//!
//! An exit *pauses* for a while after a site has refused it, and is *bad* if it was last found banned,
//! refused, failing or slow there. A *crawl* is a set of leases that rotate through a pool. A proxy is *rotatable* if a
//! crawl may move to it: it is not a gateway, its health does not flap, and no session has its exit.

use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::rules::Reason;

/// The proxy that a lease gets, and why.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    pub(super) proxy: ProxyId,
    /// Only the debug log reads it.
    pub(super) ground: Ground,
}

/// Why a proxy is chosen. In the variants, "it" is the chosen proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ground {
    /// It has the exit of the lease's session.
    SessionExit,
    /// It has the exit that the session uses while its own is not available.
    SessionSubstitute,
    /// It is in the same country as the exit of the session.
    SessionCountry,
    /// Its exit has worked recently, while others have failed.
    Proven,
    /// The site has refused its exit, and the next request will show whether that was a rate limit or a ban.
    Due,
    /// It ranks first.
    Best,
    /// It ranks first among the proxies whose exit does not pause.
    BestUnpaused,
    /// It ranks first, and the search has found no exit that does not pause.
    BestOfPaused,
    /// It ranks first among the proxies to which a crawl may move.
    BestRotatable,
    /// It ranks first among the rotatable proxies, and the pool no longer needs the present proxy of the lease.
    InsteadOfSurplus,
    /// A crawl tries whether its bad exit has recovered.
    Trial,
    /// Its exit is bad, but the only one that can send at once.
    BadButReady,
}

/// Why a waiting lease does not get the proxy that was chosen for it.
#[derive(Clone, Copy, Debug)]
pub(super) enum LostSlot {
    /// A write for the proxy has failed, so the store must be read first.
    Unsettled,
    /// The proxy was deleted, or has left the pool or lost its labels.
    NoCandidate,
    Excluded(Reason),
}

impl Ground {
    /// Builds the [`Choice`] of `proxy` for this reason.
    pub(super) fn of(self, proxy: ProxyId) -> Choice {
        Choice {
            proxy,
            ground: self,
        }
    }

    /// Whether the proxy was chosen for its rank among the others, and not for a special reason such as a session.
    pub(super) fn is_ranking(self) -> bool {
        matches!(self, Self::Best | Self::BestUnpaused | Self::BestOfPaused) || self.is_rotatable()
    }

    /// Whether the choice was among the proxies to which a crawl may move.
    pub(super) fn is_rotatable(self) -> bool {
        matches!(self, Self::BestRotatable | Self::InsteadOfSurplus)
    }

    /// The ground in words, for the debug log.
    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::SessionExit => "it has the exit of the session",
            Self::SessionSubstitute => {
                "the exit of the session is not available, and it has the substitute that the session has used before"
            },
            Self::SessionCountry => {
                "the exit of the session is not available, and it is in the same country"
            },
            Self::Proven => {
                "several exits in a row have failed for this site, and its exit has worked recently"
            },
            Self::Due => {
                "the site has refused its exit before, and the next request will show whether that was a rate limit or a ban"
            },
            Self::Best => "it ranks first among the proxies that the lease may use",
            Self::BestUnpaused => {
                "it ranks first among the proxies that the lease may use and that do not pause for the site"
            },
            Self::BestOfPaused => {
                "all free exits that were searched pause for the site, so the ranking alone decides"
            },
            Self::BestRotatable => {
                "the crawl rotates, and it ranks first among the good proxies that the site does not refuse"
            },
            Self::InsteadOfSurplus => {
                "the pool no longer needs the present proxy, and it ranks first among those that the site does not refuse"
            },
            Self::Trial => {
                "its last result for the site was bad, and it is time to try whether it has recovered"
            },
            Self::BadButReady => {
                "its last result for the site was bad, but the crawl waits for a rate and no good exit can send at once"
            },
        }
    }
}
