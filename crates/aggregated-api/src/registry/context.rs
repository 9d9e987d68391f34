//! The context of a request: its user, its time and its warnings.
//!
//! It is passed to strategies, which are the hooks with which a kind customises its creates, updates and deletes.

use std::sync::Arc;
use std::time::Duration;

use http::Extensions;
use jiff::Timestamp;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;

use crate::admission::Validation;
use crate::auth::{Attributes, Authorizer, Decision, User};
use crate::error::ApiError;

/// The time until the deadline of a context that [`RequestCtx::new`] makes.
const TIMEOUT: Duration = Duration::from_mins(1);

/// The request that a strategy handles.
pub struct RequestCtx {
    /// The user who sent the request.
    pub user: Arc<User>,
    /// Namespace in the path, empty at cluster scope.
    pub namespace: String,
    /// Whether the request must not change anything. The strategy's `plan` must not reserve anything then.
    pub dry_run: bool,
    /// Time of the request.
    pub now: Timestamp,
    /// The server's clock.
    pub clock: Arc<dyn Clock>,
    /// Value of [`Clock::elapsed`] at which the request times out.
    pub deadline: Duration,
    /// The admission by the cluster's policies and webhooks. It is `None` if none of them can match the request.
    pub(crate) validation: Option<Box<Validation>>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) warnings: Warnings,
    /// The name under which `managedFields` records the fields that the request writes.
    pub(crate) field_manager: String,
    /// The largest number of JSON values that the body may have, and the object after a patch.
    pub(crate) max_values: usize,
    /// The values of [`Self::kept`].
    pub(crate) kept: Mutex<Extensions>,
}

impl RequestCtx {
    /// A request of `user`, for tests of strategies.
    pub fn new(user: User, clock: Arc<dyn Clock>, authorizer: Arc<dyn Authorizer>) -> Self {
        Self {
            user: Arc::new(user),
            namespace: String::new(),
            dry_run: false,
            now: clock.now(),
            deadline: clock.elapsed() + TIMEOUT,
            validation: None,
            clock,
            authorizer,
            warnings: Warnings::default(),
            field_manager: String::new(),
            max_values: usize::MAX,
            kept: Mutex::default(),
        }
    }

    /// Adds a warning to the response, which kubectl prints.
    pub fn warn(&self, text: impl Into<String>) {
        let text = text.into();
        let mut warnings = self.warnings.0.lock();
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Returns the request's value of the type `T`, which the first call creates. It lasts as long as the request.
    ///
    /// A strategy's `plan` runs again after a conflict, and can use this value to remember what it has already done.
    pub fn kept<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        Arc::clone(self.kept.lock().get_or_insert_default::<Arc<T>>())
    }

    /// The warnings so far.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.0.lock().clone()
    }

    /// Checks whether the user is authorized for another request than this one.
    ///
    /// # Errors
    /// The authorizer is not available.
    pub async fn may(&self, attributes: &Attributes) -> Result<bool, ApiError> {
        match self.authorizer.authorize(&self.user, attributes).await {
            Ok(Decision::Allow) => Ok(true),
            Ok(Decision::Deny(_)) => Ok(false),
            Err(error) => Err(ApiError::internal("the authorizer is not available", error)),
        }
    }
}

/// Warnings for the client. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}
