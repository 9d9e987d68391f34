//! The step of a write in which the cluster's validating admission policies and webhooks check it.
//!
//! This module turns the typed objects of the write into the JSON that they expect, in every version of the kind.

use serde_json::Value;

use super::super::resource::SCALE;
use super::super::strategy::Object;
use super::super::version::Version;
use super::Write;
use crate::admission::Validation;
use crate::admission::request::{Operation, Request, Target, Variant};
use crate::error::ApiError;

/// The operation and the objects that policies and webhooks are asked about.
pub(crate) enum Subject<T> {
    Create(T),
    Update {
        new: T,
        old: T,
    },
    Delete(T),
    /// The body of a create on a subresource. As for `pods/eviction`, the parent object is not shown.
    Subresource(Value),
}

impl<T: Object> Write<'_, T> {
    /// Fails if a policy or webhook denies the write. `subject` is called only if one of them may match.
    pub(super) async fn check_policies(
        &self,
        subject: impl FnOnce() -> Result<Option<Subject<T>>, ApiError>,
    ) -> Result<(), ApiError> {
        let Some(validation) = &self.ctx.validation else {
            return Ok(());
        };
        // The future is boxed, so that the futures of other writes stay small.
        let check = subject()?.map(|subject| Box::pin(self.check_subject(validation, subject)));
        match check {
            Some(check) => check.await,
            None => Ok(()),
        }
    }

    async fn check_subject(
        &self,
        validation: &Validation,
        subject: Subject<T>,
    ) -> Result<(), ApiError> {
        let ctx = self.ctx;
        let info = &self.version.info;
        let subresource = &*validation.subresource;
        let (operation, name) = match &subject {
            Subject::Create(new) => (Operation::Create, new.meta().name.as_deref()),
            Subject::Update { .. } => (Operation::Update, None),
            Subject::Delete(_) => (Operation::Delete, None),
            Subject::Subresource(_) => (Operation::Create, None),
        };
        // With `matchPolicy: Equivalent`, a policy for another version of the kind gets the objects in that version.
        let others = self.collection.versions.all().filter(|other| {
            let has_subresource = subresource != SCALE || other.info.scale_paths.is_some();
            other.info.version != info.version && has_subresource
        });
        let equivalents = others
            .map(|other| subject.variant(other, subresource))
            .collect::<Result<_, _>>()?;
        let request = Request {
            target: Target {
                operation,
                group: &info.resource.group,
                resource: &info.resource.resource,
                subresource,
                namespace: &ctx.namespace,
            },
            name: name.unwrap_or(self.name),
            user: &ctx.user,
            dry_run: ctx.dry_run,
            options: &validation.options,
            requested: subject.variant(self.version, subresource)?,
            equivalents,
            authorizer: &*ctx.authorizer,
            warn: &|text| ctx.warn(text),
        };
        validation.check(&request).await
    }
}

impl<T: Object> Subject<T> {
    /// The new and the old object as JSON in one version. For the subresource `scale`, both are a `Scale`.
    fn variant(&self, version: &Version<T>, subresource: &str) -> Result<Variant, ApiError> {
        let json = |object: &T| {
            let mut json = version.to_json(object.clone())?;
            if let Some(revision) = &object.meta().resource_version {
                json["metadata"]["resourceVersion"] = revision.as_str().into();
            }
            match &version.info.scale_paths {
                Some(paths) if subresource == SCALE => paths.scale_of(&json),
                Some(_) | None => Ok(json),
            }
        };
        let (new, old) = match self {
            Self::Create(new) => (json(new)?, Value::Null),
            Self::Update { new, old } => (json(new)?, json(old)?),
            Self::Delete(old) => (Value::Null, json(old)?),
            Self::Subresource(body) => {
                let mut body = body.clone();
                body["apiVersion"] = version.info.api_version.as_str().into();
                (body, Value::Null)
            },
        };
        Ok(Variant::new(&version.info.version, new, old))
    }
}

/// What policies see of a create on a subresource: the decoded body without its status, named after the parent object.
pub(super) fn subresource_body<T: Object>(
    write: &Write<'_, T>,
    kind: &str,
    body: &impl serde::Serialize,
) -> Result<Subject<T>, ApiError> {
    let mut body = serde_json::to_value(body)
        .map_err(|e| ApiError::internal("the body has no JSON form", e))?;
    if let Some(fields) = body.as_object_mut() {
        fields.remove("status");
    }
    body["kind"] = kind.into();
    body["metadata"]["name"] = write.name.into();
    if write.version.info.namespaced {
        body["metadata"]["namespace"] = write.ctx.namespace.as_str().into();
    }
    Ok(Subject::Subresource(body))
}
