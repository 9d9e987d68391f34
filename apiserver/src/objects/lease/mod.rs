//! A `ProxyLease`: its [`fields`], its [`status`], and its [`binding`] to a proxy.

pub mod binding;
pub mod fields;
pub(crate) mod outage;
pub mod status;

use std::time::Duration;

/// The shortest ttl of a lease.
pub const MIN_TTL: Duration = Duration::from_secs(10);
/// The longest ttl for a user whose token is not bound to a pod.
pub const MAX_TTL: Duration = Duration::from_hours(1);
/// The longest ttl for a user whose token is bound to a pod.
pub const MAX_POD_TTL: Duration = Duration::from_hours(24);
