//! A limit that all users share, and the guard with which one request uses a part of it.
//!
//! Only [`Usage`] changes what is in use: it takes back all that it has added when it is dropped. The users
//! of one [party](User::party) count as one.

use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;

use crate::auth::{GROUP_MASTERS, User};
use crate::error::ApiError;
use crate::shares::Shares;

/// A limit that all users share.
pub(crate) struct Limit {
    capacity: usize,
    /// What each user may use, even if the limit is reached.
    guaranteed: usize,
    /// What the requests of each user use together.
    held: Mutex<Shares>,
}

/// The part of a [`Limit`] that one request uses. Dropping it releases that part.
pub(crate) struct Usage {
    limit: Arc<Limit>,
    user: Arc<User>,
    amount: usize,
}

impl Limit {
    pub(crate) fn new(capacity: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            guaranteed,
            held: Mutex::default(),
        })
    }

    /// A guard for one request of `user`. It uses nothing until it grows.
    pub(crate) fn usage_of(self: &Arc<Self>, user: &Arc<User>) -> Usage {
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
    pub(crate) fn try_grow(&mut self, by: usize) -> bool {
        let name = self.user.party();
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

    /// Releases what it uses, and then tries to use `amount`. So a request that grows in steps gets
    /// as much as one that asks at once.
    pub(crate) fn try_resize(&mut self, amount: usize) -> bool {
        *self = self.limit.usage_of(&self.user);
        self.try_grow(amount)
    }

    /// Uses `amount` without asking, for something that can no longer be refused. It grows to half
    /// of the limit at most, which stops its user and leaves room for the others.
    pub(crate) fn grow_to(&mut self, amount: usize) {
        let amount = amount.min(self.limit.capacity / 2);
        if amount > self.amount {
            let mut held = self.limit.held.lock();
            held.add(self.user.party(), amount - self.amount);
            self.amount = amount;
        }
    }
}

/// The 429 for a limit of memory.
pub(crate) fn try_again_later(message: &str) -> ApiError {
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message).retry_after(1)
}

/// The 429 for the limit on unread responses.
pub(crate) fn too_many_unread_responses() -> ApiError {
    try_again_later("too many large responses have not been read yet; try again later")
}

impl Drop for Usage {
    fn drop(&mut self) {
        let mut held = self.limit.held.lock();
        held.remove(self.user.party(), self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_accounts_of_a_namespace_count_as_one_user() {
        let limit = Limit::new(100, 10);
        let usage_of = |name: &str| {
            limit.usage_of(&Arc::new(User {
                name: name.to_owned(),
                ..User::default()
            }))
        };
        let mut first = usage_of("system:serviceaccount:shop:a");
        first.grow_to(50);
        assert!(!usage_of("system:serviceaccount:shop:b").try_grow(1));
        assert!(usage_of("system:serviceaccount:news:a").try_grow(10));
        drop(first);
        let mut alice = usage_of("oidc:alice");
        alice.grow_to(50);
        assert!(usage_of("oidc:bob").try_grow(10));
        assert!(usage_of("system:serviceaccount:shop:b").try_grow(10));
    }
}
