//! Tests the operator with the fake DigitalOcean, whose droplets are real proxies.

use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::ProxySpec;
use http::Method;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::support::fake_digitalocean::{FakeDigitalOcean, TOKEN, account};
use crate::support::{
    Environment, create, deleted, patch, pool_spec, provider_id, proxy, replaced, wait_for,
    wait_until,
};

const OPERATOR_FLAGS: [&str; 3] = [
    "--no-leader-elect",
    "--gc-allow-namespaced",
    "--gc-interval=1s",
];

fn use_provider(env: &mut Environment, entry: &Value) {
    let file = env
        .cluster
        .dir()
        .join(format!("{}-digitalocean.yaml", env.namespace));
    std::fs::write(&file, json!({"providers": [entry]}).to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
}

/// The number of droplets that have not been deleted.
async fn count_droplets(fake: &FakeDigitalOcean) -> usize {
    let created = fake.created().await;
    created
        .iter()
        .filter(|droplet| droplet["deleted"].is_null())
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_during_a_create_with_lagging_tags_doubles_and_leaks_nothing() {
    let mut env = Environment::new("digitalocean").await;
    env.allow_secrets();
    let fake = FakeDigitalOcean::start(&["--proxy-port", "3131"]).await;
    let mut entry = account("ocean", &fake.url, env.cluster.dir());
    entry["callsPerHour"] = json!(100_000_000);
    entry["digitalocean"]["consistencyDelaySeconds"] = json!(1);
    use_provider(&mut env, &entry);
    // `set_team` configures the fake's account. Tags show only after an hour, and the reply to the
    // create is lost.
    fake.set_team(json!({"tagsLagMilliseconds": 3_600_000}))
        .await;
    fake.run_script("lost-reply").await;
    let killed = env.operator_with(&OPERATOR_FLAGS);
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("ocean");
    spec.port = 3131;
    create(&proxies, &proxy("p", spec)).await;
    wait_for("a droplet", async || {
        (count_droplets(&fake).await > 0).then_some(())
    })
    .await;
    drop(killed);

    let operator = env.operator_with(&OPERATOR_FLAGS);
    let first = env.wait_until_ready("p").await;
    assert_eq!(fake.created().await.len(), 1);
    // Each droplet has a tag of its own. The search for orphans must keep a tag that its droplet does not show yet.
    let searches = fake.calls("tags_list").await;
    wait_for("two searches", async || {
        (fake.calls("tags_list").await > searches + 1).then_some(())
    })
    .await;
    let first_tags = fake.instance_tags().await;
    assert_eq!(first_tags.len(), 1);

    fake.set_team(json!({})).await;
    fake.switch_off(&provider_id(&first)).await;
    let timeout = json!({"spec": {"unhealthyTimeoutSeconds": 2}});
    env.patch("p", timeout).await;
    wait_until(&proxies, "p", "another droplet", replaced(&first)).await;
    wait_for("only the tag of the new droplet to exist", async || {
        let tags = fake.instance_tags().await;
        (tags.len() == 1 && tags != first_tags).then_some(())
    })
    .await;

    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    wait_for("the tag to be deleted", async || {
        fake.instance_tags().await.is_empty().then_some(())
    })
    .await;
    assert_eq!(fake.created().await.len(), 2);
    assert_eq!(count_droplets(&fake).await, 0);
    assert_eq!(fake.violations().await, json!([]));
    assert!(!operator.process.log().contains(TOKEN));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes 15 minutes; `make test-digitalocean-limits` runs it"]
async fn a_pool_of_100_stays_within_the_rate_limits_with_default_settings() {
    let mut env = Environment::new("hundred-droplets").await;
    env.allow_secrets();
    let fake = FakeDigitalOcean::start(&["--proxy-port", "3132"]).await;
    let entry = account("local", &fake.url, env.cluster.dir());
    use_provider(&mut env, &entry);
    for (flag, default) in [
        ("--provisioning-poll", "2s"),
        ("--deletion-poll", "5s"),
        ("--drift-poll", "60s"),
    ] {
        env.set_flag(flag, default);
    }
    fake.set_team(json!({"rateLimited": true})).await;
    fake.apply(json!({"settings": {"bootMilliseconds": 40_000, "stopMilliseconds": 10_000}}))
        .await;
    let _operator = env.operator();
    let mut spec = pool_spec(100);
    spec.template.spec.port = 3132;
    let started = Instant::now();
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let report = async |what: &str| {
        let calls = fake.call(Method::GET, "calls", String::new()).await;
        println!("{} s: {what}: {calls}", started.elapsed().as_secs());
    };
    let wait_for_members = async |wanted: usize| {
        let reached = devcluster::wait_for("the members", Duration::from_mins(30), async || {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let members = env
                .proxies()
                .list(&ListParams::default())
                .await
                .unwrap()
                .items;
            // On a busy machine, the probes of a hundred proxies never all succeed at once.
            let have_addresses = members.iter().all(|member| member.endpoint().is_some());
            Ok((members.len() == wanted && have_addresses).then_some(()))
        });
        reached.await.unwrap();
        report(&format!("{wanted} members")).await;
    };
    wait_for_members(100).await;
    tokio::time::sleep(Duration::from_mins(3)).await;
    report("after three minutes at rest").await;
    patch(&env.pools(), "eu", json!({"spec": {"replicas": 0}})).await;
    wait_for_members(0).await;
    assert_eq!(fake.created().await.len(), 100);
    assert_eq!(count_droplets(&fake).await, 0);
    assert_eq!(fake.calls("rate_limited").await, 0);
}
