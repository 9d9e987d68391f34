//! A create, update or delete, in the form in which admission policies and webhooks see it.

use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value, json};

use super::expression::{self, from_json};
use crate::auth::{Authorizer, User};
use crate::error::{ApiError, GroupResource};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
}

impl Operation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
        }
    }

    fn options_kind(self) -> &'static str {
        match self {
            Self::Create => "CreateOptions",
            Self::Update => "UpdateOptions",
            Self::Delete => "DeleteOptions",
        }
    }
}

/// What is known of a write before its body is read.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) operation: Operation,
    pub(crate) group: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    /// Empty at cluster scope.
    pub(crate) namespace: &'a str,
}

pub(crate) struct Request<'a> {
    pub(crate) target: Target<'a>,
    pub(crate) name: &'a str,
    pub(crate) user: &'a Arc<User>,
    pub(crate) dry_run: bool,
    /// The fields of its `CreateOptions`, `UpdateOptions` or `DeleteOptions`.
    pub(crate) options: &'a Map<String, Value>,
    /// The objects in the version of the request.
    pub(crate) requested: Variant,
    /// The objects in the other versions of the resource.
    pub(crate) equivalents: Vec<Variant>,
    pub(crate) authorizer: &'a dyn Authorizer,
    /// Adds a warning to the response.
    pub(crate) warn: &'a (dyn Fn(String) + Sync),
}

/// The objects of a request in one version of the resource.
pub(crate) struct Variant {
    pub(super) version: String,
    /// `null` for a delete.
    pub(super) object: Value,
    /// `null` for a create.
    pub(super) old_object: Value,
    inputs: OnceLock<Inputs>,
}

/// The variables `object`, `oldObject` and `request` of CEL expressions. They are converted when they are first needed.
pub(super) struct Inputs {
    pub(super) object: expression::Value,
    pub(super) old_object: expression::Value,
    pub(super) request: expression::Value,
}

impl Variant {
    /// The objects must have `apiVersion` and `kind`.
    pub(crate) fn new(version: &str, object: Value, old_object: Value) -> Self {
        Self {
            version: version.to_owned(),
            object,
            old_object,
            inputs: OnceLock::new(),
        }
    }

    pub(super) fn inputs(&self, request: &Request<'_>) -> &Inputs {
        self.inputs.get_or_init(|| Inputs {
            object: from_json(&self.object),
            old_object: from_json(&self.old_object),
            request: from_json(&request.describe(self)),
        })
    }

    /// A copy in which expressions see only the kind and the resource of the request. Reading any other field is an error,
    /// so a condition that is false for this copy is false for all requests with that kind and resource.
    pub(super) fn with_kind_only(&self, request: &Request<'_>) -> Self {
        let described = request.describe(self);
        let names = ["kind", "resource", "requestKind", "requestResource"];
        let known = names.map(|name| (name.to_owned(), described[name].clone()));
        let object = json!({"apiVersion": self.object["apiVersion"], "kind": self.object["kind"]});
        let inputs = Inputs {
            object: from_json(&object),
            old_object: from_json(&object),
            request: from_json(&Map::from_iter(known).into()),
        };
        Self {
            inputs: inputs.into(),
            ..Self::new(&self.version, object.clone(), object)
        }
    }

    /// The group, version and kind of the objects, as an `AdmissionRequest` has them.
    fn kind(&self) -> Value {
        let field = |name: &str| {
            self.object[name]
                .as_str()
                .or_else(|| self.old_object[name].as_str())
        };
        let api_version = field("apiVersion").unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        json!({"group": group, "version": version, "kind": field("kind")})
    }
}

impl Request<'_> {
    /// Builds the JSON of an `AdmissionRequest`, without its uid and objects.
    pub(super) fn describe(&self, variant: &Variant) -> Value {
        let Self { target, user, .. } = self;
        let resource = |variant: &Variant| json!({"group": target.group, "version": variant.version, "resource": target.resource});
        let mut options = self.options.clone();
        options.insert("kind".to_owned(), target.operation.options_kind().into());
        options.insert("apiVersion".to_owned(), "meta.k8s.io/v1".into());
        without_empty(json!({
            "kind": variant.kind(),
            "resource": resource(variant),
            "subResource": target.subresource,
            "requestKind": self.requested.kind(),
            "requestResource": resource(&self.requested),
            "requestSubResource": target.subresource,
            "name": self.name,
            "namespace": target.namespace,
            "operation": target.operation.name(),
            "userInfo": without_empty(json!({
                "username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
            })),
            "dryRun": self.dry_run,
            "options": options,
        }))
    }

    pub(super) fn group_resource(&self) -> GroupResource {
        GroupResource {
            group: self.target.group.to_owned(),
            resource: self.target.resource.to_owned(),
        }
    }

    pub(super) fn forbidden(&self, why: &str) -> ApiError {
        ApiError::forbidden(&self.group_resource(), self.name, why)
    }
}

/// Removes the fields with an empty text, list or map, as Go's `omitempty` does.
fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| ![json!(""), json!([]), json!({})].contains(value));
    }
    object
}
