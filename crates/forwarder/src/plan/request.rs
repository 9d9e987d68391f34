//! The records of all that wait for a proxy: connections, our requests for leases, and the leases of other clients.
//!
//! A *route* is the set of leases that the connections of one user name use. A *turn* is the permission to send one
//! request, which a client gets from `/turn`. A *create* is the API call that creates a lease.

use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease::denial::{EndedBy, LeaseDenial};

use super::crawl::CrawlOptions;
use super::lease::LeaseId;
use super::route::{RequestId, RouteId};
use crate::destination::Destination;
use crate::refusal::ForwarderRefusal;
use crate::retry::LeaseBackoff;

/// The time that the server may need to pass the slot of a released lease on.
const HANDOVER_TIME: Duration = Duration::from_secs(1);

/// Identifies a waiting connection. Those with smaller IDs are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnectionId {
    /// The retry of a page comes before new pages, because it may show that an exit is at fault.
    pub(super) is_new_page: bool,
    /// Older connections have smaller numbers.
    pub(super) number: u64,
}

impl ConnectionId {
    pub(super) const MIN: Self = Self {
        is_new_page: false,
        number: 0,
    };
    pub(super) const MAX: Self = Self {
        is_new_page: true,
        number: u64::MAX,
    };
}

/// Why a connection asks for an exit once more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryCause {
    /// The proxy of its last attempt has failed.
    ProxyFailed,
    /// That proxy works, but could not reach the site or was drained meanwhile.
    ProxyUnsuitable,
}

/// A tunnel, a request of plain HTTP or a turn that needs an exit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection<'a> {
    pub(crate) to: &'a Destination,
    /// The port on the client's side, by which it can name this connection in a report.
    pub(crate) client_port: u16,
    pub(crate) retry: Option<RetryCause>,
    /// For a turn, these are the leases through which its page has failed so far. Other connections have `None`.
    pub(crate) tried: Option<&'a [LeaseId]>,
    /// The address of an exit that the turn waits for, as long as the route has a good lease of it.
    pub(crate) preferred_exit: Option<&'a str>,
    /// Whether the client would send this request again. Only then may it test an exit that has recently failed.
    pub(crate) can_retry: bool,
    pub(crate) crawl: Option<&'a CrawlOptions>,
}

impl<'a> Connection<'a> {
    /// The first attempt of a connection that is no turn.
    pub(crate) fn new(to: &'a Destination, client_port: u16) -> Self {
        Self {
            to,
            client_port,
            retry: None,
            tried: None,
            preferred_exit: None,
            can_retry: false,
            crawl: None,
        }
    }
}

/// A [`Connection`] that has found no lease at once.
pub(super) struct WaitingConnection {
    pub(super) to: Destination,
    pub(super) client_port: u16,
    pub(super) retry: Option<RetryCause>,
    pub(super) tried: Option<Vec<LeaseId>>,
    pub(super) preferred_exit: Option<String>,
    pub(super) can_retry: bool,
    pub(super) crawl: Option<CrawlOptions>,
    pub(super) since: Duration,
}

impl WaitingConnection {
    pub(super) fn connection(&self) -> Connection<'_> {
        Connection {
            to: &self.to,
            client_port: self.client_port,
            retry: self.retry,
            tried: self.tried.as_deref(),
            preferred_exit: self.preferred_exit.as_deref(),
            can_retry: self.can_retry,
            crawl: self.crawl.as_ref(),
        }
    }
}

/// Why a route asks for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It has no lease that can serve a connection.
    Needed,
    /// The exit of its session may not be used for one site, or that site needs a lease of its own.
    Detour,
    /// One of its leases has given up its exit, and waits in the server for another one.
    Replacement,
    /// It wants to spread its connections over more exits. Nobody waits for this lease, so it takes only a free slot.
    Spare,
}

/// How far a request for a lease has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It has sent no create yet, because many others are under way.
    InLine,
    /// A create that does not wait is on its way. This comes before queueing, because only a refusal says why no proxy is free.
    Asking,
    /// The last create was refused.
    Denied,
    /// A lease waits in the queue of the server.
    Queued,
}

/// The attempt of a route to get a lease. All connections that need this lease share it.
pub(super) struct Request {
    pub(super) route: RouteId,
    pub(super) purpose: Purpose,
    /// The destination of the connection that has caused it.
    pub(super) to: Destination,
    pub(super) spec: ProxyLeaseSpec,
    pub(super) step: Step,
    /// When its step last became [`Step::Asking`].
    pub(super) asked_at: Duration,
    /// What its connections are told if it takes too long.
    pub(super) refusal: Option<ForwarderRefusal>,
    /// It goes on until this time, even if no connection waits for it.
    pub(super) wanted_until: Duration,
    /// The backoff of the lease that has given up its exit, which goes on with the next one.
    pub(super) backoff: LeaseBackoff,
    /// The lease that has given up its exit, if this request is for its replacement.
    pub(super) replaces: Option<LeaseId>,
    pub(super) wait: Wait,
}

/// What the requests of all sites have found out about one pool.
#[derive(Default)]
pub(super) struct Line {
    /// The latest answer which said that the pool is full, and its time.
    pub(super) full: Option<(ForwarderRefusal, Duration)>,
    pub(super) is_api_slow: bool,
}

/// A lease of another client that waits for a proxy.
pub(super) struct OtherWaiter {
    pub(super) spec: ProxyLeaseSpec,
    /// Whether it belongs to a forwarder, which will give the slot back when we wait for it.
    pub(super) returns_slots: bool,
    pub(super) wait: Wait,
}

/// Somebody who waits for a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum WaiterId {
    Own(RequestId),
    /// A lease of another client in our namespace, by its name.
    Other(String),
    /// The leases of other namespaces that wait for this pool. We know only that there are some.
    Tenants(crawl_api::lease::PoolRef),
}

/// Why somebody waits, and what the forwarder has done about it.
#[derive(Clone, Debug, Default)]
pub(super) struct Wait {
    pub(super) since: Duration,
    /// The uid of the proxy that its session had last.
    pub(super) session_proxy: Option<String>,
    /// The reasons in the latest answer of the server.
    pub(super) denial: Option<LeaseDenial>,
    pub(super) answered_at: Duration,
    /// A dry run is on its way, which will bring newer reasons.
    pub(super) is_checking: bool,
    /// The uids of the proxies on which leases were released for it.
    pub(super) freed_proxies: Vec<String>,
    /// When a lease was last released for it.
    pub(super) freed_at: Option<Duration>,
}

impl Wait {
    pub(super) fn new(now: Duration, session_proxy: Option<String>) -> Self {
        Self {
            since: now,
            answered_at: now,
            session_proxy,
            ..Self::default()
        }
    }

    /// Whether this event could remove a reason for the wait.
    pub(super) fn is_ended_by(&self, event: EndedBy) -> bool {
        self.denial
            .as_ref()
            .is_some_and(|denial| denial.is_ended_by(event))
    }

    /// Whether a quota is in the way. The server has no queue for that.
    pub(super) fn is_for_quota(&self) -> bool {
        self.is_ended_by(EndedBy::AnyRelease)
    }

    /// Whether a lease was released for it so recently that the server may not have passed the slot on yet.
    pub(super) fn expects_slot(&self, now: Duration) -> bool {
        self.freed_at.is_some_and(|at| now < at + HANDOVER_TIME)
    }
}

impl Request {
    /// Whether the request has been refused for a reason that cannot end within the time `wait`.
    pub(super) fn is_hopeless(&self, wait: Duration) -> bool {
        match &self.wait.denial {
            Some(denial) => !denial.may_end_within(wait),
            None => self.step == Step::Denied,
        }
    }
}
