//! Tests what `kubectl px doctor` says about *orphans*, which are instances that no Proxy owns.

use std::process::Command;

use crawl_api::names;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use mock_cloud::faults::{FailWith, Fault, FaultRule, Op};
use mock_cloud::model::{CreateInstance, Labels};

use crate::support::{Environment, Operator, cluster_with_lease_apiserver, program, wait_for};

const NO_ORPHANS: &str = "orphans none";

/// Runs `kubectl px doctor`, and returns its output from the findings about orphans to the end, as
/// one line.
async fn doctor(env: &Environment, operator: &Operator) -> String {
    wait_for("the operator to be ready", async || {
        let (code, _) = operator.get("/readyz").await;
        (code == 200).then_some(())
    })
    .await;
    let output = Command::new(program("kubectl-px").await)
        .env("KUBECONFIG", env.cluster.kubeconfig_path())
        .args(["doctor", "-n", env.namespace])
        .arg(format!("--operator-url=http://{}", operator.admin))
        .output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    let words = text
        .split_whitespace()
        .skip_while(|word| *word != "orphans");
    words.collect::<Vec<_>>().join(" ")
}

/// Asserts that doctor reports a problem with orphans, whose text has all these parts.
async fn assert_doctor_says(env: &Environment, operator: &Operator, parts: &[&str]) {
    let text = doctor(env, operator).await;
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    assert!(!text.contains(NO_ORPHANS), "{text}");
}

async fn create_orphan(env: &Environment, name: &str) {
    let namespaces: Api<Namespace> = Api::all(env.client.clone());
    let cluster = namespaces.get("kube-system").await.unwrap().uid().unwrap();
    let request = CreateInstance {
        name: name.into(),
        labels: Labels::from([
            (names::TAG_CLUSTER.into(), cluster),
            (names::TAG_PROXY_UID.into(), name.into()),
            (names::TAG_NAMESPACE.into(), env.namespace.into()),
        ]),
        metadata: Labels::new(),
        cloud_init: None,
        port: 3128,
        auth: None,
        lease_key: None,
    };
    env.cloud.client.create("z", &request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_names_new_orphans_and_says_whether_they_will_be_deleted() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "left-behind").await;
    let operator = env.operator_with(&["--no-leader-elect", "--gc-allow-namespaced"]);
    let text = doctor(&env, &operator).await;
    assert!(text.contains(NO_ORPHANS), "{text}");

    create_orphan(&env, "left-1").await;
    assert_doctor_says(
        &env,
        &operator,
        &["left-1", "deletes them once they are 1200 s"],
    )
    .await;
    let kept = "will not delete them";
    let without_permission = env.operator();
    assert_doctor_says(&env, &without_permission, &[kept, "--gc-allow-namespaced"]).await;
    drop(without_permission);
    let dry_run =
        env.operator_with(&["--no-leader-elect", "--gc-allow-namespaced", "--gc-dry-run"]);
    assert_doctor_says(&env, &dry_run, &[kept, "--gc-dry-run"]).await;
    drop(dry_run);
    // Two orphans are too large a share of all instances for the operator to delete them.
    create_orphan(&env, "left-2").await;
    assert_doctor_says(&env, &operator, &["left-1", "left-2", kept, "a tenth"]).await;

    let rule = FaultRule {
        op: Op::List,
        zone: None,
        count: 100,
        fault: Fault::Fail {
            with: FailWith::Forbidden,
        },
    };
    env.cloud.client.add_fault(&rule).await.unwrap();
    assert_doctor_says(&env, &operator, &["the search failed: provider local"]).await;
}
