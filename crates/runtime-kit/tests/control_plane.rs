//! Tests the leader election, the wait for a connection and the metrics server against a real API server.

#![allow(clippy::expect_used, reason = "a test fails by panicking")]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use devcluster::{Cluster, Options};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::Api;
use runtime_kit::admin::Health;
use runtime_kit::api_requests::ApiRequests;
use runtime_kit::kubeconfig::{KubeArgs, connect};
use runtime_kit::leader::{Candidate, LeaderConfig, Leadership};
use runtime_kit::metrics_server::MetricsServer;
use runtime_kit::{Clock, SystemClock};
use tokio_util::sync::CancellationToken;

const DEADLINE: Duration = Duration::from_mins(2);

async fn within_deadline<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect(what)
}

/// Waits until a new candidate leads, and returns its identity and its leadership.
async fn campaign(cluster: &Cluster, host: &str) -> (String, Option<Leadership>) {
    let client = cluster.client().await.expect("a client");
    let config = LeaderConfig::new("default", "operator", host);
    let identity = config.identity.clone();
    let candidate = Candidate::new(client, config, SystemClock::shared());
    (
        identity,
        candidate.campaign(&CancellationToken::new()).await,
    )
}

async fn read_lease(cluster: &Cluster) -> LeaseSpec {
    let client = cluster.client().await.expect("a client");
    let leases = Api::<Lease>::namespaced(client, "default");
    leases
        .get("operator")
        .await
        .expect("a lease")
        .spec
        .expect("a spec")
}

/// Returns when the leader has renewed twice.
async fn two_renewals(cluster: &Cluster) {
    let mut renew_times = vec![read_lease(cluster).await.renew_time];
    while renew_times.len() < 3 {
        let latest = read_lease(cluster).await.renew_time;
        if renew_times.last() != Some(&latest) {
            renew_times.push(latest);
        }
        SystemClock::new().sleep(Duration::from_millis(50)).await;
    }
}

async fn a_released_lease_goes_to_the_standby_at_once(cluster: &Cluster) {
    let (first, leadership) = campaign(cluster, "first").await;
    assert_eq!(read_lease(cluster).await.holder_identity, Some(first));
    let release = CancellationToken::new();
    let holding = tokio::spawn(leadership.expect("leads").hold(release.clone()));

    let standby = campaign(cluster, "second");
    tokio::pin!(standby);
    // The second candidate must keep waiting while the first renews.
    let stood_by = tokio::select! {
        _ = &mut standby => false,
        () = within_deadline("the leader renews", two_renewals(cluster)) => true,
    };
    assert!(stood_by, "two leaders");
    release.cancel();
    within_deadline("released", holding)
        .await
        .expect("ended")
        .expect("not lost");
    let (second, leadership) = within_deadline("the standby leads", standby).await;
    assert!(leadership.is_some());
    assert_eq!(read_lease(cluster).await.holder_identity, Some(second));
}

/// Writes a kubeconfig with this token into the folder, and returns its path.
fn write_kubeconfig(folder: &Path, cluster: &Cluster, token: &str) -> PathBuf {
    let path = folder.join("kubeconfig");
    let text = serde_json::json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster":
            {"server": cluster.url(), "insecure-skip-tls-verify": true}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    });
    std::fs::write(&path, text.to_string()).expect("written");
    path
}

async fn connect_waits_for_a_renewed_kubeconfig(cluster: &Cluster) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = write_kubeconfig(folder.path(), cluster, "expired");
    let args = KubeArgs {
        kubeconfig: Some(path),
        context: None,
    };
    let health = Health::new();
    let ready = health.ready_flag("api-server", "not connected yet");
    let clock: Arc<dyn Clock> = SystemClock::shared();
    let stop = CancellationToken::new();
    let requests = ApiRequests::register(&prometheus::Registry::new()).expect("registered");
    let connecting = connect(&args, &requests, &*clock, &ready, &stop);
    let renewing = async {
        let rejected = || match health.ready() {
            Ok(()) => false,
            Err(failed) => failed
                .iter()
                .any(|(_, reason)| reason.contains("rejects the credentials")),
        };
        while !rejected() {
            clock.sleep(Duration::from_millis(20)).await;
        }
        let token = cluster
            .service_account_token("default", "default")
            .await
            .expect("a token");
        write_kubeconfig(folder.path(), cluster, &token);
    };
    let both = futures::future::join(connecting, renewing);
    let (connection, ()) = within_deadline("connected", both).await;
    assert!(connection.is_some());
    assert!(health.ready().is_ok());
}

/// Scrapes with a token. Returns the status code and the body.
async fn scrape(address: SocketAddr, token: &str) -> (String, String) {
    let output = tokio::process::Command::new("curl")
        .args(["-sk", "-w", "\n%{http_code}", "-H"])
        .arg(format!("Authorization: Bearer {token}"))
        .arg(format!("https://{address}/metrics"))
        .output()
        .await
        .expect("curl")
        .stdout;
    let text = String::from_utf8(output).expect("text");
    let (body, code) = text.rsplit_once('\n').expect("a status code");
    (code.to_owned(), body.to_owned())
}

async fn only_users_with_the_permission_can_scrape_metrics(cluster: &Cluster) {
    let registry = prometheus::Registry::new();
    let counter = prometheus::IntCounter::new("probes_total", "Probes.").expect("a counter");
    registry.register(Box::new(counter)).expect("a free name");
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let server = MetricsServer::bind(any, registry).await.expect("listens");
    let address = server.address().expect("an address");
    let client = cluster.client().await.expect("a client");
    let stop = CancellationToken::new();
    let serving = tokio::spawn(server.serve(client, stop.clone()));

    let token = cluster
        .service_account_token("default", "default")
        .await
        .expect("a token");
    let (code, _) = scrape(address, "wrong").await;
    assert_eq!(code, "401");
    let (code, _) = scrape(address, &token).await;
    assert_eq!(code, "403");
    // Allow the ServiceAccount to read the metrics.
    for args in [
        &[
            "create",
            "clusterrole",
            "metrics",
            "--verb=get",
            "--non-resource-url=/metrics",
        ][..],
        &[
            "create",
            "clusterrolebinding",
            "metrics",
            "--clusterrole=metrics",
            "--serviceaccount=default:default",
        ],
    ] {
        assert!(cluster.kubectl(args).expect("kubectl").status.success());
    }
    // Retry, because the API server's authorizer needs a moment to learn of the new role.
    let allowed = async {
        loop {
            let (code, body) = scrape(address, &token).await;
            if code == "200" {
                return body;
            }
        }
    };
    let body = within_deadline("allowed", allowed).await;
    assert!(body.contains("probes_total 0"), "{body}");
    stop.cancel();
    serving.await.expect("ended");
}

/// The three scenarios share one control plane, because starting it takes most of the time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn leader_election_connecting_and_scraping_work_on_a_real_control_plane() {
    runtime_kit::tls::install_default_provider();
    let cluster = Cluster::start(Options::default())
        .await
        .expect("a control plane");
    a_released_lease_goes_to_the_standby_at_once(&cluster).await;
    connect_waits_for_a_renewed_kubeconfig(&cluster).await;
    only_users_with_the_permission_can_scrape_metrics(&cluster).await;
}
