//! Hands the *verdict* of a proxy, which says whether it is healthy and why, to the Proxy controller.
//!
//! Probes change only the latest verdict, in the proxy's history. To *publish* it is to name the Proxy on the controller's channel,
//! and to make it the verdict that the controller reads. Both happen under one lock, so a controller that wakes up finds the
//! new verdict.

use std::time::Duration;

use super::MonitoredProxies;
use crate::health::types::HealthVerdict;

/// The shortest time between two publications of a *flapping* verdict, which keeps changing between healthy and unhealthy.
const FLAPPING_PUBLISH_INTERVAL: Duration = Duration::from_mins(1);

impl MonitoredProxies {
    /// Publishes the latest verdict if it has changed. Returns true if nothing is left to publish. Returns false if
    /// the caller has to try again later, because the verdict is flapping or the channel has no room.
    pub(in crate::health) fn publish(&self, uid: &str, now: Duration) -> bool {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return true;
        };
        let latest = entry.history.verdict();
        if entry.published == *latest {
            return true;
        }
        let was_recent = entry
            .published_at
            .is_some_and(|time| now.saturating_sub(time) < FLAPPING_PUBLISH_INTERVAL);
        if was_recent && (latest.flapping || entry.published.flapping) {
            return false;
        }
        let sent = self.changes.try_send(entry.proxy.proxy.clone());
        if sent.is_err() {
            return false;
        }
        entry.published = latest.clone();
        entry.published_at = Some(now);
        true
    }

    pub(in crate::health) fn published_verdict(&self, uid: &str) -> Option<HealthVerdict> {
        let entries = self.entries.lock();
        entries.get(uid).map(|entry| entry.published.clone())
    }

    /// Whether the published verdict says that the proxy is healthy.
    pub(in crate::health) fn is_healthy(&self, uid: &str) -> bool {
        let entries = self.entries.lock();
        entries
            .get(uid)
            .is_some_and(|entry| entry.published.healthy == Some(true))
    }
}
