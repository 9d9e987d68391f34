//! Renews the lease until the command ends or the lease is lost.
//!
//! Uses the monotonic clock and the remaining seconds in the server's answers, because the clocks of
//! the two machines may differ.

use std::fmt;
use std::time::Duration;

use crawl_api::lease::LeaseRenewalStatus;
use runtime_kit::backoff::BackoffPolicy;
use runtime_kit::{Classify, Clock, ErrorClass};

use super::super::client::{Lease, LeaseClient};
use crate::error::{Error, is_object_missing};
use crate::terminal::print_warning;

const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_secs(1),
    max: Duration::from_secs(15),
};
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one renewal.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct LeaseLost {
    name: String,
    cause: String,
}

impl fmt::Display for LeaseLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, cause } = self;
        write!(
            f,
            "lease {name} is lost, its proxy may be used by others: {cause}"
        )
    }
}

pub(super) async fn renew_until_lost(
    client: &LeaseClient,
    lease: &Lease,
    clock: &dyn Clock,
) -> LeaseLost {
    let name = lease.name();
    let mut remaining = initial_remaining(lease, clock);
    let mut drain_announced = false;
    let mut binding = lease.typed.binding();
    loop {
        let expires = clock.elapsed().saturating_add(remaining);
        clock.sleep(renewal_delay(remaining)).await;
        let sent = clock.elapsed();
        let status = match renew(client, name, expires, clock).await {
            Ok(status) => status,
            Err(cause) => {
                let name = name.to_owned();
                return LeaseLost { name, cause };
            },
        };
        let took = clock.elapsed().saturating_sub(sent);
        remaining = remaining_after(&status).saturating_sub(took);
        if status.binding.is_some() && status.binding != binding {
            binding = status.binding;
            // Only a warning: the command may have rotated the lease itself, and then knows the new URL.
            print_warning(&format!(
                "lease {name} has another exit now, but HTTP_PROXY and HTTPS_PROXY of the command have the old one"
            ));
        }
        if let Some(deadline) = &status.drain_deadline
            && !drain_announced
        {
            drain_announced = true;
            let at = deadline.0;
            print_warning(&format!(
                "the proxy of lease {name} is being drained: the lease ends at {at}"
            ));
        }
    }
}

/// Returns 40 to 50 % of the remaining time, at random, so that many leases are not renewed together.
fn renewal_delay(remaining: Duration) -> Duration {
    let jitter = BackoffPolicy {
        base: remaining / 5,
        max: remaining / 5,
    };
    (remaining / 2 + remaining / 10)
        .saturating_sub(jitter.delay(1))
        .max(MIN_INTERVAL)
}

/// A create may return an existing lease, so its ttl may be partly used up. If the clocks differ,
/// assumes the ttl at most.
fn initial_remaining(lease: &Lease, clock: &dyn Clock) -> Duration {
    let ttl = Duration::from_secs(u64::try_from(lease.typed.spec.ttl_seconds).unwrap_or(0));
    let status = lease.typed.status.as_ref();
    let expires = status.and_then(|status| status.expires_at.as_ref());
    let left = expires.map(|at| at.0.duration_since(clock.now()));
    left.map_or(ttl, |left| {
        Duration::try_from(left).unwrap_or_default().min(ttl)
    })
}

fn remaining_after(status: &LeaseRenewalStatus) -> Duration {
    Duration::from_secs(u64::try_from(status.remaining_seconds).unwrap_or(0))
}

/// Retries until the lease has expired. Returns the cause if the lease is lost.
async fn renew(
    client: &LeaseClient,
    name: &str,
    expires: Duration,
    clock: &dyn Clock,
) -> Result<LeaseRenewalStatus, String> {
    let mut failures = 0;
    loop {
        let problem = tokio::select! {
            renewed = client.renew(name) => match renewed {
                Ok(status) => return Ok(status),
                Err(error) if is_final(&error) => return Err(error.to_string()),
                Err(error) => error.to_string(),
            },
            () = clock.sleep(RENEWAL_TIMEOUT) => "the server does not answer".to_owned(),
        };
        failures += 1;
        if failures == 1 {
            print_warning(&format!("cannot renew lease {name}, retrying: {problem}"));
        }
        let left = expires.saturating_sub(clock.elapsed());
        if left.is_zero() {
            return Err(format!("it could not be renewed in time: {problem}"));
        }
        clock.sleep(RETRY.delay(failures).min(left)).await;
    }
}

/// True if a retry cannot help. Permissions, credentials and a missing API may be restored.
fn is_final(error: &Error) -> bool {
    let Error::Request(error @ kube::Error::Api(status)) = error else {
        return false;
    };
    match error.class() {
        ErrorClass::NotFound => is_object_missing(status),
        // The lease waits for another exit, and can be renewed when it has one.
        ErrorClass::Conflict if status.reason == "LeasePending" => false,
        ErrorClass::AlreadyExists | ErrorClass::Conflict | ErrorClass::Invalid => true,
        // 410 Gone: the lease has ended.
        ErrorClass::Transient => status.code == 410,
        ErrorClass::Quota
        | ErrorClass::RateLimited
        | ErrorClass::Unauthenticated
        | ErrorClass::Forbidden => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_renewed_at_about_half_of_its_time() {
        for seconds in [10_u64, 300, 3_600] {
            let remaining = Duration::from_secs(seconds);
            let delay = renewal_delay(remaining);
            assert!(
                delay >= remaining * 2 / 5 && delay <= remaining / 2,
                "{delay:?}"
            );
        }
        assert_eq!(renewal_delay(Duration::ZERO), MIN_INTERVAL);
    }
}
