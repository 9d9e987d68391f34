//! Tests several replicas of lease-apiserver that share an etcd. A balancer forwards the requests of kube-apiserver to
//! them.
//!
//! One replica is the leader, which grants the leases. The others pass their writes on to it. A lease's `lastToken`
//! rises by one with each grant of its proxy, so it shows whether a grant was lost or repeated.

mod kills;
mod namespaces;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use devcluster::Process;
use http::StatusCode;
use serde_json::{Value, json};

use super::balancer::{Backend, Balancer};
use super::{TestCluster, ready_at};

const LEASES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases";
/// The name in the replicas' certificate.
const SERVER_NAME: &str = "leases-crawl-example-com.aggregated-apis.svc";

struct Replica {
    name: String,
    ports: Backend,
    process: Option<Process>,
}

impl Replica {
    fn start(&mut self, cluster: &TestCluster) {
        let flags = [
            format!("--secure-port={}", self.ports.port),
            format!("--admin-address=127.0.0.1:{}", self.ports.admin_port),
            format!("--identity={}", self.name),
        ];
        let flags = flags.each_ref().map(String::as_str);
        self.process = Some(cluster.spawn_with(&self.name, &flags));
    }

    /// Starts the process again if it has ended because another replica has taken over, as Kubernetes does.
    fn restart_if_replaced(&mut self, cluster: &TestCluster) {
        let process = self.process.as_ref().unwrap();
        if let Err(error) = process.check_running() {
            let was_replaced = process.log().contains("another replica has taken over");
            assert!(was_replaced, "{error}");
            self.start(cluster);
        }
    }

    fn is_ready(&self) -> bool {
        let address = format!("127.0.0.1:{}", self.ports.admin_port);
        ready_at(&address).is_some_and(|(is_ready, _)| is_ready)
    }

    fn kill(&mut self) {
        self.process.take().unwrap().kill9().unwrap();
    }
}

/// Replicas behind one APIService, and a user who may lease.
struct Replicas {
    cluster: TestCluster,
    members: Vec<Replica>,
    balancer: Balancer,
    /// The kubeconfig of that user.
    crawler: PathBuf,
}

impl Replicas {
    /// One replica for each name, on a shared etcd. The methods take the index of a replica in `names`.
    async fn start(names: &[&str]) -> Self {
        let mut cluster = TestCluster::without_crds().await;
        let servers = format!("--etcd-servers={}", cluster.control_plane.etcd_url());
        cluster.arguments = cluster.with_flags(&["--store=etcd", &servers]);
        Self::start_on(cluster, names).await
    }

    /// One replica with the embedded store.
    async fn start_single() -> Self {
        Self::start_on(TestCluster::without_crds().await, &["single"]).await
    }

    async fn start_on(cluster: TestCluster, names: &[&str]) -> Self {
        cluster.install_crds();
        // The APIService points to the port of the usual single server. The balancer listens there instead.
        let service_port = cluster
            .arguments
            .iter()
            .find_map(|flag| flag.strip_prefix("--secure-port="))
            .unwrap()
            .parse()
            .unwrap();
        let free_port = || cluster.control_plane.free_port().unwrap();
        let new_replica = |name: &&str| Replica {
            name: (*name).to_owned(),
            ports: Backend {
                port: free_port(),
                admin_port: free_port(),
            },
            process: None,
        };
        let mut members: Vec<_> = names.iter().map(new_replica).collect();
        for replica in &mut members {
            replica.start(&cluster);
        }
        let backends = members.iter().map(|replica| replica.ports).collect();
        let balancer = Balancer::start(service_port, backends).await;
        let crawler = cluster
            .control_plane
            .service_account_kubeconfig("crawlers", "crawler")
            .await
            .unwrap();
        let mut replicas = Self {
            cluster,
            members,
            balancer,
            crawler,
        };
        replicas.all_ready().await;
        replicas.cluster.available().await;
        replicas
    }

    /// Waits until all replicas are ready. It restarts those that have ended because they lost the leadership.
    async fn all_ready(&mut self) {
        let Self {
            cluster, members, ..
        } = self;
        let all_ready = || {
            for replica in members.iter_mut() {
                replica.restart_if_replaced(cluster);
            }
            members.iter().all(Replica::is_ready).then_some(())
        };
        cluster.until("all replicas to be ready", all_ready).await;
    }

    /// Ends a replica with SIGTERM, and checks that it exits without an error.
    async fn terminate(&mut self, replica: usize) {
        let process = self.members[replica].process.take().unwrap();
        let ended = process.terminate().await.unwrap();
        assert!(ended.success(), "{}", process.log());
    }

    /// Runs kubectl with a replica as its server.
    fn kubectl(&self, replica: usize, arguments: &[&str]) -> Output {
        let server = format!(
            "--server=https://127.0.0.1:{}",
            self.members[replica].ports.port
        );
        let ca = self.cluster.control_plane.pki_folder().join("ca.crt");
        let ca = format!("--certificate-authority={}", ca.display());
        let name = format!("--tls-server-name={SERVER_NAME}");
        let arguments: Vec<_> = [&*server, &ca, &name]
            .into_iter()
            .chain(arguments.iter().copied())
            .collect();
        let output = self
            .cluster
            .control_plane
            .kubectl_as(&self.crawler, &arguments);
        output.unwrap()
    }

    /// Creates an object through a replica.
    fn create(&self, replica: usize, path: &str, object: &Path) -> Output {
        let file = object.to_str().unwrap();
        self.kubectl(replica, &["create", "--raw", path, "-f", file])
    }

    fn delete(&self, replica: usize, name: &str) {
        let deleted = self.kubectl(replica, &["delete", "--raw", &format!("{LEASES}/{name}")]);
        assert!(deleted.status.success(), "{deleted:?}");
    }
}

/// Asserts that kubectl has succeeded, and returns the object that it has printed.
fn expect_object(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn every_replica_is_ready_and_handles_writes_also_after_the_leader_has_ended() {
    let mut replicas = Replicas::start(&["one", "two", "three"]).await;
    let cluster = &replicas.cluster;
    cluster.proxy("a", 3, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    // The manifests of the leases `x0` to `x4`. The proxy has slots for three of them.
    let files = [0, 1, 2, 3, 4].map(|n| {
        let spec = json!({"target": format!("site-{n}.com")});
        cluster.lease_file(&format!("x{n}"), &spec)
    });
    let body = cluster.file(&json!({"kind": "LeaseRenewal", "metadata": {}}));
    // Each replica creates one lease, which the next replica reads and the third one renews.
    for (replica, file) in files[..3].iter().enumerate() {
        let created = expect_object(&replicas.create(replica, LEASES, file));
        let status = &created["status"];
        assert_eq!(status["lastToken"], replica + 1);
        assert_eq!(
            status["holder"]["username"],
            "system:serviceaccount:crawlers:crawler"
        );
        // The replicas read from one store.
        let path = format!("{LEASES}/x{replica}");
        let read = replicas.kubectl((replica + 1) % 3, &["get", "--raw", &path]);
        assert_eq!(expect_object(&read)["metadata"], created["metadata"]);
        let renewed = replicas.create((replica + 2) % 3, &format!("{path}/renew"), &body);
        assert!(renewed.status.success(), "{renewed:?}");
    }
    // All three slots are taken. Each replica denies a fourth lease, and grants one again after a delete.
    for (replica, file) in files[..3].iter().enumerate() {
        let denied = replicas.create(replica, LEASES, &files[3]);
        let denied = String::from_utf8(denied.stderr).unwrap();
        assert!(denied.contains("1 AtCapacity"), "{denied}");
        replicas.delete(replica, &format!("x{replica}"));
        let created = expect_object(&replicas.create(replica, LEASES, file));
        assert_eq!(created["status"]["lastToken"], replica + 4);
    }
    for replica in &replicas.members {
        refuses_forged_identities(cluster, replica).await;
    }
    // Only the leader can compute the demand for leases, but every replica must answer a request
    // for it.
    for replica in 0..3 {
        let demands = LEASES.replace("proxyleases", "leasedemands");
        let demands = expect_object(&replicas.kubectl(replica, &["get", "--raw", &demands]));
        assert_eq!(demands["kind"], "LeaseDemandList");
    }

    check_changes_of_leader(&mut replicas, &files).await;
}

/// Ends replicas in three ways, and each time replaces one lease through a replica that is left. It expects that the
/// leases `x0` to `x2` fill the proxy, and that `files` has the manifests of `x0` to `x4`.
async fn check_changes_of_leader(replicas: &mut Replicas, files: &[PathBuf; 5]) {
    // Replica 2 goes on alone. Six leases were granted so far, so the next token is 7.
    replicas.members[0].kill();
    replicas.members[1].kill();
    replicas.delete(2, "x0");
    let created = expect_object(&replicas.create(2, LEASES, &files[3]));
    assert_eq!(created["status"]["lastToken"], 7);
    for replica in [0, 1] {
        replicas.members[replica].start(&replicas.cluster);
    }
    replicas.all_ready().await;
    // Replica 2 is the leader, because it was alone for a while. Requests wait until another replica has taken over.
    replicas.members[2].kill();
    replicas.delete(0, "x1");
    let created = expect_object(&replicas.create(1, LEASES, &files[4]));
    assert_eq!(created["status"]["lastToken"], 8);
    replicas.members[2].start(&replicas.cluster);
    replicas.all_ready().await;
    // A leader that is terminated gives up the leadership.
    replicas.terminate(0).await;
    replicas.terminate(1).await;
    replicas.delete(2, "x2");
    let created = expect_object(&replicas.create(2, LEASES, &files[0]));
    assert_eq!(created["status"]["lastToken"], 9);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn every_replica_shows_the_usage_and_a_rollout_loses_none() {
    let mut replicas = Replicas::start(&["one", "two"]).await;
    let cluster = &replicas.cluster;
    cluster.proxy("a", 1, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    expect_object(&replicas.create(0, LEASES, &cluster.lease_file("x", &json!({}))));
    let body =
        cluster.file(&json!({"kind": "LeaseRenewal", "metadata": {}, "spec": {"bytes": 700}}));
    // Each replica in turn takes a renewal with 700 bytes, and is then restarted.
    for replica in [0, 1] {
        expect_object(&replicas.create(replica, &format!("{LEASES}/x/renew"), &body));
        replicas.terminate(replica).await;
        replicas.members[replica].start(&replicas.cluster);
        replicas.all_ready().await;
    }
    let path = LEASES.replace("proxyleases", "proxyusages");
    for replica in [0, 1] {
        let days = expect_object(&replicas.kubectl(replica, &["get", "--raw", &path]));
        let bytes = days["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|day| day["status"]["total"]["bytes"].as_u64().unwrap());
        assert_eq!(bytes.sum::<u64>(), 2 * 700);
    }
}

/// Checks that a replica accepts the headers with which replicas name a user only from another replica.
async fn refuses_forged_identities(cluster: &TestCluster, replica: &Replica) {
    let crawler = cluster
        .control_plane
        .service_account_token("crawlers", "crawler");
    let token = format!("authorization: Bearer {}", crawler.await.unwrap());
    let url = format!("https://localhost:{}{LEASES}", replica.ports.port);
    let front_proxy = cluster
        .control_plane
        .pki_folder()
        .join("front-proxy-client");
    let [cert, key] = [".crt", ".key"].map(|end| format!("{}{end}", front_proxy.display()));
    let with_certificate = ["--cert", &*cert, "--key", &*key];
    // The caller has a crawler's token, kube-apiserver's certificate, or no credentials at all.
    for credentials in [&["-H", &*token][..], &with_certificate, &[]] {
        let output = Command::new("curl")
            .args(["-sk", "-o", "/dev/null", "-w", "%{http_code}", &url])
            .args(["-H", "x-replica-user: admin"])
            .args(["-H", "x-replica-group: system:masters"])
            .args(credentials)
            .output()
            .unwrap();
        let code = String::from_utf8(output.stdout).unwrap();
        assert_eq!(code, StatusCode::UNAUTHORIZED.as_str(), "{credentials:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_create_whose_response_was_lost_can_be_repeated() {
    let replicas = Replicas::start(&["one", "two"]).await;
    let cluster = &replicas.cluster;
    cluster.proxy("a", 2, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let file = cluster.lease_file("x", &json!({"target": "site.com"}));
    let arguments = ["create", "-o", "json", "-f", file.to_str().unwrap()];
    // kube-apiserver is connected to a replica now.
    cluster.kubectl_as(&replicas.crawler, &["get", "proxyleases"]);

    replicas.balancer.lose_responses();
    let mut unanswered_create = Command::new(cluster.control_plane.kubectl_path().unwrap())
        .arg("--kubeconfig")
        .arg(&replicas.crawler)
        .args(["create", "--validate=false", "--raw", LEASES])
        .args(["-f", file.to_str().unwrap()])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let path = format!("{LEASES}/x");
    let granted = || {
        let output = replicas.kubectl(0, &["get", "--raw", &path]);
        serde_json::from_slice::<Value>(&output.stdout).ok()
    };
    let granted = cluster.until("the lease to be granted", granted).await;
    unanswered_create.kill().unwrap();
    unanswered_create.wait().unwrap();
    replicas.balancer.break_connections();

    cluster.available().await;
    let repeated = cluster.kubectl_as(&replicas.crawler, &arguments);
    let repeated: Value = serde_json::from_str(&repeated).unwrap();
    assert_eq!(repeated["metadata"]["uid"], granted["metadata"]["uid"]);
    assert_eq!(repeated["status"]["lastToken"], 1);
}
