//! The errors that can end a *pass*, which is one reconciliation of a pool.

use runtime_kit::{Classify, ErrorClass};

/// A write failed. The controller repeats the pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot create member {name}")]
    Create {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot delete member {name}")]
    Delete {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot change member {name}")]
    Patch {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot write the Secret of member {name}")]
    WriteSecret {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot fill in the missing spec.replicas of the pool")]
    Replicas(#[source] kube::Error),
    #[error("cannot write the status of the pool")]
    Status(#[source] kube::Error),
}

impl Error {
    /// Whether the pass acted on an outdated cache: the object has changed or is gone. The next
    /// pass succeeds.
    pub(super) fn is_outdated_cache(&self) -> bool {
        let class = match self {
            Self::Create { source, .. }
            | Self::Delete { source, .. }
            | Self::Patch { source, .. }
            | Self::WriteSecret { source, .. }
            | Self::Replicas(source)
            | Self::Status(source) => source.class(),
        };
        matches!(class, ErrorClass::Conflict | ErrorClass::NotFound)
    }

    /// The message for the status. It leaves out the random part of a new member's name. Otherwise
    /// each attempt would change the status, and each change would start another attempt.
    pub(super) fn message(&self) -> String {
        let text = runtime_kit::chain(self).to_string();
        match self {
            Self::Create { name, .. } => match name.rsplit_once('-') {
                Some((pool, _)) => text.replace(name.as_str(), &format!("{pool}-*")),
                None => text,
            },
            Self::Delete { .. }
            | Self::Patch { .. }
            | Self::WriteSecret { .. }
            | Self::Replicas(_)
            | Self::Status(_) => text,
        }
    }
}
