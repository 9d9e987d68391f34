//! Tests that an upgrade which changes the CRD's defaults for health checks leaves existing proxies
//! alone. The test has its own control plane, because it changes the CRD.

use crawl_api::proxy::Proxy;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, CustomResourceExt, ResourceExt};
use serde_json::{Value, json};

use crate::support::{Environment, Operator, create, start_cluster, wait_for};

/// A Proxy without `healthCheck`.
fn without_health_check(name: &str) -> DynamicObject {
    let object = json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy",
        "metadata": {"name": name}, "spec": {"provider": "local"},
    });
    serde_json::from_value(object).unwrap()
}

/// Installs a later version of the CRD with stricter defaults.
async fn install_other_defaults(definitions: &Api<CustomResourceDefinition>) {
    let check = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/healthCheck";
    let replace = |path: &str, value: Value| json!({"op": "replace", "path": format!("{check}/{path}"), "value": value});
    let changes = json!([
        replace("properties/failureThreshold/default", json!(1)),
        replace("properties/expectedStatusCodes/default", json!([418])),
        replace("default/failureThreshold", json!(1)),
        replace("default/expectedStatusCodes", json!([418])),
    ]);
    let patch: Patch<()> = Patch::Json(serde_json::from_value(changes).unwrap());
    let name = Proxy::crd().name_any();
    let params = PatchParams::default();
    definitions.patch(&name, &params, &patch).await.unwrap();
}

/// Defaults are stored in each object, so new ones do not affect existing proxies.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn new_defaults_of_health_checks_do_not_affect_existing_proxies() {
    let cluster = Box::leak(Box::new(start_cluster().await));
    let env = Environment::on(cluster, "upgraded").await;
    let first = env.operator();
    let proxies = env.proxies();
    let resource = Proxy::api_resource();
    let untyped: Api<DynamicObject> =
        Api::namespaced_with(env.client.clone(), env.namespace, &resource);
    create(&untyped, &without_health_check("p")).await;
    let before = env.wait_until_ready("p").await;
    assert_eq!(before.spec.health_check.failure_threshold, 3);
    assert_eq!(before.spec.health_check.expected_status_codes, [200, 204]);

    let definitions: Api<CustomResourceDefinition> = Api::all(env.client.clone());
    install_other_defaults(&definitions).await;
    wait_for("the other defaults", async || {
        let params = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let new = untyped
            .create(&params, &without_health_check("new"))
            .await
            .unwrap();
        let check = &new.data["spec"]["healthCheck"];
        let applied =
            check["failureThreshold"] == 1 && check["expectedStatusCodes"] == json!([418]);
        applied.then_some(())
    })
    .await;

    // Start the next version of the operator, and wait until it has reconciled the proxy several
    // times.
    first.process.kill9().unwrap();
    let second = env.operator();
    second
        .wait_for_increase(Operator::INSTANCE_READS, 3.0)
        .await;
    let probes =
        r#"proxy_operator_probes_total{name="p",namespace="upgraded",result="ProbeSucceeded"}"#;
    second.wait_for_increase(probes, 1.0).await;
    let after = proxies.get("p").await.unwrap();
    assert_eq!(after.spec, before.spec);
    let conditions = |proxy: &Proxy| proxy.status.as_ref().unwrap().conditions.clone();
    assert_eq!(
        conditions(&after),
        conditions(&before),
        "no condition has changed"
    );
    assert_eq!(
        env.cloud.client.calls().await.unwrap().len(),
        1,
        "nothing was replaced"
    );
}
