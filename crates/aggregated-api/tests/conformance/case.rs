//! Reads and checks the conformance cases in `tests/conformance/cases/<section>/*.yaml`.
//!
//! A case is a series of requests with the expected answers. It is sent to our server and to the
//! *oracle*, the Go sample-apiserver, whose answers ours are compared with. Each case covers some
//! *rows*, the numbered requirements in `cases/rows.yaml`.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

/// One case: requests that are played against each server, and what is expected of the answers.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Case {
    /// Its unique name, with which the names of its namespaces begin.
    pub(crate) id: String,
    /// The rows of the specification it covers.
    pub(crate) rows: Vec<u16>,
    /// What holds when it passes, as a sentence.
    pub(crate) title: String,
    /// The routes on which its requests are sent. It runs once for each.
    #[serde(default = "both_routes")]
    pub(crate) routes: Vec<Route>,
    /// Whether it must run alone, because it reads or changes what all cases share.
    #[serde(default)]
    pub(crate) exclusive: bool,
    /// What the answers are compared with, unless a step says otherwise.
    #[serde(default)]
    pub(crate) compare: Compare,
    /// Set if the oracle itself breaks the requirement. It names the source file at fault. Only the
    /// expectation counts then.
    #[serde(default)]
    pub(crate) oracle_disagrees: Option<String>,
    /// Why our answers intentionally differ from the oracle's: only the expectation counts.
    #[serde(default)]
    pub(crate) deviation: Option<String>,
    /// What our server still does wrong. If this is set, the case has to fail.
    #[serde(default)]
    pub(crate) known_failure: Option<String>,
    /// The variables that it defines for its steps.
    #[serde(default)]
    pub(crate) variables: BTreeMap<String, String>,
    pub(crate) steps: Vec<Step>,
    /// Its section of the specification, which is the name of its folder.
    #[serde(skip)]
    pub(crate) section: String,
}

fn both_routes() -> Vec<Route> {
    vec![Route::Direct, Route::Aggregated]
}

/// The route on which a request reaches a server.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Route {
    /// Straight to the server, with the front proxy's certificate and the `X-Remote-*` headers that
    /// kube-apiserver would send.
    Direct,
    /// Through kube-apiserver.
    Aggregated,
}

impl Route {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Aggregated => "aggregated",
        }
    }
}

/// What our answers are compared with.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Compare {
    /// The expectation, and the oracle's answer to the same request.
    #[default]
    Oracle,
    /// The expectation only, which the oracle has to meet too.
    Expected,
    /// The expectation only; the oracle is not asked.
    Ours,
}

/// One step of a case. Exactly one of the fields from `request` to `compact` is set, and says what
/// the step does.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Step {
    /// Sends a request and reads the whole answer.
    #[serde(default)]
    pub(crate) request: Option<Request>,
    /// Opens a stream under a name.
    #[serde(default)]
    pub(crate) watch: Option<Request>,
    /// Reads events of a stream.
    #[serde(default)]
    pub(crate) events: Option<Events>,
    /// Sends a message over a WebSocket.
    #[serde(default)]
    pub(crate) send: Option<Sending>,
    /// Expects a stream to end, with nothing more sent.
    #[serde(default)]
    pub(crate) ended: Option<String>,
    /// Closes the stream with this name.
    #[serde(default)]
    pub(crate) close: Option<String>,
    /// Runs kubectl.
    #[serde(default)]
    pub(crate) kubectl: Option<Kubectl>,
    /// Compacts the store's history up to this revision.
    #[serde(default)]
    pub(crate) compact: Option<String>,
    /// The pattern that the answer's `{status, headers, body}` must match.
    #[serde(default)]
    pub(crate) expect: Option<Value>,
    /// Variables taken from the answer, by JSON pointer.
    #[serde(default)]
    pub(crate) capture: BTreeMap<String, String>,
    /// What this step's answer is compared with, if that differs from the rest of the case.
    #[serde(default)]
    pub(crate) compare: Option<Compare>,
    /// Parts of the answer left out of the comparison, by JSON pointer, each with a reason.
    #[serde(default)]
    pub(crate) ignore: BTreeMap<String, String>,
    /// Asks again until the expectation holds, with `${try}` counting from 1.
    #[serde(default)]
    pub(crate) eventually: bool,
    /// How many times the request is sent, with `${i}` counting from 1.
    #[serde(default)]
    pub(crate) repeat: Option<u32>,
}

/// A request.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Request {
    /// The name by which later steps refer to the stream that this request opens.
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default = "get")]
    pub(crate) method: String,
    pub(crate) path: String,
    /// The parameters of the query. They are encoded, and sorted by name.
    #[serde(default)]
    pub(crate) query: BTreeMap<String, String>,
    /// A query that is sent without encoding.
    #[serde(default)]
    pub(crate) raw_query: Option<String>,
    #[serde(default)]
    pub(crate) headers: BTreeMap<String, String>,
    /// A JSON value, or text sent as it stands.
    #[serde(default)]
    pub(crate) body: Option<Value>,
    /// How many times a text body is repeated.
    #[serde(default)]
    pub(crate) body_times: Option<usize>,
    /// Who sends it.
    #[serde(default = "admin", rename = "as")]
    pub(crate) user: String,
    /// Overrides the route of the case, for example to create a role at kube-apiserver.
    #[serde(default)]
    pub(crate) via: Option<Route>,
}

fn get() -> String {
    "GET".to_owned()
}

fn admin() -> String {
    "admin".to_owned()
}

/// A run of kubectl as an administrator of the cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Kubectl {
    pub(crate) args: Vec<String>,
    /// Standard input.
    #[serde(default)]
    pub(crate) input: String,
    /// What `kubectl edit` runs.
    #[serde(default)]
    pub(crate) editor: Option<String>,
}

/// Events to be read.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Events {
    /// The name of the stream.
    pub(crate) of: String,
    /// Whether the events may come in any order. They are then sorted by name, with bookmarks last.
    #[serde(default)]
    pub(crate) sorted: bool,
    /// One pattern per event.
    pub(crate) expect: Vec<Value>,
}

/// A message for the server of a WebSocket.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Sending {
    /// The name of the stream.
    pub(crate) to: String,
    pub(crate) message: SentMessage,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum SentMessage {
    Text(String),
    Ping(String),
    /// A close frame with this code.
    Close(u16),
}

/// The folder of the cases.
pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/conformance/cases")
}

/// Reads every case, in the order of the files.
///
/// # Errors
/// Fails if a file is not a list of cases, an id is used twice, or a step is invalid.
pub(crate) fn load() -> anyhow::Result<Vec<Case>> {
    let mut cases = Vec::new();
    let mut ids = HashSet::new();
    for section in sorted(&folder())? {
        if !section.is_dir() {
            continue;
        }
        let name = section.file_name().unwrap_or_default().to_string_lossy();
        for file in sorted(&section)? {
            let file_name = || format!("{}", file.display());
            let text = std::fs::read_to_string(&file).with_context(file_name)?;
            let listed: Vec<Case> = serde_saphyr::from_str(&text).with_context(file_name)?;
            for mut case in listed {
                check(&case).with_context(|| format!("{}: {}", file.display(), case.id))?;
                ensure!(ids.insert(case.id.clone()), "{}: used twice", case.id);
                case.section = name.to_uppercase();
                cases.push(case);
            }
        }
    }
    Ok(cases)
}

/// The paths of a folder's entries, sorted by name.
fn sorted(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = std::fs::read_dir(folder)
        .with_context(|| format!("{}", folder.display()))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<Vec<_>, _>>()?;
    paths.sort();
    Ok(paths)
}

/// Checks the rules for a case that its type cannot express.
fn check(case: &Case) -> anyhow::Result<()> {
    ensure!(!case.rows.is_empty(), "covers no row");
    ensure!(!case.title.is_empty(), "has no title");
    for step in &case.steps {
        let verbs = [
            step.request.is_some(),
            step.watch.is_some(),
            step.events.is_some(),
            step.send.is_some(),
            step.ended.is_some(),
            step.close.is_some(),
            step.compact.is_some(),
            step.kubectl.is_some(),
        ];
        if verbs.into_iter().filter(|set| *set).count() != 1 {
            bail!("a step does exactly one thing: {step:?}");
        }
        ensure!(
            step.kubectl.is_none() || !case.routes.contains(&Route::Direct),
            "kubectl goes through kube-apiserver"
        );
        ensure!(
            step.ignore.values().all(|reason| !reason.is_empty()),
            "what is left out of the comparison needs a reason"
        );
    }
    Ok(())
}

impl Case {
    /// What the answer to a step is compared with. If the oracle is known to answer differently,
    /// that is only the expectation.
    pub(crate) fn compare_of(&self, step: &Step) -> Compare {
        if self.oracle_disagrees.is_some() || self.deviation.is_some() {
            return match self.compare {
                Compare::Ours => Compare::Ours,
                Compare::Oracle | Compare::Expected => Compare::Expected,
            };
        }
        step.compare.unwrap_or(self.compare)
    }
}
