//! The two kinds of errors of a *pass*, which is one reconciliation of a Proxy. After an [`Error`]
//! the pass is repeated, whereas a [`ProvisioningFailure`] is shown in the status.

use std::time::Duration;

use runtime_kit::{Classify, ErrorClass};

/// A write to the API server failed. The controller repeats the pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot write to the API server")]
    Write(#[source] kube::Error),
}

/// A provider call failed, or a Secret cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProvisioningFailure {
    pub source: Source,
    pub class: ErrorClass,
    /// The reason of the condition Provisioned.
    pub reason: &'static str,
    /// The error with its sources.
    pub message: String,
    /// How long the provider asked us to wait, if it did.
    pub retry_after: Option<Duration>,
}

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Provider,
    /// A Secret is missing, unreadable or invalid. The backoff ends as soon as a pass can read it.
    Secret,
}

impl From<providers::Error> for ProvisioningFailure {
    fn from(error: providers::Error) -> Self {
        Self {
            source: Source::Provider,
            class: error.class(),
            reason: error.reason(),
            message: runtime_kit::chain(&error).to_string(),
            retry_after: error.retry_after(),
        }
    }
}
