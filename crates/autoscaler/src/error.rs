//! The errors of one reconcile, or *pass*, of an AutoScaler, and how its status shows them.

use crawl_api::autoscale::conditions as c;
use runtime_kit::{Classify, ErrorClass};

/// The length to which a message of the API server is shortened. A webhook can answer with a text of any length, and the
/// API server refuses a status with a very long message.
const MAX_MESSAGE_BYTES: usize = 900;

/// A request failed. The controller repeats the pass.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot read the workload")]
    ReadTarget(#[source] kube::Error),
    #[error("cannot create the ScaleBinding")]
    CreateBinding(#[source] kube::Error),
    #[error("cannot delete a ScaleBinding")]
    DeleteBinding(#[source] kube::Error),
    #[error("cannot write the status of the AutoScaler")]
    Status(#[source] kube::Error),
}

impl Error {
    /// Whether an object has changed since it was read. The next pass succeeds.
    pub(super) fn is_outdated_cache(&self) -> bool {
        matches!(
            self.cause().class(),
            ErrorClass::Conflict | ErrorClass::NotFound
        )
    }

    /// Describes the error for the owner of the AutoScaler.
    pub(super) fn to_obstacle(&self) -> Obstacle {
        let reason = match self {
            Self::ReadTarget(_) => c::REASON_TARGET_UNREADABLE,
            Self::CreateBinding(_) | Self::DeleteBinding(_) => c::REASON_BINDING_FAILED,
            Self::Status(_) => c::REASON_STATUS_NOT_WRITTEN,
        };
        Obstacle::new(reason, format!("{self}: {}", describe(self.cause())))
    }

    const fn cause(&self) -> &kube::Error {
        let (Self::ReadTarget(error)
        | Self::CreateBinding(error)
        | Self::DeleteBinding(error)
        | Self::Status(error)) = self;
        error
    }
}

/// Something that stops an AutoScaler, as the reason and the message of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Obstacle {
    pub(super) const fn new(reason: &'static str, message: String) -> Self {
        Self { reason, message }
    }
}

/// Returns the words of the API server, or the causes of a request that got no response.
pub(super) fn describe(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error
        && !status.message.is_empty()
    {
        return runtime_kit::shortened(&status.message, MAX_MESSAGE_BYTES);
    }
    runtime_kit::chain(error).to_string()
}
