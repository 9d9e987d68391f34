//! Writes the Lease object of a leader election, with this process as its holder, and limits the time of requests.
//!
//! No write can overwrite one that this process has not seen: `create` fails if the lease exists, and `write` fails if it has
//! changed since it was read.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};

use super::LeaderConfig;
use crate::clock::Clock;
use crate::error_text::chain;

/// The lease as this process has written it last.
#[derive(Debug)]
pub(super) struct WrittenLease {
    pub(super) lease: Lease,
    /// The monotonic time at which the write was sent. Deadlines count from it, because no other candidate can have seen
    /// the write earlier.
    pub(super) sent_at: Duration,
}

/// Reads and writes the Lease object on the API server.
pub(super) struct LeaseRecord {
    pub(super) api: Api<Lease>,
    pub(super) config: LeaderConfig,
    pub(super) clock: Arc<dyn Clock>,
}

impl std::fmt::Debug for LeaseRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaseRecord")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

/// Why a request with a time limit has failed.
pub(super) enum RequestFailure {
    NoResponse,
    Error(kube::Error),
}

impl RequestFailure {
    /// The text for the log.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::NoResponse => "no response".to_owned(),
            Self::Error(error) => chain(error).to_string(),
        }
    }
}

/// Why this process writes the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    Acquire,
    Renew,
}

impl LeaseRecord {
    /// Runs a request for at most `limit`.
    pub(super) async fn with_timeout<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, RequestFailure> {
        tokio::select! {
            response = call => response.map_err(RequestFailure::Error),
            () = self.clock.sleep(limit) => Err(RequestFailure::NoResponse),
        }
    }

    /// The time until the next attempt: the retry period, and up to half of it at random.
    pub(super) fn retry_wait(&self) -> Duration {
        self.config
            .retry_period
            .mul_f64(1.0 + 0.5 * rand::random::<f64>())
    }

    pub(super) async fn create(&self) -> Result<WrittenLease, kube::Error> {
        let sent_at = self.clock.elapsed();
        let metadata = ObjectMeta {
            name: Some(self.config.name.clone()),
            namespace: Some(self.config.namespace.clone()),
            ..ObjectMeta::default()
        };
        let spec = Some(self.build_spec(&LeaseSpec::default(), Claim::Acquire));
        let lease = Lease { metadata, spec };
        let lease = self.api.create(&PostParams::default(), &lease).await?;
        Ok(WrittenLease { lease, sent_at })
    }

    /// Replaces the lease, unless it has changed since it was read.
    pub(super) async fn write(
        &self,
        mut read: Lease,
        claim: Claim,
    ) -> Result<WrittenLease, kube::Error> {
        let sent_at = self.clock.elapsed();
        let previous = read.spec.take().unwrap_or_default();
        read.spec = Some(self.build_spec(&previous, claim));
        let params = PostParams::default();
        let lease = self.api.replace(&self.config.name, &params, &read).await?;
        Ok(WrittenLease { lease, sent_at })
    }

    /// The spec that names this process as the holder. Only acquiring sets the time of acquisition, and counts a transition.
    fn build_spec(&self, previous: &LeaseSpec, claim: Claim) -> LeaseSpec {
        let now = Some(MicroTime(self.clock.now()));
        let mut acquire_time = previous.acquire_time.clone();
        let mut transitions = previous.lease_transitions.unwrap_or(0);
        if claim == Claim::Acquire {
            acquire_time.clone_from(&now);
            transitions = transitions.saturating_add(1);
        }
        LeaseSpec {
            holder_identity: Some(self.config.identity.clone()),
            lease_duration_seconds: i32::try_from(self.config.lease_duration.as_secs()).ok(),
            acquire_time,
            lease_transitions: Some(transitions),
            renew_time: now,
            ..previous.clone()
        }
    }
}
