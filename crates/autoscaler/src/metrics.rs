//! Reads the metrics of an AutoScaler: the Prometheus queries of MetricProfiles, and the demand for leases.
//!
//! Each metric gives a *load*, which is the work of all replicas together. A *poll* reads all of them once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use controller_kit::unreadable::UnreadableObjects;
use crawl_api::autoscale::auto_scaler::{AutoScaler, MetricType, ScalingMetric};
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::lease_demand::{LeaseDemand, LeaseDemandStatus};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Namespace;
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, Client, ResourceExt};
use runtime_kit::Clock;
use scaling::{Measurement, MetricFailure, MetricPolicy, Policy, Reading, Sample};
use tokio::time::timeout;

use super::coverage::Coverage;
use super::demand::Demand;
use super::instrumentation::Metrics;
use super::profile::Responses;
use super::prometheus::Prometheus;
use super::queries::Queries;
use super::query_budgets::QueryBudgets;
use super::readiness::Readiness;
use super::response::QueryError;
use super::safeguards::{Checks, checked_range, max_age};
use super::target::Target;

/// The time limit for the demand of a pool.
const LEASE_DEMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of a metric, and what is wrong with it.
///
/// [`MetricReader`] builds it from one poll. `coverage` and then `recovery` compare it with earlier polls, and may change its
/// `sample`, `problem` and `note`. The other fields stay as they were read.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MetricValue {
    /// The load that the decision is made for, or why there is none.
    pub(super) sample: Sample,
    /// The load that a MetricProfile has measured. The load in `sample` can be higher, in order to keep replicas.
    pub(super) measured: Option<f64>,
    /// Why there is no value, or why it must not remove replicas.
    pub(super) problem: Option<String>,
    /// What the user should know about a value that has no problem.
    pub(super) note: Option<String>,
    /// Whether a query had an empty answer, as after a restart that lost all data.
    pub(super) has_empty_answer: bool,
    /// What the coverage queries of its profile have found.
    pub(super) coverage: Option<Coverage>,
    /// How old the data are, in seconds, if the profile has `freshness`.
    pub(super) age: Option<f64>,
    /// Whether its MetricProfile notices wrong values. None without a profile, and for an advisory metric.
    pub(super) checks: Option<Checks>,
    /// How far back its queries read, if its profile can tell that data are missing. Otherwise it is zero.
    pub(super) range: Duration,
    /// How old its data may be. Zero without a profile.
    pub(super) max_age: Duration,
    /// What the value of a metric of the type LeaseDemand was computed from.
    pub(super) demand: Option<Demand>,
}

impl MetricValue {
    pub(super) const fn new(sample: Sample, problem: Option<String>) -> Self {
        Self {
            sample,
            measured: None,
            problem,
            note: None,
            has_empty_answer: false,
            coverage: None,
            age: None,
            checks: None,
            range: Duration::ZERO,
            max_age: Duration::ZERO,
            demand: None,
        }
    }

    /// The value of a metric of the type Prometheus. `responses` is an error if the queries could not be sent.
    pub(super) fn of_profile(
        profile: &MetricProfile,
        metric: Metric<'_>,
        responses: Result<Responses, QueryError>,
    ) -> Self {
        let has_empty_answer = responses.as_ref().is_ok_and(Responses::has_empty_answer);
        let value = responses.and_then(|responses| responses.interpret(profile, metric));
        Self {
            has_empty_answer,
            checks: Checks::of(profile, metric),
            range: checked_range(profile),
            max_age: Duration::from_secs(max_age(profile, metric).into()),
            ..value.unwrap_or_else(Self::from)
        }
    }

    /// The sample that a forecast learns from. A load that was raised to keep replicas grows with them, so a forecast would take it
    /// for a trend, and keep adding replicas while none of the new ones is ready.
    pub(super) fn measured_sample(&self) -> Sample {
        self.sample.map(|reading| Reading {
            load: reading.load.min(self.measured.unwrap_or(reading.load)),
            ..reading
        })
    }

    /// Keeps the value from removing replicas.
    pub(super) fn mark_incomplete(&mut self, problem: String) {
        if let Ok(reading) = &mut self.sample {
            reading.may_decrease = false;
        }
        self.problem = Some(problem);
    }
}

impl From<QueryError> for MetricValue {
    fn from(error: QueryError) -> Self {
        Self::new(Err(error.failure), Some(error.message))
    }
}

/// An AutoScaler whose metrics are read, together with its policy and its workload.
pub(super) struct Subject<'a> {
    pub(super) scaler: &'a AutoScaler,
    pub(super) policy: &'a Policy,
    pub(super) target: &'a Target,
    pub(super) readiness: Readiness,
}

impl Subject<'_> {
    /// The metrics, in the order of the spec.
    pub(super) fn metrics(&self) -> impl Iterator<Item = Metric<'_>> {
        self.scaler
            .spec
            .metrics
            .iter()
            .zip(&self.policy.metrics)
            .map(|(spec, policy)| Metric {
                subject: self,
                spec,
                policy,
            })
    }
}

/// One metric of a [`Subject`].
#[derive(Clone, Copy)]
pub(super) struct Metric<'a> {
    pub(super) subject: &'a Subject<'a>,
    pub(super) spec: &'a ScalingMetric,
    pub(super) policy: &'a MetricPolicy,
}

/// Reads metrics from the Prometheus servers and from the lease API. All AutoScalers share one.
pub(super) struct MetricReader {
    pub(super) client: Client,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) profiles: Store<MetricProfile>,
    pub(super) unreadable_profiles: UnreadableObjects<MetricProfile>,
    pub(super) namespaces: Store<PartialObjectMeta<Namespace>>,
    /// The Prometheus servers, by the name that a MetricProfile has in `source`.
    pub(super) sources: BTreeMap<String, Prometheus>,
    pub(super) budgets: QueryBudgets,
    /// The operator's own metrics, which record how long queries take.
    pub(super) metrics: Metrics,
}

impl MetricReader {
    /// Reads all metrics at once, in the order of the spec. Between two polls, `polled` has the values of the last one, and only
    /// the demand for leases is read again.
    pub(super) async fn read(
        &self,
        subject: &Subject<'_>,
        polled: Option<&[MetricValue]>,
    ) -> Vec<MetricValue> {
        let read = async |index: usize, metric: Metric<'_>| {
            let last_polled = polled.and_then(|polled| polled.get(index));
            let value = match (metric.spec.type_, last_polled) {
                (MetricType::Prometheus, Some(polled)) => return polled.clone(),
                (MetricType::Prometheus, None) => self.read_profile(metric).await,
                (MetricType::LeaseDemand, _) => self.read_demand(metric).await,
            };
            value.unwrap_or_else(MetricValue::from)
        };
        let mut values = Vec::new();
        for (index, metric) in subject.metrics().enumerate() {
            values.push(read(index, metric));
        }
        join_all(values).await
    }

    async fn read_profile(&self, metric: Metric<'_>) -> Result<MetricValue, QueryError> {
        let profile = self.find_profile(metric.subject.scaler, metric.spec)?;
        let responses = self.query_profile(&profile, metric).await;
        Ok(MetricValue::of_profile(&profile, metric, responses))
    }

    /// Sends all queries of a profile at once.
    async fn query_profile(
        &self,
        profile: &MetricProfile,
        metric: Metric<'_>,
    ) -> Result<Responses, QueryError> {
        let scaler = metric.subject.scaler;
        let spec = &profile.spec;
        let Some(source) = self.sources.get(&spec.source) else {
            return Err(QueryError::unavailable(format!(
                "the operator has no metric source {}: add it to the file of --metric-sources",
                spec.source
            )));
        };
        let queries = Queries::build(profile, scaler)?;
        let namespace = scaler.namespace().unwrap_or_default();
        self.budgets
            .take(profile, namespace, queries.len(), self.clock.elapsed())?;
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
            pods,
        } = &queries;
        let asked = self.clock.now().as_duration().as_secs_f64();
        let (value, arrival, in_flight, freshness, coverage, pods) = tokio::join!(
            run(value),
            optional(arrival),
            optional(in_flight),
            optional(freshness),
            optional(coverage),
            optional(pods),
        );
        Ok(Responses {
            asked,
            value,
            arrival,
            in_flight,
            freshness,
            coverage,
            pods,
        })
    }

    /// Finds the profile of a metric, if the namespace may use it.
    pub(super) fn find_profile(
        &self,
        scaler: &AutoScaler,
        metric: &ScalingMetric,
    ) -> Result<Arc<MetricProfile>, QueryError> {
        let name = metric.metric_profile_ref.as_deref().unwrap_or_default();
        let profile = self.profiles.get(&ObjectRef::new(name));
        if let Some(unreadable) = self.unreadable_profiles.get(&ObjectRef::new(name)) {
            return Err(QueryError::unavailable(unreadable.to_string()));
        }
        let profile = profile.ok_or_else(|| {
            QueryError::unavailable(format!(
                "there is no MetricProfile {name}: create it, or correct metricProfileRef"
            ))
        })?;
        let namespace = scaler.namespace().unwrap_or_default();
        let labels = self
            .namespaces
            .get(&ObjectRef::new(&namespace))
            .map(|namespace| namespace.labels().clone());
        let allowed = match &profile.spec.allowed_namespaces {
            Some(allowed) => allowed
                .contains(&namespace, &labels.unwrap_or_default())
                .map_err(|error| {
                    QueryError::unavailable(format!(
                        "allowedNamespaces of the MetricProfile {name}: {error}"
                    ))
                })?,
            None => false,
        };
        if allowed {
            Ok(profile)
        } else {
            Err(QueryError::unavailable(format!(
                "the MetricProfile {name} does not allow the namespace {namespace}: an administrator can add it to \
                 allowedNamespaces"
            )))
        }
    }

    async fn read_demand(&self, metric: Metric<'_>) -> Result<MetricValue, QueryError> {
        let pool = metric.spec.pool_ref.as_ref().map_or("", |pool| &pool.name);
        let namespace = metric.subject.scaler.namespace().unwrap_or_default();
        let demands: Api<LeaseDemand> = Api::namespaced(self.client.clone(), &namespace);
        let demand = Demand::new(fetch_demand(&demands, pool).await?, metric);
        let sample = Measurement::Total(demand.load()).reading();
        Ok(MetricValue {
            demand: Some(demand),
            ..MetricValue::new(sample, None)
        })
    }
}

/// Reads the demand of a pool. An answer that lacks numbers is a failure, because zero would shrink the pool.
async fn fetch_demand(
    demands: &Api<LeaseDemand>,
    pool: &str,
) -> Result<LeaseDemandStatus, QueryError> {
    match timeout(LEASE_DEMAND_TIMEOUT, demands.get(pool)).await {
        Ok(Ok(demand)) => demand.status.ok_or_else(|| {
            QueryError::unavailable(format!("the LeaseDemand {pool} has no status"))
        }),
        Ok(Err(error)) => Err(QueryError::unavailable(
            runtime_kit::chain(&error).to_string(),
        )),
        Err(_) => {
            let message = "the lease API did not answer in time";
            Err(QueryError::new(MetricFailure::TimedOut, message))
        },
    }
}

#[cfg(test)]
#[path = "metrics_tests.rs"]
mod tests;
