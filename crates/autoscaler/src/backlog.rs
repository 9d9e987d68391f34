//! Turns the responses for a MetricProfile of the kind Backlog, which describes a work queue, into a *load*: the number of items
//! per second that all replicas together must finish.
//!
//! The profile has up to three queries: for the items that wait, for those that arrive per second, and for those that are
//! *in flight*, which means that a worker is busy with them.

use crawl_api::autoscale::metric_profile::{EmptyMeaning, MetricProfile};
use jiff::SignedDuration;
use kube::ResourceExt;
use scaling::{Measurement, MetricFailure};

use super::metrics::Metric;
use super::profile::{QueryResult, Responses, load_of};
use super::response::QueryError;

/// The work in a queue, and the work that the replicas have taken from it.
pub(super) struct Backlog {
    /// The items per second that the replicas must finish to clear the queue in time.
    pub(super) load: f64,
    /// Why the real load may be higher.
    pub(super) problem: Option<String>,
    /// The number of items that workers are busy with.
    in_flight: f64,
}

impl Backlog {
    /// Computes the load of a queue. Fails if the length of the queue is unknown, or if a query has failed.
    pub(super) fn read(
        responses: &Responses,
        profile: &MetricProfile,
        metric: Metric<'_>,
    ) -> Result<Self, QueryError> {
        let spec = &profile.spec;
        let waiting = read_part(&responses.value, spec.empty_means)?;
        let arrival = read_optional_part(responses.arrival.as_ref(), spec.empty_means)?;
        let mut in_flight = read_optional_part(responses.in_flight.as_ref(), spec.empty_means)?;
        // Workers often report their own items, so nobody reports any while there are no workers.
        if in_flight.is_none() && metric.subject.target.replicas == 0 {
            in_flight = Some(0.0);
        }

        let problem = if arrival.is_none() {
            Some("the answer to arrivalQuery has no value".to_owned())
        } else if in_flight.is_none() {
            Some("the answer to inFlightQuery has no value".to_owned())
        } else {
            None
        };
        let in_flight = in_flight.unwrap_or_default();
        let clear_seconds = spec.clear_seconds.unwrap_or(1).max(1);
        let load = load_of(Measurement::Backlog {
            arrival_rate: arrival.unwrap_or_default(),
            unfinished: waiting + in_flight,
            clear_within: SignedDuration::from_secs(clear_seconds.into()),
        })?;
        Ok(Self {
            load,
            problem,
            in_flight,
        })
    }

    /// Raises a load to one that keeps the busy replicas.
    ///
    /// This never adds replicas, because the items in progress already have theirs. Otherwise workers that take more items than
    /// `inFlightPerReplica` says would multiply with every poll.
    pub(super) fn keep_busy(&self, load: f64, metric: Metric<'_>) -> f64 {
        let per_replica = f64::from(metric.spec.in_flight_per_replica.unwrap_or(1).max(1));
        let replicas = f64::from(metric.subject.target.replicas);
        let busy = (self.in_flight / per_replica).ceil().min(replicas);
        #[expect(
            clippy::as_conversions,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a whole number between 0 and the replicas"
        )]
        load.max(metric.policy.capacity(busy as u32))
    }

    /// Whether work waits for a workload that was scaled to zero. Even a stale value counts then, because `freshness` may ask for
    /// a metric of the workers, which would never come back.
    pub(super) fn wakes(&self, metric: Metric<'_>) -> bool {
        let subject = metric.subject;
        self.load > 0.0 && subject.target.replicas == 0 && subject.scaler.spec.min_replicas == 0
    }
}

/// The number in the answer to one of the three queries. An empty answer is an error, unless the profile says that it means 0.
fn read_part(result: &QueryResult, empty_means: EmptyMeaning) -> Result<f64, QueryError> {
    let empty_is_zero = empty_means == EmptyMeaning::Zero;
    match result {
        // Each part is checked by itself, because a negative one could hide in the sum.
        Ok(value) => load_of(Measurement::Total(value.number)),
        Err(error) if error.failure == MetricFailure::Empty && empty_is_zero => Ok(0.0),
        Err(error) => Err(error.clone()),
    }
}

/// Like [`read_part`], for a query without which there is still a load. Returns None in place of the error for an empty answer,
/// and 0 if the profile does not have the query.
fn read_optional_part(
    result: Option<&QueryResult>,
    empty_means: EmptyMeaning,
) -> Result<Option<f64>, QueryError> {
    let Some(result) = result else {
        return Ok(Some(0.0));
    };
    match read_part(result, empty_means) {
        Ok(number) => Ok(Some(number)),
        Err(error) if error.failure == MetricFailure::Empty => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns why the busy replicas cannot be kept although the metric asks for it.
pub(super) fn check_in_flight(profile: &MetricProfile, metric: Metric<'_>) -> Option<String> {
    let is_ignored =
        metric.spec.in_flight_per_replica.is_some() && profile.spec.in_flight_query.is_none();
    is_ignored.then(|| {
        format!(
            "the MetricProfile {} does not count the items in progress: add its inFlightQuery, or remove inFlightPerReplica",
            profile.name_any()
        )
    })
}

#[cfg(test)]
#[path = "backlog_tests.rs"]
mod tests;
