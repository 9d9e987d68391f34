//! Tests that a namespace's data ends with it, and that restored data waits for its namespace.

use serde_json::{Value, json};

use super::TestCluster;
use super::backups::{store_flag, succeeds};

const GROUP: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces";

impl TestCluster {
    /// Opens the pool `fleet/eu` to all namespaces. Its budget is spent after 700 bytes.
    async fn open_pool(&mut self) {
        self.apply(&json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
            "metadata": {"name": "eu", "namespace": "fleet"},
            "spec": {
                "replicas": 0,
                "template": {"spec": {"mode": "External", "endpoint": {"host": "203.0.113.1", "port": 3128}}},
                "allowedNamespaces": {"names": ["crawlers"]},
                "pricePerGB": "1000", "budgetPerDay": "0.0007",
            },
        }));
        let crawlers = std::mem::replace(&mut self.namespace, "fleet".to_owned());
        self.proxy("a", 5, "203.0.113.1", &json!({}));
        let uid = self.kubectl(&[
            "get",
            "proxypool/eu",
            "-n=fleet",
            "-o=jsonpath={.metadata.uid}",
        ]);
        let owner = json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
            "name": "eu", "uid": uid, "controller": true,
        });
        let patch = json!({"metadata": {"ownerReferences": [owner]}}).to_string();
        self.kubectl(&["patch", "proxy/a", "-n=fleet", "--type=merge", "-p", &patch]);
        let has_member = || {
            let demands = self.items("fleet/leasedemands");
            (demands.first()?["status"]["leasable"] == 1).then_some(())
        };
        self.until("the pool to have a member", has_member).await;
        self.namespace = crawlers;
    }

    /// Blocks a site, creates a lease and spends the budget with it.
    fn spend_budget(&self) {
        self.block_site();
        let pool = json!({"namespace": "fleet", "name": "eu"});
        let spec = json!({"poolRef": pool, "target": "shop.example", "session": "account", "ttlSeconds": 3600});
        let lease = self.lease_file("paid", &spec);
        self.kubectl(&["create", "-f", lease.to_str().unwrap()]);
        let renewal = json!({"kind": "LeaseRenewal", "metadata": {}, "spec": {"bytes": 700}});
        let renewal = self.file(&renewal);
        let path = format!("{GROUP}/crawlers/proxyleases/paid/renew");
        self.kubectl(&["create", "--raw", &path, "-f", renewal.to_str().unwrap()]);
    }

    pub(super) fn block_site(&self) {
        self.apply(&json!({
            "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxySite",
            "metadata": {"name": "news.example", "namespace": "crawlers"}, "spec": {"blocked": true},
        }));
    }

    /// Deletes the namespace `crawlers` without waiting for the deletion of its objects.
    pub(super) fn force_deletion(&self) {
        self.kubectl(&["delete", "namespace", "crawlers", "--wait=false"]);
        let finalized =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "crawlers"}});
        let finalized = self.file(&finalized);
        let path = "/api/v1/namespaces/crawlers/finalize";
        self.kubectl(&["replace", "--raw", path, "-f", finalized.to_str().unwrap()]);
        self.kubectl(&["wait", "--for=delete", "namespace/crawlers"]);
    }

    fn items(&self, path: &str) -> Vec<Value> {
        let list = self.kubectl(&["get", "--raw", &format!("{GROUP}/{path}")]);
        let list: Value = serde_json::from_str(&list).unwrap();
        list["items"].as_array().unwrap().clone()
    }

    fn bytes(&self, path: &str) -> u64 {
        let days = self.items(path);
        let bytes = days.iter().map(|day| &day["status"]["total"]["bytes"]);
        bytes.map(|bytes| bytes.as_u64().unwrap()).sum()
    }

    fn assert_empty(&self) {
        for kind in ["proxyusages", "proxyleases", "proxysites"] {
            let items = self.items(&format!("crawlers/{kind}"));
            assert!(items.is_empty(), "{items:?}");
        }
    }

    /// Ends the server with SIGTERM, so that it stores the latest usage.
    async fn terminate(&mut self) {
        let server = self.server.take().unwrap();
        assert!(server.terminate().await.unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_namespace_with_an_old_name_starts_empty_even_if_the_server_was_down() {
    let mut cluster = TestCluster::start().await;
    cluster.open_pool().await;
    cluster.spend_budget();
    cluster.kubectl(&["delete", "namespace", "crawlers"]);
    cluster.create_namespace();
    cluster.assert_empty();
    cluster.spend_budget();

    cluster.terminate().await;
    cluster.force_deletion();
    cluster.kubectl(&["create", "namespace", "crawlers"]);
    cluster.serve_with(&["--namespaces=fleet,crawlers"]);
    cluster.available().await;
    cluster.assert_empty();
    cluster.spend_budget();
    assert_eq!(cluster.bytes("crawlers/proxyusages"), 700);
    assert_eq!(cluster.bytes("fleet/poolusages"), 3 * 700);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_restored_backup_belongs_to_the_namespaces_that_get_its_names() {
    let store_of = |it: &TestCluster| store_flag(&it.control_plane.dir().join("leases.redb"));
    let mut old = TestCluster::start().await;
    old.open_pool().await;
    old.spend_budget();
    old.terminate().await;
    let backup = succeeds(&["backup", &store_of(&old)], b"").stdout;
    drop(old);

    let mut new = TestCluster::without_crds().await;
    new.install_crds();
    // The first restore is into a new cluster, and the second into one whose namespace was replaced.
    for _ in 0..2 {
        new.force_deletion();
        succeeds(&["restore", "--replace", &store_of(&new)], &backup);
        new.serve();
        new.available().await;
        assert_eq!(new.bytes("fleet/poolusages"), 700);
        assert_eq!(new.bytes("crawlers/proxyusages"), 700);
        new.kubectl(&["create", "namespace", "crawlers"]);
        assert_eq!(new.bytes("crawlers/proxyusages"), 700);
        assert_eq!(new.items("crawlers/proxysites").len(), 1);
        new.terminate().await;
    }

    // The restored data has an owner now, and ends with it.
    new.force_deletion();
    new.kubectl(&["create", "namespace", "crawlers"]);
    new.serve();
    new.available().await;
    new.assert_empty();
    assert_eq!(new.bytes("fleet/poolusages"), 700);
}
