//! Refuses a list with very many wrong items, and keeps an authenticator that does not say where a request comes from.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::auth::{Authenticator, Origin};
use aggregated_api::error::{FieldError, FieldErrors};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, CreateStrategy, RequestCtx, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::Request;
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};
use tower::ServiceExt;

#[derive(kube::CustomResource, Clone, Debug, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
struct TicketSpec {
    hosts: Vec<String>,
}

struct TicketStrategy;

impl CreateStrategy<Ticket> for TicketStrategy {
    fn validate(&self, _: &RequestCtx, ticket: &Ticket) -> Vec<FieldError> {
        let wrong = ticket.spec.hosts.iter().enumerate().filter(|(_, host)| !host.contains('.'));
        let mut errors = FieldErrors::default();
        errors.extend(wrong.map(|(index, host)| FieldError::invalid(format!("spec.hosts[{index}]"), host, "must have a dot")));
        errors.into()
    }
}

#[tokio::test]
async fn names_only_the_first_wrong_items() -> Result<(), Box<dyn std::error::Error>> {
    let clock = SystemClock::shared();
    let cache = StoreCache::start(Arc::new(RedbStore::in_memory(Options::default())?)).await?;
    let tickets = Collection::<Ticket>::new(&cache, clock.clone())?;
    let namespaces = Arc::new(StaticNamespaces::of(["shop"]));
    let service = ApiService::builder(Arc::new(HeaderIdentity), Arc::new(ListAuthorizer::allow_all()), namespaces, clock)
        .resource(Resource::crud(tickets).create(Arc::new(TicketStrategy)))
        .build(&prometheus::Registry::new())?;

    let hosts = vec!["shop"; 2000];
    let request = Request::post("/apis/example.com/v1/namespaces/shop/tickets")
        .header("x-test-user", "jane")
        .header("content-type", "application/json")
        .body(Body::from(json!({"metadata": {"name": "a"}, "spec": {"hosts": hosts}}).to_string()))?;
    let response = service.oneshot(request).await?;
    assert_eq!(response.status(), 422);
    let body = axum::body::to_bytes(Body::new(response.into_body()), usize::MAX).await?;
    let refusal: Value = serde_json::from_slice(&body)?;
    let causes = refusal["details"]["causes"].as_array().unwrap();
    assert_eq!(causes[0]["field"], "spec.hosts[0]");
    assert!(causes.len() < 2000);
    Ok(())
}

#[tokio::test]
async fn a_request_comes_directly_unless_the_authenticator_knows_better() -> Result<(), Box<dyn std::error::Error>> {
    let (request, ()) = Request::get("/").header("x-test-user", "jane").body(())?.into_parts();
    let (user, origin) = HeaderIdentity.authenticate_with_origin(&request).await?.unwrap();
    assert_eq!((user.name.as_str(), origin), ("jane", Origin::Direct));
    Ok(())
}
