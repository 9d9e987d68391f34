//! Checks or writes the tables of docs/reference/metrics.md from what the installed servers answer
//! at `/metrics`. The installation test in install.rs calls [`check`] with those answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use crate::support::repository;

/// Names of metrics in our code begin with one of these.
const PREFIXES: [&str; 3] = ["proxy_operator_", "lease_apiserver_", "autoscaler_"];

#[derive(Default)]
struct Metric<'a> {
    kind: &'a str,
    help: &'a str,
    labels: BTreeSet<&'a str>,
}

/// Parses the text format of Prometheus, in which the samples of a metric follow its `# HELP` and `# TYPE` lines.
fn parse(text: &str) -> BTreeMap<&str, Metric<'_>> {
    let mut metrics = BTreeMap::<_, Metric<'_>>::new();
    let mut current = "";
    for line in text.lines() {
        let Some(comment) = line.strip_prefix("# ") else {
            let metric = metrics.get_mut(current).unwrap();
            metric.labels.extend(label_names(line));
            continue;
        };
        let words: Vec<_> = comment.splitn(3, ' ').collect();
        match words[..] {
            ["HELP", name, help] => metrics.entry(name).or_default().help = help,
            ["TYPE", name, kind] => {
                metrics.entry(name).or_default().kind = kind;
                current = name;
            },
            _ => panic!("{line}"),
        }
    }
    metrics
}

/// Returns the names of the labels in a sample such as `requests{code="200",method="GET"} 3`. It leaves
/// out `le`, which every histogram has.
fn label_names(sample: &str) -> Vec<&str> {
    // Each piece but the last ends with the name of a label.
    let mut pieces: Vec<_> = sample.split("=\"").collect();
    pieces.pop();
    pieces
        .into_iter()
        .filter_map(|piece| piece.rsplit(['{', ',']).next())
        .filter(|name| *name != "le")
        .collect()
}

/// Returns a section of the page.
fn render(server: &str, answers: &str) -> String {
    let mut section =
        format!("\n## {server}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n");
    for (name, metric) in parse(answers) {
        let Metric { kind, help, labels } = metric;
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
        writeln!(
            section,
            "| `{name}` | {kind} | {} | {help} |",
            labels.join(", ")
        )
        .unwrap();
    }
    section
}

fn page() -> PathBuf {
    repository().join("docs/reference/metrics.md")
}

/// Compares the tables of the page with the answers of the servers. `UPDATE_GOLDEN=1` writes them.
pub(crate) fn check(servers: &[(&str, String)]) {
    let found = std::fs::read_to_string(page()).unwrap();
    let (introduction, _) = found.split_once("\n## ").unwrap();
    let sections = servers
        .iter()
        .map(|(server, answers)| render(server, answers));
    let wanted = format!("{introduction}{}", sections.collect::<String>());
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(page(), wanted).unwrap();
    } else {
        assert!(
            found == wanted,
            "docs/reference/metrics.md is stale, CONTRIBUTING.md says how to update it. Now:\n{wanted}"
        );
    }
}

fn looks_like_our_metric(text: &str) -> bool {
    let has_prefix = PREFIXES
        .iter()
        .any(|prefix| text.len() > prefix.len() && text.starts_with(prefix));
    has_prefix && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

/// Adds the string literals that look like names of our metrics, from all Rust files below a folder.
fn add_names(folder: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            add_names(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = std::fs::read_to_string(&path).unwrap();
            let found = code.split('"').filter(|text| looks_like_our_metric(text));
            names.extend(found.map(str::to_owned));
        }
    }
}

/// A metric with labels appears at `/metrics`, and so on the page, only after it got a value. If
/// this test fails for a new metric, make the installation test give it a value.
#[test]
fn all_metrics_in_the_code_are_documented() {
    let mut names = BTreeSet::new();
    for folder in ["src", "apiserver/src"] {
        add_names(&repository().join(folder), &mut names);
    }
    assert!(names.len() > 15, "{names:?}");
    let page = std::fs::read_to_string(page()).unwrap();
    names.retain(|name| !page.contains(&format!("`{name}`")));
    assert!(
        names.is_empty(),
        "docs/reference/metrics.md does not have {names:?}; CONTRIBUTING.md says how to update it"
    );
}
