//! Collects the figures that the benchmark `read` measures for each server in each round, and turns
//! them into the rows of its table. Our servers are compared with a *peer*, the Go sample-apiserver.

use std::collections::BTreeMap;

use bench_support::machine;
use bench_support::table::{Goal, Row, number};

use crate::subjects::ServerKind;

/// All figures of a run, in the order in which they first appeared.
#[derive(Default)]
pub(crate) struct Figures {
    metrics: Vec<Metric>,
}

/// One quantity, with the value of each server in each round.
struct Metric {
    name: String,
    unit: &'static str,
    values: BTreeMap<ServerKind, Vec<f64>>,
    /// Why a server has no figure.
    failures: BTreeMap<ServerKind, String>,
}

impl Figures {
    /// Adds the figure of a round.
    pub(crate) fn add(&mut self, name: String, unit: &'static str, kind: ServerKind, value: f64) {
        let metric = self.metric(name, unit);
        metric.values.entry(kind).or_default().push(value);
    }

    /// Records why a server has no figure. Only the first reason is kept.
    pub(crate) fn fail(&mut self, name: String, unit: &'static str, kind: ServerKind, why: String) {
        self.metric(name, unit).failures.entry(kind).or_insert(why);
    }

    /// Returns the metric with this name, and adds it if it is new.
    fn metric(&mut self, name: String, unit: &'static str) -> &mut Metric {
        let index = self
            .metrics
            .iter()
            .position(|metric| metric.name == name)
            .unwrap_or(self.metrics.len());
        if index == self.metrics.len() {
            self.metrics.push(Metric {
                name,
                unit,
                values: BTreeMap::new(),
                failures: BTreeMap::new(),
            });
        }
        &mut self.metrics[index]
    }

    /// Whether no measurement has failed.
    pub(crate) fn complete(&self) -> bool {
        self.metrics.iter().all(|metric| metric.failures.is_empty())
    }

    /// Returns the rows of the table. Each metric has a row that compares our server on redb with
    /// the peer, and another for our server on etcd if that was measured. `bounds` pairs the name
    /// of a metric with the upper limit that is its goal, and each of these limits adds a row.
    pub(crate) fn rows(&self, bounds: &[(String, f64)]) -> Vec<Row> {
        let mut rows = Vec::new();
        for metric in &self.metrics {
            let peer = metric.median(ServerKind::Sample);
            let row = |name: &str, kind| {
                let row = Row::new(name.to_owned(), metric.unit, metric.median(kind));
                row.beside(peer, ServerKind::Sample.name(), None)
            };
            rows.push(row(&metric.name, ServerKind::Redb));
            if metric.values.contains_key(&ServerKind::Etcd)
                || metric.failures.contains_key(&ServerKind::Etcd)
            {
                rows.push(row(
                    &format!("{}, ours on etcd", metric.name),
                    ServerKind::Etcd,
                ));
            }
            for (_, bound) in bounds.iter().filter(|(name, _)| *name == metric.name) {
                let row = Row::new(
                    metric.name.clone(),
                    metric.unit,
                    metric.median(ServerKind::Redb),
                );
                rows.push(row.beside(Some(*bound), "the design", Some(Goal::AtMost(1.0))));
            }
        }
        rows
    }

    /// Prints what the medians hide: the spread over the rounds, and what failed.
    #[expect(clippy::print_stdout, reason = "tables are what the benchmark is for")]
    pub(crate) fn print_spread(&self) {
        println!(
            "\n{:<66} {:>24}  server",
            "spread over the rounds", "min - max"
        );
        for metric in &self.metrics {
            for (kind, values) in &metric.values {
                let least = values.iter().copied().fold(f64::INFINITY, f64::min);
                let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
                let spread = format!(
                    "{} - {} {}",
                    number(Some(least)),
                    number(Some(most)),
                    metric.unit
                );
                println!("{:<66} {spread:>24}  {}", metric.name, kind.name());
            }
        }
        for metric in &self.metrics {
            for (kind, why) in &metric.failures {
                println!("\nNO FIGURE for {}, {}: {why}", metric.name, kind.name());
            }
        }
    }
}

impl Metric {
    /// The median of a server's rounds, or `None` if it was not measured or a round has failed.
    fn median(&self, kind: ServerKind) -> Option<f64> {
        if self.failures.contains_key(&kind) {
            return None;
        }
        self.values.get(&kind).cloned().map(machine::median)
    }
}
