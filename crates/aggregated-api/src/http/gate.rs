//! A hook that runs before each request for API objects.

use async_trait::async_trait;

use crate::auth::Attributes;
use crate::error::ApiError;

/// Delays or refuses requests for API objects of any kind, after they have been authorized.
#[async_trait]
pub trait RequestGate: Send + Sync {
    /// Returns when the request may be handled. It runs on the replica that handles the request.
    ///
    /// # Errors
    /// The request is refused with this error.
    async fn pass(&self, request: &Attributes) -> Result<(), ApiError>;
}
