//! Tests that a `ResourceQuota` limits the number of leases, and that kube-controller-manager counts
//! them in its status.

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use futures::future::join_all;
use k8s_openapi::api::core::v1::ResourceQuota;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::TestCluster;
use super::cooldowns::crawler;

/// The name under which a quota counts leases.
const COUNT: &str = "count/proxyleases.leases.crawl.example.com";

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creates_never_exceed_a_resource_quota() {
    let cluster = TestCluster::shared().await;
    cluster.proxy("a", 64, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let leases: Api<ProxyLease> = Api::namespaced(crawler(&cluster).await, &cluster.namespace);
    // Returns the name of the new lease, or the message with which it was forbidden.
    let send_create = async |name: &str, dry_run: bool| {
        let params = PostParams {
            dry_run,
            ..PostParams::default()
        };
        let wanted = ProxyLease::new(name, ProxyLeaseSpec::default());
        match leases.create(&params, &wanted).await {
            Ok(lease) => Ok(lease.name_any()),
            Err(kube::Error::Api(status)) if status.code == 403 => Err(status.message.clone()),
            Err(error) => panic!("{error}\n{}", cluster.log()),
        }
    };
    let create = async |name: &str| send_create(name, false).await;
    let dry_run = async || send_create("probe", true).await;
    let quota = ["-n", &cluster.namespace, "create", "quota", "leases"];
    let hard = format!("--hard={COUNT}=5");
    cluster.kubectl(&[&quota[..], &[&hard]].concat());
    // The server learns of quotas in the order of their creation. So it knows the first one once
    // this second one refuses a lease.
    let zero = format!("--hard={COUNT}=0");
    cluster.kubectl(&["-n", &cluster.namespace, "create", "quota", "none", &zero]);
    let refused = devcluster::wait_for("the quotas", super::DEADLINE, async || {
        Ok(dry_run().await.err())
    })
    .await
    .unwrap();
    assert!(refused.contains("exceeded quota: none, "), "{refused}");
    cluster.kubectl(&["-n", &cluster.namespace, "delete", "quota", "none"]);
    let accepted = devcluster::wait_for("the end of the quota", super::DEADLINE, async || {
        Ok(dry_run().await.ok())
    });
    accepted.await.unwrap();

    // Only the quota of five is left, and 32 creates compete for it.
    let names: Vec<_> = (0..32).map(|number| format!("l{number}")).collect();
    let answers = join_all(names.iter().map(|name| create(name))).await;
    let created: Vec<_> = answers.iter().flatten().collect();
    assert_eq!(created.len(), 5, "{answers:?}");
    let refused = answers.iter().find_map(|answer| answer.as_ref().err());
    let expected = format!(
        "exceeded quota: leases, requested: {COUNT}=1, used: {COUNT}=5, limited: {COUNT}=5"
    );
    assert!(refused.unwrap().ends_with(&expected), "{refused:?}");

    // Deleting a lease (`pxl`) makes room for exactly one more.
    cluster.kubectl(&["-n", &cluster.namespace, "delete", "pxl", created[0]]);
    create("another").await.unwrap();
    create("one-too-many").await.unwrap_err();

    // kube-controller-manager writes the status of quotas, and counts again when a quota changes.
    // So the test keeps raising the limit until the status shows the five leases.
    let client = cluster.control_plane.client().await.unwrap();
    let quotas: Api<ResourceQuota> = Api::namespaced(client, &cluster.namespace);
    let mut limit = 100;
    let counted = devcluster::wait_for("the status of the quota", super::DEADLINE, async || {
        limit += 1;
        let change = Patch::Merge(json!({"spec": {"hard": {COUNT: limit.to_string()}}}));
        let params = PatchParams::default();
        let quota = quotas.patch("leases", &params, &change);
        let used = quota
            .await
            .unwrap()
            .status
            .and_then(|status| status.used)
            .and_then(|used| used.get(COUNT).cloned());
        Ok(used.filter(|quantity| quantity.0 == "5"))
    });
    counted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_quota_from_the_time_without_the_server_applies_to_its_first_create() {
    let mut cluster = TestCluster::start().await;
    cluster.proxy("a", 64, "203.0.113.1", &json!({}));
    cluster.accepting("a").await;
    let leases: Api<ProxyLease> = Api::namespaced(crawler(&cluster).await, &cluster.namespace);
    let params = PostParams::default();
    let first = ProxyLease::new("first", ProxyLeaseSpec::default());
    leases.create(&params, &first).await.unwrap();

    cluster.kill();
    let hard = format!("--hard={COUNT}=1");
    cluster.kubectl(&["-n", &cluster.namespace, "create", "quota", "one", &hard]);
    cluster.serve();
    let second = ProxyLease::new("second", ProxyLeaseSpec::default());
    let answer = devcluster::wait_for("an answer", super::DEADLINE, async || {
        Ok(match leases.create(&params, &second).await {
            Err(kube::Error::Api(status)) if status.code >= 500 => None,
            answer => Some(answer),
        })
    });
    let refusal = answer.await.unwrap().unwrap_err().to_string();
    assert!(refusal.contains("exceeded quota: one, "), "{refusal}");
}
