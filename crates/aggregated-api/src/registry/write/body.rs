//! Checks of request bodies, which all writes have in common.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};

use super::super::context::RequestCtx;
use super::super::metadata;
use crate::codec::decode::Decoded;
use crate::error::{ApiError, FieldError, MAX_REPORTED, listed};
use crate::options::FieldValidation;
use crate::schema::field_hints::{Synonyms, hint};
use crate::schema::resource_info::ResourceInfo;
use crate::schema::structural::Schema;

/// Checks the body of one request.
pub(crate) struct BodyChecks<'a> {
    /// The kind in the version of the request.
    pub(crate) info: &'a ResourceInfo,
    pub(crate) ctx: &'a RequestCtx,
    /// Name in the URL. Empty for a create.
    pub(crate) name: &'a str,
    pub(crate) field_validation: FieldValidation,
    /// With `Some`, a message about an unknown field of the kind names the right one. With `None`, it is that of kube-apiserver.
    pub(crate) synonyms: Option<Synonyms>,
}

impl BodyChecks<'_> {
    /// Checks that the body is an object of this kind and version, and removes fields that the schema does not
    /// have.
    pub(crate) fn prune(&self, body: Decoded) -> Result<Value, ApiError> {
        let info = self.info;
        let kind = &info.kind;
        let Decoded {
            mut value,
            duplicates,
        } = body;
        if value.is_null() {
            value = Value::Object(Map::new());
        }
        let Some(object) = value.as_object_mut() else {
            return Err(ApiError::bad_request(format!(
                "the object provided is unrecognized (must be of type {kind}): it is not an object"
            )));
        };
        self.check_types_of_common_fields(object)?;
        let text = |field: &str| {
            object
                .get(field)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let given_kind = text("kind");
        let given_version = text("apiVersion");
        let same_group = given_version.split('/').next() == info.api_version.split('/').next();
        let names_other_kind = !given_kind.is_empty() && given_kind != kind;
        let names_other_group = !given_version.is_empty() && !same_group;
        if names_other_kind || names_other_group {
            return Err(ApiError::bad_request(format!(
                "{given_kind} in version {given_version:?} cannot be handled as a {kind}: no kind {given_kind:?} is registered for version {given_version:?}"
            )));
        }
        if !given_version.is_empty() && given_version != info.api_version {
            return Err(ApiError::bad_request(format!(
                "the API version in the data ({given_version}) does not match the expected API version ({})",
                info.api_version
            )));
        }
        object.insert("kind".to_owned(), Value::from(kind.as_str()));
        object.insert(
            "apiVersion".to_owned(),
            Value::from(info.api_version.as_str()),
        );
        if !object.get("metadata").is_some_and(Value::is_object) {
            object.insert("metadata".to_owned(), Value::Object(Map::new()));
        }
        self.remove_unknown_fields(&info.schema, kind, Decoded { value, duplicates })
    }

    /// Checks the JSON types of `kind`, `apiVersion` and `metadata`. The schema cannot do that, because [`Self::prune`]
    /// replaces wrong values before it is applied. A null counts as a missing field.
    fn check_types_of_common_fields(&self, object: &Map<String, Value>) -> Result<(), ApiError> {
        let given = |field: &str| object.get(field).filter(|value| !value.is_null());
        let problem = if given("kind").is_some_and(|value| !value.is_string()) {
            "kind must be a string"
        } else if given("apiVersion").is_some_and(|value| !value.is_string()) {
            "apiVersion must be a string"
        } else if given("metadata").is_some_and(|value| !value.is_object()) {
            "metadata must be an object"
        } else {
            return Ok(());
        };
        let kind = &self.info.kind;
        Err(ApiError::bad_request(format!(
            "the body cannot be handled as a {kind}: {problem}"
        )))
    }

    /// Removes fields that `schema` does not have. For these and for duplicate fields the client gets an error or
    /// a warning, depending on `fieldValidation`.
    pub(crate) fn remove_unknown_fields(
        &self,
        schema: &Schema,
        kind: &str,
        body: Decoded,
    ) -> Result<Value, ApiError> {
        let Decoded {
            mut value,
            duplicates,
        } = body;
        let unknown = schema.prune(&mut value);
        let mut mistakes = Vec::new();
        // The synonyms are not about the bodies of subresources, which have other kinds.
        let synonyms = self.synonyms.filter(|_| kind == self.info.kind);
        for path in &unknown.paths {
            let hint = synonyms.and_then(|synonyms| hint(schema, synonyms, path));
            mistakes.push(match hint {
                Some(hint) => format!("unknown field {path:?} ({hint})"),
                None => format!("unknown field {path:?}"),
            });
        }
        mistakes.extend(
            duplicates
                .iter()
                .map(|path| format!("duplicate field {path:?}")),
        );
        if duplicates.len() == MAX_REPORTED {
            mistakes.push("further duplicate fields are not reported".to_owned());
        }
        match self.field_validation {
            FieldValidation::Strict if !mistakes.is_empty() => {
                let version = &self.info.version;
                return Err(ApiError::bad_request(format!(
                    "{kind} in version {version:?} cannot be handled as a {kind}: strict decoding error: {}",
                    listed(&mistakes, ", ", unknown.omitted)
                )));
            },
            FieldValidation::Warn | FieldValidation::Unset => {
                // This comes first, because a response has room only for the first warnings.
                if unknown.omitted > 0 {
                    let total = unknown.paths.len() + unknown.omitted;
                    self.ctx.warn(format!(
                        "{total} fields are unknown, and only the first are named"
                    ));
                }
                for mistake in mistakes {
                    self.ctx.warn(mistake);
                }
            },
            FieldValidation::Strict | FieldValidation::Ignore => {},
        }
        Ok(value)
    }

    pub(crate) fn validate_schema(&self, value: &Value) -> Result<(), ApiError> {
        let errors = self.info.schema.validate(value);
        if errors.is_empty() {
            return Ok(());
        }
        let name = match self.name {
            "" => value.pointer("/metadata/name").and_then(Value::as_str),
            name => Some(name),
        };
        Err(self.invalid(name.unwrap_or_default(), &errors))
    }

    pub(crate) fn invalid(&self, name: &str, errors: &[FieldError]) -> ApiError {
        let info = self.info;
        ApiError::invalid(&info.resource.group, &info.kind, name, errors)
    }

    /// Sets the namespace of the URL in an object that has none.
    ///
    /// # Errors
    /// The object has another one.
    pub(crate) fn set_namespace(&self, meta: &mut ObjectMeta) -> Result<(), ApiError> {
        let namespace = &self.ctx.namespace;
        if !self.info.namespaced {
            meta.namespace = None;
            return Ok(());
        }
        match meta.namespace.as_deref() {
            None | Some("") => meta.namespace = Some(namespace.clone()),
            Some(given) if given == namespace => {},
            Some(_) => {
                return Err(ApiError::bad_request(
                    "the namespace of the provided object does not match the namespace sent on the request",
                ));
            },
        }
        Ok(())
    }

    pub(crate) fn remove_duplicate_owners(&self, meta: &mut ObjectMeta) {
        let duplicates = metadata::remove_duplicate_owners(meta);
        if !duplicates.is_empty() {
            self.ctx.warn(format!(
                ".metadata.ownerReferences contains duplicate entries, of which the first is kept; duplicate UID(s) observed: {}",
                duplicates.join(",")
            ));
        }
    }
}
