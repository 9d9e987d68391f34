//! The actions that the plan can choose. The *plan* looks at the state of all leases and connections, and says what to do
//! next.
//!
//! A *route* is the set of leases that the connections of one user name use. A *request* is a route's attempt to get a
//! lease, and a *waiter* is a request or another client that waits for a slot. A *create* is the API call that creates a
//! lease.

use std::time::Duration;

use crawl_api::rotation::RotationRequest;

use super::lease::LeaseId;
use super::request::{ConnectionId, Purpose, WaiterId};
use super::route::{RequestId, RouteId};
use crate::destination::Destination;
use crate::refusal::ForwarderRefusal;

/// The reason for an action, in words that follow "because" in the debug log. No decision depends on it.
pub(super) type Why = &'static str;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Gives a waiting connection the best lease of its route.
    Serve(RouteId, ConnectionId),
    Refuse(RouteId, ConnectionId, ForwarderRefusal),
    /// Begins a request for a lease.
    Ask(RouteId, Purpose, Destination),
    /// Lets a request go to the server. It has waited in the forwarder, because too many others were under way.
    LeaveLine(RequestId),
    /// Repeats the create of a request.
    AskAgain(RequestId),
    /// Repeats the create of a request, with the host of the request as the target of the lease.
    AskAgainWithTarget(RequestId),
    /// Creates a lease that waits in the queue of the server.
    Queue(RequestId),
    /// Asks the server why somebody is still waiting.
    Check(WaiterId),
    /// Ends a request, because its route uses these leases of other routes instead.
    Borrow(RequestId, Vec<LeaseId>),
    Cancel(RequestId, Why),
    /// Lets new connections avoid a lease, so that it becomes idle and can give way to the waiter.
    Pause(LeaseId, WaiterId),
    /// Ends a [`Self::Pause`], so that new connections use the lease again.
    Resume(LeaseId),
    /// Releases a lease, so that the waiter gets its slot.
    GiveWay(LeaseId, WaiterId, Why),
    /// Offers the exit of a lease to the server, which may exchange it or give it to a waiting lease.
    Offer(Offer, Why),
    /// Uses a lease again that wanted to offer its exit, but whose connections have not ended in time. The duration is the
    /// time until its next offer.
    Stay(LeaseId, Duration),
    /// Gives a lease no new connections, so that it can be released when its last one has ended.
    Retire(LeaseId, Why),
    Release(LeaseId, Why),
    /// Removes a route that is no longer used.
    Forget(RouteId),
}

/// A lease offers its exit to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(super) route: RouteId,
    pub(crate) lease: LeaseId,
    pub(crate) request: RotationRequest,
    /// Whether the lease only asks what it would get, and keeps its exit for now.
    pub(crate) is_dry_run: bool,
}
