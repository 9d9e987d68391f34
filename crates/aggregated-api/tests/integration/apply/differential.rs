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
struct Response {
    code: u16,
    body: Value,
}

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

/// The widget as each server has returned it after the last successful write that was no dry run. Both are null at first.
#[derive(Default)]
struct Stored {
    ours: Value,
    theirs: Value,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn random_writes_have_the_same_results_as_on_a_custom_resource() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let servers = Servers::start(&cluster).await;
    let owners = servers.existing_owners().await;
    let runs = futures::stream::iter(seeds()).map(async |seed| {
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
    let all = results.len();
    assert!(
        differences.is_empty(),
        "{} of {all} differ:\n{}",
        differences.len(),
        differences.join("\n\n")
    );

    let mut codes = BTreeMap::<u16, usize>::new();
    for result in results {
        for code in result.unwrap() {
            *codes.entry(code).or_default() += 1;
        }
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

/// The known seeds, followed by the range that the environment selects. No seed occurs twice.
fn seeds() -> Vec<u64> {
    let first = setting("APPLY_SEED", 0);
    let selected = first..first + setting("APPLY_SEQUENCES", 300);
    let mut seeds = KNOWN_SEEDS.to_vec();
    seeds.retain(|seed| !selected.contains(seed));
    seeds.extend(selected);
    seeds
}

/// Inserts a reset of the managers after each create, because kube-apiserver tracks managers from the create on, and we only
/// from the first apply.
fn with_reset_after_creates(writes: Vec<Write>) -> Vec<Write> {
    let mut all = Vec::new();
    for write in writes {
        all.push(write.clone());
        if matches!(write.action, Action::Create(_)) {
            all.push(Write {
                action: reset(),
                ..write
            });
        }
    }
    all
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
                let response = servers
                    .send_to_theirs(request("GET", &widgets("v2"), JSON, &""))
                    .await;
                Ok((response.code == 200).then_some(()))
            });
        served.await.unwrap();
        servers
    }

    /// Owner references to objects that exist. With others, the garbage collector would delete the widget.
    async fn existing_owners(&self) -> Vec<Value> {
        let namespaces = Api::<Namespace>::all(self.theirs.clone());
        let mut owners = Vec::new();
        for name in ["default", "kube-system"] {
            let uid = namespaces.get(name).await.unwrap().metadata.uid;
            owners.push(json!({"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": uid}));
        }
        owners
    }

    async fn send_to_ours(&self, request: Request<String>) -> Response {
        let (code, body) = self.ours.send(request).await;
        Response { code, body }
    }

    async fn send_to_theirs(&self, request: Request<String>) -> Response {
        let request = request.map(|body| body.into_bytes().into());
        let response = self.theirs.send(request).await.unwrap();
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&bytes).unwrap_or_default();
        Response { code, body }
    }

    /// Sends the writes to both servers. Returns their status codes, or else the requests that have led to the first
    /// difference.
    async fn compare(&self, name: &str, writes: Vec<Write>) -> Result<Vec<u16>, String> {
        let mut request_log = vec![name.to_owned()];
        let mut codes = Vec::new();
        let mut stored = Stored::default();
        for write in with_reset_after_creates(writes) {
            // kube-apiserver goes first, so that we can leave out a write which it refuses by its own fault.
            let mut theirs = self
                .send_to_theirs(write.request(name, &stored.theirs))
                .await;
            if has_refused_its_own_null(&theirs) {
                codes.push(LEFT_OUT);
                continue;
            }
            let our_request = write.request(name, &stored.ours);
            request_log.push(format!(
                "{} {} {}",
                our_request.method(),
                our_request.uri(),
                our_request.body()
            ));
            let ours = self.send_to_ours(our_request).await;

            if matches!(write.action, Action::Create(_)) {
                // Only kube-apiserver has managers at this point.
                theirs.body["metadata"]["managedFields"] = Value::Null;
            }
            if is_documented_deviation(&write, &stored.theirs, &ours, &theirs) {
                codes.push(DEVIATED);
                break;
            }
            if let Some(difference) = describe_difference(&write, &stored, &ours, &theirs) {
                return Err(format!("{}\n{difference}", request_log.join("\n")));
            }
            request_log.push(format!("  {}", ours.code));
            codes.push(ours.code);
            if takes_effect(&write, &ours) {
                stored = Stored {
                    ours: ours.body,
                    theirs: theirs.body,
                };
            }
        }
        Ok(codes)
    }
}

/// Whether a write has succeeded, and was no dry run.
fn takes_effect(write: &Write, response: &Response) -> bool {
    response.code < 300 && !write.dry_run
}

/// Shows both responses to a write if they differ. `before` is what the servers had stored before it.
fn describe_difference(
    write: &Write,
    before: &Stored,
    ours: &Response,
    theirs: &Response,
) -> Option<String> {
    let mut our_result = comparable(ours);
    let mut their_result = comparable(theirs);
    if takes_effect(write, ours) {
        // If kube-apiserver stores nothing, we must not store anything either. The reverse need not hold, because only
        // kube-apiserver stores a mere change in the order of managers.
        let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
        let we_store_nothing = version(&ours.body) == version(&before.ours);
        let they_store_nothing = version(&theirs.body) == version(&before.theirs);
        our_result["stores nothing"] = (we_store_nothing && they_store_nothing).into();
        their_result["stores nothing"] = they_store_nothing.into();
    }
    if our_result == their_result {
        return None;
    }
    let messages = [&ours.body["message"], &theirs.body["message"]];
    Some(format!(
        "ours:   {our_result}\ntheirs: {their_result}\nmessages: {messages:?}"
    ))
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
fn has_refused_its_own_null(Response { code, body }: &Response) -> bool {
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
    let our_message = ours.body["message"].as_str().unwrap_or_default();
    if our_message.starts_with("failed to prune fields") && theirs.code == 409 {
        return true;
    }
    let Some(managers) = old["metadata"]["managedFields"].as_array() else {
        // We give the fields of a client-side apply to its manager.
        let annotations = &old["metadata"]["annotations"];
        return annotations["kubectl.kubernetes.io/last-applied-configuration"].is_string();
    };
    // kube-apiserver prunes a field that is owned in one version, if its parent is owned only in another.
    let has_several_versions = managers
        .iter()
        .any(|entry| entry["apiVersion"] != managers[0]["apiVersion"]);
    has_several_versions && only_lacks_fields(&theirs.body, &ours.body)
}

/// Whether the spec and status of `pruned` differ from those of `full`, but only in fields that `pruned` lacks.
fn only_lacks_fields(pruned: &Value, full: &Value) -> bool {
    let spec_and_status = |object: &Value| json!([object["spec"], object["status"]]);
    let changes = json_patch::diff(&spec_and_status(full), &spec_and_status(pruned));
    let is_removal = |operation| matches!(operation, &json_patch::PatchOperation::Remove(_));
    !changes.is_empty() && changes.iter().all(is_removal)
}

/// Sorts a JSON array, and the members of all objects in it.
fn sort(list: &mut Value) {
    list.sort_all_objects();
    if let Some(items) = list.as_array_mut() {
        items.sort_by_key(Value::to_string);
    }
}

/// A response without what differs between two servers: identifiers, times, and the orders that depend on them.
fn comparable(Response { code, body }: &Response) -> Value {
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
