//! Carries out the decisions of [`crate::plan`] with real leases, and connects through them.
//!
//! A *turn* is the permission to send one request through one exit. Every connection waits for one if its exit has a pace.
//! A client *takes turns* if it asks `/turn` before each request, and reports the response there.
//!
//! Each module uses only those above it in this table.
//!
//! | module | job |
//! |---|---|
//! | [`cooldowns`] | watches the cooldowns |
//! | [`turn_record`] | what the clients of `/turn` have done through one exit |
//! | [`downloads`] | finds out whether a body is still arriving through one exit |
//! | [`exit`] | the proxy of a held lease, as open connections see it |
//! | [`hosts`] | what the reported responses have shown about each origin |
//! | [`shared`] | what all tasks share |
//! | [`blocks`] | tells the user and the server about block pages |
//! | [`waiters`] | finds out which other clients wait for a proxy |
//! | [`limits`] | finds out which sites have a ceiling or a block |
//! | [`leases`] | creates leases, and follows them until they end |
//! | [`task`] | runs the plan, and carries out its effects |
//! | [`control_connect`] | tests whether a proxy opens any tunnel |
//! | [`tunnel_comparison`] | moves a session whose exit opens no tunnel |
//! | [`usage`] | a connection's hold on its exit, and its counts |
//! | [`admission`] | gives a connection its exit |
//! | [`retry_after`] | reads how long a site asks to wait |
//! | [`pace`] | lets a connection wait for its turn, and pauses exits |
//! | [`plain_login`] | keeps the exit of a login over plain HTTP |
//! | [`dial`] | connects, assigns the blame for a failure, and tries another exit |
//! | [`report`](mod@report) | reports bans |
//! | [`turns`] | guides a client that reports every response through the attempts at a page |

mod admission;
mod blocks;
mod control_connect;
mod cooldowns;
mod dial;
mod downloads;
mod exit;
mod hosts;
mod leases;
mod limits;
mod pace;
mod plain_login;
mod report;
mod retry_after;
mod shared;
mod task;
mod tunnel_comparison;
mod turn_record;
mod turns;
mod usage;
mod waiters;

pub(crate) use self::dial::{ConnectAttempt, ConnectError, Tunnel, connect, dial_proxy};
pub(crate) use self::exit::{EXIT_HEADER, EXIT_IP_HEADER, Exit, MOVED_HEADER};
pub(crate) use self::plain_login::PlainLogin;
pub(crate) use self::report::{Report, report};
pub(crate) use self::retry_after::read_retry_after;
pub(crate) use self::shared::Fleet;
pub(crate) use self::task::run;
pub(crate) use self::turns::{AfterFirstAttempt, OwnTurns, next_turn};
pub(crate) use self::usage::{Caller, Usage};
