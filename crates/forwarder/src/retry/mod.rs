//! The rule for failures, which docs/failures.md explains. It does no I/O, and its times are seconds of a monotonic clock.
//!
//! It is a port of `_rule` of the Python client, with the same names. Both pass testing/retry-cases.json.

mod attempt;
mod backoff;
mod host;
mod retries;
#[cfg(test)]
mod tests;

pub(crate) use self::attempt::{Attempt, DEFAULT_RETRIES, Kind, RETRY_DEADLINE};
pub(crate) use self::backoff::{LeaseBackoff, backoff};
pub(crate) use self::host::{Host, IN_A_ROW};
pub(crate) use self::retries::{Decision, Owner, RATE_LIMITED_STRIKES, Retries};
