//! A limit that all users share, and the guard with which one request uses a part of it.
//!
//! Only [`Usage`] changes what is in use: it adds in [`Usage::try_grow`], and takes all of that back when it is dropped.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::auth::{GROUP_MASTERS, User};
use crate::shares::Shares;

/// A limit that all users share.
pub(super) struct Limit {
    capacity: usize,
    /// What each user may use, even if the limit is reached.
    guaranteed: usize,
    /// What the requests of each user use together.
    held: Mutex<Shares>,
}

/// The part of a [`Limit`] that one request uses. Dropping it releases that part.
pub(super) struct Usage {
    limit: Arc<Limit>,
    user: Arc<User>,
    amount: usize,
}

impl Limit {
    pub(super) fn new(capacity: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            guaranteed,
            held: Mutex::default(),
        })
    }

    /// A guard for one request of `user`. It uses nothing until it grows.
    pub(super) fn usage_of(self: &Arc<Self>, user: &Arc<User>) -> Usage {
        Usage {
            limit: Arc::clone(self),
            user: Arc::clone(user),
            amount: 0,
        }
    }
}

impl Usage {
    /// Uses `by` more of the limit, or returns false and changes nothing. It succeeds in any of these cases:
    /// - The user would hold no more than is free now.
    /// - The user would hold no more than the guaranteed amount.
    /// - Nothing is in use, so that even a response that is larger than the whole limit can be sent.
    /// - The user is in `system:masters`.
    pub(super) fn try_grow(&mut self, by: usize) -> bool {
        let name = &self.user.name;
        let mut held = self.limit.held.lock();
        let is_fair = held.allows(name, by, self.limit.capacity);
        let is_guaranteed = held.held_by(name).saturating_add(by) <= self.limit.guaranteed;
        let is_exempt = held.is_empty() || self.user.in_group(GROUP_MASTERS);
        let allowed = is_fair || is_guaranteed || is_exempt;
        if allowed {
            held.add(name, by);
            self.amount += by;
        }
        allowed
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        let mut held = self.limit.held.lock();
        held.remove(&self.user.name, self.amount);
    }
}
