//! Regularly asks kube-apiserver for the revision of the cluster, sends a request to the lease API through it, and tries a
//! write to the store. It reacts to two things that no watch reports.
//!
//! - kube-apiserver does not answer, it does not reach the lease API, or the store accepts no write. A renewal needs all
//!   three, so no lease expires during such an *outage*.
//! - The revision goes back, because the cluster's etcd was restored. Running watches then miss changes, so the process stops.
//!
//! After an outage, a lease gets twice the length of the outage, up to its ttl. With a whole new ttl, frequent short
//! outages would keep abandoned leases for ever.
//!
//! A short outage only matters to a lease that ends soon. So the requests are rare while there is no such lease.

use std::time::Duration;

use anyhow::ensure;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, Client};
use parking_lot::Mutex;
use runtime_kit::decode::RawObject;
use runtime_kit::{Classify, ErrorClass};
use tokio::sync::Notify;

use super::ControllerContext;
use crate::storage;

/// The shortest time between two requests.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);
/// A longer silence is an outage. Holders renew a short lease after a third of its ttl, so it always has more time left than this.
const MAX_SILENCE: Duration = Duration::from_secs(6);
/// The longest time between two requests.
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// The fewest pauses between requests that must fit into the time that any lease has left. An outage that falls into
/// a pause then takes little of that time.
const PAUSES_BEFORE_END: u32 = 10;

#[derive(Debug, Default)]
pub struct ClusterHeartbeat {
    /// It is `None` if the heartbeat does not run.
    last_beat: Mutex<Option<Beat>>,
    /// Notified when leases have got more time after an outage.
    pub(super) leases_extended: Notify,
}

/// One round of the heartbeat that kube-apiserver and the store have answered, or that was skipped. The times are monotonic.
#[derive(Clone, Copy, Debug)]
struct Beat {
    /// The time of this round.
    at: Duration,
    /// The time of the last answer. It is before `at` if the request was skipped.
    last_answer: Duration,
}

impl Beat {
    /// The length of the outage, if this beat is too long ago. It counts from the last answer, because the outage may
    /// have begun right then. A standstill of this process counts too.
    fn outage(self, now: Duration) -> Option<Duration> {
        (now > self.at + MAX_SILENCE).then(|| now.saturating_sub(self.last_answer))
    }
}

impl ClusterHeartbeat {
    /// For how long no round has been answered, if that is an outage.
    pub(super) fn outage(&self, now: Duration) -> Option<Duration> {
        self.last_beat.lock().as_ref()?.outage(now)
    }

    fn record_answer(&self, at: Duration) {
        let last_answer = at;
        *self.last_beat.lock() = Some(Beat { at, last_answer });
    }

    /// Skips a request if the last answer is recent enough for the lease that ends next. Returns whether it did.
    fn try_skip(&self, now: Duration, next_end: Option<Duration>) -> bool {
        let time_left = next_end.map_or(Duration::MAX, |end| end.saturating_sub(now));
        let pause = MAX_PAUSE.min(time_left / PAUSES_BEFORE_END);
        let mut last_beat = self.last_beat.lock();
        let Some(beat) = last_beat.as_mut() else {
            return false;
        };
        let can_skip = now < beat.last_answer + pause && beat.outage(now).is_none();
        if can_skip {
            beat.at = now;
        }
        can_skip
    }
}

/// Whether an error means that kube-apiserver is down. Any other error, such as Forbidden, is an answer too.
fn is_unavailable(error: &kube::Error) -> bool {
    matches!(
        error.class(),
        ErrorClass::Transient | ErrorClass::RateLimited
    )
}

impl ControllerContext {
    /// Runs until the cluster's etcd is restored.
    pub(crate) async fn run_heartbeat(self, client: Client) -> anyhow::Result<()> {
        let namespaces: Api<RawObject<PartialObjectMeta<Namespace>>> = Api::all(client.clone());
        // A list has the revision of the cluster, and this one reads a single key.
        let params = ListParams::default().fields("metadata.name=default");
        let mut highest = 0;
        let mut has_warned = false;
        self.observe_answer();
        loop {
            let (listed, is_reached) = tokio::join!(
                tokio::time::timeout(TIMEOUT, namespaces.list(&params)),
                self.is_reached_through(&client)
            );
            let has_answered = match listed {
                Ok(Ok(list)) => {
                    let revision = list
                        .metadata
                        .resource_version
                        .and_then(|text| text.parse::<u64>().ok())
                        .unwrap_or(highest);
                    ensure!(
                        revision >= highest,
                        "the cluster is at revision {revision} and was at {highest}; its etcd has been restored from an older \
                         snapshot, so this process must start again"
                    );
                    highest = revision;
                    true
                },
                Ok(Err(error)) => !is_unavailable(&error),
                Err(_timed_out) => false,
            };
            if has_answered && is_reached {
                self.beat().await;
            }
            let is_down = self.heartbeat.outage(self.clock.elapsed()).is_some();
            if is_down && !has_warned {
                let cause = if !has_answered {
                    "kube-apiserver does not answer"
                } else if is_reached {
                    "the store does not accept writes"
                } else {
                    "kube-apiserver does not reach the lease API"
                };
                tracing::warn!("{cause}; no lease expires until it does");
            }
            has_warned = is_down;
            self.wait_for_next_request().await;
        }
    }

    /// Whether kube-apiserver passes requests on to the lease API. A real request shows that at once, whereas the condition
    /// of the APIService can lag for half a minute. Without an APIService the answer is 404, which is no outage.
    async fn is_reached_through(&self, client: &Client) -> bool {
        if self.allocator.next_end().is_none() {
            return true; // No lease could expire.
        }
        let version = format!("{LEASE_GROUP}/{LEASE_VERSION}");
        let discovery = client.list_api_group_resources(&version);
        match tokio::time::timeout(TIMEOUT, discovery).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => !is_unavailable(&error),
            Err(_timed_out) => false,
        }
    }

    /// Completes a round in which kube-apiserver has answered. The round counts only if the store accepts a write too.
    pub async fn beat(&self) {
        // Without a lease there is nothing to renew, and the store is left alone.
        let has_leases = self.allocator.next_end().is_some();
        if !has_leases || self.accepts_writes().await {
            self.observe_answer();
        }
    }

    async fn accepts_writes(&self) -> bool {
        let written = tokio::time::timeout(TIMEOUT, storage::probe(&*self.store)).await;
        matches!(written, Ok(Ok(())))
    }

    /// Sleeps for one [`INTERVAL`], and for further ones while their requests can be skipped.
    async fn wait_for_next_request(&self) {
        loop {
            self.clock.sleep(INTERVAL).await;
            let next_end = self.allocator.next_end();
            let is_skipped = self.heartbeat.try_skip(self.clock.elapsed(), next_end);
            if !is_skipped {
                return;
            }
        }
    }

    /// Records an answer. If it ends an outage, each lease gets twice the length of the outage: once because that
    /// time does not count, and once for holders that retry slowly.
    fn observe_answer(&self) {
        let now = self.clock.elapsed();
        let outage = self.heartbeat.outage(now);
        if let Some(outage) = outage {
            self.allocator.extend_leases(outage * 2);
            self.heartbeat.leases_extended.notify_one();
            let seconds = outage.as_secs();
            tracing::info!(seconds, "leases can be renewed again, and get more time");
        }
        // Only now may leases expire again.
        self.heartbeat.record_answer(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn started() -> ClusterHeartbeat {
        let heartbeat = ClusterHeartbeat::default();
        heartbeat.record_answer(Duration::ZERO);
        heartbeat
    }

    #[test]
    fn requests_are_rare_unless_a_lease_ends_soon() {
        // The pause is a tenth of the time that the next lease has left, and at most 20 s. So the rows have pauses of
        // 20, 20, 6 and 2 s. A lease with the default ttl always has 200 s left.
        for (seconds_left, requests_in_an_hour) in [
            (None, 180),
            (Some(200), 180),
            (Some(60), 600),
            (Some(20), 1800),
        ] {
            let heartbeat = started();
            let mut requests = 0;
            for now in (1..=1800).map(|beat| INTERVAL * beat) {
                assert_eq!(heartbeat.outage(now), None);
                let next_end = seconds_left.map(|left| now + seconds(left));
                let is_skipped = heartbeat.try_skip(now, next_end);
                if !is_skipped {
                    requests += 1;
                    heartbeat.record_answer(now);
                }
            }
            assert_eq!(requests, requests_in_an_hour, "{seconds_left:?}");
        }
    }

    #[test]
    fn an_outage_is_noticed_before_a_short_lease_from_within_a_pause_ends() {
        for created in (0..20).step_by(2) {
            let heartbeat = started();
            let end = seconds(created + 10);
            // A lease with a ttl of 10 s is created during a pause, and kube-apiserver stops right afterwards. The
            // following beats see the lease, and none of their requests is answered.
            for now in (2..created + 10).step_by(2) {
                heartbeat.try_skip(seconds(now), (now > created).then_some(end));
            }
            assert_eq!(heartbeat.outage(end), Some(end), "{created}");
        }
    }

    #[test]
    fn only_an_answer_ends_an_outage() {
        let heartbeat = started();
        assert!(!heartbeat.try_skip(seconds(8), None));
        assert_eq!(heartbeat.outage(seconds(8)), Some(seconds(8)));
    }
}
