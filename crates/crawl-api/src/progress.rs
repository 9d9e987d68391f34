//! Whether an object has reached its spec, in the form that GitOps tools read: `status.observedGeneration`, and the conditions
//! [`RECONCILING`] and [`STALLED`]. These are the conventions of the library kstatus, which Flux and Helm use.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::conditions::{self, ConditionUpdate};

/// Present and True only while the object has not reached its spec, and may still do so by itself.
pub const RECONCILING: &str = "Reconciling";
/// Present and True only while the object does not reach its spec unless somebody acts.
pub const STALLED: &str = "Stalled";

/// The `status.observedGeneration` of an object that the operator has not seen. It is the default in the CRDs, because kstatus
/// assumes that an object without a status has reached its spec.
pub const NOT_OBSERVED: i64 = -1;

/// How far an object is from its spec. Reason and message are those of the condition that shows the cause.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// It has reached its spec.
    Done,
    /// It may still reach its spec by itself, see [`RECONCILING`]. The fields are the reason and
    /// the message.
    Reconciling(String, String),
    /// It needs somebody to act, see [`STALLED`]. The fields are the reason and the message.
    Stalled(String, String),
}

impl Progress {
    /// Creates [`Self::Reconciling`] with the reason and the message of `cause`.
    pub fn reconciling(cause: &Condition) -> Self {
        Self::Reconciling(cause.reason.clone(), cause.message.clone())
    }

    /// Creates [`Self::Stalled`] with the reason and the message of `cause`.
    pub fn stalled(cause: &Condition) -> Self {
        Self::Stalled(cause.reason.clone(), cause.message.clone())
    }

    /// Sets [`RECONCILING`] or [`STALLED`], and removes the other. [`Self::Done`] removes both.
    pub fn set(self, conditions: &mut Vec<Condition>, generation: Option<i64>, now: Timestamp) {
        let update = match self {
            Self::Done => None,
            Self::Reconciling(reason, message) => {
                Some(ConditionUpdate::new(RECONCILING, true, &reason, message))
            },
            Self::Stalled(reason, message) => {
                Some(ConditionUpdate::new(STALLED, true, &reason, message))
            },
        };
        let kept_type = update.as_ref().map(|update| update.type_);
        conditions
            .retain(|condition| !is_summary(condition) || kept_type == Some(&*condition.type_));
        if let Some(update) = update {
            conditions::set(conditions, update, generation, now);
        }
    }
}

/// Whether a condition is [`RECONCILING`] or [`STALLED`]. These only repeat what other conditions say.
pub fn is_summary(condition: &Condition) -> bool {
    [RECONCILING, STALLED].contains(&condition.type_.as_str())
}
