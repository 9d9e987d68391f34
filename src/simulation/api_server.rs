//! The API server of the simulation. It answers the operator's requests to kube-apiserver and to
//! the lease API from the simulated [`World`], without any socket.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::Proxy;
use http::{Method, Request, Response};
use kube::api::Preconditions;
use kube::client::Body;
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::{Value, json};

use super::kubernetes::{ApiRefusal, Author, Kind, NAMESPACE, Object, Part, Propagation};
use super::world::{SharedWorld, World};

/// The time that a request or a response travels. Other events can happen meanwhile.
const LATENCY: Duration = Duration::from_millis(5);

/// A Kubernetes client whose requests go to the simulation.
pub(super) fn client(world: &SharedWorld) -> Client {
    let world = Arc::clone(world);
    let service = tower::service_fn(move |request| serve(Arc::clone(&world), request));
    Client::new(service, NAMESPACE)
}

async fn serve(world: SharedWorld, request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect_bytes().await.unwrap();
    tokio::time::sleep(LATENCY).await;
    let result = answer(&mut world.lock(), &head.method, head.uri.path(), &body);
    tokio::time::sleep(LATENCY).await;
    let (code, body) = result.map_or_else(describe, |body| (200, body));
    Ok(Response::builder().status(code).body(body.into()).unwrap())
}

/// The HTTP status and the body with which kube-apiserver reports this error.
fn describe(refusal: ApiRefusal) -> (u16, Vec<u8>) {
    let code = match refusal {
        ApiRefusal::NotFound => 404,
        ApiRefusal::AlreadyExists | ApiRefusal::Conflict => 409,
        ApiRefusal::Invalid => 422,
    };
    let reason = format!("{refusal:?}");
    let status = json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason});
    (code, to_bytes(&status))
}

fn to_bytes(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).unwrap()
}

/// Carries out one request, and returns the body of its response.
fn answer(
    world: &mut World,
    method: &Method,
    path: &str,
    body: &[u8],
) -> Result<Vec<u8>, ApiRefusal> {
    let (_, route) = path
        .rsplit_once("/v1alpha1/")
        .or_else(|| path.rsplit_once("/v1/"))
        .unwrap();
    let route = route.trim_start_matches("namespaces/fleet/");
    let mut segments = route.split('/');
    let resource = segments.next().unwrap();
    let name = segments.next().unwrap_or_default();
    let kind = match resource {
        "proxypools" => Kind::Pool,
        "proxies" => Kind::Proxy,
        "secrets" => Kind::Secret,
        "configmaps" => Kind::ConfigMap,
        "events" | "apiservices" => return Ok(br#"{"metadata": {"name": "any"}}"#.to_vec()),
        "proxyendpoints" if name.is_empty() => {
            let endpoints = world.proxies().map(|proxy| endpoint(world, proxy));
            return Ok(list(&endpoints.collect::<Vec<_>>()));
        },
        "proxyendpoints" => {
            let proxy = world.kubernetes.get(Kind::Proxy, name)?;
            return Ok(to_bytes(&endpoint(world, proxy.as_proxy().unwrap())));
        },
        _ => panic!("the simulation does not serve {method} {path}"),
    };
    let kubernetes = &mut world.kubernetes;
    let author = Author::Operator;
    let object = match method.as_str() {
        "GET" if name.is_empty() => {
            let objects = kubernetes.all().filter(|it| it.kind() == kind);
            return Ok(list(&objects.collect::<Vec<_>>()));
        },
        "GET" => kubernetes.get(kind, name),
        "POST" => kubernetes.create(author, Object::parse(kind, body)),
        "PUT" => kubernetes.update(author, Object::parse(kind, body), Part::Status),
        "PATCH" => kubernetes.patch(author, kind, name, &serde_json::from_slice(body).unwrap()),
        // The only other method is DELETE.
        _ => {
            let options: Value = serde_json::from_slice(body).unwrap();
            let text = |field: &str| options["preconditions"][field].as_str().map(str::to_owned);
            let preconditions = Preconditions {
                uid: text("uid"),
                resource_version: text("resourceVersion"),
            };
            kubernetes.delete(
                author,
                (kind, name),
                &preconditions,
                Propagation::Background,
            )
        },
    };
    world.publish_writes();
    Ok(to_bytes(&object?))
}

fn list(items: &[impl Serialize]) -> Vec<u8> {
    to_bytes(&json!({"metadata": {}, "items": items}))
}

/// The ProxyEndpoint that lease-apiserver would have for this proxy.
fn endpoint(world: &World, proxy: &Proxy) -> Value {
    json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1",
        "kind": "ProxyEndpoint",
        "metadata": {"name": proxy.name_any()},
        "spec": {"proxyUID": proxy.uid()},
        "status": {
            "healthy": proxy.is_healthy(),
            "accepting": proxy.accepts_leases().is_ok(),
            "active": world.leases_on(proxy),
            "max": proxy.spec.max_leases,
            "latencyBucketMilliseconds": 0,
            "observedProxyResourceVersion": proxy.resource_version(),
        },
    })
}
