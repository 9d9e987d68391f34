//! The rule for failures decides what has caused a failed request, and whether it is retried. docs/sites/retries.md explains
//! it. It does no I/O, and its times are seconds of a monotonic clock.
//!
//! It is a port of `_rule` of the Python client. Both pass testing/retry-cases.json.
//!
//! A *streak* is a run of failures without a success in between. Begin with [`Retries::fail`], which decides about one
//! failed attempt with the help of the table in [`table`].

mod attempt;
mod backoff;
mod breaker;
mod controls;
mod explain;
mod fallback_retries;
mod fallbacks;
mod hops;
mod host;
mod moves;
mod retries;
mod slowdown;
mod strikes;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use self::attempt::{
    Attempt, DEFAULT_RETRIES, ExitStreak, Kind, OtherLeases, PATIENCE, RETRY_DEADLINE,
    SUSPECT_STREAK, Tie,
};
pub(crate) use self::backoff::LeaseBackoff;
pub(crate) use self::controls::{ControlPage, Opinion};
pub(crate) use self::fallback_retries::FallbackRetries;
pub(crate) use self::host::Host;
pub(crate) use self::moves::{does_better, needs_comparison};
pub(crate) use self::retries::Retries;
pub(crate) use self::table::{Decision, Owner};
