//! The two servers whose admission is compared, and the requests that they get. Both serve the made-up
//! kind `Gadget` in two versions: kube-apiserver as a custom resource, and our server in this process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::admission::{Mode, StaticNamespaces, ValidatingAdmission};
use aggregated_api::auth::SubjectAccessReviewAuthorizer;
use aggregated_api::auth::testing::HeaderIdentity;
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Convert, Resource, StoreCache};
use aggregated_api::store::redb::{self, RedbStore};
use devcluster::{Cluster, Options};
use http::Request;
use http_body_util::BodyExt;
use kube::core::crd::merge_crds;
use kube::{Client, CustomResource, CustomResourceExt};
use runtime_kit::clock::SystemClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt;

pub(super) const GROUP: &str = "wardle.example.com";
const RBAC: &str = "rbac.authorization.k8s.io";

/// Defines `Gadget` in a module of its own. The versions have the same fields.
macro_rules! gadget {
    ($module:ident, $version:literal) => {
        mod $module {
            use super::{BTreeMap, CustomResource, Deserialize, GadgetStatus, JsonSchema, Serialize};

            #[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
            #[kube(group = "wardle.example.com", version = $version, kind = "Gadget", namespaced, status = "GadgetStatus")]
            #[kube(scale(spec_replicas_path = ".spec.size", status_replicas_path = ".status.size"))]
            pub(super) struct GadgetSpec {
                size: i32,
                #[serde(default = "super::default_ttl")]
                ttl: String,
                ratio: f64,
                sites: Vec<String>,
                limits: BTreeMap<String, i32>,
                #[serde(default, skip_serializing_if = "Option::is_none")]
                target: Option<String>,
            }
        }
    };
}
gadget!(v1, "v1");
gadget!(v2, "v2");

fn default_ttl() -> String {
    "15m".to_owned()
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
struct GadgetStatus {
    size: i32,
}

impl Convert<v1::Gadget> for v2::Gadget {
    fn from_hub(hub: v1::Gadget) -> Self {
        serde_json::from_value(json!(hub)).unwrap()
    }

    fn into_hub(self) -> v1::Gadget {
        serde_json::from_value(json!(self)).unwrap()
    }
}

/// One request about a gadget.
pub(super) struct Step {
    /// Names the step in reports. Two names also have an effect: a PATCH whose name begins with `apply` is a server-side
    /// apply, and the results of `deletecollection` are compared without the names of objects.
    pub(super) name: &'static str,
    method: &'static str,
    path: String,
    /// `Null` for a request without a body.
    body: Value,
}

impl Step {
    /// The requests that create, change and delete a gadget in every way. They must be sent in this order, because most
    /// need the gadget that an earlier one has created. The first one is a dry run, so it can be sent alone and repeatedly.
    pub(super) fn all(namespace: &str) -> Vec<Self> {
        let gadget = |version: &str| {
            json!({
                "apiVersion": format!("{GROUP}/{version}"), "kind": "Gadget",
                "metadata": {"name": "g", "labels": {"a.io/b": "c", "tier": "low"}},
                "spec": {"size": 3, "ratio": 0.5, "sites": ["a.example", "grün.example"], "limits": {"x-y": 1, "z": 0}},
            })
        };
        let mut larger = gadget("v1");
        larger["spec"]["size"] = 5.into();
        let relabel = json!({"metadata": {"labels": {"tier": "high"}}});
        let options =
            json!({"propagationPolicy": "Background", "gracePeriodSeconds": 0, "dryRun": ["All"]});
        // Each entry has the name, the method, the version, what follows the path of the collection,
        // and the body.
        let steps = [
            ("dry run", "POST", "v1", "?dryRun=All", gadget("v1")),
            (
                "create",
                "POST",
                "v1",
                "?fieldManager=m&fieldValidation=Strict",
                gadget("v1"),
            ),
            (
                "patch",
                "PATCH",
                "v1",
                "/g?fieldManager=m",
                json!({"spec": {"size": 5}}),
            ),
            ("relabel in v2", "PATCH", "v2", "/g", relabel),
            (
                "status",
                "PATCH",
                "v1",
                "/g/status",
                json!({"status": {"size": 1}}),
            ),
            (
                "scale",
                "PATCH",
                "v1",
                "/g/scale",
                json!({"spec": {"replicas": 7}}),
            ),
            ("dry delete", "DELETE", "v1", "/g", options),
            (
                "delete",
                "DELETE",
                "v1",
                "/g?propagationPolicy=Background",
                Value::Null,
            ),
            ("create in v2", "POST", "v2", "", gadget("v2")),
            ("deletecollection", "DELETE", "v1", "", Value::Null),
            (
                "apply that creates",
                "PATCH",
                "v1",
                "/g?fieldManager=a&force=true",
                gadget("v1"),
            ),
            (
                "apply",
                "PATCH",
                "v1",
                "/g?fieldManager=b&force=true",
                larger,
            ),
        ];
        let steps = steps.map(|(name, method, version, rest, body)| Self {
            name,
            method,
            path: format!("/apis/{GROUP}/{version}/namespaces/{namespace}/gadgets{rest}"),
            body,
        });
        steps.into()
    }

    fn request(&self) -> Request<Vec<u8>> {
        let media = match self.method {
            "PATCH" if self.name.starts_with("apply") => "application/apply-patch+yaml",
            "PATCH" => "application/merge-patch+json",
            _ => "application/json",
        };
        let body = if self.body.is_null() {
            Vec::new()
        } else {
            self.body.to_string().into_bytes()
        };
        // Our server takes the user from these headers. They name the user and the groups that kube-apiserver gets from
        // the client `alice`.
        let request = Request::builder()
            .method(self.method)
            .uri(&self.path)
            .header("content-type", media)
            .header("x-test-user", "alice")
            .header("x-test-group", "makers")
            .header("x-test-group", "system:authenticated");
        request.body(body).unwrap()
    }
}

/// Which of the two servers gets a request.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Kubernetes,
    Ours,
}

/// Wraps a client, so that a read of a ConfigMap named `together-…` waits until a second one has begun.
/// Two policies have these as their parameters, so their case ends only if our server reads both at
/// once.
fn holding_back_params(client: Client) -> Client {
    let both = Arc::new(Barrier::new(2));
    let service = tower::service_fn(move |request: Request<kube::client::Body>| {
        let client = client.clone();
        let both = Arc::clone(&both);
        async move {
            if request.uri().path().contains("/configmaps/together-") {
                both.wait().await;
            }
            client.send(request).await
        }
    });
    Client::new(service, "default")
}

/// A control plane and our server, which takes its policies and webhooks from that control plane.
pub(super) struct Servers {
    pub(super) admission: Arc<ValidatingAdmission>,
    admin: Client,
    /// The client that sends the compared requests to kube-apiserver.
    alice: Client,
    ours: ApiService,
    _watches: AbortOnDropHandle<()>,
    _cluster: Cluster,
}

impl Servers {
    pub(super) async fn start() -> Self {
        // With its watch cache, kube-apiserver may first check an update against an outdated
        // object.
        let options = Options::default().apiserver_arg("--watch-cache=false");
        let cluster = Cluster::start(options).await.unwrap();
        let admin = cluster.client().await.unwrap();
        let clock = SystemClock::shared();
        let metrics = prometheus::Registry::new();
        let client_of_server =
            holding_back_params(cluster.user_client("server", &[]).await.unwrap());
        let admission = ValidatingAdmission::new(
            client_of_server,
            GROUP,
            Mode::AllRules,
            "bind a role to the user server",
            Arc::clone(&clock),
            &metrics,
        )
        .unwrap();
        let store = Arc::new(RedbStore::in_memory(redb::Options::default()).unwrap());
        let cache = StoreCache::start(store).await.unwrap();
        let gadgets = Collection::<v1::Gadget>::with_versions(&cache, Arc::clone(&clock), |all| {
            all.add::<v2::Gadget>()
        });
        let authorizer = SubjectAccessReviewAuthorizer::new(admin.clone(), Arc::clone(&clock));
        let ours = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(authorizer),
            Arc::new(StaticNamespaces::all()),
            clock,
        )
        .resource(Resource::crud(gadgets.unwrap()))
        .validating_admission(Arc::clone(&admission));
        let running = Arc::clone(&admission);
        let servers = Self {
            admission,
            admin,
            alice: cluster.user_client("alice", &["makers"]).await.unwrap(),
            ours: ours.build(&metrics).unwrap(),
            _watches: AbortOnDropHandle::new(tokio::spawn(async move { running.run().await })),
            _cluster: cluster,
        };
        servers.define_gadgets().await;
        servers.grant_roles().await;
        servers
    }

    /// Makes kube-apiserver serve both versions of the gadgets.
    async fn define_gadgets(&self) {
        let crd = merge_crds(vec![v1::Gadget::crd(), v2::Gadget::crd()], "v1").unwrap();
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        self.create(path, json!(crd)).await;
    }

    /// Allows `alice` to write gadgets, and our server to read what its admission needs.
    async fn grant_roles(&self) {
        let writes = ["create", "patch", "delete", "deletecollection"];
        let rules_of_alice = json!([{"apiGroups": [GROUP], "resources": ["*"], "verbs": writes}]);
        self.allow("alice", rules_of_alice).await;
        let reads = ["get", "list", "watch"];
        let rules_of_server = json!([
            {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": reads},
            {"apiGroups": [""], "resources": ["namespaces", "configmaps"], "verbs": reads},
        ]);
        self.allow("server", rules_of_server).await;
    }

    /// Gives a user a ClusterRole with these rules.
    async fn allow(&self, user: &str, rules: Value) {
        let metadata = json!({"name": user});
        let role = json!({"metadata": metadata, "rules": rules});
        self.create(&format!("/apis/{RBAC}/v1/clusterroles"), role)
            .await;
        let binding = json!({
            "metadata": metadata, "subjects": [{"kind": "User", "name": user}],
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": user},
        });
        self.create(&format!("/apis/{RBAC}/v1/clusterrolebindings"), binding)
            .await;
    }

    pub(super) async fn create(&self, path: &str, object: Value) {
        let request = Request::post(path)
            .header("content-type", "application/json")
            .body(object.to_string().into_bytes())
            .unwrap();
        if let Err(error) = self.admin.request_text(request).await {
            panic!("{}: {error}", object["metadata"]);
        }
    }

    pub(super) async fn delete(&self, path: &str) {
        let request = Request::delete(path).body(Vec::new()).unwrap();
        self.admin.request_text(request).await.unwrap();
    }

    /// Sends a request to one server. Returns the status code, the warnings, and the `Status` of an
    /// error.
    pub(super) async fn send(&self, side: Side, step: &Step) -> Value {
        let request = step.request();
        let (head, body) = match side {
            Side::Kubernetes => {
                let response = self.alice.send(request.map(Into::into)).await;
                let (head, body) = response.unwrap().into_parts();
                (head, body.collect().await.unwrap().to_bytes())
            },
            Side::Ours => {
                let response = self
                    .ours
                    .clone()
                    .oneshot(request.map(axum::body::Body::from));
                let (head, body) = response.await.unwrap().into_parts();
                (head, body.collect().await.unwrap().to_bytes())
            },
        };
        let mut warnings: Vec<_> = head
            .headers
            .get_all("warning")
            .iter()
            .map(|text| String::from_utf8_lossy(text.as_bytes()))
            .collect();
        warnings.sort();
        let mut result = json!({"code": head.status.as_u16(), "warnings": warnings});
        if !head.status.is_success() {
            result["error"] = serde_json::from_slice(&body).unwrap_or_default();
        }
        result
    }
}

pub(super) async fn wait_for(what: &str, mut check: impl AsyncFnMut() -> bool) {
    let probe = async || Ok(check().await.then_some(()));
    devcluster::wait_for(what, Duration::from_mins(2), probe)
        .await
        .unwrap();
}
