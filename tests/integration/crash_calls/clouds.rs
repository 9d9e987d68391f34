//! The clouds of the crash test, which kills the operator around each of its calls: the mock cloud, and a fake of Compute Engine.

use std::net::SocketAddr;

use crawl_api::names;
use crawl_api::proxy::{Placement, Proxy, ProxySpec};
use http::Method;
use kube::ResourceExt;
use mock_cloud::model::{CreateInstance, Labels};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::fake_cloud::CloudInstance;
use crate::support::fake_gce::{FakeGce, key_file};
use crate::support::{Environment, proxy, ready};

/// The name of another cluster, whose instances the operator must not change.
const FOREIGN: &str = "another-cluster";

impl CloudInstance {
    pub(crate) fn is_foreign(&self) -> bool {
        self.labels[names::TAG_CLUSTER] == FOREIGN
    }
}

/// What the crash test needs from a cloud.
pub(crate) trait Cloud: Sized {
    /// Prefix of the operators' namespaces.
    const NAME: &str;
    /// Number of sets of faults. One of them is active during all stages of a proxy.
    const FAULTS: usize;

    async fn start(env: &Environment) -> Self;
    fn address(&self) -> SocketAddr;
    /// The entry in the providers file.
    fn account(&self, url: &str) -> Value;
    /// Returns a description of a call, or `None` if the operator is never killed at it.
    fn describe_call(method: &Method, path: &str, body: &[u8]) -> Option<String>;
    fn proxy(name: &str) -> Proxy;
    /// A change of the Proxy that replaces its instance.
    fn change() -> Value;
    /// Returns the Proxy when it has reached its final state in this cloud.
    fn settled(proxy: Option<&Proxy>) -> Option<Proxy>;
    async fn inject_faults(&self, number: usize);
    /// Creates two instances of another cluster. They have the UID of the Proxy in their tags.
    async fn create_foreign_instances(&self, proxy: &Proxy);
    /// Returns all instances of the Proxy, including deleted ones, the oldest first.
    async fn instances_of(&self, proxy: &Proxy) -> Vec<CloudInstance>;
    /// Checks the cloud at the end of the test.
    async fn check(&self);
}

/// The name that the operator gives the instance of the Proxy with this UID.
fn instance_name(uid: &str) -> String {
    let digest = Sha256::digest(uid.as_bytes());
    let text = data_encoding::BASE32_NOPAD.encode(&digest).to_lowercase();
    format!("proxy-{}", &text[..16])
}

pub(super) fn foreign_labels(uid: &str) -> Labels {
    Labels::from([
        (names::TAG_CLUSTER.to_owned(), FOREIGN.to_owned()),
        (names::TAG_PROXY_UID.to_owned(), uid.to_owned()),
    ])
}

/// The mock cloud. Its reads show all writes at once.
pub(crate) struct Mock {
    address: SocketAddr,
    client: mock_cloud::client::Client,
}

impl Cloud for Mock {
    const NAME: &str = "mock";
    const FAULTS: usize = 1;

    async fn start(env: &Environment) -> Self {
        Self {
            address: env.cloud.address,
            client: env.cloud.client.clone(),
        }
    }

    fn address(&self) -> SocketAddr {
        self.address
    }

    fn account(&self, url: &str) -> Value {
        json!({"name": "cloud", "type": "mock", "mock": {"url": url, "zone": "here"}})
    }

    fn describe_call(method: &Method, path: &str, _: &[u8]) -> Option<String> {
        let parts: Vec<_> = path.trim_matches('/').split('/').collect();
        let what = match parts.as_slice() {
            ["admin", ..] => return None,
            ["v1", "instances"] => "instances",
            ["v1", "zones", _, "instances"] => "instance",
            ["v1", "zones", _, "instances", _] => "one instance",
            ["v1", "zones", _, "instances", _, "console"] => "console",
            ["v1", "operations", _] => "operation",
            other => panic!("unknown call to the cloud: {other:?}"),
        };
        Some(format!("cloud {method} {what}"))
    }

    fn proxy(name: &str) -> Proxy {
        let mut spec = ProxySpec::managed("cloud");
        spec.port = 3200;
        proxy(name, spec)
    }

    fn change() -> Value {
        json!({"spec": {"port": 3201}})
    }

    fn settled(proxy: Option<&Proxy>) -> Option<Proxy> {
        ready(proxy)
    }

    async fn inject_faults(&self, _: usize) {}

    async fn create_foreign_instances(&self, proxy: &Proxy) {
        let uid = proxy.uid().unwrap();
        for (zone, name) in [
            ("elsewhere", instance_name(&uid)),
            ("here", proxy.name_any()),
        ] {
            let request = CreateInstance {
                name,
                labels: foreign_labels(&uid),
                metadata: Labels::new(),
                cloud_init: None,
                port: 3210,
                auth: None,
                lease_key: None,
            };
            self.client.create(zone, &request).await.unwrap();
        }
    }

    async fn instances_of(&self, proxy: &Proxy) -> Vec<CloudInstance> {
        let labels = crate::support::uid_label(proxy);
        let created = self.client.created_instances(&labels).await.unwrap();
        let convert = |entry: mock_cloud::records::CreatedInstance| CloudInstance {
            labels: entry.labels,
            created: entry.created_at,
            deleted: entry.deleted_at,
        };
        created.into_iter().map(convert).collect()
    }

    async fn check(&self) {}
}

/// Compute Engine with eventually consistent reads. Their delay is longer than an instance needs to
/// start or stop.
pub(crate) struct Gce {
    fake: FakeGce,
    key: std::path::PathBuf,
}

const ZONES: [&str; 2] = ["europe-west1-b", "europe-west1-c"];

impl Cloud for Gce {
    const NAME: &str = "gce";
    const FAULTS: usize = 2;

    async fn start(env: &Environment) -> Self {
        let key = env
            .cluster
            .dir()
            .join(format!("{}-key.json", env.namespace));
        std::fs::write(&key, key_file("key-1")).unwrap();
        Self {
            fake: FakeGce::start(&[]).await,
            key,
        }
    }

    fn address(&self) -> SocketAddr {
        self.fake.address()
    }

    fn account(&self, url: &str) -> Value {
        json!({
            "name": "cloud",
            "type": "gcp",
            "callsPerHour": 10_000_000,
            "createsPerMinute": 100_000,
            "gcp": {
                "project": "p-1",
                "zones": ZONES,
                "credentialsFile": self.key,
                "endpoint": url,
            },
        })
    }

    fn describe_call(method: &Method, path: &str, _: &[u8]) -> Option<String> {
        let parts: Vec<_> = path.trim_matches('/').split('/').collect();
        let what = match parts.as_slice() {
            ["compute", "v1", "projects", _, "zones", _, what @ ..] => what,
            other => panic!("unknown call to the cloud: {other:?}"),
        };
        let what = match what {
            ["instances"] => "instances",
            ["instances", _] => "one instance",
            ["instances", _, "serialPort"] => "console",
            ["operations", _] => "operation",
            other => panic!("unknown call to the cloud: {other:?}"),
        };
        Some(format!("cloud {method} {what}"))
    }

    /// Nothing listens on its addresses, so probes fail.
    fn proxy(name: &str) -> Proxy {
        let mut spec = ProxySpec::managed("cloud");
        spec.placement = Some(Placement {
            zone: Some(ZONES[0].into()),
            ..Placement::default()
        });
        let mut proxy = proxy(name, spec);
        proxy.spec.health_check.interval_seconds = 3600;
        // With a list of networks, the built-in template needs no Secret.
        proxy.spec.auth.get_or_insert_default().allowed_cidrs = vec!["127.0.0.0/8".into()];
        proxy
    }

    fn change() -> Value {
        json!({"spec": {"placement": {"machineType": "e2-small"}}})
    }

    fn settled(proxy: Option<&Proxy>) -> Option<Proxy> {
        proxy.filter(|proxy| proxy.endpoint().is_some()).cloned()
    }

    /// The first set is empty. With the second, the replies to the first create and the first delete
    /// are lost, and all calls are slow.
    async fn inject_faults(&self, number: usize) {
        let faults = if number == 0 {
            json!([])
        } else {
            json!([
                {"op": "create", "zone": ZONES[0], "times": 1, "fault": {"type": "lostReply"}},
                {"op": "delete", "zone": ZONES[0], "times": 1, "fault": {"type": "lostReply"}},
                {"fault": {"type": "delay", "milliseconds": 50}},
            ])
        };
        let settings = json!({
            "bootMilliseconds": 200,
            "stopMilliseconds": 200,
            "readsLagMilliseconds": 500,
        });
        let script = json!({"settings": settings, "faults": faults});
        self.fake.apply(script).await;
    }

    async fn create_foreign_instances(&self, proxy: &Proxy) {
        let uid = proxy.uid().unwrap();
        // All in the other zone, because the faults of this zone are for the operator.
        for name in [instance_name(&uid), proxy.name_any()] {
            self.fake
                .insert("p-1", ZONES[1], &name, &foreign_labels(&uid))
                .await;
        }
    }

    async fn instances_of(&self, proxy: &Proxy) -> Vec<CloudInstance> {
        let uid = proxy.uid().unwrap();
        let mut instances = self.fake.instances().await;
        instances.retain(|instance| instance.labels[names::TAG_PROXY_UID] == uid);
        instances
    }

    async fn check(&self) {
        assert_eq!(self.fake.violations().await, json!([]));
    }
}
