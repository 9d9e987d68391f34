//! The queries of a MetricProfile, and what their responses mean for the replicas. Pure.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use crawl_api::autoscale::metric_profile::{EmptyMeaning, MetricKind, MetricProfile};
use kube::ResourceExt;
use scaling::{Measurement, MetricFailure, Reading};

use super::backlog::{Backlog, check_in_flight};
use super::metrics::{Metric, MetricValue};
use super::query_range;
use super::response::{QueryError, Value};

/// September 2001. A smaller time of a response is no date: servers that only imitate the API write such times as 0.
const FIRST_DATE: f64 = 1e9;

/// The queries of a profile for one workload.
pub(super) struct Queries {
    pub(super) value: String,
    pub(super) arrival: Option<String>,
    pub(super) in_flight: Option<String>,
    pub(super) freshness: Option<String>,
    pub(super) coverage: Option<String>,
}

impl Queries {
    /// Fails if a query reads further back than the profile allows.
    pub(super) fn build(profile: &MetricProfile, scaler: &AutoScaler) -> Result<Self, QueryError> {
        let namespace = scaler.namespace().unwrap_or_default();
        let name = &scaler.spec.target_ref.name;
        let fill = |query: &String| {
            query
                .replace("{{namespace}}", &escape(&namespace))
                .replace("{{name}}", &escape(name))
        };
        let spec = &profile.spec;
        let queries = Self {
            value: fill(&spec.query),
            arrival: spec.arrival_query.as_ref().map(fill),
            in_flight: spec.in_flight_query.as_ref().map(fill),
            freshness: spec
                .freshness
                .as_ref()
                .map(|freshness| fill(&freshness.query)),
            coverage: spec.coverage.as_ref().map(|coverage| fill(&coverage.query)),
        };
        if let Some(limit) = spec.max_range_seconds {
            for query in queries.all() {
                query_range::check(query, limit).map_err(|problem| {
                    let message = format!(
                        "a query of the MetricProfile {} {problem}",
                        profile.name_any()
                    );
                    QueryError::new(MetricFailure::Unavailable, message)
                })?;
            }
        }
        Ok(queries)
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        let optional = [
            &self.arrival,
            &self.in_flight,
            &self.freshness,
            &self.coverage,
        ];
        std::iter::once(&self.value).chain(optional.into_iter().flatten())
    }

    pub(super) fn len(&self) -> u32 {
        self.all().map(|_| 1).sum()
    }
}

/// Escapes a value for a label in double quotes.
fn escape(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', r#"\""#)
        .replace('\n', r"\n")
}

/// A kind of wrong value that a profile cannot notice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MissingCheck {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

pub(super) fn find_missing_check(profile: &MetricProfile) -> Option<MissingCheck> {
    let spec = &profile.spec;
    let has_coverage = spec
        .coverage
        .as_ref()
        .is_some_and(|coverage| coverage.minimum > 0.0);
    let (reason, problem) = match (spec.freshness.is_some(), has_coverage) {
        (true, true) => return None,
        (false, false) => (
            c::REASON_NO_FRESHNESS_QUERY,
            "cannot notice stale data or failed scrapes, so these can remove replicas whatever maxAgeSeconds says: add freshness and coverage",
        ),
        (false, true) => (
            c::REASON_NO_FRESHNESS_QUERY,
            "cannot notice stale data, so these can remove replicas whatever maxAgeSeconds says: add freshness",
        ),
        (true, false) => (
            c::REASON_NO_COVERAGE_QUERY,
            "cannot notice failed scrapes, so these can remove replicas: add coverage, with a minimum above 0",
        ),
    };
    let message = format!("the MetricProfile {} {problem}", profile.name_any());
    Some(MissingCheck { reason, message })
}

/// How far back the queries of the load read. Zero for a profile that cannot tell when data are missing.
pub(super) fn checked_range(profile: &MetricProfile) -> Duration {
    let spec = &profile.spec;
    if spec.freshness.is_none() && spec.coverage.is_none() {
        return Duration::ZERO;
    }
    let queries = [&spec.query]
        .into_iter()
        .chain(&spec.arrival_query)
        .chain(&spec.in_flight_query);
    let seconds = queries.filter_map(|query| query_range::seconds_read(query));
    Duration::try_from_secs_f64(seconds.fold(0.0, f64::max)).unwrap_or(Duration::MAX)
}

pub(super) type QueryResult = Result<Value, QueryError>;

/// The responses to [`Queries`].
pub(super) struct Responses {
    /// When the queries were sent, in seconds since the Unix epoch.
    pub(super) asked: f64,
    pub(super) value: QueryResult,
    pub(super) arrival: Option<QueryResult>,
    pub(super) in_flight: Option<QueryResult>,
    pub(super) freshness: Option<QueryResult>,
    pub(super) coverage: Option<QueryResult>,
}

impl Responses {
    pub(super) fn interpret(
        &self,
        profile: &MetricProfile,
        metric: Metric<'_>,
    ) -> Result<MetricValue, QueryError> {
        let empty_is_zero = profile.spec.empty_means == EmptyMeaning::Zero;
        let number = || match &self.value {
            Ok(value) => load_of(Measurement::Total(value.number)),
            Err(error) if error.failure == MetricFailure::Empty && empty_is_zero => Ok(0.0),
            Err(error) => Err(error.clone()),
        };
        let mut wakes = false;
        let (load, unready) = match profile.spec.kind {
            MetricKind::Total => (number()?, None),
            MetricKind::PerReplicaAverage => total_of_average(number()?, metric)?,
            MetricKind::Backlog => {
                let backlog = Backlog::read(self, profile, metric)?;
                wakes = backlog.wakes(metric);
                (backlog.keep_busy(backlog.load, metric), backlog.problem)
            },
        };
        let unready = unready.or_else(|| check_in_flight(profile, metric));
        let stale = self.check_freshness(profile, metric);
        let is_usable = stale.is_none() || profile.spec.stale_may_scale_up || wakes;
        let problem = stale
            .or_else(|| self.check_coverage(profile))
            .or_else(|| self.values().find_map(|value| value.warning.clone()))
            .or(unready);
        let reading = Reading {
            load,
            may_decrease: problem.is_none(),
        };
        Ok(MetricValue {
            age: self.age(),
            ..MetricValue::new(
                is_usable.then_some(reading).ok_or(MetricFailure::Stale),
                problem,
            )
        })
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        let optional = [
            &self.arrival,
            &self.in_flight,
            &self.freshness,
            &self.coverage,
        ];
        let results = std::iter::once(&self.value).chain(optional.into_iter().flatten());
        results.flatten()
    }

    /// Both times are from the clock of the server.
    fn age(&self) -> Option<f64> {
        let time = self.freshness.as_ref()?.as_ref().ok()?;
        Some(time.evaluated - time.number).filter(|age| age.is_finite())
    }

    /// Returns why the value counts as old.
    fn check_freshness(&self, profile: &MetricProfile, metric: Metric<'_>) -> Option<String> {
        let of_profile = profile
            .spec
            .freshness
            .as_ref()
            .map(|freshness| freshness.max_age_seconds);
        let limit = f64::from(
            of_profile
                .unwrap_or(u32::MAX)
                .min(metric.spec.max_age_seconds),
        );
        let mut dates = self.values().map(|value| value.evaluated);
        if dates.any(|date| date >= FIRST_DATE && self.asked - date > limit) {
            return Some(format!(
                "the response is dated more than {limit} s ago: it comes from a cache, or a clock is wrong"
            ));
        }
        match (self.freshness.as_ref()?, self.age()) {
            (Err(error), _) => Some(format!("the time of the last scrape is unknown: {error}")),
            (Ok(_), Some(age)) if age > limit => Some(format!("the last scrape is older than {limit} s")),
            (Ok(_), Some(age)) if age >= -limit => None,
            (Ok(_), _) => Some(
                "the freshness query has no time in the past: it must return seconds since 1970, as timestamp() does".to_owned(),
            ),
        }
    }

    /// Returns why the value may lack a part of the load.
    fn check_coverage(&self, profile: &MetricProfile) -> Option<String> {
        let minimum = profile.spec.coverage.as_ref()?.minimum;
        match self.coverage.as_ref()? {
            Ok(Value { number, .. }) if !number.is_finite() => {
                Some(format!("the coverage is {number}"))
            },
            Ok(Value { number, .. }) if *number >= minimum => None,
            Ok(_) => Some(format!("the coverage is below {minimum}: scrapes fail")),
            Err(error) => Some(format!("the coverage is unknown: {error}")),
        }
    }
}

pub(super) fn load_of(measurement: Measurement) -> Result<f64, QueryError> {
    match measurement.reading() {
        Ok(reading) => Ok(reading.load),
        Err(failure) => Err(QueryError::new(failure, failure.to_string())),
    }
}

/// The load of all replicas, and why it must not remove any.
///
/// It is unknown whether the average includes replicas that are not ready, or the additional ones of a rollout. So these neither
/// add replicas nor remove any: of the loads that are possible, the one counts that is closest to the present capacity.
fn total_of_average(average: f64, metric: Metric<'_>) -> Result<(f64, Option<String>), QueryError> {
    let target = metric.subject.target;
    let total = |replicas| load_of(Measurement::PerReplicaAverage { average, replicas });
    // Replicas that were added since have not become ready either. If they counted, each poll would add more.
    if let Some(replicas) = metric.subject.replicas_when_none_ready {
        return Ok((total(replicas)?, Some("no replica is ready".to_owned())));
    }
    let ready = target.ready.unwrap_or(target.replicas);
    let (fewest, most) = (ready.min(target.replicas), ready.max(target.replicas));
    let capacity = metric.policy.capacity(target.replicas);
    Ok((capacity.min(total(most)?).max(total(fewest)?), None))
}
