//! A fake lease API, and functions that run the plugins against it.
//!
//! A test starts a [`FakeLeaseApi`] with a [`Behaviour`]. Through the field `api` it can then read
//! what has arrived, switch faults on and off, or edit a stored lease to play the server. The fake
//! never changes a lease by itself: none expires, and a Pending one waits until the test binds it.

use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use lease_client::LeaseClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

/// The URL of the leased proxy, with its password.
pub(crate) const URL: &str = "http://user:p%40ss@203.0.113.7:3128";
/// The hosts that commands reach without the proxy by default.
pub(crate) const NO_PROXY: &str = "localhost,127.0.0.1,::1,.svc,.cluster.local,\
    169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,metadata.google.internal";
/// The URL in a stored lease, which never has the password.
const URL_WITHOUT_PASSWORD: &str = "http://203.0.113.7:3128";

/// A request to create a lease, as the fake has received it.
#[derive(Clone)]
pub(crate) struct CreateRequest {
    pub(crate) lease: Value,
    pub(crate) query: String,
}

/// What the fake has stored, and the faults that a test has switched on.
#[derive(Default)]
pub(crate) struct Behaviour {
    /// The leases that exist now.
    pub(crate) leases: Vec<Value>,
    /// All creates, including repeated and denied ones.
    pub(crate) creates: Vec<CreateRequest>,
    /// How many renewals have arrived outside an outage, including those that have failed.
    pub(crate) renewals: usize,
    /// The running totals of the latest report that had any.
    pub(crate) totals: Value,
    /// The `spec` of each accepted report, without its `sender`.
    pub(crate) reports: Vec<Value>,
    /// The names of the deleted leases.
    pub(crate) deleted: Vec<String>,
    /// Deny every create.
    pub(crate) deny: bool,
    /// No proxy is free: a lease whose `waitSeconds` is 0 is denied, and any other is Pending.
    pub(crate) is_full: bool,
    /// How many creates succeed but are answered with 503.
    pub(crate) lose_create_answers: usize,
    /// Answer creates with a Pending lease, whatever their `waitSeconds`.
    pub(crate) pending: bool,
    /// Answer watches with 403, so that a client has to poll.
    pub(crate) forbid_watch: bool,
    /// If this is not 0, it replaces the TTL of every lease.
    pub(crate) ttl_seconds: u32,
    /// Answer renewals with this status code.
    pub(crate) renewal_fails_with: Option<u16>,
    /// Answer all requests with this status code, as kube-apiserver does when it cannot pass them on.
    pub(crate) outage: Option<u16>,
    /// How many deletes have met the outage.
    pub(crate) failed_deletes: usize,
    /// Takes the place of [`URL`].
    pub(crate) proxy_url: Option<String>,
}

type Shared = Arc<Mutex<Behaviour>>;

pub(crate) struct FakeLeaseApi {
    pub(crate) api: Shared,
    pub(crate) folder: tempfile::TempDir,
    kubeconfig: PathBuf,
    server: String,
}

/// An error response of Kubernetes. It always names the lease `shop-0`, because clients need only
/// some name to tell a missing lease from a missing API.
fn status(code: u16, reason: &str, message: &str) -> Response {
    let body = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure",
        "code": code, "reason": reason, "message": message,
        "details": {"name": "shop-0", "group": "leases.crawl.example.com", "kind": "proxyleases"}});
    (StatusCode::from_u16(code).expect("a code"), Json(body)).into_response()
}

/// The status of a lease that has its first proxy.
pub(crate) fn bound_status() -> Value {
    json!({"phase": "Bound", "proxyURL": URL_WITHOUT_PASSWORD, "lastToken": 1,
        "proxy": {"namespace": "crawlers", "name": "eu-1", "uid": "u"}})
}

async fn create(
    State(api): State<Shared>,
    Path(namespace): Path<String>,
    uri: http::Uri,
    Json(mut lease): Json<Value>,
) -> Response {
    let mut api = api.lock();
    let query = uri.query().unwrap_or_default().to_owned();
    api.creates.push(CreateRequest {
        lease: lease.clone(),
        query: query.clone(),
    });
    if api.deny || (api.is_full && lease["spec"]["waitSeconds"] == 0) {
        return status(
            409,
            "NoProxyAvailable",
            "no proxy available in pool eu: 2 AtCapacity",
        );
    }
    // A repeated create returns the lease with the same request ID or the same name.
    let is_same_lease = |known: &&Value| {
        let request_id = &lease["spec"]["requestID"];
        (!request_id.is_null() && known["spec"]["requestID"] == *request_id)
            || (known["metadata"]["name"] == lease["metadata"]["name"])
    };
    if let Some(known) = api.leases.iter().find(is_same_lease).cloned() {
        return api.answer_create(known);
    }
    let number = api.creates.len();
    if lease["metadata"]["name"].is_null() {
        let prefix = lease["metadata"]["generateName"]
            .as_str()
            .expect("a name or a prefix");
        lease["metadata"]["name"] = json!(format!("{prefix}x{number}"));
    }
    lease["metadata"]["namespace"] = json!(namespace);
    lease["metadata"]["uid"] = json!(format!("uid-{number}"));
    lease["metadata"]["resourceVersion"] = json!(number.to_string());
    lease["spec"]["schemes"] = json!(["http"]);
    if api.ttl_seconds > 0 {
        lease["spec"]["ttlSeconds"] = json!(api.ttl_seconds);
    }
    lease["status"] = if api.pending || api.is_full {
        json!({"phase": "Pending"})
    } else {
        bound_status()
    };
    if !query.contains("dryRun=All") {
        api.leases.push(lease.clone());
    }
    api.answer_create(lease)
}

impl Behaviour {
    fn url(&self) -> &str {
        self.proxy_url.as_deref().unwrap_or(URL)
    }

    /// Answers with a lease that is already stored, so that a lost answer leaves it behind. Only
    /// this answer has the password.
    fn answer_create(&mut self, mut lease: Value) -> Response {
        if lease["status"]["phase"] == "Bound" {
            lease["status"]["proxyURL"] = json!(self.url());
        }
        if self.lose_create_answers > 0 {
            self.lose_create_answers -= 1;
            return status(503, "ServiceUnavailable", "the answer is lost");
        }
        (StatusCode::CREATED, Json(lease)).into_response()
    }
}

fn find(api: &Shared, name: &str) -> Option<Value> {
    api.lock()
        .leases
        .iter()
        .find(|lease| lease["metadata"]["name"] == name)
        .cloned()
}

async fn read(
    State(api): State<Shared>,
    Path((_namespace, name)): Path<(String, String)>,
) -> Response {
    find(&api, &name).map_or_else(
        || status(404, "NotFound", "no such lease"),
        |lease| Json(lease).into_response(),
    )
}

#[derive(serde::Deserialize)]
struct WatchQuery {
    #[serde(rename = "fieldSelector")]
    field_selector: String,
}

/// Answers with one event once the lease is not Pending any more.
async fn watch(State(api): State<Shared>, Query(query): Query<WatchQuery>) -> Response {
    if api.lock().forbid_watch {
        return status(403, "Forbidden", "no watch for you");
    }
    // The forwarder also asks for the waiting leases of other clients, which this fake does not have.
    let Some(name) = query.field_selector.strip_prefix("metadata.name=") else {
        return status(501, "NotImplemented", "only one lease can be watched");
    };
    loop {
        let found = find(&api, name);
        if let Some(lease) = found.filter(|lease| lease["status"]["phase"] != "Pending") {
            return format!("{}\n", json!({"type": "MODIFIED", "object": lease})).into_response();
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn binding_of(lease: &Value) -> Value {
    json!({"proxyUID": "u", "token": lease["status"]["lastToken"]})
}

async fn renew(
    State(api): State<Shared>,
    Path((_namespace, name)): Path<(String, String)>,
    Json(mut renewal): Json<Value>,
) -> Response {
    assert_eq!(renewal["kind"], "LeaseRenewal");
    let lease = find(&api, &name);
    let mut api = api.lock();
    api.renewals += 1;
    if let Some(code) = api.renewal_fails_with {
        return status(code, "Test", "set by the test");
    }
    let Some(lease) = lease else {
        return status(404, "NotFound", "no such lease");
    };
    if lease["status"]["phase"] == "Pending" {
        return status(409, "LeasePending", "it waits for a proxy");
    }
    renewal["status"] = json!({
        "expiresAt": "2030-01-01T00:00:00Z", "remainingSeconds": api.ttl_seconds.max(1),
        "binding": binding_of(&lease),
    });
    (StatusCode::CREATED, Json(renewal)).into_response()
}

async fn credentials(
    State(api): State<Shared>,
    Path((_namespace, name)): Path<(String, String)>,
    Json(mut credentials): Json<Value>,
) -> Response {
    assert_eq!(credentials["kind"], "LeaseCredentials");
    if find(&api, &name).is_none() {
        return status(404, "NotFound", "no such lease");
    }
    credentials["status"] = json!({"proxyURL": api.lock().url()});
    (StatusCode::CREATED, Json(credentials)).into_response()
}

async fn report(
    State(api): State<Shared>,
    Path((_namespace, name)): Path<(String, String)>,
    Json(mut report): Json<Value>,
) -> Response {
    if name == "_batch" {
        return status(403, "Forbidden", "the role allows only single requests");
    }
    assert_eq!(report["kind"], "LeaseReport");
    let Some(lease) = find(&api, &name) else {
        return status(404, "NotFound", "no such lease");
    };
    let mut spec = report["spec"].clone();
    let sender = spec.as_object_mut().expect("a spec").remove("sender");
    let sender = sender.unwrap_or_default();
    report["status"] = json!({"counted": true, "phase": "Pending", "sequence": sender["sequence"]});
    if spec["then"] != "Replace" && lease["status"]["phase"] == "Bound" {
        report["status"]["phase"] = json!("Bound");
        report["status"]["binding"] = binding_of(&lease);
    }
    let mut api = api.lock();
    if !sender["totals"].is_null() {
        api.totals = sender["totals"].clone();
    }
    api.reports.push(spec);
    (StatusCode::CREATED, Json(report)).into_response()
}

async fn delete(
    State(api): State<Shared>,
    Path((_namespace, name)): Path<(String, String)>,
) -> Response {
    let Some(lease) = find(&api, &name) else {
        return status(404, "NotFound", "no such lease");
    };
    let mut api = api.lock();
    api.leases.retain(|known| known["metadata"]["name"] != name);
    api.deleted.push(name);
    Json(lease).into_response()
}

async fn fail_in_outage(State(api): State<Shared>, request: Request, next: Next) -> Response {
    let outage = api.lock().outage;
    let Some(code) = outage else {
        return next.run(request).await;
    };
    if request.method() == http::Method::DELETE {
        api.lock().failed_deletes += 1;
    }
    let code = StatusCode::from_u16(code).expect("a code");
    (code, "the lease API is not available").into_response()
}

impl FakeLeaseApi {
    pub(crate) async fn start(api: Behaviour) -> Self {
        let api = Arc::new(Mutex::new(api));
        let base = "/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/proxyleases";
        let router = axum::Router::new()
            .route(base, post(create).get(watch))
            .route(&format!("{base}/{{name}}"), get(read).delete(delete))
            .route(&format!("{base}/{{name}}/renew"), post(renew))
            .route(&format!("{base}/{{name}}/report"), post(report))
            .route(&format!("{base}/{{name}}/credentials"), post(credentials))
            .layer(from_fn_with_state(Arc::clone(&api), fail_in_outage))
            .with_state(Arc::clone(&api));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let server = format!("http://{}", listener.local_addr().expect("an address"));
        drop(tokio::spawn(
            async move { axum::serve(listener, router).await },
        ));
        let folder = tempfile::tempdir().expect("a folder");
        let kubeconfig = folder.path().join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server}}],
            "users": [{"name": "test", "user": {"token": "t"}}],
            "contexts": [{"name": "test", "context":
                {"cluster": "test", "user": "test", "namespace": "crawlers"}}],
        });
        std::fs::write(&kubeconfig, text.to_string()).expect("written");
        Self {
            api,
            folder,
            kubeconfig,
            server,
        }
    }

    pub(crate) fn client(&self) -> LeaseClient {
        runtime_kit::tls::install_default_provider();
        let mut config = kube::Config::new(self.server.parse().expect("a URL"));
        config.default_retry = false;
        LeaseClient::new(config.try_into().expect("a client"), "crawlers")
    }

    /// Builds a command with a kubeconfig for the fake, and without proxy variables.
    pub(crate) fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command
            .args(args)
            .env("KUBECONFIG", &self.kubeconfig)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "ALL_PROXY"] {
            command.env_remove(name).env_remove(name.to_lowercase());
        }
        command
    }

    /// Runs `kubectl create lease` to its end.
    pub(crate) async fn create(&self, args: &[&str]) -> Finished {
        let program = env!("CARGO_BIN_EXE_kubectl-create-lease");
        finish(self.command(program, args).spawn().expect("started")).await
    }

    /// Starts `kubectl px lease hold`.
    pub(crate) fn hold(&self, args: &[&str]) -> Child {
        let all = [&["lease", "hold"], args].concat();
        self.command(env!("CARGO_BIN_EXE_kubectl-px"), &all)
            .spawn()
            .expect("started")
    }

    /// Runs `kubectl px` to its end.
    pub(crate) async fn px(&self, args: &[&str]) -> Finished {
        let program = env!("CARGO_BIN_EXE_kubectl-px");
        finish(self.command(program, args).spawn().expect("started")).await
    }

    /// The path of a file in the test's temporary folder.
    pub(crate) fn path(&self, name: &str) -> String {
        self.folder
            .path()
            .join(name)
            .to_str()
            .expect("a path")
            .to_owned()
    }

    pub(crate) async fn wait_until(&self, what: &str, condition: impl Fn(&Behaviour) -> bool) {
        let waiting = async {
            while !condition(&self.api.lock()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(2), waiting)
            .await
            .expect(what);
    }

    pub(crate) async fn wait_for_file(&self, name: &str) {
        let path = self.folder.path().join(name);
        self.wait_until("the file appears", |_| path.exists()).await;
    }
}

pub(crate) fn send(child: &Child, signal: Signal) {
    let pid = i32::try_from(child.id().expect("running")).expect("a pid");
    kill(Pid::from_raw(pid), signal).expect("sent");
}

#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Waits until a process has ended, and collects its output.
pub(crate) async fn finish(child: Child) -> Finished {
    let ended = tokio::time::timeout(Duration::from_mins(1), child.wait_with_output());
    let Output {
        status,
        stdout,
        stderr,
    } = ended.await.expect("it ends").expect("it is waited for");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    Finished {
        code: status.code(),
        stdout: text(stdout),
        stderr: text(stderr),
    }
}
