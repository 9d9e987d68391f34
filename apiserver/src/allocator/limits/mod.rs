//! The limits on leases, such as cooldowns, quotas, fair shares and the rates of sites. Each module has the data and
//! the arithmetic of one limit. None of them looks up proxies or leases: the layers `index` and `engine` pass in the
//! facts.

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
