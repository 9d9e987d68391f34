//! [`Allocator`], through which the rest of the server uses the allocator. It locks the state, wakes the controllers
//! that have work, and learns the outcome of each transaction. Each `*_api` module adds the methods for one subject.

mod activity_api;
pub mod controller_api;
pub mod cooldown_api;
mod demand_api;
mod denial_error;
mod failure_api;
mod fallback_api;
pub(super) mod lease_api;
mod namespace_api;
pub(super) mod pending_write;
mod quota_api;
mod rotation_api;
mod secret_api;
pub mod session_api;
pub(super) mod shared_state;
mod site_api;

use std::sync::Arc;

use runtime_kit::clock::Clock;

use self::shared_state::SharedState;
use crate::allocator::limits::quotas::LeaseLimits;

/// The handle through which the server uses the allocator. Clones share the state.
#[derive(Clone, Debug)]
pub struct Allocator(Arc<SharedState>);

impl Allocator {
    pub fn new(clock: Arc<dyn Clock>, limits: LeaseLimits) -> Self {
        Self(Arc::new(SharedState::new(clock, limits)))
    }

    #[cfg(test)]
    pub(crate) fn shared(&self) -> &SharedState {
        &self.0
    }
}
