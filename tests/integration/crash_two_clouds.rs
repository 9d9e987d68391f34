//! The life of one pool on the fakes of EC2 and DigitalOcean, while its operator is killed at random.
//! No Proxy may ever have two instances, and both clouds must be empty at the end.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use fake_clouds::faults::Script;
use http::Method;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::support::fake_cloud::{CloudInstance, FakeCloud, without_limits};
use crate::support::{
    Environment, Operator, ban_member, cluster_with_lease_apiserver, create, fake_digitalocean,
    fake_ec2, patch, pool_spec, provider_id, ready, repository,
};

/// The time for one step, including the starts of several operators.
const PATIENCE: Duration = Duration::from_mins(5);
const KILLS_PER_STEP: usize = 3;
const FLAGS: [&str; 4] = [
    "--no-leader-elect",
    "--gc-allow-namespaced",
    "--gc-interval=1s",
    "--quota-retry=1h",
];

async fn wait_for<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let found = devcluster::wait_for(what, PATIENCE, async || Ok(check().await)).await;
    found.unwrap()
}

/// Runs the operator, and replaces it at random moments.
struct Killer<'a> {
    env: &'a Environment,
    operator: Operator,
    random: StdRng,
    kills: usize,
}

impl Killer<'_> {
    /// Counts how often the present operator has reconciled a Proxy whose instance was not simply running.
    fn count_busy_passes(&self) -> usize {
        let log = self.operator.process.log();
        let passes = log.split("proxy::controller: decided action=").skip(1);
        let busy = passes.filter(|action| !action.starts_with("PublishEndpoint"));
        busy.count()
    }

    /// Kills the operator a few times while it works towards `goal`. The moments depend on its
    /// progress and not on the time, so that a slow machine sees the same kinds of interruption.
    async fn kill_during<T>(&mut self, goal: impl Future<Output = T>) -> T {
        let mut goal = pin!(goal);
        for _ in 0..KILLS_PER_STEP {
            let kill_after = self.count_busy_passes() + self.random.random_range(1..=4);
            let reached = wait_for("the operator to work", async || {
                (self.count_busy_passes() >= kill_after).then_some(())
            });
            tokio::select! {
                found = &mut goal => return found,
                () = reached => {},
            }
            let pause = Duration::from_millis(self.random.random_range(0..150));
            tokio::time::sleep(pause).await;
            self.operator.process.kill9().unwrap();
            self.kills += 1;
            self.operator = self.env.operator_with(&FLAGS);
        }
        goal.await
    }
}

/// Makes the cloud's reads lag behind, and its creates slow enough for a kill to fall into them.
/// The faults in `first` take precedence.
async fn set_faults(fake: &FakeCloud, first: &[Value]) {
    let slow = json!({"op": "create", "fault": {"type": "delay", "milliseconds": 150}});
    let faults = [first, &[slow]].concat();
    let settings = json!({"readsLagMilliseconds": 700});
    fake.apply(json!({"settings": settings, "faults": faults}))
        .await;
}

/// The fault with which EC2 has no capacity in a zone any more.
fn stockout(zone: &str) -> Value {
    let script = repository().join("testing/fake-clouds/scripts/ec2/stockout.yaml");
    let script = Script::read(&std::fs::read_to_string(script).unwrap()).unwrap();
    json!({"op": "create", "zone": zone, "fault": script.faults[0].fault})
}

/// Waits until the pool has exactly `count` members, which are all ready and pass `check`.
async fn wait_for_members(
    env: &Environment,
    count: usize,
    check: impl Fn(&Proxy) -> bool,
) -> Vec<Proxy> {
    let what = format!("{count} ready members");
    let mut all = Vec::new();
    let waited = devcluster::wait_for(&what, PATIENCE, async || {
        let list = env.proxies().list(&ListParams::default()).await;
        all = list.unwrap().items;
        let is_done = |member| ready(Some(member)).is_some() && check(member);
        Ok((all.len() == count && all.iter().all(is_done)).then_some(()))
    })
    .await;
    let statuses: Vec<_> = all.iter().map(|member| json!(member.status)).collect();
    assert!(waited.is_ok(), "{waited:?}: {}", json!(statuses));
    all
}

fn count_at(provider: &str, members: &[Proxy]) -> usize {
    let is_there = |member: &&Proxy| member.spec.provider.as_deref() == Some(provider);
    members.iter().filter(is_there).count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn a_pool_on_two_clouds_neither_doubles_nor_leaks_instances_while_the_operator_is_killed() {
    // The argument is the seed for the moments of the kills.
    run_pool(40).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes some minutes; `make test-crashes` runs it"]
async fn the_same_holds_for_other_moments_of_the_kills() {
    for seed in 1..=5 {
        run_pool(seed).await;
    }
}

/// Gives later operators the providers `aws` and `ocean`. Their files are written into `folder`.
fn use_clouds(env: &mut Environment, ec2: &FakeCloud, ocean: &FakeCloud, folder: &Path) {
    let accounts = [
        fake_ec2::account("aws", &ec2.url, folder),
        fake_digitalocean::account("ocean", &ocean.url, folder),
    ];
    let providers = folder.join("providers.yaml");
    let text = json!({"providers": accounts.map(|account| without_limits(account, 2))});
    std::fs::write(&providers, text.to_string()).unwrap();
    env.set_flag("--providers-config", providers.to_str().unwrap());
}

/// Takes a pool through five steps, and kills its operator during each. `seed` decides the moments of the kills.
async fn run_pool(seed: u64) {
    let namespace = format!("two-clouds-{seed}").leak();
    let mut env = Environment::on(cluster_with_lease_apiserver().await, namespace).await;
    env.allow_secrets();
    env.allow_secrets_for_leases();
    let mut spec = pool_spec(2);
    let port = spec.template.spec.port.to_string();
    let ec2 = FakeCloud::start("ec2", &["--proxy-port", &port]).await;
    let ocean = FakeCloud::start("digitalocean", &["--proxy-port", &port]).await;
    let folder = tempfile::tempdir().unwrap();
    use_clouds(&mut env, &ec2, &ocean, folder.path());
    let lost_reply = [json!({"op": "create", "times": 1, "fault": {"type": "lostReply"}})];
    set_faults(&ec2, &lost_reply).await;
    set_faults(&ocean, &lost_reply).await;
    let mut killer = Killer {
        env: &env,
        operator: env.operator_with(&FLAGS),
        random: StdRng::seed_from_u64(seed),
        kills: 0,
    };

    // The pool comes up in its first placement.
    spec.template.spec.provider = Some("aws".into());
    spec.strategy.min_ready_seconds = 0;
    spec.replace_banned = Some(serde_json::from_value(json!({})).unwrap());
    let placements = json!([
        {"zone": fake_ec2::ZONES[0], "spot": true},
        {"provider": "ocean", "zone": fake_digitalocean::ZONES[1]},
    ]);
    spec.placements = serde_json::from_value(placements).unwrap();
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let at_start = killer
        .kill_during(wait_for_members(&env, 2, |_| true))
        .await;
    assert_eq!(count_at("aws", &at_start), 2);

    // EC2 takes a spot instance back.
    let preempted_uid = at_start[0].uid().unwrap();
    let preempted_instance = provider_id(&at_start[0]);
    let (_, ec2_id) = preempted_instance.rsplit_once('/').unwrap();
    let path = format!("interrupt?instance={ec2_id}");
    ec2.call(Method::POST, &path, String::new()).await;
    let has_another = |member: &Proxy| provider_id(member) != preempted_instance;
    let after_preemption = killer
        .kill_during(wait_for_members(&env, 2, has_another))
        .await;
    let member = after_preemption
        .into_iter()
        .find(|member| member.uid().unwrap() == preempted_uid);
    let failures = member.unwrap().status.unwrap().instance_failures;
    let reasons: Vec<_> = failures.iter().map(|failure| &failure.reason).collect();
    assert_eq!(reasons, [c::REASON_PREEMPTED]);

    // The zone has no capacity left, so the pool grows in the other cloud.
    set_faults(&ec2, &[stockout(fake_ec2::ZONES[0])]).await;
    patch(&env.pools(), "eu", json!({"spec": {"replicas": 3}})).await;
    let after_stockout = killer
        .kill_during(wait_for_members(&env, 3, |_| true))
        .await;
    assert!(count_at("ocean", &after_stockout) > 0);
    assert!(count_at("aws", &after_stockout) > 0);

    // A site bans a member, and the pool replaces it.
    let banned = ban_member(&env.client, env.namespace, "eu", "shop.example.com").await;
    let is_another = |member: &Proxy| member.name_any() != banned;
    let after_ban = killer
        .kill_during(wait_for_members(&env, 3, is_another))
        .await;
    assert!(count_at("ocean", &after_ban) > 0);

    // The pool is deleted.
    let params = DeleteParams::default();
    env.pools().delete("eu", &params).await.unwrap();
    killer
        .kill_during(wait_for_members(&env, 0, |_| true))
        .await;

    assert!(killer.kills > 0);
    assert_nothing_leaked_or_doubled([&ec2, &ocean], &preempted_uid).await;
    wait_for("the tags of the droplets to be deleted", async || {
        let tags = ocean.call(Method::GET, "tags", String::new()).await;
        (!tags.to_string().contains("crawl-instance:")).then_some(())
    })
    .await;
}

/// Checks that all instances are deleted, and that each Proxy has had one. Only the preempted one has had two.
async fn assert_nothing_leaked_or_doubled(clouds: [&FakeCloud; 2], preempted_uid: &str) {
    let mut by_proxy = BTreeMap::<String, Vec<CloudInstance>>::new();
    for fake in clouds {
        assert_eq!(fake.violations().await, json!([]));
        for instance in fake.instances().await {
            assert!(instance.deleted.is_some(), "leaked: {instance:?}");
            let uid = instance.labels[names::TAG_PROXY_UID].clone();
            by_proxy.entry(uid).or_default().push(instance);
        }
    }
    for (uid, instances) in &by_proxy {
        let expected = if uid == preempted_uid { 2 } else { 1 };
        assert_eq!(instances.len(), expected, "doubled: {instances:?}");
    }
}
