//! Compares our server-side apply with that of kube-apiserver. Random sequences of writes go to our server, and to a
//! CustomResourceDefinition with the same schema. Both must respond with the same status codes, objects, field managers
//! and conflicts.
//!
//! `APPLY_SEED` sets the seed of the first sequence, and `APPLY_SEQUENCES` their number.

use std::collections::BTreeMap;
use std::time::Duration;

use devcluster::{Cluster, Options};
use futures::StreamExt as _;
use http::Request;
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::{Value, json};

use super::sequences::{Action, Generator, Write, reset};
use super::{APPLY, JSON, JSON_PATCH, MERGE, Server, request, widget, widgets};

/// The status code and the body of a response.
type Response = (u16, Value);

/// A marker among the status codes, for a write that only kube-apiserver has got.
const LEFT_OUT: u16 = 0;
/// A marker among the status codes, for a write after which the servers differ on purpose. It ends its sequence.
const DEVIATED: u16 = 1;
/// The seeds of sequences that once showed a difference. They always run.
const KNOWN_SEEDS: [u64; 7] = [1343, 1369, 1396, 1582, 2625, 2831, 3275];

/// Reads a number from an environment variable.
#[expect(clippy::disallowed_methods, reason = "settings of a test")]
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

struct Servers {
    ours: Server,
    /// A client of kube-apiserver.
    theirs: Client,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn random_writes_have_the_same_results_as_on_a_custom_resource() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let servers = Servers::start(&cluster).await;
    // Owner references must name objects that exist, or the garbage collector deletes the widget.
    let mut owners = Vec::new();
    for name in ["default", "kube-system"] {
        let namespaces = Api::<Namespace>::all(servers.theirs.clone());
        let uid = namespaces.get(name).await.unwrap().metadata.uid;
        owners.push(json!({"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": uid}));
    }

    let first = setting("APPLY_SEED", 0);
    let seeds = first..first + setting("APPLY_SEQUENCES", 300);
    let known = KNOWN_SEEDS.into_iter().filter(|seed| !seeds.contains(seed));
    let seeds: Vec<_> = known.chain(seeds.clone()).collect();
    let runs = futures::stream::iter(seeds).map(async |seed| {
        let name = format!("seed-{seed}");
        let writes = Generator::new(seed, &name, &owners).sequence();
        servers.compare(&name, writes).await
    });
    let mut results: Vec<_> = runs.buffer_unordered(4).collect().await;
    results.push(servers.compare("many", many_updaters()).await);

    let mut differences: Vec<_> = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .map(String::as_str)
        .collect();
    differences.sort_by_key(|request_log| request_log.len());
    let count = differences.len();
    let all = results.len();
    let differences = differences.join("\n\n");
    assert!(count == 0, "{count} of {all} differ:\n{differences}");
    let mut codes = BTreeMap::<u16, usize>::new();
    for code in results.into_iter().flatten().flatten() {
        *codes.entry(code).or_default() += 1;
    }
    println!(
        "{all} sequences; responses by status code ({LEFT_OUT}: left out, {DEVIATED}: deviated): {codes:?}"
    );
    // A run of some length must have met each of the usual status codes.
    if all > 100 {
        assert!(
            [200, 201, 404, 409, 422]
                .iter()
                .all(|code| codes.contains_key(code))
        );
    }
}

/// A sequence with so many managers that the servers merge the oldest entries of `managedFields`.
/// The managers' names sort in the order of their writes, so the times do not matter.
fn many_updaters() -> Vec<Write> {
    let manifest = json!({"apiVersion": "apply.example.com/v1", "kind": "Widget", "metadata": {"name": "many"}, "spec": {}});
    let force = false;
    let labels = (10..26).map(|n| json!({"metadata": {"labels": {format!("l{n}"): "x"}}}));
    let actions = [Action::Apply { manifest, force }]
        .into_iter()
        .chain(labels.map(Action::MergePatch));
    let writes = actions.enumerate().map(|(index, action)| Write {
        manager: format!("m{index:02}"),
        version: if index % 3 == 2 { "v2" } else { "v1" },
        of_status: false,
        dry_run: false,
        action,
    });
    writes.collect()
}

impl Servers {
    async fn start(cluster: &Cluster) -> Self {
        let servers = Self {
            ours: Server::start().await,
            theirs: cluster.client().await.unwrap(),
        };
        let crds = Api::all(servers.theirs.clone());
        crds.create(&PostParams::default(), &widget::crd())
            .await
            .unwrap();
        let served =
            devcluster::wait_for("the CRD is served", Duration::from_mins(2), async || {
                let (code, _) = servers
                    .send_to_theirs(request("GET", &widgets("v2"), JSON, &""))
                    .await;
                Ok((code == 200).then_some(()))
            });
        served.await.unwrap();
        servers
    }

    async fn send_to_theirs(&self, request: Request<String>) -> Response {
        let request = request.map(|body| body.into_bytes().into());
        let response = self.theirs.send(request).await.unwrap();
        let code = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Sends the writes to both servers. Returns their status codes, or else the requests that have led to the first
    /// difference.
    async fn compare(&self, name: &str, writes: Vec<Write>) -> Result<Vec<u16>, String> {
        // kube-apiserver tracks managers from the create on, and we only from the first apply. So each create is followed
        // by a reset.
        let writes = writes.into_iter().flat_map(|write| {
            let is_create = matches!(write.action, Action::Create(_));
            let then = is_create.then(|| Write {
                action: reset(),
                ..write.clone()
            });
            [Some(write), then].into_iter().flatten()
        });
        let mut request_log = vec![name.to_owned()];
        let mut codes = Vec::new();
        let mut our_stored = Value::Null;
        let mut their_stored = Value::Null;
        for write in writes {
            let our_request = write.request(name, &our_stored);
            let their_request = write.request(name, &their_stored);
            request_log.push(format!(
                "{} {} {}",
                our_request.method(),
                our_request.uri(),
                our_request.body()
            ));
            let mut their_response = self.send_to_theirs(their_request).await;
            if has_refused_its_own_null(&their_response) {
                request_log.pop();
                codes.push(LEFT_OUT);
                continue;
            }
            let our_response = self.ours.send(our_request).await;
            if matches!(write.action, Action::Create(_)) {
                let (_, created) = &mut their_response;
                created["metadata"]["managedFields"].take();
            }
            if is_documented_deviation(&write, &their_stored, &our_response, &their_response) {
                codes.push(DEVIATED);
                break;
            }
            let mut ours = comparable(&our_response);
            let mut theirs = comparable(&their_response);
            let (code, our_body) = our_response;
            let (_, their_body) = their_response;
            if code < 300 && !write.dry_run {
                // If kube-apiserver stores nothing, we must not store anything either. The reverse
                // need not hold, because only kube-apiserver stores a mere change in the order of
                // managers.
                let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
                let we_store_nothing = version(&our_body) == version(&our_stored);
                let they_store_nothing = version(&their_body) == version(&their_stored);
                ours["stores nothing"] = (we_store_nothing && they_store_nothing).into();
                theirs["stores nothing"] = they_store_nothing.into();
                our_stored.clone_from(&our_body);
                their_stored.clone_from(&their_body);
            }
            if ours != theirs {
                let request_log = request_log.join("\n");
                let message = [&our_body["message"], &their_body["message"]];
                return Err(format!(
                    "{request_log}\nours:   {ours}\ntheirs: {theirs}\nmessages: {message:?}"
                ));
            }
            request_log.push(format!("  {code}"));
            codes.push(code);
        }
        Ok(codes)
    }
}

impl Write {
    /// Builds the request for this write. A replace starts from `stored`, the object that the server has returned last.
    fn request(&self, name: &str, stored: &Value) -> Request<String> {
        let collection = widgets(self.version);
        let status = if self.of_status { "/status" } else { "" };
        let dry_run = if self.dry_run { "&dryRun=All" } else { "" };
        let query = format!("?fieldManager={}{dry_run}", self.manager);
        let path = format!("{collection}/{name}{status}{query}");
        match &self.action {
            Action::Apply { manifest, force } => {
                request("PATCH", &format!("{path}&force={force}"), APPLY, manifest)
            },
            Action::Create(object) => request("POST", &(collection + &query), JSON, object),
            Action::Replace(patch) => {
                let mut object =
                    json!({"metadata": {"name": name, "resourceVersion": "1"}, "spec": {}});
                if stored["kind"] == "Widget" {
                    object.clone_from(stored);
                }
                object["kind"] = json!("Widget");
                object["apiVersion"] = format!("apply.example.com/{}", self.version).into();
                json_patch::merge(&mut object, patch);
                request("PUT", &path, JSON, &object)
            },
            Action::MergePatch(patch) => request("PATCH", &path, MERGE, patch),
            Action::JsonPatch(patch) => request("PATCH", &path, JSON_PATCH, patch),
            Action::Delete => request("DELETE", &path, JSON, &""),
        }
    }
}

/// Whether kube-apiserver has refused an apply because of a null that it has left itself.
///
/// When an apply removes the last part of an object or list that somebody still owns, kube-apiserver leaves null, and
/// refuses that for a custom resource. We accept the apply, as it does for built-in kinds.
fn has_refused_its_own_null((code, body): &Response) -> bool {
    let message = body["message"].as_str().unwrap_or_default();
    *code == 422 && message.contains(r#"Invalid value: "null""#)
}

/// Whether the responses to a write differ in one of the ways that this crate's README lists. `old` is what
/// kube-apiserver had stored before.
fn is_documented_deviation(write: &Write, old: &Value, ours: &Response, theirs: &Response) -> bool {
    if !matches!(write.action, Action::Apply { .. }) {
        return false;
    }
    // The apply has a conflict, and its result also cannot be converted. Each server names the fault that it finds first.
    let (_, our_body) = ours;
    let (their_code, _) = theirs;
    let message = our_body["message"].as_str().unwrap_or_default();
    if message.starts_with("failed to prune fields") && *their_code == 409 {
        return true;
    }
    let Some(managers) = old["metadata"]["managedFields"].as_array() else {
        // We give the fields of a client-side apply to its manager.
        let annotations = &old["metadata"]["annotations"];
        return annotations["kubectl.kubernetes.io/last-applied-configuration"].is_string();
    };
    // kube-apiserver prunes a field that is owned in one version, if its parent is owned only in another.
    let has_versions = (managers.iter()).any(|m| m["apiVersion"] != managers[0]["apiVersion"]);
    let parts = |(_, object): &Response| json!([object["spec"], object["status"]]);
    let missing = json_patch::diff(&parts(ours), &parts(theirs));
    let is_removal = |operation| matches!(operation, &json_patch::PatchOperation::Remove(_));
    has_versions && !missing.is_empty() && missing.iter().all(is_removal)
}

/// A response without what differs between two servers: identifiers, times, and the orders that depend on them.
fn comparable((code, body): &Response) -> Value {
    let sort = |list: &mut Value| {
        list.sort_all_objects();
        if let Some(list) = list.as_array_mut() {
            list.sort_by_key(Value::to_string);
        }
    };
    let mut body = body.clone();
    if body["kind"] == "Status" {
        let mut causes = body["details"]["causes"].take();
        if causes[0]["reason"] != "FieldManagerConflict" {
            return json!({"code": code, "reason": body["reason"]});
        }
        sort(&mut causes);
        return json!({"code": code, "reason": body["reason"], "message": body["message"], "causes": causes});
    }
    let metadata = &mut body["metadata"];
    // The response to the write that removes the last finalizer was never stored, so kube-apiserver has not cleaned it.
    if metadata["deletionTimestamp"].is_string() {
        let empty = [Value::Null, json!({}), json!([])];
        let fields = metadata.as_object_mut().unwrap();
        fields.retain(|_, value| !empty.contains(value));
    }
    for name in [
        "uid",
        "resourceVersion",
        "creationTimestamp",
        "deletionTimestamp",
    ] {
        metadata[name] = metadata[name].is_string().into();
    }
    for entry in metadata["managedFields"]
        .as_array_mut()
        .into_iter()
        .flatten()
    {
        entry["time"] = Value::Null;
    }
    sort(&mut metadata["managedFields"]);
    json!({"code": code, "object": body})
}
