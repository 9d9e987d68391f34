//! Server-side apply, and the tracking of `metadata.managedFields`. The results are those of
//! `sigs.k8s.io/structured-merge-diff` and `k8s.io/apimachinery/pkg/util/managedfields`. Everything here is pure, and
//! works on JSON.
//!
//! In an apply, a client sends a *manifest* with the fields that it cares about. The server merges it into the stored
//! object, and records the client as the *manager*, or owner, of those fields.
//!
//! | module | job |
//! |---|---|
//! | [`field_set`] | sets of fields, and their format `FieldsV1` |
//! | [`shape`] | what a schema says about merging: which parts a value has |
//! | [`check`] | whether a manifest fits the schema |
//! | [`compare`] | the fields of a value, and those in which two values differ |
//! | [`merge`] | adds a manifest to a value, and removes fields |
//! | [`managers`] | who owns which fields, and the format of `managedFields` |
//! | [`writer`] | an apply or an update by one manager |
//! | [`prune`] | removes what a manager does not apply any more |
//! | [`conflicts`] | the error of an apply that would change the fields of others |
//! | [`last_applied`] | the upgrade from kubectl's client-side apply |

mod check;
mod compare;
mod conflicts;
mod field_set;
mod last_applied;
mod managers;
mod merge;
mod prune;
mod shape;
mod writer;

pub(crate) use self::managers::{Managers, have_same_owners};
pub(crate) use self::shape::Shape;
pub(crate) use self::writer::{Applied, Kind, Writer};
