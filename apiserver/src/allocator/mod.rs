//! Decides which lease gets which proxy.
//!
//! For a create, [`Allocator::grant`] chooses a proxy and takes one of its slots in memory, under one lock. The
//! caller then commits one transaction. It writes the lease and the proxy's *grants record*, which has the proxy's
//! limits and the serial number of its last lease. If the transaction fails, or its outcome is unknown, a controller
//! reads both from the store again, which is called a *resync*. The allocator itself does no I/O.
//!
//! Its layers are [`model`], [`limits`], [`rules`], [`index`], [`engine`] and [`handle`]. Each uses only those before
//! it, which `hack/lint/check-dependencies.sh` checks. Begin with [`rules::check`].

mod engine;
mod handle;
mod index;
mod limits;
mod model;
mod rules;
pub mod testing;
#[cfg(test)]
mod tests;

pub(crate) use self::engine::decision::Decision;
pub use self::engine::grants::Slot;
pub use self::engine::memory::NamespaceMemory;
pub use self::engine::proxies::is_new_success;
pub use self::engine::rotation::Move;
pub use self::engine::{demand, proxy_snapshot, session_choice};
pub use self::handle::Allocator;
pub use self::handle::lease_api::GrantOutcome;
pub(crate) use self::handle::pending_write::joined;
pub use self::handle::shared_state::{Notifiers, PendingWritesTimeout};
pub use self::handle::{controller_api, cooldown_api, session_api};
pub use self::index::denied_leases;
pub(crate) use self::limits::bad_exits::BadResult;
pub use self::limits::{
    ban_history, closed_pools, cooldowns, host_records, quotas, sessions, sites,
};
pub(crate) use self::limits::{ban_record, recent_requests};
pub(crate) use self::model::counts::Counts;
pub(crate) use self::model::denial::Exclusion;
pub use self::model::denial::{Denial, ProxyVerdict};
pub(crate) use self::model::namespace_queues::NamespaceQueues;
pub use self::model::{
    constraints, disposition, grants_record, lease, member_selector, new_members, pool_info,
    proxy_auth, proxy_info, token_floors,
};
pub use self::rules::describe_reason;
