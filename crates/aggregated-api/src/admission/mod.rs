//! Admission checks that an aggregated API server must do itself, because kube-apiserver forwards its requests before
//! admission: the lifecycle of namespaces, and the cluster's validating policies and webhooks.

mod configuration;
mod diagnosis;
mod expression;
mod matching;
mod mutating;
mod namespace;
mod namespace_objects;
mod params;
mod policy;
mod report;
pub(crate) mod request;
mod validating;
mod webhook;

pub use self::diagnosis::{Diagnosis, Impact};
pub use self::matching::Mode;
pub use self::namespace::{KubeNamespaces, NamespaceError, NamespaceLifecycle, StaticNamespaces};
pub use self::report::{CheckKind, CheckReport, Report};
pub use self::validating::ValidatingAdmission;
pub(crate) use self::validating::Validation;
