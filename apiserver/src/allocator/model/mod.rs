//! Plain values: leases, proxies and pools as the allocator sees them.

pub mod constraints;
pub(super) mod counts;
pub(super) mod denial;
pub mod disposition;
pub mod grants_record;
pub mod lease;
pub mod member_selector;
pub(crate) mod namespace_queues;
pub mod new_members;
pub mod pool_info;
pub mod proxy_auth;
pub mod proxy_info;
pub(super) mod record_op;
pub(super) mod request;
pub mod token_floors;
