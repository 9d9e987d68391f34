//! Follows the recipes in the README of aggregated-api, and uses a store without changing its files.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache, SubresourceWrite};
use aggregated_api::store::etcd::Tls;
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::Request;
use runtime_kit::clock::SystemClock;
use tower::ServiceExt;

#[allow(dead_code, reason = "this recipe needs a pod, so it is only compiled")]
mod server {
    use std::sync::Arc;

    use aggregated_api::registry::Resource;
    use aggregated_api::server::{Server, ServerConfig, shutdown_signal};
    use aggregated_api::store::redb::{Options, RedbStore};
    use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
    use tokio::net::TcpListener;

    #[derive(kube::CustomResource, Clone, Debug, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
    #[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
    struct TicketSpec {
        seats: u8,
    }

    async fn serve(client: kube::Client, files: KeyPairFiles) -> Result<(), Box<dyn std::error::Error>> {
        let store = Arc::new(RedbStore::open("/data/tickets.redb", Options::default())?);
        let listener = TcpListener::bind("0.0.0.0:8443").await?;
        let certificate = ReloadingCertificate::load(files).await?;

        let server = Server::start(ServerConfig::new(client, store, listener, certificate)).await?;
        let tickets = server.collection::<Ticket>()?;
        server.resource(Resource::crud(tickets)).run(shutdown_signal()?).await?;
        Ok(())
    }
}

mod strategies {
    use std::sync::Arc;

    use aggregated_api::admission::StaticNamespaces;
    use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
    use aggregated_api::error::FieldError;
    use aggregated_api::http::ApiService;
    use aggregated_api::registry::{Collection, CreateStrategy, RequestCtx, Resource, StoreCache};
    use aggregated_api::store::redb::{Options, RedbStore};
    use axum::body::Body;
    use http::Request;
    use runtime_kit::clock::SystemClock;
    use tower::ServiceExt;

    #[derive(kube::CustomResource, Clone, Debug, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
    #[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
    struct TicketSpec {
        seats: u8,
    }
    struct TicketStrategy;

    impl CreateStrategy<Ticket> for TicketStrategy {
        fn validate(&self, _: &RequestCtx, ticket: &Ticket) -> Vec<FieldError> {
            if ticket.spec.seats % 2 == 0 {
                return Vec::new();
            }
            vec![FieldError::invalid("spec.seats", &ticket.spec.seats, "must be even")]
        }
    }

    #[tokio::test]
    async fn main() -> Result<(), Box<dyn std::error::Error>> {
        let clock = SystemClock::shared();
        let cache = StoreCache::start(Arc::new(RedbStore::in_memory(Options::default())?)).await?;
        let tickets = Collection::<Ticket>::new(&cache, clock.clone())?;
        let service = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all()),
            Arc::new(StaticNamespaces::of(["crawlers"])),
            clock,
        )
        .resource(Resource::crud(tickets.clone()).create(Arc::new(TicketStrategy)))
        .build(&prometheus::Registry::new())?;

        for (seats, status) in [(3, 422), (2, 201)] {
            let create = Request::post("/apis/example.com/v1/namespaces/crawlers/tickets")
                .header("x-test-user", "jane")
                .body(Body::from(format!(r#"{{"metadata": {{"name": "a"}}, "spec": {{"seats": {seats}}}}}"#)))?;
            assert_eq!(service.clone().oneshot(create).await?.status(), status);
        }
        assert_eq!(tickets.get_latest("crawlers", "a").await?.map(|t| t.spec.seats), Some(2));
        Ok(())
    }
}

#[derive(kube::CustomResource, Clone, Debug, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
struct TicketSpec {
    seats: u8,
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_to_a_copy_of_a_store() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("tickets.redb");
    drop(RedbStore::open(file.clone(), Options::default())?);
    let copy = RedbStore::open_copy(&file, Options::default())?;
    let before = std::fs::read(&file)?;

    let clock = SystemClock::shared();
    let cache = StoreCache::start(Arc::new(copy)).await?;
    let tickets = Collection::<Ticket>::new(&cache, clock.clone())?;
    let namespaces = Arc::new(StaticNamespaces::of(["shop"]));
    let service = ApiService::builder(Arc::new(HeaderIdentity), Arc::new(ListAuthorizer::allow_all()), namespaces, clock)
        .resource(Resource::crud(tickets.clone()))
        .build(&prometheus::Registry::new())?;
    let create = Request::post("/apis/example.com/v1/namespaces/shop/tickets")
        .header("x-test-user", "jane")
        .body(Body::from(r#"{"metadata": {"name": "a"}, "spec": {"seats": 2}}"#))?;
    assert_eq!(service.clone().oneshot(create).await?.status(), 201);

    assert!(tickets.get_latest("shop", "a").await?.is_some());
    let seats: Vec<u8> = tickets.try_iter().map(|ticket| ticket.unwrap().spec.seats).collect();
    assert_eq!(seats, [2]);
    assert!(std::fs::read(&file)? == before);
    Ok(())
}

#[test]
fn builds_structs_from_their_constructors() {
    let tls = Tls { client: Some(("tls.crt".into(), "tls.key".into())), ..Tls::new("ca.crt") };
    assert_eq!(tls.ca_file.to_str(), Some("ca.crt"));
    let write = SubresourceWrite { parent: Some(Ticket::new("a", TicketSpec { seats: 2 })), ..SubresourceWrite::new("booked") };
    assert_eq!(write.body, "booked");
}
