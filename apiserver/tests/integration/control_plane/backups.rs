//! Tests the commands `backup` and `restore` of lease-apiserver: backups of a running server,
//! restores, and a move to etcd and back. A lease's token is a number that rises with each grant of
//! its proxy, and a restore must never lower it.

use std::io::{Seek, Write};
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use super::TestCluster;
use crate::lease;

const LEASES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases";
/// The configuration with which the server encrypts its store.
const ENCRYPTION: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
    resources: [{resources: ['*.*'], providers: [{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]\n";

pub fn store_flag(path: &Path) -> String {
    format!("--store=redb://{}", path.display())
}

/// Runs lease-apiserver as a command, with `input` on its standard input.
fn run(arguments: &[&str], input: &[u8]) -> Output {
    let mut stdin = tempfile::tempfile().unwrap();
    stdin.write_all(input).unwrap();
    stdin.rewind().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lease-apiserver"));
    // Users run these commands in a pod that is in maintenance mode, so it has this variable.
    command.env("LEASE_APISERVER_MAINTENANCE", "true");
    command.args(arguments).stdin(stdin).output().unwrap()
}

/// Runs a command of lease-apiserver that must succeed.
pub fn succeeds(arguments: &[&str], input: &[u8]) -> Output {
    let output = run(arguments, input);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {message}");
    output
}

/// Runs a command of lease-apiserver that must fail with a message that contains `expected`.
pub fn fails(arguments: &[&str], input: &[u8], expected: &str) {
    let output = run(arguments, input);
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {message}");
    assert!(message.contains(expected), "{arguments:?}: {message}");
    assert!(output.stdout.is_empty());
}

/// Reads a number from JSON, where it may be written as a string.
fn number(value: &Value) -> u64 {
    let text = value.as_str().map(|text| text.parse().unwrap());
    text.or_else(|| value.as_u64()).unwrap()
}

/// The highest token and the highest resourceVersion that a client has seen.
#[derive(Default)]
struct HighestSeen {
    token: u64,
    resource_version: u64,
}

impl HighestSeen {
    /// Creates a lease, and checks that its token and resourceVersion are above all earlier ones.
    fn create(&mut self, cluster: &TestCluster, name: &str, spec: &Value) -> Value {
        let file = cluster.file(&lease(name, spec));
        let created = cluster.kubectl(&["create", "--raw", LEASES, "-f", file.to_str().unwrap()]);
        let created: Value = serde_json::from_str(&created).unwrap();
        let token = number(&created["status"]["lastToken"]);
        let resource_version = number(&created["metadata"]["resourceVersion"]);
        assert!(token > self.token, "{created}");
        assert!(resource_version > self.resource_version, "{created}");
        *self = Self {
            token,
            resource_version,
        };
        created
    }

    /// Checks that a watch from before a restore gets 410, and that a new watch sees the creation
    /// of the lease `name`.
    fn check_watches(&mut self, cluster: &TestCluster, name: &str) {
        let first_event = |after: u64| {
            let path = format!("{LEASES}?watch=1&timeoutSeconds=2&resourceVersion={after}");
            let events = cluster.kubectl(&["get", "--raw", &path]);
            serde_json::from_str::<Value>(events.lines().next().unwrap()).unwrap()
        };
        assert_eq!(first_event(self.resource_version)["object"]["code"], 410);
        let list: Value =
            serde_json::from_str(&cluster.kubectl(&["get", "--raw", LEASES])).unwrap();
        let created = self.create(cluster, name, &json!({"ttlSeconds": 3600}));
        let event = first_event(number(&list["metadata"]["resourceVersion"]));
        assert_eq!(event["object"]["metadata"], created["metadata"]);
    }
}

impl TestCluster {
    /// Starts the stopped server with changed flags, and waits until it serves leases. The flags of earlier starts stay.
    async fn restart_with(&mut self, flags: &[&str]) {
        self.serve_with(flags);
        let is_ready = || self.ready().filter(|(is_ready, _)| *is_ready);
        self.until("the server to be ready", is_ready).await;
        self.available().await;
    }

    /// Ends the server with SIGTERM, and checks that it exits without an error.
    async fn stop(&mut self) {
        let server = self.server.take().unwrap();
        assert!(
            server.terminate().await.unwrap().success(),
            "{}",
            server.log()
        );
    }
}

/// The lease `kept` must come unchanged through four restores: two into the embedded store, one into etcd, and one
/// back. After each, `check_watches` creates a lease, whose token and resourceVersion must be above all earlier
/// ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn an_encrypted_store_is_backed_up_in_use_restored_twice_and_moved_to_etcd_and_back() {
    let mut cluster = TestCluster::without_crds().await;
    cluster.install_crds();
    let folder = cluster.control_plane.dir().to_owned();
    std::fs::write(folder.join("encryption.yaml"), ENCRYPTION).unwrap();
    let keys = format!(
        "--encryption-provider-config={}/encryption.yaml",
        folder.display()
    );
    let embedded = store_flag(&folder.join("leases.redb"));
    cluster.restart_with(&[&keys]).await;
    cluster.proxy("a", 20, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let mut seen = HighestSeen::default();
    let spec = json!({"target": "shop.example", "session": "swordfish", "ttlSeconds": 3600});
    let kept = seen.create(&cluster, "kept", &spec);
    let assert_kept = |cluster: &TestCluster| {
        let found = cluster.lease("kept").unwrap();
        assert_eq!(found["metadata"]["uid"], kept["metadata"]["uid"]);
        for field in ["phase", "proxy", "lastToken"] {
            assert_eq!(found["status"][field], kept["status"][field]);
        }
    };

    // This backup has to read the store's journal, because the lease is not yet in the database.
    let backup = succeeds(&["backup", &embedded], b"").stdout;
    // The backup stays encrypted, so it does not show the name of the lease's session.
    assert!(!String::from_utf8_lossy(&backup).contains("swordfish"));
    // A restore is refused while the server runs, and also without the encryption keys.
    let restore = ["restore", "--replace", &embedded, &keys];
    fails(&restore, &backup, "--maintenance");
    let restore_without_keys = ["restore", "--replace", &embedded];
    fails(
        &restore_without_keys,
        &backup,
        "--encryption-provider-config must have the keys",
    );
    // The lease `later` is not in the backup, so each restore removes it. `check_watches` then creates it again, so
    // the second restore goes back to a backup that is older than the first restore.
    seen.create(&cluster, "later", &json!({}));
    for _ in 0..2 {
        cluster.kill();
        succeeds(&restore, &backup);
        cluster.restart_with(&[]).await;
        assert_kept(&cluster);
        assert_eq!(cluster.lease("later"), None);
        seen.check_watches(&cluster, "later");
    }

    // A renewal reports 700 bytes of usage, which must still be there at the end of the test. The
    // server stores them when it stops, unless its periodic write happens to come first.
    let file =
        cluster.file(&json!({"kind": "LeaseRenewal", "metadata": {}, "spec": {"bytes": 700}}));
    cluster.kubectl(&[
        "create",
        "--raw",
        &format!("{LEASES}/kept/renew"),
        "-f",
        file.to_str().unwrap(),
    ]);
    cluster.stop().await;
    // The data moves to etcd while the server is in maintenance mode.
    let maintenance = cluster.spawn_with("maintenance", &["--maintenance"]);
    let (is_ready, why) = cluster.until("/readyz", || cluster.ready()).await;
    assert!(is_ready, "{why}");
    assert!(why.contains("no leases are served"), "{why}");
    let backup = succeeds(&["backup", &embedded], b"").stdout;
    let servers = format!("--etcd-servers={}", cluster.control_plane.etcd_url());
    succeeds(&["restore", "--store=etcd", &servers, &keys], &backup);
    assert!(maintenance.terminate().await.unwrap().success());
    cluster.restart_with(&["--store=etcd", &servers]).await;
    assert_kept(&cluster);
    seen.check_watches(&cluster, "on-etcd");
    // Restored leases can be changed and deleted on etcd.
    cluster.kubectl(&["-n", "crawlers", "label", "proxylease", "kept", "a=b"]);
    cluster.kubectl(&["-n", "crawlers", "delete", "proxylease", "later"]);

    // The data moves back from etcd into the embedded store.
    let backup = succeeds(&["backup", "--store=etcd", &servers], b"").stdout;
    cluster.stop().await;
    succeeds(&restore, &backup);
    cluster.restart_with(&[&embedded]).await;
    assert_kept(&cluster);
    seen.check_watches(&cluster, "later");
    let bytes = "-o=jsonpath={.items[*].status.total.bytes}";
    assert_eq!(cluster.kubectl(&["get", "proxyusages", "-A", bytes]), "700");
}
