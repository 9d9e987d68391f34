//! The filter that asks the authorizer whether the user may make a request.
//!
//! A request comes either directly from its client, or through the front proxy, which is kube-apiserver. In the second
//! case it has already been authorized once, so a cached permission for all names of the resource is enough.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;

use crate::auth::{
    Authorizer, Origin, User, is_always_allowed, require, require_behind_front_proxy,
    require_for_item,
};
use crate::error::ApiError;
use crate::http::request::{RequestInfo, ResourceRequest};

/// Rejects a request with 403 if the user is not authorized. A batch, which has many requests in its body, is authorized here
/// as a whole, and its handler authorizes each item again.
pub(in crate::http) async fn authorize(
    State(authorizer): State<Arc<dyn Authorizer>>,
    Extension(info): Extension<Arc<RequestInfo>>,
    Extension(user): Extension<Arc<User>>,
    Extension(origin): Extension<Origin>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if info
        .resource
        .as_ref()
        .is_some_and(ResourceRequest::is_batch)
    {
        require_for_item(&*authorizer, &user, info.attributes()).await?;
    } else if !is_always_allowed(&info.path) {
        let attributes = info.attributes();
        match origin {
            Origin::Direct => require(&*authorizer, &user, &attributes).await?,
            Origin::FrontProxy => {
                require_behind_front_proxy(&*authorizer, &user, &attributes).await?;
            },
        }
    }
    Ok(next.run(request).await)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use axum::middleware::from_fn_with_state;
    use runtime_kit::SteppedClock;
    use serde_json::json;

    use super::*;
    use crate::auth::SubjectAccessReviewAuthorizer;
    use crate::auth::test_client::{Calls, client, failure, json_answer};
    use crate::auth::testing::ListAuthorizer;
    use crate::http::filters::testing::{get, run, with};

    /// Adds what the authentication filter adds for an anonymous user.
    fn from_anonymous(request: Request, origin: Origin) -> Request {
        let with_user = with(request, Arc::new(User::anonymous()));
        with(with_user, origin)
    }

    /// The filter, and a cluster that answers its SubjectAccessReviews.
    struct Cluster {
        authorizer: Arc<dyn Authorizer>,
        reviews: Calls,
        clock: SteppedClock,
    }

    impl Cluster {
        /// `allows` gets the name in a review, which may be empty. If it returns `None`, the review fails.
        fn new(allows: impl Fn(&str) -> Option<bool> + Clone + Send + Sync + 'static) -> Self {
            let (client, reviews) = client(move |call| {
                let name = call.body["spec"]["resourceAttributes"]["name"].as_str();
                std::future::ready(match allows(name.unwrap_or_default()) {
                    Some(allowed) => {
                        json_answer(201, &json!({"spec": {}, "status": {"allowed": allowed}}))
                    },
                    None => failure(403, "Forbidden"),
                })
            });
            let clock = SteppedClock::default();
            let authorizer = SubjectAccessReviewAuthorizer::new(client, Arc::new(clock.clone()));
            Self {
                authorizer: Arc::new(authorizer),
                reviews,
                clock,
            }
        }

        /// Returns the status of a GET. `rest` follows the path of the collection.
        async fn status(&self, origin: Origin, rest: &str) -> u16 {
            let request = get(&format!("/apis/example.com/v1/namespaces/n/tickets{rest}"));
            let request = from_anonymous(request, origin);
            let filter = from_fn_with_state(Arc::clone(&self.authorizer), authorize);
            let (response, _) = run(filter, request).await;
            response.status().as_u16()
        }
    }

    #[tokio::test]
    async fn many_names_need_one_review_through_the_front_proxy_and_one_each_directly() {
        for (origin, reviews) in [(Origin::FrontProxy, 1), (Origin::Direct, 20)] {
            let cluster = Cluster::new(|_| Some(true));
            for number in 0..20 {
                assert_eq!(cluster.status(origin, &format!("/{number}")).await, 200);
            }
            assert_eq!(cluster.reviews.count(), reviews, "{origin:?}");
        }
    }

    #[tokio::test]
    async fn a_role_with_resource_names_allows_just_these_on_both_ways() {
        // The requests need four reviews: `get` and `list`, each for "mine" and "other". Through the front proxy, each of the
        // two verbs is also reviewed without a name.
        for (origin, reviews) in [(Origin::FrontProxy, 6), (Origin::Direct, 4)] {
            let cluster = Cluster::new(|name| Some(name == "mine"));
            for (rest, status) in [
                ("/mine", 200),
                ("/other", 403),
                ("/mine", 200),
                ("?fieldSelector=metadata.name%3Dmine", 200),
                ("?fieldSelector=metadata.name%3Dother", 403),
            ] {
                assert_eq!(
                    cluster.status(origin, rest).await,
                    status,
                    "{origin:?} {rest}"
                );
            }
            assert_eq!(cluster.reviews.count(), reviews, "{origin:?}");
            assert_eq!(cluster.status(origin, "").await, 403);
        }
    }

    /// The first request caches "allowed for any name". A direct request must not use that answer, because the cluster can
    /// deny a single name.
    ///
    /// Only a direct request is tested for the name "secret". Through the front proxy, kube-apiserver would refuse it itself.
    #[tokio::test]
    async fn a_name_that_a_webhook_denies_is_refused_directly_although_any_name_is_cached_as_allowed()
     {
        let cluster = Cluster::new(|name| Some(name != "secret"));
        assert_eq!(cluster.status(Origin::FrontProxy, "/other").await, 200);
        assert_eq!(cluster.status(Origin::Direct, "/secret").await, 403);
    }

    /// The first request caches "allowed for any name", and then the permission is revoked. A direct request is reviewed with
    /// its own name, which is not cached, so it is refused at once. The cached answer expires after ten seconds.
    #[tokio::test]
    async fn a_revoked_permission_ends_with_the_cache_and_at_once_for_a_new_name_of_a_direct_request()
     {
        let is_allowed = Arc::new(AtomicBool::new(true));
        let role = Arc::clone(&is_allowed);
        let cluster = Cluster::new(move |_| Some(role.load(Ordering::Relaxed)));
        assert_eq!(cluster.status(Origin::FrontProxy, "/a").await, 200);
        is_allowed.store(false, Ordering::Relaxed);
        assert_eq!(cluster.status(Origin::Direct, "/b").await, 403);
        cluster.clock.advance(Duration::from_secs(10));
        assert_eq!(cluster.status(Origin::FrontProxy, "/a").await, 403);
    }

    /// Every review without a name fails. A request for one object falls back to a review with its name. A list has no name to
    /// fall back to, so it gets 500.
    #[tokio::test]
    async fn the_name_decides_if_the_review_without_it_fails() {
        let cluster = Cluster::new(|name| (!name.is_empty()).then_some(name == "mine"));
        assert_eq!(cluster.status(Origin::FrontProxy, "/mine").await, 200);
        assert_eq!(cluster.status(Origin::FrontProxy, "/other").await, 403);
        assert_eq!(cluster.status(Origin::FrontProxy, "").await, 500);
    }

    /// The authorizer denies everything. Only the probe's own path is exempt, and not the single checks below it.
    #[tokio::test]
    async fn probes_need_no_authorization() {
        for (path, status) in [("/readyz", 200), ("/readyz/store", 403), ("/apis", 403)] {
            let authorizer: Arc<dyn Authorizer> = Arc::new(ListAuthorizer::deny_all());
            let request = from_anonymous(get(path), Origin::Direct);
            let filter = from_fn_with_state(authorizer, authorize);
            let (response, seen) = run(filter, request).await;
            assert_eq!(response.status(), status, "{path}");
            assert_eq!(seen.is_some(), status == 200, "{path}");
        }
    }
}
