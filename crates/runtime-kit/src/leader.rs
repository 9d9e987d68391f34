//! Leader election with a `coordination.k8s.io` Lease.
//!
//! A binary calls [`Candidate::campaign`], starts its work when that returns, and runs
//! [`Leadership::hold`] as a task that stops after all others. If it loses the lease, the process ends,
//! because its running work cannot be stopped reliably.
//!
//! Clocks of different machines are never compared. The lease of another process has expired if
//! this process has seen it unchanged for its duration, measured with its own monotonic clock.
//! client-go does the same.
//!
//! A leader stops before another takes over: it gives up `renew_deadline` after it has *sent* its last successful write. A
//! candidate waits for the longer `lease_duration` after it has *seen* that write. Of two candidates that write at the same
//! time, the API server accepts only one. `record` has those writes, and this file decides when to send them.

mod record;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::LeaseSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio_util::sync::CancellationToken;

use self::record::{Claim, LeaseRecord, RequestFailure, WrittenLease};
use crate::clock::Clock;
use crate::error_class::{Classify, ErrorClass};
use crate::error_text::chain;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderConfig {
    pub namespace: String,
    pub name: String,
    /// Unique for each process, even for successive processes of one pod.
    pub identity: String,
    /// The time without a renewal of the lease after which others take over.
    pub lease_duration: Duration,
    /// The time without a renewal of the lease after which the leader stops. It is shorter than `lease_duration`.
    pub renew_deadline: Duration,
    /// The time between attempts. Up to half of it is added at random.
    pub retry_period: Duration,
}

impl LeaderConfig {
    /// The times are the defaults of client-go. The identity is `host` and a random suffix.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>, host: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            identity: format!("{host}_{:08x}", rand::random::<u32>()),
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
        }
    }
}

/// Why leadership was lost.
#[derive(Debug, thiserror::Error)]
pub enum Lost {
    #[error("leadership was taken over by {holder}")]
    TakenOver { holder: String },
    #[error("leadership could not be renewed within {} s", deadline.as_secs())]
    NotRenewed {
        deadline: Duration,
        /// The last error of a renewal, or `None` if there was no response at all.
        #[source]
        source: Option<kube::Error>,
    },
}

/// What a candidate does next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Create,
    /// Take the lease, because it is free, ours, or expired.
    Take,
    /// Wait, because another process holds the lease for at least this much longer.
    Wait(Duration),
}

/// Decides what to do about the lease that was `found`, which this process has seen unchanged for `unchanged_for`.
fn plan_step(
    found: Option<&LeaseSpec>,
    unchanged_for: Duration,
    identity: &str,
    default_duration: Duration,
) -> Step {
    let Some(spec) = found else {
        return Step::Create;
    };
    let holder = spec.holder_identity.as_deref().unwrap_or_default();
    if holder.is_empty() || holder == identity {
        return Step::Take;
    }
    let duration = spec
        .lease_duration_seconds
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map_or(default_duration, Duration::from_secs);
    match duration.checked_sub(unchanged_for) {
        Some(remaining) if !remaining.is_zero() => Step::Wait(remaining),
        _ => Step::Take,
    }
}

/// A process that wants to become the leader.
#[derive(Debug)]
pub struct Candidate {
    record: LeaseRecord,
}

/// This process is the leader.
#[derive(Debug)]
#[must_use = "leadership that is not held expires"]
pub struct Leadership {
    record: LeaseRecord,
    last_write: WrittenLease,
}

impl Candidate {
    /// The client must not retry requests, because attempts have their own schedule.
    pub fn new(client: Client, config: LeaderConfig, clock: Arc<dyn Clock>) -> Self {
        let api = Api::namespaced(client, &config.namespace);
        Self {
            record: LeaseRecord { api, config, clock },
        }
    }

    /// Waits until this process is the leader. Returns `None` after `shutdown`. Logs errors of the
    /// API server and tries again.
    pub async fn campaign(self, shutdown: &CancellationToken) -> Option<Leadership> {
        shutdown
            .run_until_cancelled(Box::pin(self.campaign_forever()))
            .await
    }

    async fn campaign_forever(self) -> Leadership {
        let Self { record } = self;
        let mut seen: Option<SeenSpec> = None;
        let mut log = CampaignLog::default();
        loop {
            let attempt = try_acquire(&record, &mut seen);
            let outcome = record
                .with_timeout(record.config.renew_deadline, attempt)
                .await;
            let wait = match outcome {
                Ok(Attempt::Acquired(written)) => {
                    tracing::info!(identity = record.config.identity, "leading");
                    return Leadership {
                        record,
                        last_write: *written,
                    };
                },
                Ok(Attempt::Busy(remaining)) => {
                    let holder = seen
                        .as_ref()
                        .and_then(|seen| seen.spec.holder_identity.clone());
                    log.standing_by(holder);
                    // The holder may release the lease before it expires, so it is read again after the usual wait at the latest.
                    remaining.min(record.retry_wait())
                },
                Err(failure) => {
                    log.failed(&failure);
                    record.retry_wait()
                },
            };
            record.clock.sleep(wait).await;
        }
    }
}

/// Logs the attempts of a candidate that did not make it the leader, without repeating itself at each attempt.
#[derive(Default)]
struct CampaignLog {
    /// The holder that was logged last.
    holder: Option<String>,
    /// Whether the previous attempt has failed.
    is_failing: bool,
}

impl CampaignLog {
    /// Logs who holds the lease, if that has changed.
    fn standing_by(&mut self, holder: Option<String>) {
        self.is_failing = false;
        if holder != self.holder {
            tracing::info!(holder = holder.as_deref(), "standing by");
            self.holder = holder;
        }
    }

    /// Logs a failure. Only the first of a series is a warning.
    fn failed(&mut self, failure: &RequestFailure) {
        let error = failure.describe();
        if self.is_failing {
            tracing::debug!(error, "still cannot campaign for leadership");
        } else {
            tracing::warn!(error, "cannot campaign for leadership, trying again");
        }
        self.is_failing = true;
    }
}

/// The spec of the lease as a candidate has read it last.
struct SeenSpec {
    spec: LeaseSpec,
    /// The monotonic time at which the candidate first read this spec.
    since: Duration,
}

/// Notes the spec that was read at `now`, which is `None` if there is no lease. Returns how long it has been unchanged.
fn note_spec(seen: &mut Option<SeenSpec>, spec: Option<&LeaseSpec>, now: Duration) -> Duration {
    if let Some(earlier) = seen.as_ref()
        && spec == Some(&earlier.spec)
    {
        return now.saturating_sub(earlier.since);
    }
    *seen = spec.cloned().map(|spec| SeenSpec { spec, since: now });
    Duration::ZERO
}

/// The result of one attempt to become the leader.
enum Attempt {
    Acquired(Box<WrittenLease>),
    /// Another process has the lease. Try again after this time at the latest.
    Busy(Duration),
}

/// Reads the lease, and takes it if that is allowed. Updates `seen` if the spec has changed.
async fn try_acquire(
    record: &LeaseRecord,
    seen: &mut Option<SeenSpec>,
) -> Result<Attempt, kube::Error> {
    let found = record.api.get_opt(&record.config.name).await?;
    let spec = found
        .as_ref()
        .map(|lease| lease.spec.clone().unwrap_or_default());
    let unchanged_for = note_spec(seen, spec.as_ref(), record.clock.elapsed());
    let identity = &record.config.identity;
    let step = plan_step(
        spec.as_ref(),
        unchanged_for,
        identity,
        record.config.lease_duration,
    );
    let written = match (step, found) {
        (Step::Wait(remaining), _) => return Ok(Attempt::Busy(remaining)),
        (Step::Take, Some(found)) => record.write(found, Claim::Acquire).await,
        (Step::Take | Step::Create, _) => record.create().await,
    };
    match written {
        Ok(written) => Ok(Attempt::Acquired(Box::new(written))),
        // Another candidate was faster. The next attempt reads its lease.
        Err(error)
            if matches!(
                error.class(),
                ErrorClass::Conflict | ErrorClass::AlreadyExists
            ) =>
        {
            Ok(Attempt::Busy(record.config.retry_period))
        },
        Err(error) => Err(error),
    }
}

impl Leadership {
    /// Renews the lease until `release`, then releases it, so that another replica becomes the
    /// leader immediately. Cancel `release` only after all work of the leader has stopped.
    ///
    /// # Errors
    /// Leadership was lost.
    pub async fn hold(mut self, release: CancellationToken) -> Result<(), Lost> {
        loop {
            // Counted from the last request, because a slow response uses up part of the deadline.
            let due = self.last_write.sent_at + self.record.config.retry_period;
            let remaining = due.saturating_sub(self.record.clock.elapsed());
            let pause = self.record.clock.sleep(remaining);
            let is_released = release.run_until_cancelled(pause).await.is_none();
            if is_released {
                Box::pin(self.release()).await;
                return Ok(());
            }
            Box::pin(self.renew()).await?;
        }
    }

    /// Repeats the renewal until it succeeds or the deadline has passed.
    async fn renew(&mut self) -> Result<(), Lost> {
        let deadline = self.record.config.renew_deadline;
        let mut last_error = None;
        loop {
            let since_last_write = self
                .record
                .clock
                .elapsed()
                .saturating_sub(self.last_write.sent_at);
            let remaining = deadline.saturating_sub(since_last_write);
            if remaining.is_zero() {
                return Err(Lost::NotRenewed {
                    deadline,
                    source: last_error,
                });
            }
            match self.record.with_timeout(remaining, self.try_renew()).await {
                Ok(Renewal::Done(written)) => {
                    self.last_write = *written;
                    return Ok(());
                },
                Ok(Renewal::TakenOver(holder)) => return Err(Lost::TakenOver { holder }),
                // The request has used up the remaining time, so the next round gives up.
                Err(RequestFailure::NoResponse) => {},
                Err(RequestFailure::Error(error)) => {
                    let text = chain(&error).to_string();
                    if last_error.is_none() {
                        tracing::warn!(error = text, "cannot renew leadership, trying again");
                    } else {
                        tracing::debug!(error = text, "still cannot renew leadership");
                    }
                    last_error = Some(error);
                    let wait = self.record.retry_wait().min(remaining);
                    self.record.clock.sleep(wait).await;
                },
            }
        }
    }

    /// Writes the lease once more, as this process has left it.
    async fn try_renew(&self) -> Result<Renewal, kube::Error> {
        let lease = self.last_write.lease.clone();
        let error = match self.record.write(lease, Claim::Renew).await {
            Ok(written) => return Ok(Renewal::Done(Box::new(written))),
            Err(error) => error,
        };
        let has_changed_or_is_gone =
            matches!(error.class(), ErrorClass::Conflict | ErrorClass::NotFound);
        if !has_changed_or_is_gone {
            return Err(error);
        }
        self.renew_changed_lease().await
    }

    /// Renews a lease that has changed or is gone, unless it was taken over. The cause may also be an earlier renewal whose
    /// response was lost, or a changed label.
    async fn renew_changed_lease(&self) -> Result<Renewal, kube::Error> {
        let record = &self.record;
        let Some(current) = record.api.get_opt(&record.config.name).await? else {
            let created = record.create().await?;
            return Ok(Renewal::Done(Box::new(created)));
        };
        let holder = current
            .spec
            .as_ref()
            .and_then(|spec| spec.holder_identity.clone());
        if holder.as_ref() != Some(&record.config.identity) {
            let new_holder = holder.unwrap_or_else(|| "nobody".to_owned());
            return Ok(Renewal::TakenOver(new_holder));
        }
        let written = record.write(current, Claim::Renew).await?;
        Ok(Renewal::Done(Box::new(written)))
    }

    /// Clears the holder of the lease, so that another candidate can take it at once.
    async fn release(self) {
        let Self { record, last_write } = self;
        let mut released = last_write.lease;
        let spec = released.spec.get_or_insert_default();
        spec.holder_identity = None;
        // client-go also leaves one second, because the API server requires a duration above 0.
        spec.lease_duration_seconds = Some(1);
        spec.renew_time = Some(MicroTime(record.clock.now()));
        let params = PostParams::default();
        let replace = record.api.replace(&record.config.name, &params, &released);
        match record
            .with_timeout(record.config.retry_period, replace)
            .await
        {
            Ok(_) => tracing::info!("leadership released"),
            Err(failure) => {
                let error = failure.describe();
                tracing::warn!(error, "leadership not released, it will expire");
            },
        }
    }
}

/// The result of one attempt to renew the lease.
enum Renewal {
    Done(Box<WrittenLease>),
    /// This process is no longer the holder. The text names the new holder.
    TakenOver(String),
}

#[cfg(test)]
mod tests;
