//! Builds the PromQL queries for a metric of a HorizontalPodAutoscaler (HPA) that is being
//! imported. They select the series that the Prometheus Adapter usually selects.
//!
//! A MetricProfile has three queries: one for the load, one for the time of its samples
//! (*freshness*), and one that notices if a part of the load is missing (*coverage*). The operator
//! fills in the placeholders `{{namespace}}` and `{{name}}` for each workload.

use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The range of `rate()`: four of Prometheus' default scrape intervals. With two, the range would
/// hold only one sample while the newest is on its way, as behind remote write.
pub(super) const RATE_SECONDS: u32 = 240;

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
        let scope_matchers = scope_to_matchers(scope, &selector_matchers, notes);
        let series = select(&metric.name, [scope_matchers, selector_matchers].concat());
        let load = if is_counter(&metric.name) {
            notes.push(format!(
                "{} is a counter, so the query has its rate per second",
                metric.name
            ));
            format!("rate({series}[{RATE_SECONDS}s])")
        } else {
            series.clone()
        };
        let value = format!("sum({load})");
        Ok(match scope {
            // Pods come and go, so a single old series is no outage. The freshness therefore uses
            // the newest sample, and the coverage does not count a pod with an old one.
            MetricScope::Pods(_) => Self {
                value,
                freshness: format!("max(timestamp({series}))"),
                coverage: pod_coverage(&metric.name, &series),
            },
            MetricScope::Object(_) | MetricScope::External => Self {
                value,
                freshness: format!("min(timestamp({series}))"),
                coverage: target_coverage(&metric.name, &series),
            },
        })
    }
}

/// Returns the matchers that limit a metric to what it describes, such as the workload's pods.
fn scope_to_matchers(
    scope: MetricScope<'_>,
    selector_matchers: &[String],
    notes: &mut Vec<String>,
) -> Vec<String> {
    let namespace = r#"namespace="{{namespace}}""#.to_owned();
    match scope {
        MetricScope::Pods(workload) => vec![
            namespace,
            format!("pod=~\"{}\"", pod_pattern(workload, notes)),
        ],
        MetricScope::Object(object) if object.kind == "Namespace" => vec![namespace],
        MetricScope::Object(object) => {
            let label = to_label(&object.kind.to_lowercase());
            vec![namespace, format!("{label}={}", quote(&object.name))]
        },
        MetricScope::External => {
            let selects_namespace = selector_matchers
                .iter()
                .any(|matcher| matcher.starts_with("namespace="));
            if selects_namespace {
                return Vec::new();
            }
            notes.push(
                "the query leaves out series of other namespaces. If the exporter runs in another one, write its \
                 name into all three queries"
                    .to_owned(),
            );
            // The empty alternative matches the series that have no namespace.
            vec![r#"namespace=~"{{namespace}}|""#.to_owned()]
        },
    }
}

/// Builds the query that counts the pods with a recent sample of the `series`.
fn pod_coverage(metric: &str, series: &str) -> CoverageQuery {
    let fresh = if is_counter(metric) {
        // Without recent samples, there is no rate.
        format!("rate({series}[{RATE_SECONDS}s])")
    } else {
        format!("{series} and timestamp({series}) > time() - {MAX_AGE_SECONDS}")
    };
    CoverageQuery::Pods(format!("count(sum by (pod) ({fresh}))"))
}

/// Builds the query for the share of scrape targets that are up, in the jobs that export the
/// `series`.
fn target_coverage(metric: &str, series: &str) -> CoverageQuery {
    // A rate is too low as long as a failed scrape is in its range.
    let up = if is_counter(metric) {
        format!("min_over_time(up[{RATE_SECONDS}s])")
    } else {
        "up".to_owned()
    };
    // A failed scrape ends the series at once, so this looks back for an hour.
    let exporters = format!("up and on(job, instance) last_over_time({series}[1h])");
    CoverageQuery::Targets(format!("avg({up} and on(job, namespace) ({exporters}))"))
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
    // As in `shop-x2k9z`.
    let cut_prefix = literal(prefix.get(..MAX_POD_PREFIX).unwrap_or(&prefix));
    let without_hash = format!("{cut_prefix}{RANDOM}");
    // As in `shop-7d9c6b5f48-x2k9z`. `room` is the number of characters that are left for the hash
    // before the API server cuts the name.
    let room = MAX_POD_PREFIX.saturating_sub(prefix.len());
    let with_hash = match room {
        0 => without_hash.clone(),
        // A hash has 5 to 10 characters, so it may or may not be cut.
        1..=10 => format!("{name}-({HASH}{{5,10}}-|{HASH}{{{room}}}){RANDOM}"),
        _ => format!("{name}-{HASH}{{5,10}}-{RANDOM}"),
    };
    // As in `shop-0`.
    let numbered = format!("{name}-[0-9]+");
    match workload.kind.as_str() {
        "Deployment" | "Rollout" => with_hash,
        "StatefulSet" => numbered,
        "ReplicaSet" | "ReplicationController" => without_hash,
        kind => {
            notes.push(format!(
                "check that the pattern of the label pod fits the names of the pods of a {kind}"
            ));
            format!("{with_hash}|{numbered}|{without_hash}")
        },
    }
}

/// Translates a label selector of Kubernetes into matchers of PromQL. In both languages, `NotIn`
/// also matches what lacks the label.
fn selector_to_matchers(
    selector: &LabelSelector,
    notes: &mut Vec<String>,
) -> Result<Vec<String>, String> {
    let mut matchers = Vec::new();
    for (key, value) in selector.match_labels.iter().flatten() {
        let label = to_label_with_note(key, notes);
        matchers.push(format!("{label}={}", quote(value)));
    }
    for expression in selector.match_expressions.iter().flatten() {
        let values = expression.values.as_deref().unwrap_or_default();
        let alternatives: Vec<_> = values.iter().map(|value| escape_pattern(value)).collect();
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
        let label = to_label_with_note(&expression.key, notes);
        // Without values, this compares with the empty text, which stands for a missing label.
        let pattern = quote(&alternatives.join("|"));
        matchers.push(format!("{label}{operator}{pattern}"));
    }
    Ok(matchers)
}

/// Like [`to_label`], and adds a note if that changes the key.
fn to_label_with_note(key: &str, notes: &mut Vec<String>) -> String {
    let label = to_label(key);
    if label != key {
        notes.push(format!(
            "the label {key} is written {label}, as Prometheus usually stores it"
        ));
    }
    label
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
