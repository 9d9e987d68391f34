//! Asks kube-apiserver every few seconds for the revision of the cluster, and reacts to two things that no watch reports.
//!
//! Renewals come through kube-apiserver. So no lease expires while it does not answer, and afterwards holders get time to renew.
//! And if the revision goes back, the cluster's etcd was restored. Running watches then miss changes, so the process stops.
//!
//! After an outage, a lease gets twice the length of the outage, up to its ttl. With a whole new ttl, frequent short
//! outages would keep abandoned leases for ever.

use std::time::Duration;

use anyhow::ensure;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, Client};
use parking_lot::Mutex;
use runtime_kit::decode::RawObject;
use runtime_kit::{Classify, ErrorClass};
use tokio::sync::Notify;

use super::ControllerContext;

const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);
/// A longer silence is an outage. Holders renew after a third of the ttl, so even the shortest lease has more time left than this.
const MAX_SILENCE: Duration = Duration::from_secs(6);

#[derive(Debug, Default)]
pub struct ClusterHeartbeat {
    /// The monotonic time of the last answer. It is `None` if the heartbeat does not run.
    last_answer: Mutex<Option<Duration>>,
    /// Notified when leases have got more time after an outage.
    pub(super) leases_extended: Notify,
}

impl ClusterHeartbeat {
    /// For how long kube-apiserver has not answered, if that is an outage. A pause of this process counts, too.
    pub(super) fn outage(&self, now: Duration) -> Option<Duration> {
        let silence = now.saturating_sub((*self.last_answer.lock())?);
        (silence > MAX_SILENCE).then_some(silence)
    }
}

impl ControllerContext {
    /// Runs until the cluster's etcd is restored.
    pub(crate) async fn run_heartbeat(self, client: Client) -> anyhow::Result<()> {
        let namespaces: Api<RawObject<PartialObjectMeta<Namespace>>> = Api::all(client);
        // A list has the revision of the cluster, and this one reads a single key.
        let params = ListParams::default().fields("metadata.name=default");
        let (mut highest, mut has_warned) = (0, false);
        self.observe_answer();
        loop {
            match tokio::time::timeout(TIMEOUT, namespaces.list(&params)).await {
                Ok(Ok(list)) => {
                    let revision = list.metadata.resource_version;
                    let revision = revision.and_then(|text| text.parse::<u64>().ok());
                    let revision = revision.unwrap_or(highest);
                    ensure!(
                        revision >= highest,
                        "the cluster is at revision {revision} and was at {highest}; its etcd has been restored from an older \
                         snapshot, so this process must start again"
                    );
                    highest = revision;
                    self.observe_answer();
                },
                Ok(Err(error))
                    if !matches!(
                        error.class(),
                        ErrorClass::Transient | ErrorClass::RateLimited
                    ) =>
                {
                    // A refusal is an answer, too.
                    self.observe_answer();
                },
                Ok(Err(_)) | Err(_) => {},
            }
            let is_down = self.heartbeat.outage(self.clock.elapsed()).is_some();
            if is_down && !has_warned {
                tracing::warn!("kube-apiserver does not answer; no lease expires until it does");
            }
            has_warned = is_down;
            self.clock.sleep(INTERVAL).await;
        }
    }

    /// After an outage, a lease gets its duration twice: once because it does not count, and once for holders that retry slowly.
    /// A whole new ttl after each short outage could keep abandoned leases for ever.
    fn observe_answer(&self) {
        let now = self.clock.elapsed();
        let outage = self.heartbeat.outage(now);
        if let Some(outage) = outage {
            self.allocator.extend_leases(outage * 2);
            self.heartbeat.leases_extended.notify_one();
            let seconds = outage.as_secs();
            tracing::info!(
                seconds,
                "kube-apiserver answers again; leases get more time"
            );
        }
        // Only now may leases expire again.
        *self.heartbeat.last_answer.lock() = Some(now);
    }
}
