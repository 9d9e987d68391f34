//! All proxies, leases and waiting leases in memory, sorted for each lookup. The indexes only narrow down which
//! proxies are worth checking. Whether a lease may use one is decided by the rules.

mod candidate_group;
pub mod denied_leases;
mod exit_limits;
pub(super) mod lease_index;
pub(super) mod proxy_index;
pub(super) mod ranking;
pub(super) mod recent_denials;
pub(super) mod record_state;
pub(super) mod record_write;
mod release_rate;
pub(super) mod tracked_proxy;
pub(super) mod wait_queue;
