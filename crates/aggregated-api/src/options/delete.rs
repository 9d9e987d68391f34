//! Reads the options of `delete` and `deletecollection`, which are in the request's body or in its query.

use serde::Deserialize;

use super::number::parse_int;
use super::write::parse_dry_run;
use super::{META_GROUP, Query};
use crate::error::{ApiError, FieldError};

/// What happens to the dependents of a deleted object, which are the objects that name it as their owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    /// The garbage collector deletes them afterwards.
    Background,
    /// The object exists until its dependents are deleted.
    Foreground,
    /// The dependents stay.
    Orphan,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeleteOptions {
    /// Run the request without storing anything.
    pub(crate) dry_run: bool,
    /// What happens to dependents. With `None`, the finalizers of the object decide. If it has none, the dependents are
    /// deleted in the background.
    pub(crate) propagation: Option<Propagation>,
    /// The client has sent `orphanDependents=false`, and so gets 202 while the object still exists.
    pub(crate) expects_accepted: bool,
    /// The object must have this uid.
    pub(crate) uid: Option<String>,
    /// The object must be at this resourceVersion.
    pub(crate) resource_version: Option<String>,
}

/// The options as the client has sent them, before they are checked.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawDeleteOptions {
    kind: Option<String>,
    /// Validated and ignored: objects have no grace period.
    #[serde(rename = "gracePeriodSeconds")]
    _grace_period_seconds: Option<i64>,
    propagation_policy: Option<String>,
    orphan_dependents: Option<bool>,
    dry_run: Option<Vec<String>>,
    preconditions: Option<RawPreconditions>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawPreconditions {
    uid: Option<String>,
    resource_version: Option<String>,
}

impl RawDeleteOptions {
    /// Reads the options from a body. Fails with 400 if it is something else than a DeleteOptions.
    fn from_body(body: serde_json::Value) -> Result<Self, ApiError> {
        // This needs its own check, because serde would also read the struct from a JSON list.
        if !body.is_object() {
            return Err(ApiError::bad_request(
                "the body cannot be handled as DeleteOptions: it is not an object",
            ));
        }
        let raw: Self = serde_json::from_value(body).map_err(|e| {
            ApiError::bad_request(format!("the body cannot be handled as DeleteOptions: {e}"))
        })?;
        let kind = raw.kind.as_deref().unwrap_or_default();
        if !matches!(kind, "" | "DeleteOptions") {
            return Err(ApiError::bad_request(format!(
                "the body must be DeleteOptions, not {kind}"
            )));
        }
        Ok(raw)
    }

    /// Reads the options from a query, which cannot have preconditions.
    fn from_query(query: &Query) -> Result<Self, ApiError> {
        let grace_period = query.get("gracePeriodSeconds").map(parse_int);
        Ok(Self {
            _grace_period_seconds: grace_period.transpose().map_err(ApiError::bad_request)?,
            propagation_policy: query.non_empty("propagationPolicy").map(ToOwned::to_owned),
            orphan_dependents: query
                .non_empty("orphanDependents")
                .map(|_| query.flag("orphanDependents")),
            dry_run: Some(query.all("dryRun").map(ToOwned::to_owned).collect()),
            ..Self::default()
        })
    }

    /// What the client wants to happen to dependents. An invalid choice adds to `errors`.
    fn parse_propagation(&self, errors: &mut Vec<FieldError>) -> Option<Propagation> {
        if self.orphan_dependents.is_some() && self.propagation_policy.is_some() {
            errors.push(FieldError::invalid(
                "propagationPolicy",
                &self.propagation_policy,
                "orphanDependents and deletionPropagation cannot be both set",
            ));
        }
        match self.propagation_policy.as_deref() {
            // Without a policy, the deprecated option `orphanDependents` decides.
            None | Some("") => match self.orphan_dependents {
                None => None,
                Some(true) => Some(Propagation::Orphan),
                Some(false) => Some(Propagation::Background),
            },
            Some("Orphan") => Some(Propagation::Orphan),
            Some("Background") => Some(Propagation::Background),
            Some("Foreground") => Some(Propagation::Foreground),
            Some(other) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"].map(str::to_owned);
                errors.push(FieldError::not_supported(
                    "propagationPolicy",
                    &other,
                    &supported,
                ));
                None
            },
        }
    }
}

impl DeleteOptions {
    /// Reads the body, or the query if there is no body.
    ///
    /// # Errors
    /// 400 for a body that is not a DeleteOptions, 422 for options that contradict each other.
    pub(crate) fn parse(query: &Query, body: Option<serde_json::Value>) -> Result<Self, ApiError> {
        let raw = match body {
            Some(value) => RawDeleteOptions::from_body(value)?,
            None => RawDeleteOptions::from_query(query)?,
        };
        let mut errors = Vec::new();
        let propagation = raw.parse_propagation(&mut errors);
        let dry_run = parse_dry_run(&raw.dry_run.unwrap_or_default(), &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::invalid(META_GROUP, "DeleteOptions", "", &errors));
        }
        let preconditions = raw.preconditions.unwrap_or_default();
        Ok(Self {
            dry_run,
            propagation,
            expects_accepted: raw.orphan_dependents == Some(false),
            uid: preconditions.uid,
            resource_version: preconditions.resource_version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_options_come_from_body_or_query() {
        fn parse(query: &str, body: Option<serde_json::Value>) -> Result<DeleteOptions, ApiError> {
            DeleteOptions::parse(&Query::parse(query), body)
        }
        assert_eq!(
            parse("propagationPolicy=Orphan", None).unwrap().propagation,
            Some(Propagation::Orphan)
        );
        let body = serde_json::json!({"kind": "DeleteOptions", "preconditions": {"uid": "u"}, "dryRun": ["All"]});
        let options = parse("", Some(body)).unwrap();
        assert_eq!(options.uid.as_deref(), Some("u"));
        assert!(options.dry_run);
        assert_eq!(parse("dryRun=x", None).unwrap_err().code(), 422);
        assert_eq!(
            parse("", Some(serde_json::json!({"kind": "Flunder"})))
                .unwrap_err()
                .code(),
            400
        );
        assert_eq!(
            parse(
                "",
                Some(serde_json::json!({"propagationPolicy": "Orphan", "orphanDependents": true}))
            )
            .unwrap_err()
            .code(),
            422
        );
    }
}
