//! Tests both servers and the plugin with objects that kube-apiserver stores and our types cannot hold.
//!
//! Such an object must stop neither server, and must not be taken for deleted, or its instance and its leases would be
//! lost. If only its `managedFields` are odd, it works as usual. Any other unreadable value is reported, and the object is
//! left alone until somebody corrects it.

use std::process::Command;

use crawl_api::conditions;
use crawl_api::pool::ProxyPool;
use devcluster::{Cluster, Process};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::support::{
    Environment, Operator, TIMEOUT, create, kubectl, patch, pool_spec, program, start_cluster,
    start_lease_apiserver_with, try_kubectl, wait_for, wait_until,
};

const NAMESPACE: &str = "odd";
/// A time that kube-apiserver accepts, and that our type for times cannot hold.
const TOO_LATE: &str = "9999-12-31T23:59:59Z";
/// The operator searches twice a second for instances without a Proxy, and deletes them at once. So an instance would be lost if
/// its unreadable Proxy were taken for deleted.
const OPERATOR_FLAGS: [&str; 4] = [
    "--no-leader-elect",
    "--gc-allow-namespaced",
    "--gc-interval=500ms",
    "--gc-min-age=1ms",
];
/// The metric that counts those searches.
const SWEEPS: &str = r#"proxy_operator_gc_sweeps_total{result="done"}"#;

/// Runs kubectl in the test's namespace. `command` is split at its spaces.
fn run(env: &Environment, command: &str) -> String {
    let args: Vec<_> = ["-n", NAMESPACE]
        .into_iter()
        .chain(command.split(' '))
        .collect();
    kubectl(env.cluster, &args)
}

/// Runs a plugin, and returns all that it prints.
async fn plugin(env: &Environment, name: &str, args: &str) -> String {
    let output = Command::new(program(name).await)
        .env("KUBECONFIG", env.cluster.kubeconfig_path())
        .args(args.split(' '))
        .args(["-n", NAMESPACE])
        .output()
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn wait_for_field(env: &Environment, object: &str, field: &str, expected: &str) {
    let output = format!("-o=jsonpath={{.{field}}}");
    wait_for(
        &format!("{field} of {object} to be {expected}"),
        async || {
            let (_, found) = try_kubectl(env.cluster, &["-n", NAMESPACE, "get", object, &output]);
            (found == expected).then_some(())
        },
    )
    .await;
}

/// Sends JSON in which each `~` stands for a byte that is not UTF-8.
async fn post(env: &Environment, plural: &str, object: &Value) {
    let prefix = match object["apiVersion"].as_str().unwrap() {
        "v1" => "/api/v1".to_owned(),
        version => format!("/apis/{version}"),
    };
    let body: Vec<_> = object
        .to_string()
        .bytes()
        .map(|byte| if byte == b'~' { 0xff } else { byte })
        .collect();
    let request = http::Request::post(format!("{prefix}/namespaces/{NAMESPACE}/{plural}"))
        .header("Content-Type", "application/json")
        .body(body.into());
    let response = env.client.send(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), 201, "{object}");
}

fn managed_fields(version: &str, time: &str, fields: &Value) -> Value {
    json!([{"manager": "odd", "operation": "Update", "apiVersion": version, "time": time,
        "fieldsType": "FieldsV1", "fieldsV1": fields}])
}

/// Creates three objects of each watched kind with unreadable managedFields: `late` has a time that is too late, `deep` is
/// nested too deeply, and `bytes` is not UTF-8.
async fn create_odd_managed_fields(env: &Environment) {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"});
    let ours = "crawl.example.com/v1alpha1";
    let kinds = [
        (
            "v1",
            "Pod",
            "pods",
            json!({"containers": [{"name": "a", "image": "a"}]}),
        ),
        ("v1", "Secret", "secrets", Value::Null),
        ("v1", "ResourceQuota", "resourcequotas", json!({})),
        (
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            json!({"scaleTargetRef": target, "maxReplicas": 2}),
        ),
        (ours, "Proxy", "proxies", json!(pool_spec(0).template.spec)),
        (ours, "ProxyPool", "proxypools", json!(pool_spec(0))),
    ];
    let deep = (0..200).fold(json!({}), |inner, _| json!({"f:a": inner}));
    let usual_time = "2026-01-01T00:00:00Z";
    for (name, time, fields) in [
        ("late", TOO_LATE, json!({"f:a": {}})),
        ("deep", usual_time, deep),
        ("bytes", usual_time, json!({"f:~": {}})),
    ] {
        for (version, kind, plural, spec) in &kinds {
            let metadata =
                json!({"name": name, "managedFields": managed_fields(version, time, &fields)});
            let object =
                json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
            post(env, plural, &object).await;
        }
    }
    let fields = managed_fields("v1", TOO_LATE, &json!({"f:a": {}}));
    let change = json!({"metadata": {"managedFields": fields}});
    run(
        env,
        &format!("patch namespace {NAMESPACE} --type=merge -p={change}"),
    );
}

/// Creates an AutoScaler for the pool of the same name.
async fn create_autoscaler(env: &Environment, name: &str, until: &str) {
    let object = json!({
        "apiVersion": "autoscale.example.com/v1alpha1", "kind": "AutoScaler", "metadata": {"name": name},
        "spec": {
            "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": name},
            "minReplicas": 1, "maxReplicas": 2, "dryRun": true, "boost": {"minReplicas": 2, "until": until},
            "metrics": [{"name": "leases", "type": "LeaseDemand", "poolRef": {"name": name}, "targetPerReplica": 2}],
        },
    });
    post(env, "autoscalers", &object).await;
}

fn set_condition_time(env: &Environment, proxy: &str, time: &str) {
    let path = "/status/conditions/0/lastTransitionTime";
    let change = json!([{"op": "replace", "path": path, "value": time}]);
    run(
        env,
        &format!("patch proxy {proxy} --subresource=status --type=json -p={change}"),
    );
}

/// Waits until the pool `eu` names this member in its condition Withheld, which says why the
/// operator does not act.
async fn wait_until_withheld(pools: &Api<ProxyPool>, member: &str) {
    wait_until(pools, "eu", "the pool to name its member", |pool| {
        let generation = pool?.metadata.generation;
        let status = pool?.status.as_ref()?;
        let withheld = conditions::find(&status.conditions, conditions::WITHHELD)?;
        (withheld.observed_generation == generation && withheld.message.contains(member))
            .then_some(())
    })
    .await;
}

/// The ProxyEndpoint of a Proxy, as kubectl names it.
fn endpoint_of(proxy: &str) -> String {
    format!("proxyendpoint/{proxy}")
}

/// The text with which both servers and the plugin report a Proxy whose first condition is unreadable.
fn report_about(proxy: &str) -> String {
    format!("Proxy {NAMESPACE}/{proxy} cannot be read: status.conditions[0]")
}

/// Starts lease-apiserver with a store in a file, so that leases survive a restart.
async fn start_lease_apiserver(cluster: &Cluster, name: &str) -> Process {
    let store = format!("redb://{}", cluster.dir().join("leases.redb").display());
    start_lease_apiserver_with(cluster, name, &store).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn odd_objects_stop_nothing_and_are_not_taken_for_deleted() {
    // Not shared, because other tests cannot list such objects.
    let cluster: &Cluster = Box::leak(Box::new(start_cluster().await));
    let server = start_lease_apiserver(cluster, "first-lease-apiserver").await;
    let mut env = Environment::on(cluster, NAMESPACE).await;
    env.set_flag("--controllers", "proxies,autoscalers");
    let operator = env.operator_with(&OPERATOR_FLAGS);

    // Each step needs the objects that the earlier ones have left.
    let member = start_pool_with_lease(&env).await;
    odd_managed_fields_have_no_effect(&env).await;
    other_unreadable_values_are_reported(&env, &member).await;

    // After a restart, neither server has a readable earlier state of these objects, and both must
    // still keep them.
    operator.process.kill9().unwrap();
    server.kill9().unwrap();
    let server = start_lease_apiserver(cluster, "second-lease-apiserver").await;
    let operator = env.operator_with(&OPERATOR_FLAGS);
    let report = report_about(&member);
    for process in [&server, &operator.process] {
        process.wait_for_log(&report, TIMEOUT).await.unwrap();
    }
    readable_objects_work_and_unreadable_ones_stay(&env, &operator, &member).await;
    corrected_objects_continue_where_they_were(&env, &member).await;
}

/// Creates the pool `eu` with one member, and the lease `kept` on it. Returns the name of the member.
async fn start_pool_with_lease(env: &Environment) -> String {
    create(&env.pools(), &ProxyPool::new("eu", pool_spec(1))).await;
    let member = wait_for("the member", async || {
        env.proxies()
            .list(&ListParams::default())
            .await
            .ok()?
            .items
            .pop()
    })
    .await;
    let name = member.name_any();
    wait_for_field(env, &endpoint_of(&name), "status.accepting", "true").await;
    let created = plugin(
        env,
        "kubectl-create-lease",
        "kept --pool=eu --ttl=30m --wait=1m",
    )
    .await;
    assert!(created.contains("created"), "{created}");
    name
}

/// Creates the odd objects. The three Proxies among them, `late`, `deep` and `bytes`, get instances and accept leases.
async fn odd_managed_fields_have_no_effect(env: &Environment) {
    create_odd_managed_fields(env).await;
    for name in ["late", "deep", "bytes"] {
        wait_for_field(
            env,
            &format!("proxyendpoint/{name}"),
            "status.accepting",
            "true",
        )
        .await;
    }
}

/// Makes the AutoScaler `eu` and the pool's member unreadable, each with a time that our type cannot hold. Events, the pool and
/// the plugin report that. `cordon --all` still cordons the three readable Proxies.
async fn other_unreadable_values_are_reported(env: &Environment, member: &str) {
    create_autoscaler(env, "eu", "2030-01-01T00:00:00+23:60").await;
    env.wait_for_event("Unreadable", "spec.boost.until").await;
    set_condition_time(env, member, TOO_LATE);
    env.wait_for_event("Unreadable", "lastTransitionTime").await;
    wait_until_withheld(&env.pools(), member).await;
    wait_for_field(env, &endpoint_of(member), "status.reason", "Unleasable").await;
    let report = report_about(member);
    for command in [
        "doctor",
        "doctor eu",
        &format!("doctor {member}"),
        "cordon --all",
    ] {
        let output = plugin(env, "kubectl-px", command).await;
        assert!(output.contains(&report), "{command}: {output}");
    }
    wait_for_field(env, "proxyendpoint/late", "status.reason", "Cordoned").await;
}

/// Checks the restarted servers. They work on readable objects, and neither replace nor delete anything of the unreadable ones.
async fn readable_objects_work_and_unreadable_ones_stay(
    env: &Environment,
    operator: &Operator,
    member: &str,
) {
    // The Proxy `late` is now the only one that accepts leases, so the new lease must get it.
    let output = plugin(env, "kubectl-px", "uncordon late").await;
    assert!(output.contains("uncordoned"), "{output}");
    wait_for_field(env, "proxyendpoint/late", "status.accepting", "true").await;
    let created = plugin(env, "kubectl-create-lease", "new --wait=1m").await;
    assert!(created.contains("created"), "{created}");
    wait_for_field(env, "proxylease/new", "status.proxy.name", "late").await;
    // This AutoScaler is readable. Its target is the pool `late`.
    create_autoscaler(env, "late", "2030-01-01T00:00:00Z").await;
    wait_for_field(env, "autoscaler/late", "status.observedGeneration", "1").await;

    // A changed spec makes the new operator reconcile the pool, which must not replace its unreadable member.
    patch(
        &env.pools(),
        "eu",
        json!({"spec": {"maxLeasesPerTarget": 2}}),
    )
    .await;
    wait_until_withheld(&env.pools(), member).await;
    operator.wait_for_increase(SWEEPS, 2.0).await;
    let renewed = plugin(env, "kubectl-px", "lease renew kept").await;
    assert!(renewed.contains("renewed"), "{renewed}");
    // This is the default status of an object that the operator has never reconciled.
    assert_eq!(
        run(env, "get autoscaler eu -o=jsonpath={.status}"),
        r#"{"observedGeneration":-1}"#
    );
}

/// Makes the member and the AutoScaler readable again. The member must still have its instance and its lease.
async fn corrected_objects_continue_where_they_were(env: &Environment, member: &str) {
    set_condition_time(env, member, "2026-01-01T00:00:00Z");
    run(
        env,
        r#"patch autoscaler eu --type=merge -p={"spec":{"boost":null}}"#,
    );
    wait_for_field(env, "autoscaler/eu", "status.observedGeneration", "2").await;
    wait_for_field(env, "proxypool/eu", "status.observedGeneration", "2").await;
    wait_for_field(env, &endpoint_of(member), "status.accepting", "true").await;
    assert_eq!(
        run(env, "get proxylease kept -o=jsonpath={.status.phase}"),
        "Bound"
    );
    let members = "get proxies -l=crawl.example.com/pool=eu -o=jsonpath={.items[*].metadata.name}";
    assert_eq!(run(env, members), member);
    // The four proxies are the member, `late`, `deep` and `bytes`.
    let calls = env.cloud.client.calls().await.unwrap();
    assert_eq!(
        calls.len(),
        4,
        "one create for each proxy, and no delete: {calls:?}"
    );
}
