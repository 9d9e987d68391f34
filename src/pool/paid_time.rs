//! The time that a machine is already paid for, at a cloud that bills whole hours. It does no I/O.
//!
//! Unless `usePaidTime` is false, a surplus member stays until shortly before its paid time ends,
//! because the pool may need it again at no cost.

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::{SignedDuration, Timestamp};

/// How long before the end of its paid hour a surplus member is deleted. This leaves time for a restart of the operator and
/// for a slow cloud.
pub(super) const MARGIN_FOR_DELETION: SignedDuration = SignedDuration::from_mins(3);

/// The end of the hour that is paid for this member's machine, if its pool uses paid time.
pub(super) fn paid_until(pool: &ProxyPool, member: &Proxy, now: Timestamp) -> Option<Timestamp> {
    if !pool.uses_paid_time() {
        return None;
    }
    member.status.as_ref()?.billing.as_ref()?.paid_until(now)
}
