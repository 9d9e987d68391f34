//! Finds out whether a proxy serves clients that send no password, by repeating a successful probe without one.
//!
//! The spec cannot tell, because an image or a template may ignore the credentials that it is given.
//!
//! Such a proxy is called *open*, and gets the condition Open. It can still be leased, because a firewall that the operator
//! does not know of may keep strangers out.

use std::time::Duration;

use url::Url;

use super::probe::Traffic;
use super::probe_loop::ProbeLoops;
use super::probe_outcome::ProbeFailure;
use super::types::MonitoredProxy;

/// The time until the next test of a proxy that has refused a request without a password. An open proxy is tested after
/// each probe.
pub(super) const RETEST_INTERVAL: Duration = Duration::from_hours(1);

impl ProbeLoops {
    /// Returns whether the proxy is open to everybody, or `None` if no test is due or the test has shown nothing. Call it
    /// after a probe of `url` has succeeded.
    pub(super) async fn is_open(&self, proxy: &MonitoredProxy, url: &Url) -> Option<bool> {
        // Something else, such as a firewall, keeps strangers out.
        if !proxy.must_need_password {
            return Some(false);
        }
        // The probe that has just succeeded had no password itself.
        if proxy.credentials.is_none() && proxy.logins.is_none() {
            return Some(true);
        }
        let now = self.clock.elapsed();
        if !self.proxies.is_open_test_due(&proxy.uid, now) {
            return None;
        }
        // Publish the result of the probe first, so that leases need not wait for this test. If that is not possible now,
        // the probe loop does it later.
        let _is_published = self.proxies.publish(&proxy.uid, now);
        self.test_without_password(proxy, url).await
    }

    /// Requests `url` without a login. Returns whether the proxy is open, or `None` if the result shows neither.
    async fn test_without_password(&self, proxy: &MonitoredProxy, url: &Url) -> Option<bool> {
        let anonymous = MonitoredProxy {
            credentials: None,
            logins: None,
            ..proxy.clone()
        };
        // Its probe has just succeeded, so it need not queue with the proxies that may hang.
        let is_healthy = true;
        let _slot = self.slots.acquire(is_healthy).await;
        match self.prober.probe(&anonymous, url, Traffic::default()).await {
            Ok(_) => Some(true),
            // The proxy has not seen the request, so the test is repeated after the next probe.
            Err(
                ProbeFailure::ConnectionRefused
                | ProbeFailure::ConnectTimeout
                | ProbeFailure::Connect(_),
            ) => None,
            Err(failure) => {
                // Only a refusal shows that an open proxy was mended. Otherwise a brief fault of the probed server would
                // remove the condition Open until the next test, an hour later.
                let verdict = self.proxies.published_verdict(&proxy.uid);
                let was_open = verdict.is_some_and(|verdict| verdict.is_open);
                if was_open && !is_refusal(&failure) {
                    None
                } else {
                    Some(false)
                }
            },
        }
    }
}

/// Whether the proxy has turned the request away. Some servers close the connection instead of answering.
fn is_refusal(failure: &ProbeFailure) -> bool {
    let status = failure.answer().map(|answer| answer.status.as_u16());
    matches!(status, Some(401 | 403 | 407))
        || matches!(
            failure,
            ProbeFailure::ProxyAuth(_) | ProbeFailure::ConnectAborted(_)
        )
}
