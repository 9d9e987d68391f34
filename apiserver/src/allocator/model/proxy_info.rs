//! The fields of a `Proxy` that matter for leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::logins::LoginKind;
use crawl_api::proxy::{ExitMode, NotAccepting, Proxy};
use crawl_api::proxy_secret::ProxySecret;
use crawl_api::{conditions, names, target};
use jiff::Timestamp;
use kube::ResourceExt;

use super::disposition::LeaseDisposition;
use super::pool_info::PoolKey;
use super::proxy_auth::ProxyAuth;

/// What [`exit_id`] writes before the uid of a proxy.
pub const UNKNOWN_EXIT: &str = "proxy/";

/// Identifies a proxy in the memory of this process.
pub type ProxyId = u32;

/// A state of a `Proxy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyInfo {
    pub uid: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub resource_version: u64,
    /// Labels of the object, and labels for the location of its exit.
    pub labels: BTreeMap<String, String>,
    pub pool: Option<PoolKey>,
    pub place: Place,
    pub endpoint: Option<Endpoint>,
    /// `None` if clients need no credentials.
    pub auth: Option<ProxyAuth>,
    /// The address that targets see.
    pub exit_ip: Option<Arc<str>>,
    pub exit_mode: ExitMode,
    pub healthy: bool,
    pub accepting: Result<(), NotAccepting>,
    pub max_leases: usize,
    /// Latency of probes in milliseconds, rounded up to a power of two; 0 if unknown.
    pub latency_bucket: u32,
    /// A flapping proxy is leased only when no other proxy has a free slot.
    pub flapping: bool,
    /// Domains that it may be used for; all if empty.
    pub allowed_targets: Vec<String>,
    pub denied_targets: Vec<String>,
    /// Host and port that its probes connect to, whether the target lists permit them or not.
    pub probe_target: Option<Arc<str>>,
    pub disposition: LeaseDisposition,
    pub lifecycle: Lifecycle,
}

/// Where a machine runs, as far as a spec says so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    pub provider: Option<String>,
    pub zone: Option<String>,
}

impl Place {
    fn of(proxy: &Proxy) -> Self {
        let placement = proxy.spec.placement.as_ref();
        Self {
            provider: proxy.spec.provider.clone(),
            zone: placement.and_then(|it| it.zone.clone()),
        }
    }

    /// Whether `other` agrees with all that this place says.
    pub(super) fn contains(&self, other: &Self) -> bool {
        (self.provider.is_none() || self.provider == other.provider)
            && (self.zone.is_none() || self.zone == other.zone)
    }
}

/// The stage of a proxy's life. It tells a proxy that is starting or leaving from one that is broken, which matters
/// only for the demand that is reported to autoscalers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifecycle {
    /// No probe of its present instance has succeeded yet.
    Starting,
    InService,
    /// Its pool no longer needs it, and will not replace it even if it is broken.
    Surplus,
    Deleting,
}

impl Lifecycle {
    fn of(proxy: &Proxy) -> Self {
        // Only a successful probe sets these.
        let has_worked = proxy.status.as_ref().is_some_and(|status| {
            status.latency_milliseconds.is_some() || status.exit_ip.is_some()
        });
        if proxy.metadata.deletion_timestamp.is_some() {
            Self::Deleting
        } else if proxy.is_surplus() {
            Self::Surplus
        } else if has_worked || proxy.is_healthy() {
            Self::InService
        } else {
            Self::Starting
        }
    }
}

impl ProxyInfo {
    /// Reads the fields of a proxy. Returns `None` if the object has no uid, name or resourceVersion, which every
    /// stored object has. `current` is the disposition of the proxy's previous state.
    pub fn of(proxy: &Proxy, current: Option<&LeaseDisposition>, now: Timestamp) -> Option<Self> {
        let namespace: Arc<str> = proxy.metadata.namespace.as_deref()?.into();
        let pool = proxy.pool().map(|pool| PoolKey {
            namespace: Arc::clone(&namespace),
            name: pool.name.as_str().into(),
        });
        let latency = proxy
            .status
            .as_ref()
            .and_then(|status| status.latency_milliseconds);
        Some(Self {
            uid: proxy.metadata.uid.as_deref()?.into(),
            name: proxy.metadata.name.as_deref()?.into(),
            namespace,
            resource_version: proxy.metadata.resource_version.as_deref()?.parse().ok()?,
            labels: labels_with_exit(proxy),
            pool,
            place: Place::of(proxy),
            endpoint: proxy.endpoint().cloned(),
            auth: ProxyAuth::unread(proxy),
            exit_ip: proxy.exit_ip().map(Into::into),
            exit_mode: proxy.spec.exit.mode,
            healthy: proxy.is_healthy(),
            accepting: proxy.accepts_leases(),
            max_leases: usize::try_from(proxy.spec.max_leases).unwrap_or(0),
            latency_bucket: latency_bucket(latency),
            flapping: proxy
                .condition(conditions::FLAPPING)
                .is_some_and(|condition| condition.status == "True"),
            allowed_targets: target::hosts(&proxy.spec.allowed_targets),
            denied_targets: target::hosts(&proxy.spec.denied_targets),
            probe_target: proxy
                .status
                .as_ref()
                .and_then(|it| it.probe_target.as_deref().map(Into::into)),
            disposition: LeaseDisposition::of(proxy, current, now),
            lifecycle: Lifecycle::of(proxy),
        })
    }

    /// Adds the result of reading the proxy's Secret. If that is an error, the proxy gets no new leases.
    pub fn with_credentials(mut self, credentials: Result<Arc<ProxySecret>, Arc<str>>) -> Self {
        if credentials.is_err() {
            let unavailable = Err(NotAccepting::CredentialsUnavailable);
            self.accepting = self.accepting.and(unavailable);
        }
        if let Some(auth) = &mut self.auth {
            auth.credentials = Some(credentials);
        }
        self
    }

    pub(crate) fn has_unread_secret(&self) -> bool {
        let auth = self.auth.as_ref();
        auth.is_some_and(|auth| auth.credentials.is_none())
    }

    pub fn has_login_per_lease(&self) -> bool {
        let auth = self.auth.as_ref();
        auth.is_some_and(|auth| auth.kind == LoginKind::PerLease)
    }

    /// Whether `allowedTargets` and `deniedTargets` permit a host.
    pub fn allows_target(&self, target: Option<&str>) -> bool {
        target::is_allowed(target, &self.allowed_targets, &self.denied_targets)
    }

    /// The probe target, if the target lists permit it. A client can connect to it to test the proxy itself.
    pub(crate) fn allowed_probe_target(&self) -> Option<&str> {
        let is_allowed =
            |text: &&str| target::host(text).is_ok_and(|host| self.allows_target(Some(&host)));
        self.probe_target.as_deref().filter(is_allowed)
    }

    /// The entries of `deniedTargets` that lie within `host`. Without a host, it returns all entries.
    pub(crate) fn denied_within(&self, host: Option<&str>) -> Vec<&str> {
        self.denied_targets
            .iter()
            .map(String::as_str)
            .filter(|entry| host.is_none_or(|host| target::is_within(entry, host)))
            .collect()
    }

    /// Entries of the target lists that name no host, and so match nothing.
    pub(crate) fn invalid_targets(&self) -> Vec<&str> {
        let entries = self.allowed_targets.iter().chain(&self.denied_targets);
        entries
            .map(String::as_str)
            .filter(|entry| target::host(entry).is_err())
            .collect()
    }

    /// Whether it gives its clients different exits, so that leases do not share one.
    pub fn is_gateway(&self) -> bool {
        match self.exit_mode {
            ExitMode::Static => false,
            ExitMode::Session | ExitMode::Rotating => true,
        }
    }

    /// Country of the exit, if known.
    pub fn country(&self) -> Option<&str> {
        self.labels
            .get(names::LABEL_EXIT_COUNTRY)
            .map(String::as_str)
    }

    /// Whether [`Self::allows_target`] can be false.
    pub fn restricts_targets(&self) -> bool {
        !self.allowed_targets.is_empty() || !self.denied_targets.is_empty()
    }

    pub fn scheme(&self) -> Scheme {
        self.endpoint
            .as_ref()
            .map(|endpoint| endpoint.scheme)
            .unwrap_or_default()
    }

    /// Whether two states differ only in their resourceVersion.
    pub(crate) fn is_same_except_version(&self, other: &Self) -> bool {
        let mut other = other.clone();
        other.resource_version = self.resource_version;
        *self == other
    }
}

/// Identifies the exit of a proxy: its exit IP, or a value with the uid of the proxy while the IP is unknown.
pub fn exit_id(exit_ip: Option<&str>, proxy_uid: &str) -> Arc<str> {
    match exit_ip {
        Some(exit_ip) => exit_ip.into(),
        None => format!("{UNKNOWN_EXIT}{proxy_uid}").into(),
    }
}

fn latency_bucket(milliseconds: Option<i64>) -> u32 {
    milliseconds
        .and_then(|ms| u32::try_from(ms).ok())
        .filter(|ms| *ms > 0)
        .and_then(u32::checked_next_power_of_two)
        .unwrap_or(0)
}

/// The labels of a proxy, with the country and the ASN of its exit taken from the status. Labels of these names on
/// the object are ignored, because they may be wrong.
fn labels_with_exit(proxy: &Proxy) -> BTreeMap<String, String> {
    let mut labels = proxy.labels().clone();
    labels.retain(|label, _| !label.starts_with(names::LABELS_EXIT));
    if let Some(status) = &proxy.status {
        let exit = [
            (names::LABEL_EXIT_COUNTRY, status.country.clone()),
            (names::LABEL_EXIT_ASN, status.asn.map(|asn| asn.to_string())),
        ];
        let known = exit
            .into_iter()
            .filter_map(|(label, value)| Some((label.to_owned(), value?)));
        labels.extend(known);
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_the_exit_come_from_status_only() {
        let mut proxy = Proxy::new("a", crawl_api::proxy::ProxySpec::managed("p"));
        let own = [("tier", "gold"), (names::LABEL_EXIT_COUNTRY, "FR")];
        proxy.metadata.labels = Some(own.map(|(k, v)| (k.into(), v.into())).into());
        let found = |proxy: &Proxy| {
            let labels = labels_with_exit(proxy);
            [names::LABEL_EXIT_COUNTRY, names::LABEL_EXIT_ASN, "tier"]
                .map(|label| labels.get(label).cloned())
        };
        assert_eq!(found(&proxy), [None, None, Some("gold".into())]);
        proxy.status = Some(crawl_api::proxy::ProxyStatus {
            country: Some("DE".into()),
            asn: Some(64_500),
            ..Default::default()
        });
        let expected = ["DE", "64500", "gold"].map(|text| Some(text.to_owned()));
        assert_eq!(found(&proxy), expected);
    }

    #[test]
    fn latency_is_rounded_up_to_a_power_of_two() {
        let given = [
            None,
            Some(-5),
            Some(0),
            Some(1),
            Some(3),
            Some(64),
            Some(65),
        ];
        assert_eq!(given.map(latency_bucket), [0, 0, 0, 1, 4, 64, 128]);
    }

    #[test]
    fn a_domain_includes_its_subdomains_but_not_other_names_with_the_same_suffix() {
        let mut proxy = crate::allocator::testing::proxy("a", 1);
        proxy.allowed_targets = vec!["example.com".into()];
        proxy.denied_targets = vec!["bad.example.com".into()];
        assert!(proxy.allows_target(Some("example.com")));
        assert!(proxy.allows_target(Some("shop.example.com")));
        assert!(!proxy.allows_target(Some("notexample.com")));
        assert!(!proxy.allows_target(Some("bad.example.com")));
        assert!(
            !proxy.allows_target(None),
            "a proxy with allowed targets refuses leases without a target"
        );
    }
}
