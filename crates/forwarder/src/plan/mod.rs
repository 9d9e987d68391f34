//! Decides which lease a connection gets, and which leases the forwarder takes and gives up. Nothing here does I/O or reads a
//! clock: [`crate::fleet`] reports events to the [`State`], calls [`State::settle`], and carries out the [`Effect`]s.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one more.
//! A lease *gives way* if it is released so that somebody who waits gets its slot.
//!
//! Each module uses only those above it in this table.
//!
//! | module | job |
//! |---|---|
//! | [`speed`] | which exits are slow |
//! | [`lease`], [`route`], [`request`], [`state`] | the data |
//! | [`login`], [`crawl`] | which lease a client keeps for its login, and how many requests it sends through each |
//! | [`choice`] | which lease is the best one for a connection |
//! | [`action`] | what a plan can ask for |
//! | [`explain`] | writes the debug log |
//! | [`mod@line`] | which requests of a crawl of many sites may go to the server |
//! | [`connections`] | serves or refuses connections that wait, or asks for a lease |
//! | [`room`] | which lease gives way to somebody who waits |
//! | [`requests`] | the next step of a request for a lease |
//! | [`upkeep`] | releases leases that are no longer needed |
//! | [`events`], [`reports`], [`responses`], [`pace`] | what connections and their clients do, and how it changes the state |
//! | [`answers`], [`limits`], [`other_clients`] | what the server says, and how it changes the state |
//! | [`order`] | the lease that a request asks for |
//! | [`rotation`] | when a lease offers its exit to the server |
//! | [`settle`] | `plan` itself, and how its actions change the state |
//!
//! All of this runs under one lock. Whether a lease should be released depends on all connections, so separate locks
//! would mean deciding on stale facts.

mod action;
mod answers;
mod choice;
mod connections;
mod crawl;
mod events;
mod explain;
mod lease;
mod limits;
mod line;
mod login;
mod order;
mod other_clients;
mod pace;
mod reports;
mod request;
mod requests;
mod responses;
mod room;
mod rotation;
mod route;
mod settle;
#[cfg(test)]
mod simulation;
mod speed;
mod state;
mod upkeep;

pub(crate) use self::action::Offer;
pub(crate) use self::crawl::{CrawlOptions, Keeping};
pub(crate) use self::events::{Admission, Arrival};
pub(crate) use self::lease::{Bottleneck, ExitIdentity, ExitStatus, LeaseId, SiteCooldown};
pub(crate) use self::login::LoginSigns;
pub(crate) use self::order::LeaseOrder;
pub(crate) use self::other_clients::Demand;
pub(crate) use self::pace::Obstacle;
pub(crate) use self::reports::ReportedConnection;
pub(crate) use self::request::{Connection, ConnectionId, RetryCause};
pub(crate) use self::route::{LimitedSites, RequestId, RouteId, RouteKey, Visit};
pub(crate) use self::settle::Effect;
pub(crate) use self::state::{Settings, State};
