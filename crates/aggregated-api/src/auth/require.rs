//! Asks the authorizer whether a user may make a request, and turns a denial into the 403 that kube-apiserver would send.

use super::{Attributes, Authorizer, Decision, User};
use crate::error::{ApiError, GroupResource};

/// Fails with 403 if the user is not authorized.
pub(crate) async fn require(
    authorizer: &dyn Authorizer,
    user: &User,
    attributes: &Attributes,
) -> Result<(), ApiError> {
    match authorizer.authorize(user, attributes).await {
        Ok(Decision::Allow) => Ok(()),
        Ok(Decision::Deny(reason)) => Err(forbidden(user, attributes, &reason)),
        Err(error) => Err(ApiError::internal("the authorizer is not available", error)),
    }
}

/// Fails with 403 if the user is not authorized for a batch, which is many requests in one body, or for one of its items.
///
/// It first asks without the object's name. A user who may act on every name then needs only one SubjectAccessReview,
/// which is cached.
pub(crate) async fn require_for_item(
    authorizer: &dyn Authorizer,
    user: &User,
    attributes: Attributes,
) -> Result<(), ApiError> {
    match authorizer.authorize(user, &for_any_name(&attributes)).await {
        Ok(Decision::Allow) => Ok(()),
        Ok(Decision::Deny(_)) => require(authorizer, user, &attributes).await,
        Err(error) => Err(ApiError::internal("the authorizer is not available", error)),
    }
}

/// Fails with 403 if the user is not authorized for a request that kube-apiserver, the front proxy, has passed on.
///
/// kube-apiserver has just authorized the request with its name, and would have refused a name that is denied. So a
/// permission for every name is enough here, which needs only one cached review.
pub(crate) async fn require_behind_front_proxy(
    authorizer: &dyn Authorizer,
    user: &User,
    attributes: &Attributes,
) -> Result<(), ApiError> {
    if matches!(attributes, Attributes::Resource { name, .. } if !name.is_empty()) {
        let decision = authorizer.authorize(user, &for_any_name(attributes)).await;
        if matches!(decision, Ok(Decision::Allow)) {
            return Ok(());
        }
    }
    require(authorizer, user, attributes).await
}

/// The same request without the object's name, which asks for the permission on all objects of the resource.
fn for_any_name(attributes: &Attributes) -> Attributes {
    let mut nameless = attributes.clone();
    if let Attributes::Resource { name, .. } = &mut nameless {
        name.clear();
    }
    nameless
}

/// The error 403, with the messages of `k8s.io/apiserver/pkg/endpoints/handlers/responsewriters`.
fn forbidden(user: &User, attributes: &Attributes, reason: &str) -> ApiError {
    let suffix = if reason.is_empty() {
        String::new()
    } else {
        format!(": {reason}")
    };
    // As in kube-apiserver, texts from the request are escaped, so that no browser takes them for HTML.
    let why = |what: String| {
        let text = format!("User {:?} cannot {what}", user.name).replace('&', "&amp;");
        text.replace('<', "&lt;").replace('>', "&gt;") + &suffix
    };
    match attributes {
        Attributes::NonResource { verb, path } => ApiError::forbidden(
            &GroupResource {
                group: String::new(),
                resource: String::new(),
            },
            "",
            &why(format!("{verb} path {path:?}")),
        ),
        Attributes::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            name,
            ..
        } => {
            let full = if subresource.is_empty() {
                resource.clone()
            } else {
                format!("{resource}/{subresource}")
            };
            let place = if namespace.is_empty() {
                "at the cluster scope".to_owned()
            } else {
                format!("in the namespace {namespace:?}")
            };
            ApiError::forbidden(
                &GroupResource {
                    group: group.clone(),
                    resource: resource.clone(),
                },
                name,
                &why(format!(
                    "{verb} resource {full:?} in API group {group:?} {place}"
                )),
            )
        },
    }
}
