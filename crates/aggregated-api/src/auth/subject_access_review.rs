//! Authorizes requests by SubjectAccessReviews, so that the cluster's RBAC applies.
//!
//! A review asks the cluster's API server whether a user may make a request. Its answer is cached for a few seconds.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::Client;
use runtime_kit::Clock;

use super::{
    Attributes, AuthError, Authorizer, Decision, GROUP_MASTERS, User, cache::ReviewCache,
    delegated_call, is_always_allowed,
};

/// How long a decision is cached: a deleted RoleBinding takes effect within this time.
const CACHE_TTL: Duration = Duration::from_secs(10);
const CACHE_SIZE: usize = 8192;
/// The longest request that is cached, in bytes. Without this limit, clients could fill the memory.
const MAX_CACHED_LEN: usize = 10_000;

type Request = (User, Attributes);

/// Authorizes by SubjectAccessReview; needs `system:auth-delegator`.
pub struct SubjectAccessReviewAuthorizer {
    client: Client,
    cache: ReviewCache<Request, Decision>,
}

impl SubjectAccessReviewAuthorizer {
    /// Creates the authorizer. It retries failed reviews, so `client` should not retry by itself.
    pub fn new(client: Client, clock: Arc<dyn Clock>) -> Self {
        Self {
            client,
            cache: ReviewCache::new(CACHE_SIZE, clock),
        }
    }
}

#[async_trait]
impl Authorizer for SubjectAccessReviewAuthorizer {
    async fn authorize(&self, user: &User, attrs: &Attributes) -> Result<Decision, AuthError> {
        if needs_no_review(user, attrs) {
            return Ok(Decision::Allow);
        }
        let client = &self.client;
        self.cache
            .get_or_review(
                &(user, attrs),
                |(asked_user, asked_attrs)| asked_user == user && asked_attrs == attrs,
                || (user.clone(), attrs.clone()),
                |request| review_for_cache(client.clone(), request),
            )
            .await
    }

    async fn authorize_afresh(
        &self,
        user: &User,
        attrs: &Attributes,
    ) -> Result<Decision, AuthError> {
        if needs_no_review(user, attrs) {
            return Ok(Decision::Allow);
        }
        match review(self.client.clone(), user, attrs).await? {
            (Decision::Deny(_), Some(error)) => Err(AuthError::Unavailable {
                review: "SubjectAccessReview",
                cause: error.into(),
            }),
            (decision, _) => Ok(decision),
        }
    }
}

fn needs_no_review(user: &User, attrs: &Attributes) -> bool {
    user.in_group(GROUP_MASTERS)
        || matches!(attrs, Attributes::NonResource { path, .. } if is_always_allowed(path))
}

/// Asks the cluster. Returns the decision, and how long it may be cached.
async fn review_for_cache(
    client: Client,
    request: Arc<Request>,
) -> Result<(Decision, Option<Duration>), AuthError> {
    let (user, attrs) = &*request;
    let (decision, error) = review(client, user, attrs).await?;
    if let (Decision::Deny(_), Some(error)) = (&decision, error) {
        tracing::debug!(user = %user.name, %error, "the authorizer could not evaluate all of its rules");
    }
    let cache_lifetime = (size_in_bytes(user, attrs) <= MAX_CACHED_LEN).then_some(CACHE_TTL);
    Ok((decision, cache_lifetime))
}

/// Returns the decision, and the `evaluationError` of the review if it has one.
async fn review(
    client: Client,
    user: &User,
    attrs: &Attributes,
) -> Result<(Decision, Option<String>), AuthError> {
    let review = SubjectAccessReview {
        spec: build_spec(user, attrs),
        ..Default::default()
    };
    let review = delegated_call::post(client, "SubjectAccessReview", &review).await?;
    let status = review.status.ok_or_else(|| AuthError::Unavailable {
        review: "SubjectAccessReview",
        cause: "the review has no status".into(),
    })?;
    let decision = if status.allowed && !status.denied.unwrap_or(false) {
        Decision::Allow
    } else {
        Decision::Deny(status.reason.unwrap_or_default())
    };
    let error = status.evaluation_error.filter(|error| !error.is_empty());
    Ok((decision, error))
}

fn build_spec(user: &User, attrs: &Attributes) -> SubjectAccessReviewSpec {
    let mut spec = SubjectAccessReviewSpec {
        user: Some(user.name.clone()),
        uid: non_empty(&user.uid),
        groups: (!user.groups.is_empty()).then(|| user.groups.clone()),
        extra: (!user.extra.is_empty()).then(|| user.extra.clone()),
        ..Default::default()
    };
    match attrs {
        Attributes::Resource {
            verb,
            group,
            version,
            resource,
            subresource,
            namespace,
            name,
        } => {
            spec.resource_attributes = Some(ResourceAttributes {
                verb: non_empty(verb),
                group: non_empty(group),
                version: non_empty(version),
                resource: non_empty(resource),
                subresource: non_empty(subresource),
                namespace: non_empty(namespace),
                name: non_empty(name),
                ..Default::default()
            });
        },
        Attributes::NonResource { verb, path } => {
            spec.non_resource_attributes = Some(NonResourceAttributes {
                verb: non_empty(verb),
                path: non_empty(path),
            });
        },
    }
    spec
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// The size of a request's texts in bytes, which is about what it takes in the cache.
fn size_in_bytes(user: &User, attrs: &Attributes) -> usize {
    let user_len = user.name.len()
        + user.uid.len()
        + user.groups.iter().map(String::len).sum::<usize>()
        + user
            .extra
            .iter()
            .map(|(key, values)| key.len() + values.iter().map(String::len).sum::<usize>())
            .sum::<usize>();
    let attrs_len = match attrs {
        Attributes::Resource {
            verb,
            group,
            version,
            resource,
            subresource,
            namespace,
            name,
        } => [verb, group, version, resource, subresource, namespace, name]
            .iter()
            .map(|text| text.len())
            .sum(),
        Attributes::NonResource { verb, path } => verb.len() + path.len(),
    };
    user_len + attrs_len
}

#[cfg(test)]
mod tests;
