//! An admission webhook on loopback for the tests. The path of a request selects the response, which may be a
//! wrong one. Some paths are served on ports of their own, with unusual certificates. The webhook records the
//! `AdmissionReview` of each request.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Json, Router};
use devcluster::{Authority, CertPair};
use http::{HeaderMap, StatusCode, Uri};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use k8s_openapi::ByteString;
use parking_lot::Mutex;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// The reviews that have arrived, by their namespace and then by their path.
type Reviews = Arc<Mutex<BTreeMap<String, BTreeMap<String, Vec<Value>>>>>;

/// The key in `TestWebhook::ports` for all paths without a port of their own. Its certificate is an ordinary, trusted one.
const OTHER_PATHS: &str = "";

pub(super) struct TestWebhook {
    /// The port and the `caBundle`, by the path that uses them.
    ports: BTreeMap<&'static str, (u16, String)>,
    reviews: Reviews,
    _servers: JoinSet<()>,
}

/// Returns a certificate that is its own CA, like one from `openssl req -x509`, and the `caBundle` for it.
fn self_signed(name: &str, expiry_year: i32) -> (CertPair, String) {
    let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let cert = params.self_signed(&key).unwrap().pem();
    (
        CertPair {
            cert: cert.clone(),
            key: key.serialize_pem(),
        },
        cert,
    )
}

/// A certificate that is marked as a CA, and the new CA that has signed it. All these CAs have the same name.
fn marked_as_ca() -> (CertPair, String) {
    let params = |name: &str| {
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params
    };
    let ca_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = rcgen::CertifiedIssuer::self_signed(params("ca.example"), ca_key).unwrap();
    let cert = params("127.0.0.1").signed_by(&key, &ca).unwrap().pem();
    let key = key.serialize_pem();
    (CertPair { cert, key }, ca.pem())
}

async fn serve(listener: TcpListener, pair: CertPair, router: Router) {
    let certificate = CertificateDer::from_pem_slice(pair.cert.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    let tls = runtime_kit::tls::server_builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    let tls = TlsAcceptor::from(Arc::new(tls));
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let tls = tls.clone();
        let service = TowerToHyperService::new(router.clone());
        connections.spawn(async move {
            let stream = TokioIo::new(tls.accept(stream).await.ok()?);
            http1::Builder::new()
                .serve_connection(stream, service)
                .await
                .ok()
        });
    }
}

impl TestWebhook {
    pub(super) async fn start() -> Self {
        runtime_kit::tls::install_default_provider();
        let ca = Authority::new("webhooks").unwrap();
        let other = Authority::new("other").unwrap();
        // Returns a certificate that `ca` has signed, with the `caBundle` of the CA `trusted`.
        let issued = |trusted: &Authority| {
            (
                ca.serving(&["127.0.0.1"]).unwrap(),
                trusted.pem().to_owned(),
            )
        };
        let reviews = Reviews::default();
        let router = Router::new()
            .fallback(respond)
            .with_state(Arc::clone(&reviews));
        // This CA has the name of the certificate's issuer, but has not signed it.
        let (pair_of_untrusted_ca, _) = marked_as_ca();
        let (_, ca_of_same_name) = marked_as_ca();
        let mut ports = BTreeMap::new();
        let mut servers = JoinSet::new();
        for (path, (pair, bundle)) in [
            (OTHER_PATHS, issued(&ca)),
            ("untrusted", issued(&other)),
            ("self-signed", self_signed("127.0.0.1", 3000)),
            ("marked-as-ca", marked_as_ca()),
            ("untrusted-ca", (pair_of_untrusted_ca, ca_of_same_name)),
            ("other-name", self_signed("other.example", 3000)),
            ("expired", self_signed("127.0.0.1", 2000)),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            ports.insert(path, (listener.local_addr().unwrap().port(), bundle));
            servers.spawn(serve(listener, pair, router.clone()));
        }
        Self {
            ports,
            reviews,
            _servers: servers,
        }
    }

    /// The `clientConfig` with which an API server calls this path.
    pub(super) fn client_config(&self, path: &str) -> Value {
        let (port, bundle) = self
            .ports
            .get(path)
            .unwrap_or_else(|| &self.ports[OTHER_PATHS]);
        let url = format!("https://127.0.0.1:{port}/{path}");
        json!({"url": url, "caBundle": ByteString(bundle.clone().into())})
    }

    /// The requests for a namespace since the last call.
    pub(super) fn take_reviews(&self, namespace: &str) -> Value {
        json!(self.reviews.lock().remove(namespace))
    }
}

/// Removes from an `AdmissionReview` what differs between two servers, such as uids and times.
fn comparable(mut review: Value) -> Value {
    let request = &mut review["request"];
    // A UUID has 36 characters.
    assert_eq!(request["uid"].take().as_str().unwrap().len(), 36);
    request["userInfo"].as_object_mut().unwrap().remove("extra");
    for object in ["object", "oldObject"] {
        let metadata = request[object].get_mut("metadata");
        let Some(metadata) = metadata.and_then(Value::as_object_mut) else {
            continue;
        };
        metadata.remove("managedFields");
        for field in ["uid", "resourceVersion", "creationTimestamp"] {
            metadata
                .entry(field)
                .and_modify(|value| *value = json!("set"));
        }
    }
    review
}

/// The fields of the response for the paths that answer with odd JSON, which `serde_json` would not write.
/// `None` for other paths.
fn untidy_fields(path: &str) -> Option<Vec<u8>> {
    let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
    Some(match path {
        "not-utf8" => b"\"allowed\": false, \"status\": {\"message\": \"gr\xfcn \xe2\x82\"}".into(),
        "surrogates" => br#""status": {"message": "\ud83d\ude00 \ude00 \\ud83d \ud83d\u0041 \ud83d"}"#.into(),
        "nulls" => br#""allowed": null, "uid": null, "warnings": [null, "a"], "auditAnnotations": {"a": null}"#.into(),
        "repeated" => br#""allowed": true, "allowed": false, "status": {"code": 403}, "status": {"message": "no"}"#.into(),
        "unknown-fields" => format!(r#""allowed": false, "large": 1e999, "deep": {deep}"#).into(),
        "wrong-type" => br#""allowed": "true""#.into(),
        _ => return None,
    })
}

/// What is recorded of a request: its review, and whether it had credentials and a timeout.
fn describe_request(review: &Value, uri: &Uri, headers: &HeaderMap) -> Value {
    let has_timeout = uri
        .query()
        .is_some_and(|query| query.starts_with("timeout="));
    let mut seen = comparable(review.clone());
    seen["hasCredentials"] = headers.contains_key("authorization").into();
    seen["hasTimeout"] = has_timeout.into();
    seen
}

/// Builds a review around [`untidy_fields`]. It joins bytes, because these fields cannot pass through `serde_json`.
fn untidy_review(uid: &Value, fields: &[u8]) -> Response {
    let start = format!(
        r#"{{"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": {{"uid": {uid}, "#
    );
    let body = [start.as_bytes(), fields, b"}}"].concat();
    ([("content-type", "application/json")], body).into_response()
}

/// Records a review, and sends the response that the request's path selects.
async fn respond(
    State(reviews): State<Reviews>,
    uri: Uri,
    headers: HeaderMap,
    Json(review): Json<Value>,
) -> Response {
    let request = &review["request"];
    let namespace = request["namespace"].as_str().unwrap();
    let path = uri.path().trim_start_matches('/');
    let seen = describe_request(&review, &uri, &headers);
    // A request that times out may arrive late or never.
    if path != "slow" {
        let mut reviews = reviews.lock();
        let of_namespace = reviews.entry(namespace.to_owned()).or_default();
        of_namespace.entry(path.to_owned()).or_default().push(seen);
    }
    if let Some(fields) = untidy_fields(path) {
        return untidy_review(&request["uid"], &fields);
    }
    match path {
        "moved" => Redirect::temporary("/deny").into_response(),
        // Only the first request to this path is turned away.
        "busy" if reviews.lock()[namespace][path].len() == 1 => {
            (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "0")]).into_response()
        },
        "text" => "allowed".into_response(),
        "slow" => std::future::pending().await,
        // Responds only when the other webhook has been called, too.
        "first" | "second" => {
            static BOTH: LazyLock<Barrier> = LazyLock::new(|| Barrier::new(2));
            BOTH.wait().await;
            answer_review(&review, path, json!({"allowed": true, "warnings": [path]}))
        },
        _ => match fixed_verdict(path) {
            Some(verdict) => answer_review(&review, path, verdict),
            None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        },
    }
}

/// The field `response` of the review, for the paths that answer at once with ordinary JSON. `None` for other paths.
fn fixed_verdict(path: &str) -> Option<Value> {
    Some(match path {
        "allow" | "no-kind" | "self-signed" | "untrusted" | "other-name" | "expired"
        | "marked-as-ca" | "untrusted-ca" => {
            json!({"allowed": true})
        },
        "warn" => {
            json!({"allowed": true, "warnings": ["take \"care\"", "", "and more"], "auditAnnotations": {"a": "b"}})
        },
        "deny" => {
            json!({"allowed": false, "warnings": ["sorry"], "status": {"metadata": {}, "code": 403, "reason": "Forbidden", "message": "[sites] not this one"}})
        },
        "lines" => {
            json!({"allowed": false, "status": {"status": "Failure", "message": "\n\nresource was blocked\n\nsites:\n  rule: no\n"}})
        },
        "details" => {
            json!({"allowed": false, "status": {"code": 200, "reason": "Odd", "details": {"name": "n", "causes": [{"reason": "R", "message": "m", "field": "spec"}]}}})
        },
        // A response without `allowed` is a denial. `busy` comes here after its first request.
        "silent" | "busy" => json!({}),
        "patch" => json!({"allowed": true, "patch": "W10=", "patchType": "JSONPatch"}),
        "other-uid" => json!({"allowed": true, "uid": "other"}),
        "no-response" => Value::Null,
        "huge" => json!({"allowed": true, "padding": "a".repeat(2 << 20)}),
        _ => return None,
    })
}

/// Sends `response` as the answer to `review`. It gets the uid of the request, unless it has one of its own. The path
/// `no-kind` leaves out `apiVersion` and `kind`, which makes the answer invalid.
fn answer_review(review: &Value, path: &str, mut response: Value) -> Response {
    if let Some(fields) = response.as_object_mut() {
        fields
            .entry("uid")
            .or_insert_with(|| review["request"]["uid"].clone());
    }
    if path == "no-kind" {
        return Json(json!({"response": response})).into_response();
    }
    Json(json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response})).into_response()
}
