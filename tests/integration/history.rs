//! Tests that the owner of a fleet can find out why its machines have ended, on the morning after.

use std::collections::BTreeMap;
use std::process::Command;

use crawl_api::history::EndCause;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{HealthCheck, Proxy};
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use mock_cloud::faults::Behaviour;
use mock_cloud::model::Labels;
use serde_json::{Value, json};

use crate::support::{
    Environment, TIMEOUT, create, kubectl, patch, pool_spec, program, provider_id, ready,
    repository, zone_and_id,
};

/// Waits until the pool has `size` members that work, and has recorded this number of ends.
async fn settled(env: &Environment, size: usize, ends: usize) -> Vec<Proxy> {
    let what = format!("{size} members and {ends} ends");
    // A large pool needs hundreds of writes, and other tests share the API server.
    let found = devcluster::wait_for(&what, TIMEOUT * 5, async || {
        let pool = env.pools().get("eu").await.unwrap();
        let members = env.proxies().list(&ListParams::default()).await.unwrap();
        let recorded = pool.history().map_or(0, |it| it.machines.len());
        let are_ready = members.iter().all(|it| ready(Some(it)).is_some());
        let is_settled = recorded == ends && members.items.len() == size && are_ready;
        Ok(is_settled.then_some(members.items))
    });
    found.await.unwrap()
}

fn bind_role(env: &Environment, role: &str, user: &str) {
    let namespace = env.namespace;
    for line in [
        "apply --server-side -f config/rbac/users.yaml",
        &format!("create rolebinding {user} -n {namespace} --clusterrole {role} --user {user}"),
    ] {
        kubectl(env.cluster, &line.split(' ').collect::<Vec<_>>());
    }
}

/// Runs the plugin as this user, and returns what it has printed. It must succeed.
async fn px(env: &Environment, user: &str, words: &str) -> String {
    let output = Command::new(program("kubectl-px").await)
        .args(words.split(' '))
        .args(["-n", env.namespace, "--as", user])
        .env("KUBECONFIG", env.cluster.kubeconfig_path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_causes_of_a_night_outlast_its_events_and_the_operator() {
    let env = Environment::new("history").await;
    bind_role(&env, "crawl-fleet-owner", "owner");
    bind_role(&env, "crawl-proxy-viewer", "viewer");
    let first_operator = env.operator();
    let mut spec = pool_spec(3);
    let placements = json!([{"zone": "local-a", "spot": true, "pricePerHour": "3600"}]);
    spec.placements = serde_json::from_value(placements).unwrap();
    spec.template.spec.unhealthy_timeout_seconds = 1;
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let cloud = &env.cloud.client;
    let edit = async |spec: Value| patch(&env.pools(), "eu", json!({"spec": spec})).await;

    let members = settled(&env, 3, 0).await;
    let (zone, id) = zone_and_id(&members[0]);
    cloud
        .set_behaviour(&zone, &id, &Behaviour::Dead)
        .await
        .unwrap();
    let mut expected = BTreeMap::from([(provider_id(&members[0]), "UnhealthyTimedOut")]);

    let requested = settled(&env, 3, 1).await.remove(1);
    let name = requested.name_any();
    px(&env, "owner", &format!("replace {name}")).await;
    expected.insert(provider_id(&requested), "Requested");
    env.wait_for_event("MembersDeleted", &format!("{name} (Requested)"))
        .await;

    let members = settled(&env, 3, 2).await;
    let (zone, id) = zone_and_id(&members[0]);
    cloud.preempt(&zone, &id).await.unwrap();
    expected.insert(provider_id(&members[0]), "Preempted");

    // One machine vanishes and one member is deleted while no operator runs.
    let members = settled(&env, 3, 3).await;
    first_operator.process.terminate().await.unwrap();
    let (zone, id) = zone_and_id(&members[0]);
    cloud.delete(&zone, &id).await.unwrap();
    expected.insert(provider_id(&members[0]), "InstanceLost");
    let deleted = members[1].name_any();
    env.proxies()
        .delete(&deleted, &DeleteParams::default())
        .await
        .unwrap();
    expected.insert(provider_id(&members[1]), "Deleted");
    let second_operator = env.operator();

    let members = settled(&env, 3, 5).await;
    edit(json!({"replicas": 1})).await;
    let last = settled(&env, 1, 7).await.remove(0);
    expected.extend(members.iter().map(|it| (provider_id(it), "ScaledDown")));
    edit(json!({"template": {"spec": {"port": 8081}}})).await;
    expected.insert(provider_id(&last), "SpecChanged");
    let running = settled(&env, 1, 8).await.remove(0);

    // The second operator has counted just the ends that it has seen.
    for (cause, count) in [
        ("Requested", 0.0),
        ("Deleted", 1.0),
        ("ScaledDown", 2.0),
        ("SpecChanged", 1.0),
    ] {
        let metric = format!(
            r#"proxy_operator_replacements_total{{cause="{cause}",namespace="history",pool="eu"}}"#
        );
        let counted = second_operator.metric(&metric).await;
        assert!((counted - count).abs() < 0.1, "{cause}: {counted}");
    }
    second_operator.process.terminate().await.unwrap();
    kubectl(env.cluster, &["delete", "events", "--all", "-n", "history"]);

    let log = first_operator.process.log() + &second_operator.process.log();
    the_log_has_each_start_and_end_once(&log, &expected);
    let printed: Value = px(&env, "owner", "history eu -o json")
        .await
        .parse()
        .unwrap();
    let machines = printed["machines"].as_array().unwrap();
    let bought = cloud.created_instances(&Labels::new()).await.unwrap();
    assert_eq!(machines.len(), bought.len(), "{printed:#}");
    for machine in machines {
        let instance = machine["instance"].as_str().unwrap();
        assert_eq!(
            machine["cause"].as_str(),
            expected.get(instance).copied(),
            "{printed:#}"
        );
        assert_eq!(
            machine["ended"].is_null(),
            instance == provider_id(&running)
        );
        assert!(machine["cost"].as_f64().unwrap() > 0.0, "{machine}");
    }
    a_gone_member_is_found_by_its_name_and_its_address(&env, &requested).await;
}

fn the_log_has_each_start_and_end_once(log: &str, causes: &BTreeMap<String, &str>) {
    for (instance, cause) in causes {
        let lines = |message: &str| -> Vec<_> {
            let is_about_it = |line: &&str| line.contains(&format!("\"{instance}\""));
            log.lines()
                .filter(is_about_it)
                .filter(|it| it.contains(message))
                .collect()
        };
        let (started, ended) = (lines("machine started"), lines("machine ended"));
        assert_eq!(
            (started.len(), ended.len()),
            (1, 1),
            "{started:?} {ended:?}"
        );
        assert!(ended[0].contains(cause), "{ended:?}");
        for part in ["\"eu\"", "127.", "local/local-a", "3600"] {
            assert!(
                started[0].contains(part) && ended[0].contains(part),
                "{started:?} {ended:?}"
            );
        }
    }
}

async fn a_gone_member_is_found_by_its_name_and_its_address(env: &Environment, member: &Proxy) {
    let name = member.name_any();
    let address = &member.endpoint().unwrap().host;
    for words in [
        format!("history {name}"),
        format!("history {address} -o csv"),
        format!("doctor {name}"),
    ] {
        for user in ["owner", "viewer"] {
            let text = px(env, user, &words).await;
            let is_its_row = |line: &str| {
                [name.as_str(), address, "Requested"]
                    .iter()
                    .all(|it| line.contains(it))
            };
            assert!(text.lines().any(is_its_row), "{words}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_that_loses_more_machines_at_once_than_it_keeps_counts_the_others() {
    let mut env = Environment::new("long-history").await;
    env.set_flag("--drift-poll", "1m");
    env.set_flag("--log-level", "info");
    bind_role(&env, "crawl-fleet-owner", "owner");
    let operator = env.operator();
    let mut spec = pool_spec(130);
    spec.template.spec.health_check = HealthCheck::default();
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    settled(&env, 130, 0).await;
    patch(&env.pools(), "eu", json!({"spec": {"replicas": 0}})).await;
    settled(&env, 0, 100).await;

    let text = px(&env, "owner", "history eu").await;
    assert!(text.contains("has dropped 30 older machines"), "{text}");
    assert!(text.contains("The cost is unknown"), "{text}");
    let metric = r#"proxy_operator_replacements_total{cause="ScaledDown",namespace="long-history",pool="eu"}"#;
    let counted = operator.metric(metric).await;
    assert!((counted - 130.0).abs() < 0.1, "{counted}");
    let log = operator.process.log();
    assert_eq!(log.matches("health changed").count(), 130);
}

#[test]
fn the_manual_explains_each_cause() {
    let page = std::fs::read_to_string(repository().join("docs/fleet/replace.md")).unwrap();
    for cause in EndCause::ALL {
        assert!(page.contains(&format!("`{cause}`")), "{cause}");
    }
}
