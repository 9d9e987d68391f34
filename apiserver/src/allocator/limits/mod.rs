//! The data and arithmetic of each limit. None of them knows the proxies or leases in memory.

pub(crate) mod bad_exits;
pub mod ban_history;
pub(crate) mod ban_record;
pub mod closed_pools;
pub mod cooldowns;
pub(super) mod exchanges;
pub(super) mod fair_share;
pub mod host_records;
pub(super) mod pacing;
pub(super) mod proxy_usage;
pub mod quotas;
pub(crate) mod recent_requests;
pub(super) mod report_limit;
pub mod sessions;
pub mod sites;
pub(super) mod target_capacity;
pub(super) mod visits;
