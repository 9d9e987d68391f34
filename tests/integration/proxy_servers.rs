//! Tests that the operator's health engine and curl can use common proxy servers with passwords:
//! squid, tinyproxy, dante and microsocks. Both send their requests to an *echo server*, which
//! answers with the address that it sees.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use async_trait::async_trait;
use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::{Exit, HealthCheck, Proxy};
use crawl_api::proxy_credentials::Credentials;
use devcluster::ports::ReservedPort;
use kube::runtime::reflector::ObjectRef;
use prometheus::Registry;
use proxy_operator::echo::{self, EchoServer};
use proxy_operator::health::{
    Args, ClientReports, Engine, HealthVerdict, MonitoredProxy, VerdictChanges,
};
use runtime_kit::SystemClock;
use tempfile::TempDir;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use url::Url;

use crate::support::proxy_server::{DEADLINE, ProxyServer, Setup, dante, squid, tinyproxy};

const USER: &str = "crawler";
const PASSWORD: &str = "p@ss w/rd:%41'\"";

/// Tells the health engine that no crawler has reported a success, so that only its probes count.
struct NoReports;

#[async_trait]
impl ClientReports for NoReports {
    async fn last_success(&self, _: &ObjectRef<Proxy>, _: &str) -> Option<jiff::Timestamp> {
        None
    }
}

/// An echo server and a health engine that uses it.
struct Harness {
    echo: SocketAddr,
    engine: Engine,
    changes: VerdictChanges,
    files: TempDir,
    _stop: DropGuard,
}

impl Harness {
    async fn new() -> Self {
        runtime_kit::tls::install_default_provider();
        let files = tempfile::tempdir().unwrap();
        let args = echo::Args {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            tls_cert: None,
            tls_key: None,
            key_file: None,
            self_signed_dir: Some(files.path().to_owned()),
            self_signed_names: vec!["127.0.0.1".into()],
        };
        let echo = EchoServer::bind(args, SystemClock::shared()).await.unwrap();
        let address = echo.address().unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(echo.serve(stop.clone()));
        let args = Args {
            echo_url: vec![Url::parse(&format!("https://{address}/")).unwrap()],
            echo_key_file: Some(files.path().join("echo.key")),
            probe_ca_file: Some(files.path().join("ca.crt")),
            ..Args::default()
        };
        let (engine, changes) = Engine::new(
            SystemClock::shared(),
            &Registry::new(),
            args,
            Arc::new(NoReports),
        )
        .unwrap();
        tokio::spawn(engine.clone().run(stop.clone()));
        Self {
            echo: address,
            engine,
            changes,
            files,
            _stop: stop.drop_guard(),
        }
    }

    /// Returns the verdict after the first probe of a proxy.
    async fn first_verdict(
        &mut self,
        endpoint: &Endpoint,
        password: Option<&str>,
    ) -> HealthVerdict {
        self.engine.upsert(MonitoredProxy {
            uid: "one".into(),
            proxy: ObjectRef::new("one").within("crawlers"),
            endpoint: endpoint.clone(),
            managed: true,
            credentials: password.map(|password| Credentials {
                username: USER.into(),
                password: password.into(),
            }),
            logins: None,
            must_need_password: false,
            exit: Exit::default(),
            credentials_secret: Some("vendor".into()),
            first_success_timeout: DEADLINE,
            start_period: std::time::Duration::ZERO,
            report_override_limit: DEADLINE,
            health_check: HealthCheck {
                failure_threshold: 1,
                timeout_seconds: 20,
                ..HealthCheck::default()
            },
            initial_verdict: None,
        });
        let changed = timeout(DEADLINE, self.changes.recv()).await;
        changed.unwrap().unwrap();
        let verdict = self.engine.verdict("one").unwrap();
        self.engine.remove("one");
        verdict
    }

    /// Requests `/ip` of the echo server through a proxy. Returns curl's output or its error.
    fn curl(&self, endpoint: &Endpoint, password: &str, ca: &Path) -> String {
        // curl decodes percent signs in the password.
        let password = password
            .bytes()
            .fold(String::new(), |text, byte| text + &format!("%{byte:02X}"));
        let Endpoint { scheme, host, port } = endpoint;
        let scheme = match scheme {
            Scheme::Socks5 => "socks5h",
            Scheme::Http | Scheme::Https => "http",
        };
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--max-time", "30", "--cacert"])
            .arg(ca)
            .args(["--proxy", &format!("{scheme}://{host}:{port}")])
            .args(["--proxy-user", &format!("{USER}:{password}")])
            .arg(format!("https://{}/ip", self.echo));
        let output = curl.output().unwrap();
        let text = if output.status.success() {
            output.stdout
        } else {
            output.stderr
        };
        String::from_utf8(text).unwrap().trim().to_owned()
    }
}

fn setup(password: &'static str, exit_ip: [u8; 4]) -> Setup<'static> {
    Setup {
        credentials: Some((USER, password)),
        exit_ip: Some(exit_ip.into()),
        ..Setup::default()
    }
}

/// Checks that probes and curl get through the server with the right password and have its exit IP,
/// and are refused without that password.
async fn probe_and_use(server: ProxyServer, scheme: Scheme, setup: Setup<'_>) {
    let mut harness = Harness::new().await;
    let endpoint = Endpoint {
        scheme,
        host: Ipv4Addr::LOCALHOST.to_string(),
        port: server.port(),
    };
    let (_, right_password) = setup.credentials.unwrap();
    let exit_ip = setup.exit_ip.unwrap().to_string();
    let verdict = harness.first_verdict(&endpoint, Some(right_password)).await;
    assert_eq!(
        verdict.healthy,
        Some(true),
        "{}\n{}",
        verdict.message,
        server.log()
    );
    assert_eq!(verdict.exit_ip.as_deref(), Some(exit_ip.as_str()));
    for password in [Some("wrong"), None] {
        let verdict = harness.first_verdict(&endpoint, password).await;
        let case = format!("password {password:?}: {}", verdict.message);
        assert_eq!(verdict.healthy, Some(false), "{case}");
        assert_eq!(verdict.reason, "ProxyAuthFailed", "{case}");
    }
    let ca = harness.files.path().join("ca.crt");
    assert_eq!(harness.curl(&endpoint, right_password, &ca), exit_ip);
    let refused = harness.curl(&endpoint, "wrong", &ca);
    assert!(refused.starts_with("curl: ("), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: proxy-servers; needs: squid"]
async fn squid_works_with_probes_and_curl() {
    let setup = setup(PASSWORD, [127, 88, 0, 1]);
    probe_and_use(squid(&setup), Scheme::Http, setup).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: proxy-servers; needs: tinyproxy"]
async fn tinyproxy_works_with_probes_and_curl() {
    // Its configuration allows only letters, digits, dots, dashes and underscores.
    let setup = setup("s3cret-pass_word.1", [127, 88, 0, 2]);
    probe_and_use(tinyproxy(&setup), Scheme::Http, setup).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: proxy-servers; needs: dante, nss-wrapper"]
async fn dante_works_with_probes_and_curl() {
    let setup = setup(PASSWORD, [127, 88, 0, 3]);
    probe_and_use(dante(&setup), Scheme::Socks5, setup).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: proxy-servers; needs: microsocks"]
async fn microsocks_works_with_probes_and_curl() {
    let setup = setup(PASSWORD, [127, 88, 0, 4]);
    let port = ReservedPort::reserve().unwrap();
    let mut command = Command::new("microsocks");
    command
        .args(["-i", "127.0.0.1", "-p", &port.number().to_string()])
        .args(["-u", USER, "-P", PASSWORD, "-b", "127.88.0.4"]);
    let server = ProxyServer::start(command, port, tempfile::tempdir().unwrap());
    probe_and_use(server, Scheme::Socks5, setup).await;
}
