//! Turns the responses to the Prometheus queries of a MetricProfile into a *load*: the work of all replicas together.
//!
//! Beside the query for the value, a profile can have checks. `freshness` asks for the time of the last scrape, and `coverage` and
//! `replicaCoverage` ask whether all replicas are in the value. A value that fails a check removes no replicas.

use crawl_api::autoscale::metric_profile::{EmptyMeaning, MetricKind, MetricProfile};
use crawl_api::autoscale::promql::shortest_safe_window;
use scaling::{Measurement, MetricFailure, Reading};

use super::backlog::{Backlog, check_in_flight};
use super::coverage::{Coverage, Covered};
use super::metrics::{Metric, MetricValue};
use super::older_profiles::derive_replica_coverage;
use super::readiness::Readiness;
use super::response::{QueryError, Value};
use super::safeguards::max_age;

/// The earliest time of a response that counts as a real date, in seconds since 1970. Servers that only imitate the API of
/// Prometheus write times such as 0.
const FIRST_DATE: f64 = 1e9;

pub(super) type QueryResult = Result<Value, QueryError>;

/// The responses to [`Queries`](super::queries::Queries). A response is None if the profile does not have its query.
pub(super) struct Responses {
    /// When the queries were sent, in seconds since the Unix epoch.
    pub(super) asked: f64,
    pub(super) value: QueryResult,
    pub(super) arrival: Option<QueryResult>,
    pub(super) in_flight: Option<QueryResult>,
    pub(super) freshness: Option<QueryResult>,
    pub(super) coverage: Option<QueryResult>,
    /// The number of pods that are in the value.
    pub(super) pods: Option<QueryResult>,
}

impl Responses {
    /// Computes the value of the metric, with the first problem that keeps it from removing replicas.
    pub(super) fn interpret(
        &self,
        profile: &MetricProfile,
        metric: Metric<'_>,
    ) -> Result<MetricValue, QueryError> {
        let load = self.read_load(profile, metric)?;
        let staleness = self.check_freshness(profile, metric);
        let coverage = self.read_coverage(profile);

        // Any problem keeps the value from removing replicas. A stale value usually may not add any either.
        let is_usable =
            staleness.is_none() || profile.spec.stale_may_scale_up || load.wakes_workload;
        let problem = staleness
            .or_else(|| coverage.as_ref().err().cloned())
            .or_else(|| self.values().find_map(|value| value.warning.clone()))
            .or(load.problem)
            .or_else(|| check_in_flight(profile, metric));
        let sample = if is_usable {
            Ok(Reading {
                load: load.counted,
                may_decrease: problem.is_none(),
            })
        } else {
            Err(MetricFailure::Stale)
        };
        Ok(MetricValue {
            measured: Some(load.measured),
            note: load.note,
            age: self.age(),
            coverage: coverage.ok(),
            ..MetricValue::new(sample, problem)
        })
    }

    /// Computes the load of all replicas, as the kind of the profile requires.
    fn read_load(&self, profile: &MetricProfile, metric: Metric<'_>) -> Result<Load, QueryError> {
        match profile.spec.kind {
            MetricKind::Total => Ok(Load::exact(self.read_number(profile)?)),
            MetricKind::PerReplicaAverage => total_of_average(self.read_number(profile)?, metric),
            MetricKind::Backlog => {
                let backlog = Backlog::read(self, profile, metric)?;
                Ok(Load {
                    measured: backlog.load,
                    counted: backlog.keep_busy(backlog.load, metric),
                    wakes_workload: backlog.wakes(metric),
                    problem: backlog.problem,
                    note: None,
                })
            },
        }
    }

    /// The number in the answer to the main query.
    fn read_number(&self, profile: &MetricProfile) -> Result<f64, QueryError> {
        let empty_is_zero = profile.spec.empty_means == EmptyMeaning::Zero;
        match &self.value {
            Ok(value) => load_of(Measurement::Total(value.number)),
            Err(error) if error.failure == MetricFailure::Empty && empty_is_zero => Ok(0.0),
            Err(error) => Err(self.explain_failure(error, profile)),
        }
    }

    /// Adds a hint to an empty answer. If the metric has samples and its rate has none, the range is probably too short.
    fn explain_failure(&self, error: &QueryError, profile: &MetricProfile) -> QueryError {
        let range = shortest_safe_window(&profile.spec).as_secs();
        if error.failure != MetricFailure::Empty || self.age().is_none() || range == 0 {
            return error.clone();
        }
        let message = format!(
            "{error}, although the metric has samples. rate() needs two scrapes within its range of {range} s: if this \
             lasts, make the range at least four scrape intervals, because samples can arrive late"
        );
        QueryError::new(error.failure, message)
    }

    pub(super) fn has_empty_answer(&self) -> bool {
        self.results()
            .filter_map(|result| result.as_ref().err())
            .any(|error| error.failure == MetricFailure::Empty)
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.results().flatten()
    }

    fn results(&self) -> impl Iterator<Item = &QueryResult> {
        let optional = [
            &self.arrival,
            &self.in_flight,
            &self.freshness,
            &self.coverage,
            &self.pods,
        ];
        std::iter::once(&self.value).chain(optional.into_iter().flatten())
    }

    /// The seconds since the last scrape, by the clock of the server.
    fn age(&self) -> Option<f64> {
        let time = self.freshness.as_ref()?.as_ref().ok()?;
        Some(time.evaluated - time.number).filter(|age| age.is_finite())
    }

    /// Returns why the value counts as stale, or None if it is fresh.
    fn check_freshness(&self, profile: &MetricProfile, metric: Metric<'_>) -> Option<String> {
        let seconds = max_age(profile, metric);
        let limit = f64::from(seconds);
        let freshness = profile.spec.freshness.as_ref();
        let hint = if freshness.is_some_and(|freshness| freshness.max_age_seconds > seconds) {
            ", which is the maxAgeSeconds of the AutoScaler's metric"
        } else {
            ""
        };
        let is_old = |date: f64| date >= FIRST_DATE && self.asked - date > limit;
        if self.values().any(|value| is_old(value.evaluated)) {
            return Some(format!(
                "the response is dated more than {limit} s ago: it comes from a cache, or a clock is wrong"
            ));
        }
        let Some(freshness_answer) = &self.freshness else {
            // Without the query, nothing more can be checked.
            return None;
        };
        if let Err(error) = freshness_answer {
            return Some(format!("the time of the last scrape is unknown: {error}"));
        }
        match self.age() {
            Some(age) if age > limit => Some(format!("the last scrape is older than {limit} s{hint}")),
            // A time that is slightly in the future comes from clocks that differ.
            Some(age) if age >= -limit => None,
            Some(_) | None => Some(
                "the freshness query has no time in the past: it must return seconds since 1970, as timestamp() does".to_owned(),
            ),
        }
    }

    /// Reads the answers to the coverage queries. An error says why the coverage is unknown. The module `coverage` judges them
    /// later, because that needs the earlier polls.
    fn read_coverage(&self, profile: &MetricProfile) -> Result<Coverage, String> {
        let spec = &profile.spec;
        let pods = self.read_pods(profile)?;
        let scrapes = match (&spec.coverage, &self.coverage) {
            (Some(coverage), Some(result)) => Some(read_covered(result, coverage.minimum)?),
            (None, _) | (_, None) => None,
        };
        Ok(Coverage {
            kind: spec.kind,
            scrapes,
            pods,
            is_derived: spec.replica_coverage.is_none(),
        })
    }

    /// Reads how many pods are in the value. None if they were not counted.
    fn read_pods(&self, profile: &MetricProfile) -> Result<Option<Covered>, String> {
        let Some(result) = &self.pods else {
            return Ok(None);
        };
        if let Some(written) = &profile.spec.replica_coverage {
            return read_pod_count(result, written.minimum).map(Some);
        }
        let Some(derived) = derive_replica_coverage(&profile.spec) else {
            return Ok(None);
        };
        // The user has not asked for this query, so its failure is no problem.
        Ok(read_pod_count(result, derived.minimum).ok())
    }
}

/// Reads the answer to a coverage query. An error says why it cannot be used.
fn read_covered(result: &QueryResult, minimum: f64) -> Result<Covered, String> {
    let found = match result {
        Ok(value) => value.number,
        Err(error) => return Err(format!("the coverage is unknown: {error}")),
    };
    if !found.is_finite() || found < 0.0 {
        return Err(format!("the coverage is {found}"));
    }
    Ok(Covered { found, minimum })
}

/// Like [`read_covered`], but an empty answer means 0, because the `count()` of no series is empty.
fn read_pod_count(result: &QueryResult, minimum: f64) -> Result<Covered, String> {
    if let Err(error) = result
        && error.failure == MetricFailure::Empty
    {
        return Ok(Covered {
            found: 0.0,
            minimum,
        });
    }
    read_covered(result, minimum)
}

/// The load of a measurement. It is an error if the number is negative or not finite.
pub(super) fn load_of(measurement: Measurement) -> Result<f64, QueryError> {
    match measurement.reading() {
        Ok(reading) => Ok(reading.load),
        Err(failure) => Err(QueryError::new(failure, failure.to_string())),
    }
}

/// The load of all replicas together.
struct Load {
    /// The load that certainly exists.
    measured: f64,
    /// The load that the decision is made for. It is higher if replicas must be kept.
    counted: f64,
    /// Whether work waits for a workload without replicas. The load then counts even if it is stale.
    wakes_workload: bool,
    /// Why it must not remove replicas.
    problem: Option<String>,
    /// What the user should know about it.
    note: Option<String>,
}

impl Load {
    const fn exact(load: f64) -> Self {
        Self {
            measured: load,
            counted: load,
            wakes_workload: false,
            problem: None,
            note: None,
        }
    }
}

/// Computes the load of all replicas from their average.
///
/// It is unknown whether the average includes replicas that are not ready, or the additional ones of a rollout. So the true load
/// lies between the average times the ready replicas and the average times the wanted ones. Within that range, this takes the
/// load that is closest to what the wanted replicas can serve, so that the doubt neither adds nor removes replicas.
fn total_of_average(average: f64, metric: Metric<'_>) -> Result<Load, QueryError> {
    let wanted = metric.subject.target.replicas;
    let total = |replicas| load_of(Measurement::PerReplicaAverage { average, replicas });
    let (ready, note) = match metric.subject.readiness {
        Readiness::Reported(ready) => (ready, None),
        Readiness::NoneReady { replicas } => {
            return Ok(Load {
                problem: Some("no replica is ready".to_owned()),
                ..Load::exact(total(replicas)?)
            });
        },
        Readiness::Assumed { replicas, start_up } => {
            let note = format!(
                "the operator sees no status.readyReplicas in the workload, so only the {replicas} of {wanted} replicas that have \
                 existed for {} s count as ready",
                start_up.as_secs()
            );
            (replicas, Some(note))
        },
    };
    let lowest = total(ready.min(wanted))?;
    let highest = total(ready.max(wanted))?;
    let counted = metric.policy.capacity(wanted).min(highest).max(lowest);
    // An assumption about the ready replicas is worth a note only if it keeps replicas from being added.
    let keeps_from_adding = counted < highest;
    Ok(Load {
        measured: lowest,
        counted,
        wakes_workload: false,
        problem: None,
        note: if keeps_from_adding { note } else { None },
    })
}
