//! What the Proxy controller passes to the health engine, and what it reads back.

use std::time::Duration;

use crawl_api::endpoint::Endpoint;
use crawl_api::logins::SigningKey;
use crawl_api::proxy::{Exit, HealthCheck, Proxy};
use crawl_api::target;
use jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use url::Url;

use super::geo::ExitLocation;
use crawl_api::proxy_credentials::Credentials;

/// A proxy that the health engine probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitoredProxy {
    /// UID of the Proxy object.
    pub uid: String,
    pub proxy: ObjectRef<Proxy>,
    pub endpoint: Endpoint,
    /// Whether a provider reported the endpoint's address. Addresses that users wrote are probed only
    /// if they are public or allowed by `--allow-proxy-cidrs`.
    pub managed: bool,
    /// The login of all clients, if they share one.
    pub credentials: Option<Credentials>,
    /// Present if each lease has its own login.
    pub logins: Option<LoginSettings>,
    /// Whether nothing but a password keeps strangers out. The engine then tests that the proxy needs one.
    pub must_need_password: bool,
    /// Whether the proxy has one exit, or is a gateway whose connections have different exits.
    pub exit: Exit,
    /// Name of the Secret with the credentials, in the namespace of the Proxy.
    pub credentials_secret: Option<String>,
    /// The time without a first success after which the reason becomes ProbeNeverSucceeded.
    pub first_success_timeout: Duration,
    /// The time for which a proxy without a verdict counts as starting. It is probed more often, and the failures that a
    /// boot explains do not make it unhealthy.
    pub start_period: Duration,
    /// The longest time for which client reports keep the proxy healthy while its probes fail.
    pub report_override_limit: Duration,
    pub health_check: HealthCheck,
    /// The verdict in the status of the Proxy. Used only if the engine does not know the UID, as after
    /// a restart; thresholds then count from 0.
    pub initial_verdict: Option<HealthVerdict>,
}

/// What the engine needs for a proxy with `auth.perLease`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginSettings {
    pub key: SigningKey,
    /// The hosts in `spec.allowedTargets`.
    pub allowed_targets: Vec<String>,
    /// The hosts in `spec.deniedTargets`.
    pub denied_targets: Vec<String>,
    /// Whether the machine keeps running when the Proxy is deleted. It is then told that all logins have ended.
    pub outlives_proxy: bool,
}

/// The state of the last list, which tells a machine that all logins have ended with its Proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LastList {
    Sending,
    Confirmed,
    /// All attempts have failed. The text says why the last one did.
    GivenUp(String),
}

/// Why a machine has no current list of the live logins. Shown as the condition LoginsOutdated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutdatedLogins {
    /// One of the reasons in `crawl_api::conditions`.
    pub reason: String,
    pub message: String,
}

impl MonitoredProxy {
    /// The key from which the proxy's logins are derived, if each lease has its own.
    pub(super) fn key(&self) -> Option<&SigningKey> {
        self.logins.as_ref().map(|logins| &logins.key)
    }

    /// Whether both proxies are probed with the same credentials or key.
    pub(super) fn has_same_login(&self, other: &Self) -> bool {
        self.credentials == other.credentials && self.key() == other.key()
    }

    /// The credentials for one request for `url`. At a gateway with sessions, each probe has a new session: it tests the
    /// gateway, not one of its exits, and never uses the session of a lease.
    pub(super) fn probe_credentials(&self, url: &Url) -> Option<Credentials> {
        if let Some(key) = self.key() {
            let host = url.host_str()?;
            let host = target::host(host).unwrap_or_else(|_| host.to_owned());
            return Some(key.probe_login(&self.uid, &host));
        }
        let credentials = self.credentials.clone()?;
        let Some(session) = &self.exit.session else {
            return Some(credentials);
        };
        Some(session.credentials(&credentials, &rand::random()))
    }
}

/// A failure that probably has a cause outside the proxy, so that replacing the proxy would not help.
/// Shown as the condition FailureCorrelated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorrelatedFailure {
    /// One of the reasons in `crawl_api::conditions`.
    pub reason: String,
    pub message: String,
}

/// Whether a proxy is healthy, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthVerdict {
    /// `None` until enough probes have ended.
    pub healthy: Option<bool>,
    /// Reason of the Healthy condition, one of `crawl_api::conditions`.
    pub reason: String,
    /// Message of the Healthy condition.
    pub message: String,
    /// Address that targets see, if an echo target reported it.
    pub exit_ip: Option<String>,
    pub location: ExitLocation,
    /// Average of the successful probes. Small changes are left out.
    pub latency: Option<Duration>,
    /// What an average probe sends and receives. Small changes are left out.
    pub probe_bytes: Option<u32>,
    /// When `healthy` last changed.
    pub since: Timestamp,
    /// Whether `healthy` changes too often. Changes are then published at most once a minute.
    pub flapping: bool,
    /// Whether a probe succeeds without a password, although the proxy must need one.
    pub is_open: bool,
    /// `None` while the machine knows which logins are live, or has no such logins.
    pub outdated_logins: Option<OutdatedLogins>,
    /// `None` while the proxy is healthy.
    pub correlated_failure: Option<CorrelatedFailure>,
    /// End of the probe that last changed this verdict.
    pub last_probe: Option<Timestamp>,
}
