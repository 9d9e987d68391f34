//! Builds the PromQL queries for a metric of a HorizontalPodAutoscaler (HPA) that is being
//! imported. They select the series that the Prometheus Adapter usually selects.
//!
//! A MetricProfile has three queries: one for the load, one for the time of its samples
//! (*freshness*), and one that notices if a part of the load is missing (*coverage*). The operator
//! fills in the placeholders `{{namespace}}` and `{{name}}` for each workload.

use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The range of `rate()`. It is long enough for two samples at the default scrape interval.
pub(super) const RATE_SECONDS: u32 = 120;

/// How old a sample may be. Prometheus scrapes every 60 s by default, and VictoriaMetrics answers 30 s late.
pub(super) const MAX_AGE_SECONDS: u32 = 120;

/// A pattern for one character of the hash of a pod template, the `7d9c6b5f48` in
/// `shop-7d9c6b5f48-x2k9z`.
const HASH: &str = "[4-9bcdf]";
/// A pattern for the random end of the name of a pod.
const RANDOM: &str = "[b-z2-9]{5}";
/// The length to which the API server cuts the name of a pod before it adds the random end.
const MAX_POD_PREFIX: usize = 58;

/// What a metric describes.
#[derive(Clone, Copy)]
pub(super) enum MetricScope<'a> {
    /// The pods of this workload.
    Pods(&'a CrossVersionObjectReference),
    Object(&'a CrossVersionObjectReference),
    External,
}

/// The queries of a MetricProfile.
pub(super) struct Queries {
    /// The query for the load.
    pub(super) value: String,
    /// The query for the time of a sample in `value`. The series `up` would not do, because it is
    /// new even if all scrapes fail.
    pub(super) freshness: String,
    pub(super) coverage: CoverageQuery,
}

/// How to notice that a part of the load is missing in the value.
pub(super) enum CoverageQuery {
    /// Counts the workload's pods that are in the value.
    Pods(String),
    /// Computes the share of scrape targets that are up, among those that have the metric or should
    /// have it.
    Targets(String),
}

pub(super) fn is_counter(metric: &str) -> bool {
    metric.ends_with("_total")
}

impl Queries {
    /// Builds the three queries for a metric. Fails if its selector has no equivalent in PromQL.
    pub(super) fn build(
        metric: &MetricIdentifier,
        scope: MetricScope<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        // A matcher is a condition on a label, such as `queue="mail"`. Some come from the HPA's
        // selector, and others from what the metric describes.
        let selector_matchers = match &metric.selector {
            Some(selector) => selector_to_matchers(selector, notes)?,
            None => Vec::new(),
        };
        let namespace = r#"namespace="{{namespace}}""#.to_owned();
        let scope_matchers = match scope {
            MetricScope::Pods(workload) => vec![
                namespace,
                format!("pod=~\"{}\"", pod_pattern(workload, notes)),
            ],
            MetricScope::Object(object) if object.kind == "Namespace" => vec![namespace],
            MetricScope::Object(object) => {
                let label = to_label(&object.kind.to_lowercase());
                vec![namespace, format!("{label}={}", quote(&object.name))]
            },
            MetricScope::External
                if selector_matchers
                    .iter()
                    .any(|matcher| matcher.starts_with("namespace=")) =>
            {
                Vec::new()
            },
            MetricScope::External => {
                notes.push(
                    "the query leaves out series of other namespaces. If the exporter runs in another one, write its \
                     name into all three queries"
                        .to_owned(),
                );
                vec![r#"namespace=~"{{namespace}}|""#.to_owned()]
            },
        };
        let series = select(&metric.name, [scope_matchers, selector_matchers].concat());
        let is_counter = is_counter(&metric.name);
        let summands = if is_counter {
            notes.push(format!(
                "{} is a counter, so the query has its rate per second",
                metric.name
            ));
            format!("rate({series}[{RATE_SECONDS}s])")
        } else {
            series.clone()
        };
        let (freshness, coverage) = match scope {
            // Pods come and go, so a single old series is no outage. The freshness therefore uses
            // the newest sample, and the coverage does not count a pod with an old one.
            MetricScope::Pods(_) => {
                let fresh = if is_counter {
                    summands.clone()
                } else {
                    format!("{series} and timestamp({series}) > time() - {MAX_AGE_SECONDS}")
                };
                let count = format!("count(sum by (pod) ({fresh}))");
                (
                    format!("max(timestamp({series}))"),
                    CoverageQuery::Pods(count),
                )
            },
            MetricScope::Object(_) | MetricScope::External => {
                // A rate is too low as long as a failed scrape is in its range.
                let up = if is_counter {
                    format!("min_over_time(up[{RATE_SECONDS}s])")
                } else {
                    "up".to_owned()
                };
                // A failed scrape ends the series at once, so `last_over_time` finds the targets
                // that had it in the last hour. The average covers all targets of their jobs.
                let share = format!(
                    "avg({up} and on(job, namespace) (up and on(job, instance) last_over_time({series}[1h])))"
                );
                (
                    format!("min(timestamp({series}))"),
                    CoverageQuery::Targets(share),
                )
            },
        };
        Ok(Self {
            value: format!("sum({summands})"),
            freshness,
            coverage,
        })
    }
}

/// Writes the selector of a series, such as `qps{namespace="prod"}`.
fn select(metric: &str, mut matchers: Vec<String>) -> String {
    let is_accepted = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
    let mut name = metric;
    // Adapters may have names that Prometheus accepts only in quotes, such as those of KEDA.
    if !name.chars().all(is_accepted) || name.starts_with(|c: char| c.is_ascii_digit()) {
        matchers.insert(0, format!("__name__={}", quote(name)));
        name = "";
    }
    format!("{name}{{{}}}", matchers.join(", "))
}

/// Returns a regular expression for the names that the controller of a workload gives to its pods.
/// For the workload `shop`, it must not match the pods of `shop-worker`.
fn pod_pattern(workload: &CrossVersionObjectReference, notes: &mut Vec<String>) -> String {
    let literal = |text: &str| text.replace('.', "[.]");
    let name = if workload.name.contains('.') {
        literal(&workload.name)
    } else {
        "{{name}}".to_owned()
    };
    let prefix = format!("{}-", workload.name);
    // The characters that are left for the hash before the API server cuts the name.
    let room = MAX_POD_PREFIX.saturating_sub(prefix.len());
    let without_hash = || {
        format!(
            "{}{RANDOM}",
            literal(prefix.get(..MAX_POD_PREFIX).unwrap_or(&prefix))
        )
    };
    let with_hash = match room {
        0 => without_hash(),
        // A hash has 5 to 10 characters, so it may or may not be cut.
        1..=10 => format!("{name}-({HASH}{{5,10}}-|{HASH}{{{room}}}){RANDOM}"),
        _ => format!("{name}-{HASH}{{5,10}}-{RANDOM}"),
    };
    let numbered = format!("{name}-[0-9]+");
    match workload.kind.as_str() {
        "Deployment" | "Rollout" => with_hash,
        "StatefulSet" => numbered,
        "ReplicaSet" | "ReplicationController" => without_hash(),
        kind => {
            notes.push(format!(
                "check that the pattern of the label pod fits the names of the pods of a {kind}"
            ));
            format!("{with_hash}|{numbered}|{}", without_hash())
        },
    }
}

/// Translates a label selector of Kubernetes into matchers of PromQL. In both languages, `NotIn`
/// also matches what lacks the label.
fn selector_to_matchers(
    selector: &LabelSelector,
    notes: &mut Vec<String>,
) -> Result<Vec<String>, String> {
    let mut label = |key: &str| {
        let label = to_label(key);
        if label != key {
            notes.push(format!(
                "the label {key} is written {label}, as Prometheus usually stores it"
            ));
        }
        label
    };
    let mut matchers = Vec::new();
    for (key, value) in selector.match_labels.iter().flatten() {
        matchers.push(format!("{}={}", label(key), quote(value)));
    }
    for expression in selector.match_expressions.iter().flatten() {
        let values = expression.values.as_deref().unwrap_or_default();
        let pattern: Vec<_> = values.iter().map(|value| escape_pattern(value)).collect();
        let operator = match (expression.operator.as_str(), values) {
            ("In", [_, ..]) => "=~",
            ("NotIn", [_, ..]) => "!~",
            ("Exists", []) => "!=",
            ("DoesNotExist", []) => "=",
            (operator, _) => {
                return Err(format!(
                    "the HPA selects {} with the operator {operator} and {} values, which is not a valid selector: \
                     correct the HPA",
                    expression.key,
                    values.len()
                ));
            },
        };
        matchers.push(format!(
            "{}{operator}{}",
            label(&expression.key),
            quote(&pattern.join("|"))
        ));
    }
    Ok(matchers)
}

/// Turns the key of a Kubernetes label into a name that Prometheus accepts.
fn to_label(key: &str) -> String {
    let label = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if label.starts_with(|c: char| c.is_ascii_digit()) {
        format!("_{label}")
    } else {
        label
    }
}

fn escape_pattern(text: &str) -> String {
    let mut pattern = String::new();
    for character in text.chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

/// Quotes a text for PromQL, which has the escapes of JSON. An opening brace is escaped too, so
/// that the text cannot become a placeholder such as `{{name}}`.
fn quote(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('{', r"\x7b")
}
