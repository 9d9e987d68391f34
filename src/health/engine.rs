//! The interface of the health engine for the Proxy controller, and the task that starts a probe loop for each proxy.
//!
//! The engine probes proxies, and keeps a verdict for each: whether it is healthy, and why.

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::Arc;

use crawl_api::endpoint::Endpoint;
use crawl_api::logins::SigningKey;
use crawl_api::proxy::HealthCheck;
use crawl_api::proxy_credentials::Credentials;
use prometheus::Registry;
use runtime_kit::Clock;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::args::{Args, Error, Settings};
use super::connection_limits::ConnectionLimits;
use super::direct_probe::DirectProber;
use super::download::Downloader;
use super::geo::GeoIp;
use super::login_lists::SharedBindings;
use super::metrics::Metrics;
use super::monitored_proxies::{MonitoredProxies, VerdictChanges};
use super::probe::Prober;
use super::probe_loop::ProbeLoops;
use super::probe_slots::ProbeSlots;
use super::rare_probes::ReportedErrors;
use super::types::{HealthVerdict, LastList, MonitoredProxy};
use crate::lease_api_client::ClientReports;

/// Capacity of the channel of [`VerdictChanges`]. A change that finds it full is published later.
const VERDICT_CHANGES_CAPACITY: usize = 1024;

/// Probes proxies and decides which are healthy. Clones share their state.
#[derive(Clone)]
pub struct Engine {
    probe_loops: Arc<ProbeLoops>,
    geoip: Option<Arc<GeoIp>>,
}

impl Engine {
    /// Reads the files in `args`. Probes start with [`Self::run`].
    pub fn new(
        clock: Arc<dyn Clock>,
        metrics: &Registry,
        args: Args,
        client_reports: Arc<dyn ClientReports>,
    ) -> Result<(Self, VerdictChanges), Error> {
        Self::with_capacity(
            clock,
            metrics,
            args,
            client_reports,
            VERDICT_CHANGES_CAPACITY,
        )
    }

    /// Like [`Self::new`], but the channel of [`VerdictChanges`] has room for `capacity` changes.
    pub(super) fn with_capacity(
        clock: Arc<dyn Clock>,
        metrics: &Registry,
        args: Args,
        client_reports: Arc<dyn ClientReports>,
        capacity: usize,
    ) -> Result<(Self, VerdictChanges), Error> {
        let Settings {
            echo,
            tls,
            geoip,
            allowed_addresses,
            max_concurrent_probes,
            per_proxy_metrics,
        } = args.load()?;
        let metrics = Metrics::register(metrics, Arc::clone(&clock), per_proxy_metrics)?;
        let prober = Prober::new(
            tls,
            allowed_addresses,
            echo,
            geoip.clone(),
            Arc::clone(&clock),
        );
        let (changes, receiver) = mpsc::channel(capacity);
        let probe_loops = ProbeLoops {
            proxies: MonitoredProxies::new(changes, metrics),
            slots: ProbeSlots::new(max_concurrent_probes),
            direct_prober: DirectProber::new(prober.clone(), Arc::clone(&clock)),
            prober,
            client_reports,
            connection_limits: ConnectionLimits::default(),
            reported_errors: ReportedErrors::default(),
            bindings: SharedBindings::default(),
            clock,
        };
        let engine = Self {
            probe_loops: Arc::new(probe_loops),
            geoip,
        };
        Ok((engine, receiver))
    }

    #[cfg(test)]
    pub(crate) fn imitate_probes(&self, machines: super::imitation::Machines) {
        self.probe_loops.prober.imitation.start(machines);
    }

    /// Returns a downloader that has the address rules and the CAs of probes.
    pub(crate) fn downloader(&self) -> Downloader {
        self.probe_loops.prober.downloader()
    }

    /// Host and port of a URL that this health check requests. An HTTPS URL comes first, because only its probe proves that an
    /// HTTP proxy accepts a CONNECT for it.
    pub(crate) fn probe_target(&self, check: &HealthCheck) -> Option<String> {
        let urls = self.probe_loops.prober.urls(check).ok()?;
        let url = urls.iter().min_by_key(|url| url.scheme() != "https")?;
        Some(format!("{}:{}", url.host()?, url.port_or_known_default()?))
    }

    /// Probes a proxy once with other credentials, and returns whether that succeeds. Its verdict does not change.
    pub(crate) async fn accepts(&self, uid: &str, credentials: Option<Credentials>) -> bool {
        self.probe_loops.try_credentials(uid, credentials).await
    }

    /// Probes a proxy once, and returns whether it answers at all. If the engine knows the proxy,
    /// it uses the settings and credentials that it has. The verdict does not change.
    pub(crate) async fn answers(&self, proxy: MonitoredProxy) -> bool {
        self.probe_loops.answers(proxy).await
    }

    /// Adds a proxy or changes how it is probed. An equal proxy changes nothing, so every reconcile may
    /// call this. A changed endpoint drops the verdict. Changed credentials or another health check
    /// keep the verdict, reset the counters, and cause a probe within 30 seconds.
    pub fn upsert(&self, proxy: MonitoredProxy) {
        self.upsert_in_pool(proxy, None);
    }

    /// Adds or changes a proxy as [`Self::upsert`] does, and names its pool. The members of a pool share metrics, and a
    /// vendor's limit on connections.
    pub(crate) fn upsert_in_pool(&self, proxy: MonitoredProxy, pool: Option<&str>) {
        let now = self.probe_loops.clock.now();
        self.probe_loops.proxies.upsert(proxy, pool, now);
    }

    /// Stops probing a proxy and removes its metrics.
    pub fn remove(&self, uid: &str) {
        self.probe_loops.proxies.remove(uid);
    }

    /// Tells the machine of a deleted Proxy that all its logins have ended. Call it again to learn the result. Returns
    /// `None` if the engine has no key for this proxy.
    pub fn end_logins(&self, uid: &str) -> Option<LastList> {
        self.probe_loops.proxies.end_logins(uid)
    }

    /// The endpoint of an existing VM, and the last key with which it has accepted a list of logins. Each new key is
    /// announced on [`VerdictChanges`].
    pub(crate) fn accepted_key(&self, uid: &str) -> Option<(Endpoint, SigningKey)> {
        self.probe_loops.proxies.accepted_key(uid)
    }

    /// The published verdict. Except when [`Self::upsert`] changes the endpoint, each change is
    /// also announced on [`VerdictChanges`], so the controller can copy this value into the status.
    pub fn verdict(&self, uid: &str) -> Option<HealthVerdict> {
        self.probe_loops.proxies.published_verdict(uid)
    }

    /// Probes until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Infallible> {
        let Self { probe_loops, geoip } = self;
        // Aborts all tasks on drop.
        let mut tasks = JoinSet::new();
        if let Some(geoip) = geoip {
            tasks.spawn(geoip.watch(Arc::clone(&probe_loops.clock)));
        }
        loop {
            for (uid, signals) in probe_loops.proxies.take_without_probe_loop() {
                tasks.spawn(Arc::clone(&probe_loops).run(uid, signals));
            }
            // A machine with a login for each lease also gets a task that tells it the live logins.
            for (proxy, signals) in probe_loops.proxies.take_without_list_task() {
                tasks.spawn(Arc::clone(&probe_loops).send_lists(proxy, signals));
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return Ok(()),
                () = probe_loops.proxies.added.notified() => {},
                Some(joined) = tasks.join_next(), if !tasks.is_empty() => {
                    if let Err(error) = joined && error.is_panic() {
                        resume_unwind(error.into_panic());
                    }
                },
            }
        }
    }
}
