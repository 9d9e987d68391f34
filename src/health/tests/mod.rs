//! Tests of the engine with real connections: to proxies of the mock cloud, to fake proxies that
//! break rules, and to the echo server, which tells a probe its exit IP. This file has their harness.
//!
//! The engine's clock advances only when a test advances it. Each proxy's probe loop sleeps on that clock, so the tests
//! count the clock's sleepers to know that the loops are waiting. A running probe is a sleeper too, because it waits for its
//! timeout. A test has to wait for the sleepers before it advances the clock, or a loop would begin its wait too late.

mod allowed_addresses;
mod client_reports;
mod correlated_failures;
mod download;
mod engine;
mod failure_reasons;
mod fake_proxies;
mod gateways;
mod latency;
mod logins;
mod open_proxies;
mod protocol_errors;
mod vendor_refusals;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::{Exit, Expectations, HealthCheck};
use kube::runtime::reflector::ObjectRef;
use mock_cloud::faults::Behaviour;
use mock_cloud::model::{CreateInstance, InstanceState, Labels, ProxyAuth};
use prometheus::Registry;
use runtime_kit::{Clock, SteppedClock, SystemClock};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use url::Url;

use self::client_reports::FakeReports;
use super::{Args, Engine, HealthVerdict, MonitoredProxy, VerdictChanges};
use crate::echo::{self, EchoKey, EchoResponse, EchoServer, self_signed};
use crawl_api::proxy_credentials::Credentials;

/// The time limit of a wait. Only a failing test reaches it.
const DEADLINE: Duration = Duration::from_secs(20);
/// The default time between two probes of a proxy.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time until the engine probes a new proxy.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(1);
const ZONE: &str = "mock-a";
/// The number of changed verdicts for which the engine's channel has room, unless a test sets another.
const CAPACITY: usize = 16;
/// Directory within [`Harness::files`] with the certificates that proxies use.
const PROXY_CERTIFICATES: &str = "proxies";

/// A running engine, with a mock cloud and an echo server for it to probe.
struct Harness {
    cloud: mock_cloud::Running,
    echo: SocketAddr,
    clock: SteppedClock,
    registry: Registry,
    engine: Engine,
    changes: VerdictChanges,
    reports: Arc<FakeReports>,
    /// The number of probe loops that [`Self::add`] waits for. A test that also adds proxies with `engine.upsert` has to count
    /// those here itself.
    proxy_count: usize,
    _stop: DropGuard,
    files: tempfile::TempDir,
}

impl Harness {
    async fn new() -> Self {
        Self::with_capacity(CAPACITY).await
    }

    async fn with_capacity(capacity: usize) -> Self {
        Self::with(capacity, args()).await
    }

    async fn with(capacity: usize, args: Args) -> Self {
        Self::with_echo_at(Ipv4Addr::LOCALHOST.into(), capacity, args).await
    }

    /// Starts the echo server on the address `listen`, the mock cloud, and the engine. `capacity` is the room in
    /// the channel of changed verdicts. The flags for the echo server and the certificate authorities are added to
    /// `args`.
    async fn with_echo_at(listen: IpAddr, capacity: usize, args: Args) -> Self {
        runtime_kit::tls::install_default_provider();
        let files = tempfile::tempdir().unwrap();
        let stop = CancellationToken::new();
        let names = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let echo = start_echo_server(listen, files.path(), &names, stop.clone()).await;
        let cloud = start_mock_cloud().await;

        let clock = SteppedClock::default();
        let registry = Registry::new();
        let proxy_certificates =
            self_signed::create_files(&files.path().join(PROXY_CERTIFICATES), &names).unwrap();
        let args = Args {
            echo_url: vec![Url::parse(&format!("https://{echo}/")).unwrap()],
            echo_key_file: Some(files.path().join("echo.key")),
            probe_ca_file: Some(files.path().join("ca.crt")),
            proxy_ca_file: Some(proxy_certificates.ca),
            ..args
        };
        let reports = Arc::new(FakeReports::default());
        let client_reports: Arc<FakeReports> = Arc::clone(&reports);
        let (engine, changes) = Engine::with_capacity(
            Arc::new(clock.clone()),
            &registry,
            args,
            client_reports,
            capacity,
        )
        .unwrap();
        tokio::spawn(engine.clone().run(stop.clone()));
        Self {
            cloud,
            echo,
            clock,
            registry,
            engine,
            changes,
            reports,
            proxy_count: 0,
            _stop: stop.drop_guard(),
            files,
        }
    }

    /// Creates an instance of the mock cloud and returns the address of its proxy.
    async fn create_instance(
        &self,
        name: &str,
        auth: Option<ProxyAuth>,
        behaviour: Behaviour,
    ) -> Endpoint {
        let client = self.cloud.client();
        let request = CreateInstance {
            name: name.into(),
            labels: Labels::new(),
            metadata: Labels::new(),
            cloud_init: None,
            port: 3128,
            auth,
            lease_key: None,
        };
        client.create(ZONE, &request).await.unwrap();
        client.set_behaviour(ZONE, name, &behaviour).await.unwrap();
        let instance = client.get(ZONE, name).await.unwrap();
        assert_eq!(instance.state, InstanceState::Running);
        http_endpoint(SocketAddr::from((instance.ip.unwrap(), instance.port)))
    }

    /// Adds a proxy and waits until its first probe is scheduled.
    async fn add(&mut self, proxy: MonitoredProxy) {
        self.proxy_count += 1;
        self.engine.upsert(proxy);
        let Self {
            clock, proxy_count, ..
        } = self;
        until(async || clock.sleepers() >= *proxy_count).await;
    }

    /// Removes the only proxy, and waits until its probe loop has ended.
    async fn remove(&mut self, uid: &str) {
        self.engine.remove(uid);
        self.proxy_count -= 1;
        let clock = &self.clock;
        until(async || clock.sleepers() == 0).await;
    }

    /// Adds a proxy and returns the verdict after its first probe.
    async fn first_verdict(&mut self, proxy: MonitoredProxy) -> HealthVerdict {
        let uid = proxy.uid.clone();
        self.add(proxy).await;
        self.clock.advance(FIRST_PROBE_DELAY);
        self.next_change().await;
        self.engine.verdict(&uid).unwrap()
    }

    /// Advances the clock by one interval and waits for the end of the next probe. Only for tests
    /// with one proxy.
    async fn probe_again(&self) {
        let before = self.ended_probes();
        until(async || self.clock.sleepers() == 1).await;
        self.clock.advance(PROBE_INTERVAL);
        until(async || self.ended_probes() > before).await;
    }

    /// A correctly signed response of the echo server, but to a request that no probe sends.
    fn sign_echo_response(&self) -> String {
        let key = EchoKey::read(&self.files.path().join("echo.key")).unwrap();
        let ip = "192.0.2.7".parse().unwrap();
        let response = EchoResponse::sign(&key, "0123456789abcdef".into(), ip, self.clock.now());
        serde_json::to_string(&response).unwrap()
    }

    /// Advances the clock until the next probe starts, and no further, so that the probe cannot
    /// time out.
    async fn start_next_probe(&self) {
        let before = self.started_probes();
        until(async || {
            let has_started = self.started_probes() > before;
            if !has_started {
                self.clock.advance(Duration::from_secs(1));
            }
            has_started
        })
        .await;
    }

    /// Waits until the engine does nothing more before its clock advances.
    async fn wait_until_idle(&self) {
        // The engine counts as idle when the number of started probes is the same twice in a row.
        // Reading that number gathers the metrics of every proxy, so it is read only after the
        // number of sleepers has stayed the same for some polls.
        const QUIET_POLLS: u32 = 5;
        let mut previous_starts = None;
        let mut previous_sleepers = None;
        let mut polls_without_change = 0;
        until(async || {
            let sleepers = Some(self.clock.sleepers());
            if sleepers == previous_sleepers {
                polls_without_change += 1;
            } else {
                polls_without_change = 0;
            }
            previous_sleepers = sleepers;
            if polls_without_change < QUIET_POLLS {
                return false;
            }
            polls_without_change = 0;
            let starts = Some(self.started_probes());
            let is_idle = starts == previous_starts;
            previous_starts = starts;
            is_idle
        })
        .await;
    }

    /// Starts a target without TLS that answers 204, and returns its URL.
    async fn http_target(&self) -> String {
        let address = fake_proxies::responding("HTTP/1.1 204 No Content\r\n\r\n").await;
        format!("http://{address}/")
    }

    /// How many probes have started, including those of removed proxies.
    fn started_probes(&self) -> u64 {
        let (total, _) = self.started_probes_within(f64::INFINITY);
        total
    }

    /// How many probes of the present proxies have ended, according to the metrics.
    fn ended_probes(&self) -> u64 {
        let families = self.registry.gather();
        let probes = families
            .iter()
            .filter(|family| family.name() == "proxy_operator_probes_total");
        let counts = probes.flat_map(prometheus::proto::MetricFamily::get_metric);
        counts
            .map(|metric| metric.get_counter().get_value().round().to_string())
            .map(|count| count.parse::<u64>().unwrap())
            .sum()
    }

    /// How many probes have started, and how many of them at most `seconds` late.
    fn started_probes_within(&self, seconds: f64) -> (u64, u64) {
        let families = self.registry.gather();
        let lag = families
            .iter()
            .find(|family| family.name() == "proxy_operator_probe_lag_seconds")
            .unwrap();
        let histogram = lag.get_metric()[0].get_histogram();
        let within = histogram
            .get_bucket()
            .iter()
            .filter(|bucket| bucket.upper_bound() <= seconds)
            .map(prometheus::proto::Bucket::cumulative_count)
            .max();
        (histogram.get_sample_count(), within.unwrap_or_default())
    }

    /// Waits for the next change of a verdict and returns the name of the proxy.
    async fn next_change(&mut self) -> String {
        let changed = timeout(DEADLINE, self.changes.recv()).await;
        changed
            .expect("a verdict changes")
            .expect("the engine runs")
            .name
    }
}

/// Starts an echo server, which writes its key and its certificates into `files`. On IPv4, its certificate has these `names`.
async fn start_echo_server(
    listen: IpAddr,
    files: &Path,
    names: &[String],
    stop: CancellationToken,
) -> SocketAddr {
    let args = echo::Args {
        listen: SocketAddr::from((listen, 0)),
        tls_cert: None,
        tls_key: None,
        key_file: None,
        self_signed_dir: Some(files.to_owned()),
        self_signed_names: match listen {
            IpAddr::V4(_) => names.to_vec(),
            IpAddr::V6(ip) => vec![ip.to_string()],
        },
    };
    let server = EchoServer::bind(args, SystemClock::shared()).await.unwrap();
    let address = server.address().unwrap();
    tokio::spawn(server.serve(stop));
    address
}

/// Starts a mock cloud that creates and deletes instances at once.
async fn start_mock_cloud() -> mock_cloud::Running {
    let config = mock_cloud::Config {
        provision_delay: Some(Duration::ZERO),
        delete_delay: Some(Duration::ZERO),
        ..mock_cloud::Config::default()
    };
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    mock_cloud::start(config, any_port, SystemClock::shared())
        .await
        .unwrap()
}

/// Allows probes to loopback addresses, where all proxies and targets of these tests are.
fn args() -> Args {
    Args {
        allow_proxy_cidrs: ["127.0.0.0/8", "::1/128"]
            .map(|network| network.parse().unwrap())
            .into(),
        ..Args::default()
    }
}

fn http_endpoint(address: SocketAddr) -> Endpoint {
    Endpoint {
        scheme: Scheme::Http,
        host: address.ip().to_string(),
        port: address.port(),
    }
}

/// An External proxy that one failed probe makes unhealthy.
fn proxy(uid: &str, endpoint: Endpoint) -> MonitoredProxy {
    MonitoredProxy {
        uid: uid.into(),
        proxy: ObjectRef::new(uid).within("crawlers"),
        endpoint,
        managed: false,
        credentials: None,
        logins: None,
        must_need_password: false,
        exit: Exit::default(),
        credentials_secret: None,
        first_success_timeout: Duration::from_mins(10),
        start_period: Duration::ZERO,
        report_override_limit: Duration::from_mins(5),
        health_check: HealthCheck {
            failure_threshold: 1,
            ..HealthCheck::default()
        },
        initial_verdict: None,
    }
}

fn proxy_with_url(uid: &str, endpoint: Endpoint, url: &str) -> MonitoredProxy {
    let mut proxy = proxy(uid, endpoint);
    proxy.health_check.probes = vec![url.into()];
    proxy
}

fn expecting(exit_ip: &str) -> Expectations {
    Expectations {
        exit_ip: Some(exit_ip.into()),
        ..Expectations::default()
    }
}

/// The login that a probe sends.
fn credentials(password: &str) -> Credentials {
    Credentials {
        username: "crawler".into(),
        password: password.into(),
    }
}

/// The login that an instance of the mock cloud demands.
fn auth(password: &str) -> ProxyAuth {
    ProxyAuth {
        username: "crawler".into(),
        password: password.into(),
    }
}

/// Polls until the condition holds, and panics after [`DEADLINE`]. It does not advance the engine's clock.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    timeout(DEADLINE, async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await
    .expect("the condition holds before the deadline");
}
