//! Reads the metrics of an AutoScaler: queries of MetricProfiles, and the demand for leases.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::{AutoScaler, MetricType, ScalingMetric};
use crawl_api::autoscale::metric_profile::{EmptyMeaning, MetricKind, MetricProfile};
use crawl_api::autoscale::quantity;
use crawl_api::lease_demand::{LeaseDemand, LeaseDemandStatus};
use futures::future::join_all;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Namespace;
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::Clock;
use scaling::{Failure, Measurement, Reading, Sample};
use tokio::time::timeout;

use super::instrumentation::Metrics;
use super::prometheus::{Prometheus, QueryError, Value};
use super::target::Target;
use crate::unreadable::UnreadableObjects;

/// The time limit for the demand of a pool.
const LEASE_DEMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of a metric, and what is wrong with it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MetricValue {
    pub(super) sample: Sample,
    /// Why there is no value, or why it must not remove replicas.
    pub(super) problem: Option<String>,
}

impl From<QueryError> for MetricValue {
    fn from(error: QueryError) -> Self {
        let QueryError { failure, message } = error;
        Self {
            sample: Err(failure),
            problem: Some(message),
        }
    }
}

pub(super) struct MetricReader {
    pub(super) client: Client,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) profiles: Store<MetricProfile>,
    pub(super) unreadable_profiles: UnreadableObjects<MetricProfile>,
    pub(super) namespaces: Store<PartialObjectMeta<Namespace>>,
    pub(super) sources: BTreeMap<String, Prometheus>,
    pub(super) budgets: QueryBudgets,
    pub(super) metrics: Metrics,
}

impl MetricReader {
    /// Reads all metrics at once, in the order of the spec.
    pub(super) async fn read(&self, scaler: &AutoScaler, target: &Target) -> Vec<MetricValue> {
        let metrics = scaler.spec.metrics.iter();
        let values = metrics.map(|metric| async move {
            let value = match metric.type_ {
                MetricType::Prometheus => self.query_profile(scaler, metric, target).await,
                MetricType::LeaseDemand => self.read_demand(scaler, metric).await,
            };
            value.unwrap_or_else(MetricValue::from)
        });
        let values = join_all(values).await;
        for value in &values {
            if value.sample.is_err() {
                self.metrics.count_failure(scaler);
            }
        }
        values
    }

    async fn query_profile(
        &self,
        scaler: &AutoScaler,
        metric: &ScalingMetric,
        target: &Target,
    ) -> Result<MetricValue, QueryError> {
        let profile = self.find_profile(scaler, metric)?;
        let spec = &profile.spec;
        let Some(source) = self.sources.get(&spec.source) else {
            return Err(unavailable(format!(
                "the operator has no metric source {}: add it to the file of --metric-sources",
                spec.source
            )));
        };
        let queries = Queries::build(&profile, scaler);
        let namespace = scaler.namespace().unwrap_or_default();
        self.budgets
            .take(&profile, namespace, queries.len(), self.clock.elapsed())?;
        let limit = Duration::from_secs(spec.timeout_seconds.into());
        let run = async |query: &String| {
            let started = self.clock.elapsed();
            let result = source.query(query, limit).await;
            let took = self.clock.elapsed().saturating_sub(started);
            self.metrics.observe_query(&spec.source, took);
            result
        };
        let optional = async |query: &Option<String>| match query {
            Some(query) => Some(run(query).await),
            None => None,
        };
        let Queries {
            value,
            arrival,
            in_flight,
            freshness,
            coverage,
        } = &queries;
        let (value, arrival, in_flight, freshness, coverage) = tokio::join!(
            run(value),
            optional(arrival),
            optional(in_flight),
            optional(freshness),
            optional(coverage),
        );
        let answers = Answers {
            value,
            arrival,
            in_flight,
            freshness,
            coverage,
        };
        answers.interpret(&profile, metric, target)
    }

    /// Finds the profile of a metric, if the namespace may use it.
    fn find_profile(
        &self,
        scaler: &AutoScaler,
        metric: &ScalingMetric,
    ) -> Result<Arc<MetricProfile>, QueryError> {
        let name = metric.metric_profile_ref.as_deref().unwrap_or_default();
        let profile = self.profiles.get(&ObjectRef::new(name));
        if let Some(unreadable) = self.unreadable_profiles.get(&ObjectRef::new(name)) {
            return Err(unavailable(unreadable.to_string()));
        }
        let profile = profile.ok_or_else(|| {
            unavailable(format!(
                "there is no MetricProfile {name}: create it, or correct metricProfileRef"
            ))
        })?;
        let namespace = scaler.namespace().unwrap_or_default();
        let labels = self.namespaces.get(&ObjectRef::new(&namespace));
        let labels = labels.map(|namespace| namespace.labels().clone());
        let allowed = match &profile.spec.allowed_namespaces {
            Some(allowed) => allowed
                .contains(&namespace, &labels.unwrap_or_default())
                .map_err(|error| {
                    unavailable(format!(
                        "allowedNamespaces of the MetricProfile {name}: {error}"
                    ))
                })?,
            None => false,
        };
        if allowed {
            Ok(profile)
        } else {
            Err(unavailable(format!(
                "the MetricProfile {name} does not allow the namespace {namespace}: an administrator can add it to \
                 allowedNamespaces"
            )))
        }
    }

    async fn read_demand(
        &self,
        scaler: &AutoScaler,
        metric: &ScalingMetric,
    ) -> Result<MetricValue, QueryError> {
        let pool = metric.pool_ref.as_ref().map_or("", |pool| &pool.name);
        let namespace = scaler.namespace().unwrap_or_default();
        let demands: Api<LeaseDemand> = Api::namespaced(self.client.clone(), &namespace);
        let demand = match timeout(LEASE_DEMAND_TIMEOUT, demands.get(pool)).await {
            Ok(Ok(demand)) => demand.status.unwrap_or_default(),
            Ok(Err(error)) => return Err(unavailable(runtime_kit::chain(&error).to_string())),
            Err(_) => {
                let message = "the lease API did not answer in time";
                return Err(QueryError::new(Failure::TimedOut, message));
            },
        };
        let load = compute_demand(&demand, metric);
        Ok(MetricValue {
            sample: Measurement::Total(load).reading(),
            problem: None,
        })
    }
}

/// The leases that replicas are needed for. A site that allows few leases for each exit needs more replicas than the
/// sum says, and with `countCooldown` so does a site for which proxies are in cooldown.
fn compute_demand(demand: &LeaseDemandStatus, metric: &ScalingMetric) -> f64 {
    let LeaseDemandStatus {
        active,
        waiting,
        denied,
        denied_in_cooldown,
        largest_target_wanted,
        largest_target_wanted_with_cooldown,
        proxies_wanted_with_cooldown,
        max_leases_per_target,
        ..
    } = *demand;
    let (in_cooldown, largest_target, proxies) = if metric.count_cooldown.unwrap_or_default() {
        (
            denied_in_cooldown,
            largest_target_wanted_with_cooldown,
            proxies_wanted_with_cooldown.unwrap_or(0),
        )
    } else {
        (0, largest_target_wanted, 0)
    };
    let wanted: f64 = [active, waiting, denied, in_cooldown]
        .map(f64::from)
        .iter()
        .sum();
    let exits = f64::from(largest_target) / f64::from(max_leases_per_target.max(1));
    let per_replica = quantity::parse(&metric.target_per_replica).unwrap_or_default();
    wanted.max(exits.max(f64::from(proxies)) * per_replica)
}

fn unavailable(message: String) -> QueryError {
    QueryError::new(Failure::Unavailable, message)
}

/// The queries of a profile for one workload.
struct Queries {
    value: String,
    arrival: Option<String>,
    in_flight: Option<String>,
    freshness: Option<String>,
    coverage: Option<String>,
}

impl Queries {
    fn build(profile: &MetricProfile, scaler: &AutoScaler) -> Self {
        let namespace = scaler.namespace().unwrap_or_default();
        let name = &scaler.spec.target_ref.name;
        let fill = |query: &String| {
            query
                .replace("{{namespace}}", &escape(&namespace))
                .replace("{{name}}", &escape(name))
        };
        let spec = &profile.spec;
        Self {
            value: fill(&spec.query),
            arrival: spec.arrival_query.as_ref().map(fill),
            in_flight: spec.in_flight_query.as_ref().map(fill),
            freshness: spec
                .freshness
                .as_ref()
                .map(|freshness| fill(&freshness.query)),
            coverage: spec.coverage.as_ref().map(|coverage| fill(&coverage.query)),
        }
    }

    fn len(&self) -> u32 {
        let optional = [
            &self.arrival,
            &self.in_flight,
            &self.freshness,
            &self.coverage,
        ];
        1 + optional.into_iter().flatten().map(|_| 1).sum::<u32>()
    }
}

/// Escapes a value for a label in double quotes.
fn escape(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', r#"\""#)
        .replace('\n', r"\n")
}

type QueryResult = Result<Value, QueryError>;

/// The answers to [`Queries`].
struct Answers {
    value: QueryResult,
    arrival: Option<QueryResult>,
    in_flight: Option<QueryResult>,
    freshness: Option<QueryResult>,
    coverage: Option<QueryResult>,
}

impl Answers {
    fn interpret(
        self,
        profile: &MetricProfile,
        metric: &ScalingMetric,
        target: &Target,
    ) -> Result<MetricValue, QueryError> {
        let empty_is_zero = profile.spec.empty_means == EmptyMeaning::Zero;
        let number = |result: QueryResult| match result {
            Ok(value) => Ok((value.number, value.has_warnings)),
            Err(error) if error.failure == Failure::Empty && empty_is_zero => Ok((0.0, false)),
            Err(error) => Err(error),
        };
        let optional = |result: Option<QueryResult>| result.map_or(Ok((0.0, false)), number);
        let (value, value_warns) = number(self.value)?;
        let (arrival_rate, arrival_warns) = optional(self.arrival)?;
        let (in_flight, in_flight_warns) = optional(self.in_flight)?;
        let measurement = match profile.spec.kind {
            MetricKind::Total => Measurement::Total(value),
            MetricKind::PerReplicaAverage => measure_average(value, metric, target),
            MetricKind::Backlog => Measurement::Backlog {
                arrival_rate,
                unfinished: value + in_flight,
                clear_within: SignedDuration::from_secs(
                    profile.spec.clear_seconds.unwrap_or(1).max(1).into(),
                ),
            },
        };
        let reading = measurement
            .reading()
            .map_err(|failure| QueryError::new(failure, failure.to_string()))?;

        let stale = check_freshness(self.freshness, profile, metric);
        if let Some(problem) = &stale
            && !profile.spec.stale_may_scale_up
        {
            return Err(QueryError::new(Failure::Stale, problem.clone()));
        }
        let has_warnings = value_warns || arrival_warns || in_flight_warns;
        let warning = has_warnings.then(|| "Prometheus warns that data may be missing".to_owned());
        let problem = stale
            .or_else(|| check_coverage(self.coverage, profile))
            .or(warning);
        Ok(MetricValue {
            sample: Ok(Reading {
                may_decrease: problem.is_none(),
                ..reading
            }),
            problem,
        })
    }
}

/// It is unknown whether the average includes replicas that are not ready. So they neither add replicas nor remove any.
fn measure_average(average: f64, metric: &ScalingMetric, target: &Target) -> Measurement {
    let ready = target.ready.unwrap_or(target.replicas);
    if ready == 0 || ready >= target.replicas || !average.is_finite() {
        return Measurement::PerReplicaAverage {
            average,
            replicas: ready,
        };
    }
    let target_value = quantity::parse(&metric.target_per_replica).unwrap_or(0.0);
    let all = f64::from(target.replicas) * average.min(target_value);
    Measurement::Total(all.max(f64::from(ready) * average))
}

/// Returns why the value counts as old.
fn check_freshness(
    answer: Option<QueryResult>,
    profile: &MetricProfile,
    metric: &ScalingMetric,
) -> Option<String> {
    let limit = profile
        .spec
        .freshness
        .as_ref()?
        .max_age_seconds
        .min(metric.max_age_seconds);
    match answer? {
        // Both times are from the clock of the server.
        Ok(Value {
            number, evaluated, ..
        }) if evaluated - number <= f64::from(limit) => None,
        Ok(_) => Some(format!("the last scrape is older than {limit} s")),
        Err(error) => Some(format!("the time of the last scrape is unknown: {error}")),
    }
}

/// Returns why the value may lack a part of the load.
fn check_coverage(answer: Option<QueryResult>, profile: &MetricProfile) -> Option<String> {
    let minimum = profile.spec.coverage.as_ref()?.minimum;
    match answer? {
        Ok(Value { number, .. }) if number >= minimum => None,
        Ok(_) => Some(format!("the coverage is below {minimum}: scrapes fail")),
        Err(error) => Some(format!("the coverage is unknown: {error}")),
    }
}

/// Counts the queries of each profile and namespace within a minute.
#[derive(Default)]
pub(super) struct QueryBudgets(Mutex<HashMap<(String, String), Budget>>);

struct Budget {
    minute: u64,
    queries: u32,
}

impl QueryBudgets {
    /// Counts queries, or refuses them if the profile allows no more in this minute.
    fn take(
        &self,
        profile: &MetricProfile,
        namespace: String,
        count: u32,
        elapsed: Duration,
    ) -> Result<(), QueryError> {
        let Some(maximum) = profile.spec.max_queries_per_minute else {
            return Ok(());
        };
        let minute = elapsed.as_secs() / 60;
        let mut budgets = self.0.lock();
        let budget = budgets
            .entry((profile.uid().unwrap_or_default(), namespace))
            .or_insert(Budget { minute, queries: 0 });
        if budget.minute != minute {
            *budget = Budget { minute, queries: 0 };
        }
        if budget.queries + count > maximum {
            let name = profile.name_any();
            return Err(unavailable(format!(
                "the MetricProfile {name} allows a namespace {maximum} queries per minute: raise maxQueriesPerMinute, or \
                 poll less often"
            )));
        }
        budget.queries += count;
        Ok(())
    }
}

#[cfg(test)]
#[path = "metrics_tests.rs"]
mod tests;
