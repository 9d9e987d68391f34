//! Compares our server-side apply with that of kube-apiserver. Random sequences of writes go to our server, and to a
//! CustomResourceDefinition with the same schema. Both must respond with the same status codes, objects, field managers
//! and conflicts.
//!
//! `APPLY_SEED` sets the seed of the first sequence, and `APPLY_SEQUENCES` their number.

mod differences;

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

use self::differences::{describe_difference, has_refused_its_own_null, is_documented_deviation};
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
    // The shortest sequence is the easiest to understand, so it is shown first.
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

/// A sequence with more managers than `managedFields` keeps, so the servers merge its oldest entries.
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
                // Before the first write and after a deletion there is no widget, and the stub above is sent.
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
