//! The field `details` of an error response: the object that the error is about, its causes, and when to retry.

use serde::Serialize;

use super::size::{MAX_CAUSE_BYTES, MAX_LIST_BYTES, MAX_REPORTED, abridged, excerpt};

/// An entry of `details.causes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Cause {
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    field: String,
}

impl Cause {
    fn bytes(&self) -> usize {
        self.message.len() + self.field.len()
    }
}

/// The `details` of a `Status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Details {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) causes: Vec<Cause>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) retry_after_seconds: Option<u32>,
    /// The number of causes that did not fit.
    #[serde(skip)]
    pub(super) omitted_causes: usize,
}

impl Details {
    /// Adds a cause, or only counts it if it does not fit. Once a cause has been left out, all later ones are too, so that the
    /// client always gets the first causes.
    pub(super) fn add_cause(&mut self, reason: &str, message: &str, field: &str) {
        let cause = Cause {
            reason: excerpt(reason),
            message: abridged(message, MAX_CAUSE_BYTES),
            field: excerpt(field),
        };
        let bytes: usize = self.causes.iter().map(Cause::bytes).sum();
        let fits = self.causes.len() < MAX_REPORTED && bytes + cause.bytes() <= MAX_LIST_BYTES;
        if fits && self.omitted_causes == 0 {
            self.causes.push(cause);
        } else {
            self.omitted_causes += 1;
        }
    }

    /// Keeps only an excerpt of the first cause, and counts the others as left out.
    pub(super) fn keep_first_cause(&mut self) {
        self.omitted_causes += self.causes.len().saturating_sub(1);
        self.causes.truncate(1);
        for cause in &mut self.causes {
            cause.message = excerpt(&cause.message);
        }
    }

    /// The details as the client gets them. kubectl prints only the causes of an invalid object, so the last of them counts
    /// those that are left out.
    pub(super) fn for_client(&self) -> Self {
        let mut details = self.clone();
        if self.omitted_causes > 0 {
            details.causes.push(Cause {
                reason: "CausesOmitted".to_owned(),
                message: format!("and {} more", self.omitted_causes),
                field: "…".to_owned(),
            });
        }
        details
    }
}
