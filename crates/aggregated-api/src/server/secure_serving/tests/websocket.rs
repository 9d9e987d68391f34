//! Tests of watches over a WebSocket, with the whole API behind a real TLS port.
//!
//! The helpers for the port are in the parent module. The conformance cases compare the protocol with kube-apiserver's.

use axum::middleware::map_response;
use futures::StreamExt;
use kube::CustomResource;
use prometheus::{Registry, TextEncoder};
use runtime_kit::clock::SystemClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use super::*;
use crate::admission::StaticNamespaces;
use crate::auth::testing::{HeaderIdentity, ListAuthorizer, USER_HEADER};
use crate::http::ApiService;
use crate::registry::{Collection, Resource, StoreCache};
use crate::store::redb::{Options, RedbStore};

/// A watch that begins with a bookmark, although there are no objects.
const WATCH: &str = "/apis/example.com/v1/tickets?watch=1&allowWatchBookmarks=true";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
struct TicketSpec {}

async fn api(metrics: &Registry) -> Router {
    let store = RedbStore::in_memory(Options::default()).unwrap();
    let cache = StoreCache::start(Arc::new(store)).await.unwrap();
    let tickets = Collection::<Ticket>::new(&cache, SystemClock::shared()).unwrap();
    let service = ApiService::builder(
        Arc::new(HeaderIdentity),
        Arc::new(ListAuthorizer::allow_all()),
        Arc::new(StaticNamespaces::all()),
        SystemClock::shared(),
    )
    .resource(Resource::crud(tickets))
    .build(metrics)
    .unwrap();
    Router::new().fallback_service(service)
}

async fn open_watch(
    stream: &mut TlsStream<TcpStream>,
) -> tungstenite::Result<(WebSocketStream<&mut TlsStream<TcpStream>>, HeaderMap)> {
    let mut request = format!("wss://localhost{WATCH}").into_client_request()?;
    let headers = request.headers_mut();
    headers.insert("origin", "http://localhost".parse().unwrap());
    headers.insert(USER_HEADER, "jane".parse().unwrap());
    headers.insert("audit-id", "from-the-client".parse().unwrap());
    let (socket, response) = within("the handshake", client_async(request, stream)).await?;
    Ok((socket, response.headers().clone()))
}

#[tokio::test]
async fn a_websocket_is_counted_has_an_audit_id_and_is_closed_before_the_server_stops() {
    let metrics = Registry::new();
    let server = Setup::default().start(api(&metrics).await).await;
    let mut stream = server.connect(&["http/1.1"], None).await.stream;
    let (mut socket, headers) = open_watch(&mut stream).await.unwrap();
    assert_eq!(headers["audit-id"], "from-the-client");
    let bookmark = within("the bookmark", socket.next())
        .await
        .unwrap()
        .unwrap();
    assert!(bookmark.to_text().unwrap().contains("BOOKMARK"));
    let text = TextEncoder::new()
        .encode_to_string(&metrics.gather())
        .unwrap();
    let counted =
        r#"apiserver_request_total{code="101",resource="tickets",subresource="",verb="watch"} 1"#;
    assert!(text.contains(counted), "{text}");

    let stopped = tokio::spawn(server.stop());
    let last = within("the close frame", socket.next())
        .await
        .unwrap()
        .unwrap();
    assert!(
        matches!(&last, Message::Close(Some(frame)) if frame.code == CloseCode::Normal),
        "{last:?}"
    );
    let aborted_connections = stopped.await.unwrap();
    assert_eq!(aborted_connections, 0);
}

#[tokio::test]
async fn no_event_is_sent_if_a_layer_refuses_the_websocket_afterwards() {
    let refuse =
        map_response(async |_: Response<Body>| (StatusCode::FORBIDDEN, [("connection", "close")]));
    let app = api(&Registry::new()).await.layer(refuse);
    let server = Setup::default().start(app).await;
    let mut stream = server.connect(&["http/1.1"], None).await.stream;
    let error = open_watch(&mut stream).await.err().unwrap();
    let tungstenite::Error::Http(response) = error else {
        panic!("{error} is no HTTP response");
    };
    assert_eq!(response.status(), StatusCode::FORBIDDEN);
    let mut rest = response.body().clone().unwrap_or_default();
    drop(within("the server to close", stream.read_to_end(&mut rest)).await);
    assert_eq!(String::from_utf8_lossy(&rest), "");
}
