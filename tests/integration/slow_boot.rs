//! Tests that a pool raises no alarm while its instances boot slowly: they have an address long before their proxies listen, and
//! stay visible after a delete.

use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::lease::ProxyLease;
use crawl_api::pool::ProxyPool;
use crawl_api::progress::STALLED;
use crawl_api::proxy::Proxy;
use fake_clouds::proxies::Proxies;
use jiff::Timestamp;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams};
use mock_cloud::model::Labels;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::provider_contract::ec2_moto::{documented_actions, run_boto, start_moto};
use crate::support::fake_cloud::{FakeCloud, account_of, without_limits};
use crate::support::{
    Environment, Operator, TIMEOUT, cluster_with_lease_apiserver, create, fake_ec2, patch,
};

/// How fast the cloud and the operator of a test are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Timing {
    /// Instances boot as slowly as in a real cloud, and the operator keeps its default intervals.
    Real,
    /// Instances boot within seconds, and the operator polls quickly.
    Short,
}

impl Timing {
    /// The seconds after which each of the pool's three proxies listens.
    fn delays(self) -> [u64; 3] {
        match self {
            Self::Real => [45, 200, 450],
            Self::Short => [2, 4, 8],
        }
    }
}

/// The seconds after which the proxies listen that a rolling update creates.
const REPLACEMENT_DELAY: u64 = 2;

/// Makes operators poll the cloud as rarely as they do by default.
fn use_default_intervals(env: &mut Environment) {
    env.set_flag("--provisioning-poll", "2s");
    env.set_flag("--deletion-poll", "5s");
    env.set_flag("--drift-poll", "60s");
}

/// Changes an entry of the providers file so that it allows the quick polls of a test.
fn allow_quick_polls(mut account: Value) -> Value {
    let has_consistency_delay = account["type"] == "ec2" || account["type"] == "digitalocean";
    if has_consistency_delay {
        account = without_limits(account, 1);
    }
    account["callsPerHour"] = json!(10_000_000);
    account
}

/// An operator with the pool `eu`, whose three instances are booting.
struct Boot {
    env: Environment,
    operator: Operator,
}

impl Boot {
    /// Starts an operator and creates the pool. `account` is the provider's entry in the providers file.
    async fn start(mut env: Environment, mut account: Value, timing: Timing) -> Self {
        let health_check = if timing == Timing::Real {
            use_default_intervals(&mut env);
            json!({})
        } else {
            account = allow_quick_polls(account);
            // With these settings, the test passes only if the operator treats a booting proxy specially: one counted failure
            // would make it unhealthy, and the next regular probe comes a day later.
            json!({"failureThreshold": 1, "intervalSeconds": 86_400})
        };
        let file = env.cluster.dir().join(format!("{}.yaml", env.namespace));
        std::fs::write(&file, json!({"providers": [account]}).to_string()).unwrap();
        env.set_flag("--providers-config", file.to_str().unwrap());
        let spec = json!({
            "replicas": 3, "placements": [{"pricePerHour": "0.0042"}], "strategy": {"maxSurge": 3},
            // The fakes' proxies need no password, which would be an alarm without the networks.
            "template": {"spec": {"provider": "cloud", "healthCheck": health_check, "auth": {"allowedCIDRs": ["127.0.0.0/8"]}}},
        });
        let pool = ProxyPool::new("eu", serde_json::from_value(spec).unwrap());
        create(&env.pools(), &pool).await;
        let operator = env.operator();
        Self { env, operator }
    }

    /// Waits for up to `extra_seconds` longer than usual, during which the pool must not be stalled.
    async fn wait_for(
        &self,
        what: &str,
        extra_seconds: u64,
        is_reached: impl AsyncFn(ProxyPool) -> bool,
    ) {
        let limit = TIMEOUT + Duration::from_secs(extra_seconds);
        let reached = devcluster::wait_for(what, limit, async || {
            let pool = self.env.pools().get("eu").await.unwrap();
            assert_eq!(pool.condition(STALLED), None);
            Ok(is_reached(pool).await.then_some(()))
        });
        reached.await.unwrap();
    }

    fn leases(&self) -> Api<ProxyLease> {
        Api::namespaced(self.env.client.clone(), self.env.namespace)
    }

    async fn members(&self) -> Vec<Proxy> {
        let list = self.env.proxies().list(&ListParams::default()).await;
        list.unwrap().items
    }

    /// Waits until `count` members are ready, and takes one more lease. The last of them listens after `delay` seconds.
    async fn lease_when_ready(&self, count: i32, delay: u64) {
        let leases = self.leases();
        let spec = json!({"poolRef": {"name": "eu"}, "target": "shop.example", "ttlSeconds": 3600});
        let lease = ProxyLease::new(&format!("l{count}"), serde_json::from_value(spec).unwrap());
        self.wait_for("a lease", delay, async |pool| {
            let are_ready = pool
                .status
                .is_some_and(|status| status.ready_replicas >= count);
            if !are_ready {
                return false;
            }
            leases.create(&PostParams::default(), &lease).await.is_ok()
        })
        .await;
    }

    /// Leases each member, and returns the times of the grants. The operator restarts while the last ones boot.
    async fn lease_all(&mut self, delays: [u64; 3]) -> Vec<Timestamp> {
        let mut grant_times = Vec::new();
        for (count, delay) in (1..).zip(delays) {
            self.lease_when_ready(count, delay).await;
            grant_times.push(SystemClock::new().now());
            if count == 1 {
                self.operator.process.kill9().unwrap();
                self.operator = self.env.operator();
            }
        }
        grant_times
    }

    /// Checks that the pool is ready and has its full price, releases the leases, and checks that nothing has raised an alarm.
    async fn check_and_release(&self) {
        let status = self.env.pools().get("eu").await.unwrap().status.unwrap();
        assert!(c::is_true(&status.conditions, c::READY));
        // Three machines cost 0.0042 each.
        assert_eq!(status.price_per_hour.as_deref(), Some("0.0126"));
        self.leases()
            .delete_collection(&DeleteParams::default(), &ListParams::default())
            .await
            .unwrap();
        self.assert_no_warnings().await;
    }

    /// Gives the pool a cloud-init, and waits until only members with it are left.
    async fn replace_all_members(&self, extra_seconds: u64) {
        let change =
            json!({"spec": {"template": {"spec": {"cloudInit": {"inline": "#cloud-config\n"}}}}});
        patch(&self.env.pools(), "eu", change).await;
        self.wait_for("the rolling update", extra_seconds, async |_| {
            let members = self.members().await;
            members
                .iter()
                .all(|member| member.spec.cloud_init.is_some())
        })
        .await;
    }

    async fn assert_no_warnings(&self) {
        let events: Api<Event> = Api::namespaced(self.env.client.clone(), self.env.namespace);
        for event in events.list(&ListParams::default()).await.unwrap() {
            assert_eq!(event.type_.as_deref(), Some("Normal"), "{event:?}");
        }
    }
}

/// Prints how long a proxy that already listened had to wait for its lease.
#[expect(
    clippy::print_stdout,
    reason = "make test-slow-boot shows these figures"
)]
fn print_wait(cloud: &str, created: Timestamp, delay: u64, leased: Timestamp) {
    let wait = leased.duration_since(created + Duration::from_secs(delay));
    println!(
        "{cloud}: listens after {delay} s, is leased {:.1} s later",
        wait.as_secs_f64()
    );
}

/// Makes the proxies of a fake cloud listen after these delays. A deleted instance stays visible for half of the first one.
async fn slow_down(fake: &FakeCloud, delays: [u64; 3]) {
    let listen_milliseconds: Vec<u64> = delays
        .iter()
        .chain(&[REPLACEMENT_DELAY])
        .map(|seconds| seconds * 1000)
        .collect();
    let stop_milliseconds = listen_milliseconds[0] / 2;
    let settings =
        json!({"listenMilliseconds": listen_milliseconds, "stopMilliseconds": stop_milliseconds});
    fake.apply(json!({"settings": settings})).await;
}

/// The name under which a fake counts the calls that delete an instance.
fn delete_call_of(cloud: &str) -> &'static str {
    match cloud {
        "ec2" => "TerminateInstances",
        "digitalocean" => "droplets_destroy",
        "hetzner" => "delete_server",
        "gce" => "compute.instances.delete",
        other => panic!("unknown cloud {other}"),
    }
}

/// Starts a pool of three on a slow fake cloud, leases its members, and replaces them in a rolling update.
async fn boot_on_fake(cloud: &'static str, timing: Timing) {
    let delays = timing.delays();
    let namespace = format!("boot-{cloud}-{}", delays[0]).leak();
    let env = Environment::on(cluster_with_lease_apiserver().await, namespace).await;
    let fake = FakeCloud::start(cloud, &["--proxy-port", "3128"]).await;
    slow_down(&fake, delays).await;
    let dir = tempfile::tempdir().unwrap();
    let account = account_of(cloud, &fake.url, dir.path());
    let mut boot = Boot::start(env, account, timing).await;
    let grant_times = boot.lease_all(delays).await;
    boot.check_and_release().await;
    let instances = fake.instances().await;
    assert_eq!(instances.len(), 3);
    for ((instance, delay), leased) in instances.iter().zip(delays).zip(grant_times) {
        print_wait(cloud, instance.created, delay, leased);
    }

    // The operator's check of the account may call delete to try its permission. Wait for that
    // check, so that its calls are not counted below.
    boot.operator
        .process
        .wait_for_log("the account", TIMEOUT)
        .await
        .unwrap();
    let deletes_before = fake.calls(delete_call_of(cloud)).await;
    boot.replace_all_members(2 * delays[0]).await;
    assert_eq!(fake.instances().await.len(), 6);
    let deletes = fake.calls(delete_call_of(cloud)).await - deletes_before;
    assert_eq!(deletes, 3, "one for each");
    boot.assert_no_warnings().await;
}

/// Creates a module for each fake cloud, with a quick test and one that takes the real times.
macro_rules! on_fakes {
    ($($cloud:ident),+) => {$(
        mod $cloud {
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "group: slow"]
            async fn a_pool_starts_and_is_updated_without_an_alarm() {
                super::boot_on_fake(stringify!($cloud), super::Timing::Short).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "it takes ten minutes; `make test-slow-boot` runs it"]
            async fn with_the_real_times() {
                super::boot_on_fake(stringify!($cloud), super::Timing::Real).await;
            }
        }
    )+};
}

on_fakes!(ec2, digitalocean, gce, hetzner);

/// Boots the pool on moto, an independent imitation of AWS. Each member must become ready with its first instance.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes ten minutes; `make test-slow-boot` runs it"]
async fn moto_with_the_real_times() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "boot-moto").await;
    let dir = tempfile::tempdir().unwrap();
    let (_moto, url) = start_moto(dir.path()).await;
    let user = run_boto(dir.path(), &url, &documented_actions());
    let [key, secret] = ["key", "secret"].map(|name| user[name].as_str().unwrap());
    let file = dir.path().join("credentials");
    std::fs::write(&file, fake_ec2::credentials(key, secret)).unwrap();

    // moto's instances run nothing, so they get the addresses of slow proxies in the mock cloud.
    let cloud = env.cloud.client.clone();
    let at_once = mock_cloud::Settings {
        provision_delay_milliseconds: 0,
        ..Default::default()
    };
    cloud.set_settings(&at_once).await.unwrap();
    let proxies = Proxies { cloud, port: 3128 };
    let delays = Timing::Real.delays();
    let mut addresses = Vec::new();
    let created = SystemClock::new().now();
    for delay in delays {
        let name = format!("p{delay}");
        let delay = Duration::from_secs(delay);
        addresses.push(
            proxies
                .start("z", &name, Labels::new(), "", delay)
                .await
                .unwrap(),
        );
    }
    // moto reads this file whenever it gives an instance an address.
    std::fs::write(dir.path().join("addresses"), addresses.join(" ")).unwrap();

    let block = json!({"credentialsFile": file, "endpoint": url, "regions": user["regions"]});
    let account = json!({"name": "cloud", "type": "ec2", "ec2": block});
    let mut boot = Boot::start(env, account, Timing::Real).await;
    let grant_times = boot.lease_all(delays).await;
    boot.check_and_release().await;
    for (leased, delay) in grant_times.into_iter().zip(delays) {
        print_wait("moto", created, delay, leased);
    }
    for member in boot.members().await {
        assert_eq!(member.status.unwrap().create_attempt.unwrap().number, 1);
    }
}
