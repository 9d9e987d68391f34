//! Tests that the garbage collector, the quota controller and the namespace controller of kube-controller-manager work
//! with our sample server. Its objects are flunders, the kind of Kubernetes' sample-apiserver.
//!
//! Their informers start with a *watch-list*, in which a watch sends the initial objects. client-go checks that this has
//! the same objects as a list, and ends the process otherwise.

use std::time::Duration;

use devcluster::{Options, wait_for};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ResourceQuota};
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::test_cluster::{TIMEOUT, TestCluster, flunder, run};
use crate::write_flunders::write_flunders;

const NAMESPACE: &str = "controlled";
/// The number of flunders that have an owner. They do not fit into one page of client-go.
const OWNED: usize = 600;
/// The number of flunders without an owner.
const UNOWNED: usize = 30;
/// The number of creates that are sent at the same time.
const AT_ONCE: usize = 16;
/// The name under which a quota counts flunders.
const QUOTA_RESOURCE: &str = "count/flunders.wardle.example.com";

/// Creates `count` flunders with this metadata, whose names begin with `name`.
async fn create(flunders: &Api<DynamicObject>, name: &str, count: usize, metadata: &Value) {
    let objects = (0..count).map(|n| {
        let mut object = json!({"metadata": metadata});
        object["metadata"]["name"] = json!(format!("{name}-{n}"));
        flunder(&object)
    });
    futures::stream::iter(objects)
        .map(|object| async move { flunders.create(&PostParams::default(), &object).await })
        .buffer_unordered(AT_ONCE)
        .for_each(|created| async { drop(created.unwrap()) })
        .await;
}

/// Creates a ConfigMap. Returns the metadata of objects that it owns.
async fn create_owner(owners: &Api<ConfigMap>, name: &str) -> Value {
    let owner = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
    let owner = owners.create(&PostParams::default(), &owner).await.unwrap();
    json!({"ownerReferences": [{
        "apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": owner.metadata.uid,
    }]})
}

/// Waits until there are exactly `count` flunders.
async fn wait_for_count(flunders: &Api<DynamicObject>, count: usize) {
    let what = format!("{count} flunders to be left");
    let metadata_only = ListParams::default();
    wait_for(&what, TIMEOUT, async || {
        let listed = flunders.list_metadata(&metadata_only).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        Ok((listed.items.len() == count).then_some(()))
    })
    .await
    .unwrap();
}

/// What makes the quota controller count the flunders again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recount {
    /// The test changes the quota from time to time.
    AfterChangeOfQuota,
    /// The controller has to notice the change in its watch.
    AfterWatchEvent,
}

/// Waits until the quota has counted `count` flunders.
async fn quota_counts(quotas: &Api<ResourceQuota>, count: usize, recount: Recount) {
    let mut hard = 5000;
    let what = format!("the quota to count {count}");
    let mut attempts = 0;
    wait_for(&what, TIMEOUT, async || {
        let quota = quotas.get("q").await.unwrap();
        let used = quota
            .status
            .and_then(|status| status.used)
            .unwrap_or_default();
        if used
            .get(QUOTA_RESOURCE)
            .is_some_and(|used| used.0 == count.to_string())
        {
            return Ok(Some(()));
        }
        // The controller may not have discovered flunders yet when the quota was created. It counts
        // again whenever the quota changes, so raise the limit at every 50th attempt.
        attempts += 1;
        if recount == Recount::AfterChangeOfQuota && attempts % 50 == 0 {
            hard += 1;
            let patch = json!({"spec": {"hard": {QUOTA_RESOURCE: hard.to_string()}}});
            let patch = Patch::Merge(patch);
            quotas
                .patch("q", &PatchParams::default(), &patch)
                .await
                .unwrap();
        }
        Ok(None)
    })
    .await
    .unwrap();
}

#[test]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
fn garbage_collector_quota_and_namespace_controllers_work() {
    run(async {
        let options = Options::default()
            .controller_manager_env("KUBE_WATCHLIST_INCONSISTENCY_DETECTOR", "true")
            // With the default limits, the test would take 200 s longer.
            .controller_manager_arg("--kube-api-qps=1000")
            .controller_manager_arg("--kube-api-burst=1000");
        let cluster = TestCluster::start(options).await;
        cluster.namespace(NAMESPACE).await;
        let flunders = cluster.flunders(NAMESPACE);
        let owners: Api<ConfigMap> = Api::namespaced(cluster.client.clone(), NAMESPACE);
        // The check of client-go lists the revision of the watch-list, and retries for ever if that is compacted. So wait
        // until the informers have synced, which is certain after an object was garbage collected.
        create(&flunders, "first", 1, &create_owner(&owners, "first").await).await;
        owners
            .delete("first", &DeleteParams::background())
            .await
            .unwrap();
        wait_for_count(&flunders, 0).await;

        create(
            &flunders,
            "owned",
            OWNED,
            &create_owner(&owners, "owner").await,
        )
        .await;
        create(&flunders, "free", UNOWNED, &json!({})).await;

        // The informers must list again, because their watches end and the history is compacted.
        tokio::join!(write_flunders(&flunders, "churn", 100), async {
            cluster.restart(cluster.compact()).await;
            cluster.available().await;
            cluster.restart(async {}).await;
            cluster.available().await;
        });
        let all = flunders
            .list_metadata(&ListParams::default())
            .await
            .unwrap()
            .items
            .len();
        let free = all - OWNED;

        // The garbage collector deletes the owned flunders after their owner.
        owners
            .delete("owner", &DeleteParams::background())
            .await
            .unwrap();
        wait_for_count(&flunders, free).await;

        // The quota controller counts the remaining flunders, and notices when five are deleted.
        let quotas: Api<ResourceQuota> = Api::namespaced(cluster.client.clone(), NAMESPACE);
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {QUOTA_RESOURCE: "5000"}}});
        let quota = serde_json::from_value(quota).unwrap();
        quotas.create(&PostParams::default(), &quota).await.unwrap();
        quota_counts(&quotas, free, Recount::AfterChangeOfQuota).await;
        for n in 0..5 {
            let name = format!("free-{n}");
            flunders
                .delete(&name, &DeleteParams::default())
                .await
                .unwrap();
        }
        quota_counts(&quotas, free - 5, Recount::AfterWatchEvent).await;

        // The namespace controller deletes the rest together with the namespace.
        let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
        namespaces
            .delete(NAMESPACE, &DeleteParams::default())
            .await
            .unwrap();
        wait_for("the namespace to go", TIMEOUT, async || {
            let gone = namespaces.get_opt(NAMESPACE).await.unwrap().is_none();
            Ok(gone.then_some(()))
        })
        .await
        .unwrap();
        wait_for_count(&flunders, 0).await;

        cluster.control_plane.check_running().unwrap();
        let log = cluster
            .control_plane
            .process("kube-controller-manager")
            .unwrap()
            .log();
        assert!(
            log.contains("data consistency check for "),
            "the detector is on"
        );
        for bad in ["data inconsistency detected", "protobuf", "panic"] {
            let lines: Vec<_> = log.lines().filter(|line| line.contains(bad)).collect();
            assert!(lines.is_empty(), "{lines:#?}");
        }
    });
}
