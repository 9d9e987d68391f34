//! EC2 and DigitalOcean for the crash test. Both allow two instances with the same name, and their
//! reads lag behind.

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use crawl_api::names;
use crawl_api::proxy::{Proxy, ProxySpec};
use http::Method;
use kube::ResourceExt;
use providers::Provider;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::clouds::{Cloud, foreign_labels};
use crate::provider_contract::suite;
use crate::support::fake_cloud::{CloudInstance, FakeCloud, without_limits};
use crate::support::{Environment, fake_digitalocean, fake_ec2, proxy};

/// What differs between the two clouds.
pub(crate) trait Api {
    const NAME: &str;
    /// Builds the entry of the providers file from its name, the cloud's URL and a folder for credentials.
    const ACCOUNT: fn(&str, &str, &Path) -> Value;

    /// Describes the calls that change something. A kill at a read leaves nothing to recover from.
    fn describe_write(method: &Method, path: &str, body: &str) -> Option<&'static str>;
}

pub(crate) const CREATE: &str = "cloud POST instance";
const DELETE: &str = "cloud DELETE one instance";

pub(crate) struct Ec2;

impl Api for Ec2 {
    const NAME: &str = "ec2";
    const ACCOUNT: fn(&str, &str, &Path) -> Value = fake_ec2::account;

    fn describe_write(_: &Method, _: &str, body: &str) -> Option<&'static str> {
        if body.contains("DryRun=true") {
            None
        } else if body.contains("Action=RunInstances") {
            Some(CREATE)
        } else {
            body.contains("Action=TerminateInstances").then_some(DELETE)
        }
    }
}

pub(crate) struct DigitalOcean;

impl Api for DigitalOcean {
    const NAME: &str = "digitalocean";
    const ACCOUNT: fn(&str, &str, &Path) -> Value = fake_digitalocean::account;

    fn describe_write(method: &Method, path: &str, _: &str) -> Option<&'static str> {
        if !path.starts_with("/v2/droplets") {
            None
        } else if *method == Method::POST {
            Some(CREATE)
        } else {
            (*method == Method::DELETE).then_some(DELETE)
        }
    }
}

pub(crate) struct RepeatingNames<A> {
    fake: FakeCloud,
    credentials: TempDir,
    /// Creates the instances of another cluster.
    foreign: Arc<dyn Provider>,
    api: PhantomData<A>,
}

impl<A: Api> Cloud for RepeatingNames<A> {
    const NAME: &str = A::NAME;
    const FAULTS: usize = 1;

    async fn start(_: &Environment) -> Self {
        let fake = FakeCloud::start(A::NAME, &[]).await;
        let credentials = tempfile::tempdir().unwrap();
        let account = A::ACCOUNT("under-test", &fake.url, credentials.path());
        let file = json!({"providers": [without_limits(account, 1)]});
        Self {
            foreign: suite::build(&file.to_string()).await.unwrap(),
            fake,
            credentials,
            api: PhantomData,
        }
    }

    fn address(&self) -> SocketAddr {
        self.fake.address()
    }

    fn account(&self, url: &str) -> Value {
        without_limits(A::ACCOUNT("cloud", url, self.credentials.path()), 1)
    }

    fn describe_call(method: &Method, path: &str, body: &[u8]) -> Option<String> {
        A::describe_write(method, path, &String::from_utf8_lossy(body)).map(str::to_owned)
    }

    /// Nothing listens on its addresses, so probes fail.
    fn proxy(name: &str) -> Proxy {
        let mut proxy = proxy(name, ProxySpec::managed("cloud"));
        proxy.spec.health_check.interval_seconds = 3600;
        // With a list of networks, the built-in template needs no Secret.
        proxy.spec.auth.get_or_insert_default().allowed_cidrs = vec!["127.0.0.0/8".into()];
        proxy
    }

    fn change() -> Value {
        json!({"spec": {"port": 3201}})
    }

    fn settled(proxy: Option<&Proxy>) -> Option<Proxy> {
        proxy.filter(|proxy| proxy.endpoint().is_some()).cloned()
    }

    /// Reads lag for longer than a new operator needs to start.
    async fn inject_faults(&self, _: usize) {
        let settings = json!({"readsLagMilliseconds": 900});
        self.fake.apply(json!({"settings": settings})).await;
    }

    async fn create_foreign_instances(&self, proxy: &Proxy) {
        for suffix in ["a", "b"] {
            let mut request = suite::request(&format!("{}-{suffix}", proxy.name_any()));
            request.tags = foreign_labels(&proxy.uid().unwrap());
            self.foreign.create(&request).await.unwrap();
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
