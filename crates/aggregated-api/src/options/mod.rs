//! Options of requests, which are query parameters: `ListOptions`, `CreateOptions`, `PatchOptions` and so on.

mod continue_token;
mod delete;
mod list;
pub(crate) mod number;
mod query;
mod selector;
mod write;

pub(crate) use self::continue_token::ContinueToken;
pub(crate) use self::delete::{DeleteOptions, Propagation};
pub(crate) use self::list::{ListOptions, ReadAt, parse_revision};
pub(crate) use self::query::Query;
pub(crate) use self::selector::{FieldSelector, LabelSelector};
pub(crate) use self::write::{FieldValidation, WriteOptions, field_manager, validate_manager};

/// API group of the options, for errors.
const META_GROUP: &str = "meta.k8s.io";
