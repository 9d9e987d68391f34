//! Tests server-side apply with the made-up kind `Gang`. It has the subresource `scale`, and two
//! versions with different names for the same fields. A field must keep its managers under both
//! names. A request returns its status code and its body.

use aggregated_api::registry::{Collection, Convert, Resource, TxnExtras, Versions};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{APPLY, JSON, Server, request};

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "apply.example.com", version = "v1", kind = "Gang", namespaced)]
#[kube(status = "GangStatus")]
#[kube(scale(
    spec_replicas_path = ".spec.replicas",
    status_replicas_path = ".status.replicas"
))]
struct GangSpec {
    #[serde(default)]
    replicas: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
struct GangStatus {
    replicas: i32,
}

/// Has other names for the fields.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "apply.example.com",
    version = "v2",
    kind = "Gang",
    root = "Crew",
    namespaced
)]
#[kube(status = "GangStatus")]
struct CrewSpec {
    #[serde(default)]
    size: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    job: Option<String>,
}

impl Convert<Gang> for Crew {
    fn from_hub(hub: Gang) -> Self {
        let size = hub.spec.replicas;
        let job = hub.spec.task;
        Self {
            metadata: hub.metadata,
            spec: CrewSpec { size, job },
            status: hub.status,
        }
    }

    fn into_hub(self) -> Gang {
        let replicas = self.spec.size;
        let task = self.spec.job;
        Gang {
            metadata: self.metadata,
            spec: GangSpec { replicas, task },
            status: self.status,
        }
    }
}

/// Starts a server with gangs. The collection lets a test write as the server itself.
async fn with_gangs() -> (Server, Collection<Gang>) {
    let mut gangs = None;
    let server = Server::with(|builder, cache, clock| {
        let collection =
            Collection::<Gang>::with_versions(cache, clock, Versions::add::<Crew>).unwrap();
        gangs = Some(collection.clone());
        builder.resource(Resource::crud(collection))
    })
    .await;
    (server, gangs.unwrap())
}

/// Applies this spec to the gang `a`. Returns the status code and the body of the response.
async fn apply_gang(server: &Server, manager: &str, version: &str, spec: Value) -> (u16, Value) {
    let api_version = format!("apply.example.com/{version}");
    let path = format!("/apis/{api_version}/namespaces/default/gangs/a?fieldManager={manager}");
    let gang =
        json!({"apiVersion": api_version, "kind": "Gang", "metadata": {"name": "a"}, "spec": spec});
    server.send(request("PATCH", &path, APPLY, &gang)).await
}

#[tokio::test]
async fn a_field_has_its_managers_under_all_its_names() {
    let (server, _) = with_gangs().await;
    let apply = async |manager, version, spec| apply_gang(&server, manager, version, spec).await;
    assert_eq!(
        apply("a", "v1", json!({"task": "dig", "replicas": 2}))
            .await
            .0,
        201
    );
    // `job` is the name of `task` in v2. Another value conflicts, and the same value is shared.
    let (_, error) = apply("b", "v2", json!({"job": "rest"})).await;
    assert_eq!(
        error["message"],
        r#"Apply failed with 1 conflict: conflict with "a": .spec.task"#
    );
    assert_eq!(apply("b", "v2", json!({"job": "dig"})).await.0, 200);

    // The shared field stays when `a` gives it up, and is removed when `b` does so too.
    let (_, gang) = apply("a", "v1", json!({})).await;
    assert_eq!(gang["spec"], json!({"task": "dig", "replicas": 0}));
    let (_, gang) = apply("b", "v1", json!({"replicas": 1})).await;
    assert_eq!(gang["spec"], json!({"replicas": 1}));
}

#[tokio::test]
async fn the_scale_and_the_server_itself_take_fields_from_appliers() {
    let (server, gangs) = with_gangs().await;
    let spec = json!({"task": "dig", "replicas": 2});
    apply_gang(&server, "a", "v1", spec.clone()).await;
    let path = "/apis/apply.example.com/v1/namespaces/default/gangs/a/scale?fieldManager=hpa";
    let mut scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}, "spec": {"replicas": 5}});
    assert_eq!(
        server.send(request("PATCH", path, APPLY, &scale)).await.0,
        409
    );
    let scaled = server
        .ok("PATCH", &format!("{path}&force=true"), APPLY, &scale)
        .await;
    assert_eq!(scaled["kind"], scale["kind"]);
    assert_eq!(scaled["spec"], scale["spec"]);
    scale["spec"]["replicas"] = json!(6);
    server.ok("PUT", path, JSON, &scale).await;

    // The server changes the task itself. Then `a` owns neither field, and conflicts on both.
    let mut gang = gangs.get_latest("default", "a").await.unwrap().unwrap();
    gang.spec.task = Some("rest".to_owned());
    gangs.replace(gang, TxnExtras::default()).await.unwrap();
    let (_, error) = apply_gang(&server, "a", "v1", spec).await;
    let message = r#"Apply failed with 2 conflicts: conflicts with "apiserver" using apply.example.com/v1:
- .spec.task
conflicts with "hpa" with subresource "scale" using apply.example.com/v1:
- .spec.replicas"#;
    assert_eq!(error["message"], message);
}
