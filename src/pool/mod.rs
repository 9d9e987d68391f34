//! The controller of ProxyPools: it creates, changes and deletes Proxies, so that a pool has as
//! many members as `replicas`, and each matches the template.
//!
//! A *pass* is one reconciliation of a pool. It takes these steps: [`read`], [`state`], [`plan`],
//! [`act`], [`status`]. Only `read` and `act` do I/O, and [`controller`] writes the status.
//! [`membership`] decides which Proxies are members.

mod controller;

// The steps of a pass.
mod act;
mod plan;
mod progress;
mod read;
mod state;
mod status;

// Shared by the steps.
mod banned;
mod context;
mod cooldown_growth;
mod deletion_order;
mod error;
mod fallback;
mod harmless_edits;
mod history;
mod last_applied;
mod limits;
mod member;
mod membership;
mod obstacles;
mod paid_time;
mod placement_status;
mod replicas;
mod requests;
mod rollout;
mod spread;
mod surplus;
mod template;
mod trials;
mod writes;

// Members from a list of endpoints.
mod list;

// State in memory between passes.
mod expectations;
mod lease_counts;

#[cfg(test)]
mod banned_tests;
#[cfg(test)]
mod fleet_tests;
#[cfg(test)]
mod machine_type_tests;
#[cfg(test)]
mod rollout_tests;
#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod status_tests;
#[cfg(test)]
mod surplus_tests;
#[cfg(test)]
pub(crate) mod tests;

pub use self::context::Context;
pub use self::controller::{error_policy, reconcile};
pub(crate) use self::cooldown_growth::pool_of_scaler;
pub use self::error::Error;
pub(crate) use self::fallback::pools_falling_back_to;
pub(crate) use self::limits::SUPPORTED_MEMBERS;
pub(crate) use self::member::pool_in_name;
pub use self::membership::pool_of;
