//! Accepts a short form of a field in merge patches.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache, UpdateStrategy};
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

impl UpdateStrategy<Ticket> for TicketStrategy {
    fn normalize_merge_patch(&self, patch: &mut Value) {
        if let Some(hosts) = patch.pointer_mut("/spec/hosts").filter(|hosts| hosts.is_string()) {
            *hosts = json!([hosts.take()]);
        }
    }
}

#[tokio::test]
async fn takes_a_single_host_for_a_list() -> Result<(), Box<dyn std::error::Error>> {
    let clock = SystemClock::shared();
    let cache = StoreCache::start(Arc::new(RedbStore::in_memory(Options::default())?)).await?;
    let tickets = Collection::<Ticket>::new(&cache, clock.clone())?;
    let namespaces = Arc::new(StaticNamespaces::of(["shop"]));
    let service = ApiService::builder(Arc::new(HeaderIdentity), Arc::new(ListAuthorizer::allow_all()), namespaces, clock)
        .resource(Resource::crud(tickets.clone()).update(Arc::new(TicketStrategy)))
        .build(&prometheus::Registry::new())?;

    for (method, path, format, body) in [
        ("POST", "tickets", "application/json", json!({"metadata": {"name": "a"}, "spec": {"hosts": []}})),
        ("PATCH", "tickets/a", "application/merge-patch+json", json!({"spec": {"hosts": "shop.example"}})),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(format!("/apis/example.com/v1/namespaces/shop/{path}"))
            .header("x-test-user", "jane")
            .header("content-type", format)
            .body(Body::from(body.to_string()))?;
        assert!(service.clone().oneshot(request).await?.status().is_success(), "{method}");
    }
    assert_eq!(tickets.get_latest("shop", "a").await?.unwrap().spec.hosts, ["shop.example"]);
    Ok(())
}
