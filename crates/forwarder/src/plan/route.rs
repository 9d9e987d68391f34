//! A *route* is the set of leases that the connections of one user name use.
//!
//! | user name has | route | leases |
//! |---|---|---|
//! | a site | one for all hosts | one, for the site. Hosts that its exit may not be used for are refused |
//! | only a session | one for all hosts | one without a target, and a detour for each site that its exit may not be used for |
//! | neither | a *shared* one for each registrable domain | several. In a full pool it borrows those of other shared routes |
//!
//! A *detour* is an extra lease for one site. In each kind of route, a site needs a lease of its own if it has a ceiling or a
//! block, or if the client *takes turns* for it, which means that it asks `/turn` before each request and reports the response.
//! A lease *offers* its exit to the server, which may exchange it for another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::target;
use proxy_dial::Target;

use super::crawl::Crawl;
use super::lease::{ExitIdentity, LeaseId};
use super::speed::PageTimes;
use crate::destination::Destination;
use crate::user::Selection;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RouteId(pub(super) u64);

/// Identifies a request for a lease. Older requests have smaller IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequestId(pub(super) u64);

/// What selects a route: the user name, and for a shared route also the site.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RouteKey {
    pub(crate) selection: Selection,
    /// The registrable domain of a shared route.
    domain: Option<String>,
}

impl RouteKey {
    pub(crate) fn new(selection: Selection, domain: &str) -> Self {
        let is_shared = selection.session.is_none() && selection.site.is_none();
        let domain = is_shared.then(|| domain.to_owned());
        Self { selection, domain }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.domain.is_some()
    }

    /// The registrable domain that all its connections belong to. A session without a site has none.
    pub(super) fn site(&self) -> Option<&str> {
        let named = self.selection.site.as_deref().map(target::domain_of);
        named.or(self.domain.as_deref())
    }
}

/// A route's use of one exit for one site. Connections share it, and it outlives the lease so that late reports find their
/// exit.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) route: RouteId,
    pub(crate) key: Arc<RouteKey>,
    /// [`RouteKey::site`], which is expensive to compute.
    pub(crate) site: Option<Arc<str>>,
    pub(crate) lease: LeaseId,
    pub(crate) exit: Arc<ExitIdentity>,
    /// The destination of its first connection. The others have the same registrable domain.
    pub(crate) to: Destination,
    /// The name of the crawl to which its connections belong.
    pub(crate) crawl: Option<Arc<str>>,
}

/// A visit, with what changes during it.
pub(super) struct VisitRecord {
    pub(super) visit: Arc<Visit>,
    pub(super) open_connections: usize,
    /// When its latest connection began.
    pub(super) began_at: Duration,
    /// When a connection of it last ended.
    pub(super) ended_at: Duration,
    /// Its lease has left the exit at a rotation.
    pub(super) has_rotated: bool,
}

/// A destination that a proxy has failed to reach. For a while, the route prefers other exits for it.
pub(super) struct FailedPath {
    pub(super) proxy_uid: String,
    pub(super) target: Target,
    pub(super) until: Duration,
}

/// The registrable domains for which a ceiling or a block binds the leases of a pool.
pub(crate) type LimitedSites = Arc<BTreeSet<String>>;

pub(super) struct Route {
    pub(super) id: RouteId,
    pub(super) key: Arc<RouteKey>,
    /// [`RouteKey::site`].
    pub(super) site: Option<Arc<str>>,
    /// Its own leases, the oldest first.
    pub(super) leases: Vec<LeaseId>,
    /// Leases of other shared routes, which it uses while it has no good one of its own.
    pub(super) borrowed: Vec<LeaseId>,
    /// Its site has a pace. It then borrows no leases, because those of other sites would not keep that pace.
    pub(super) is_paced: bool,
    /// The server has ended its last lease, or has said that its site is blocked. A slow answer is then no reason to borrow.
    pub(super) may_be_blocked: bool,
    pub(super) limited_sites: LimitedSites,
    /// The registrable domains for which its clients take turns, and report the responses.
    pub(super) reported_sites: BTreeSet<String>,
    /// Whether its client may have logged in, because a turn has worked or it had connections before its first turn.
    pub(super) may_have_logged_in: bool,
    /// Whether the server has been told of its first success.
    pub(super) has_reported_success: bool,
    pub(super) page_times: PageTimes,
    /// The crawls that its clients have named.
    pub(super) crawls: BTreeMap<Arc<str>, Crawl>,
    pub(super) requests: Vec<RequestId>,
    /// Its visits, the latest first.
    pub(super) visits: VecDeque<VisitRecord>,
    pub(super) failed_paths: VecDeque<FailedPath>,
    /// The sites for which its session has recently needed a detour, and until when that is assumed to be so.
    pub(super) detour_sites: Vec<(String, Duration)>,
    /// The exit that its session had last, without detours.
    pub(super) session_exit: Option<Arc<ExitIdentity>>,
    /// Its latest lease that has given up its exit.
    pub(super) last_replaced: Option<LeaseId>,
    pub(super) total_connections: usize,
    /// When it last needed each number of leases. The first entry is for one lease, the second for two, and so on.
    pub(super) needed_at: Vec<Duration>,
    /// The number of its leases and of the free exits, at its last offer.
    pub(super) available_exits: usize,
    /// Whether the server had another exit the last time that one of its leases wanted one.
    pub(super) finds_exits: bool,
    /// None of its leases begins an offer before this time.
    pub(super) next_offer: Duration,
    /// When its latest connection arrived.
    pub(super) used_at: Duration,
    /// Set while the pool seems to have no spare lease for it. It asks again at this time.
    pub(super) next_growth: Option<Duration>,
}

impl Route {
    pub(super) fn new(id: RouteId, key: Arc<RouteKey>, now: Duration) -> Self {
        Self {
            id,
            site: key.site().map(Arc::from),
            key,
            leases: Vec::new(),
            borrowed: Vec::new(),
            is_paced: false,
            may_be_blocked: false,
            limited_sites: Arc::default(),
            reported_sites: BTreeSet::new(),
            may_have_logged_in: false,
            has_reported_success: false,
            page_times: PageTimes::default(),
            crawls: BTreeMap::new(),
            requests: Vec::new(),
            visits: VecDeque::new(),
            failed_paths: VecDeque::new(),
            detour_sites: Vec::new(),
            session_exit: None,
            last_replaced: None,
            total_connections: 0,
            needed_at: Vec::new(),
            available_exits: 0,
            finds_exits: false,
            next_offer: now,
            used_at: now,
            next_growth: None,
        }
    }

    /// Records that it needs this number of leases now.
    pub(super) fn record_need(&mut self, leases: usize, now: Duration) {
        self.needed_at.resize(leases.max(self.needed_at.len()), now);
        self.needed_at[..leases].fill(now);
    }

    /// Whether only a lease for this site may carry its connections, because the server must know of them.
    pub(super) fn needs_lease_for(&self, domain: &str) -> bool {
        self.limited_sites.contains(domain) || self.reported_sites.contains(domain)
    }

    /// Whether it is a crawl whose clients take turns. No tunnel keeps its leases from rotating, so the server shares them out.
    pub(super) fn is_reported_crawl(&self) -> bool {
        self.key.is_shared() && !self.reported_sites.is_empty()
    }

    pub(super) fn may_borrow(&self) -> bool {
        let domain = self.key.domain.as_deref();
        !self.is_paced && domain.is_some_and(|domain| !self.needs_lease_for(domain))
    }

    pub(super) fn has_session(&self) -> bool {
        self.key.selection.session.is_some()
    }

    /// Whether a proxy has recently failed to reach this target, or with `None` any target of the route.
    pub(super) fn avoids(&self, proxy_uid: &str, target: Option<&Target>, now: Duration) -> bool {
        self.failed_paths.iter().any(|path| {
            now < path.until
                && path.proxy_uid == proxy_uid
                && target.is_none_or(|target| *target == path.target)
        })
    }
}
