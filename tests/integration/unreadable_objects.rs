//! Tests both servers and the plugin with objects that kube-apiserver stores and our types cannot hold.

use std::process::Command;

use crawl_api::conditions;
use crawl_api::pool::ProxyPool;
use devcluster::{Cluster, Process};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::support::{
    Environment, TIMEOUT, create, kubectl, patch, pool_spec, program, start_cluster,
    start_lease_apiserver_with, try_kubectl, wait_for, wait_until,
};

const NAMESPACE: &str = "odd";
/// A time that kube-apiserver accepts, and that our type for times cannot hold.
const TOO_LATE: &str = "9999-12-31T23:59:59Z";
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
    let flags = [
        "--no-leader-elect",
        "--gc-allow-namespaced",
        "--gc-interval=500ms",
        "--gc-min-age=1ms",
    ];
    let operator = env.operator_with(&flags);
    let pools = env.pools();
    create(&pools, &ProxyPool::new("eu", pool_spec(1))).await;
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
    let endpoint = format!("proxyendpoint/{name}");
    wait_for_field(&env, &endpoint, "status.accepting", "true").await;
    let created = plugin(
        &env,
        "kubectl-create-lease",
        "kept --pool=eu --ttl=30m --wait=1m",
    )
    .await;
    assert!(created.contains("created"), "{created}");

    // Odd managedFields have no effect.
    create_odd_managed_fields(&env).await;
    for name in ["late", "deep", "bytes"] {
        wait_for_field(
            &env,
            &format!("proxyendpoint/{name}"),
            "status.accepting",
            "true",
        )
        .await;
    }

    // Other unreadable values are reported.
    create_autoscaler(&env, "eu", "2030-01-01T00:00:00+23:60").await;
    env.wait_for_event("Unreadable", "spec.boost.until").await;
    set_condition_time(&env, &name, TOO_LATE);
    env.wait_for_event("Unreadable", "lastTransitionTime").await;
    wait_until_withheld(&pools, &name).await;
    wait_for_field(&env, &endpoint, "status.reason", "Unleasable").await;
    let report = format!("Proxy {NAMESPACE}/{name} cannot be read: status.conditions[0]");
    for command in [
        "doctor",
        "doctor eu",
        &format!("doctor {name}"),
        "cordon --all",
    ] {
        let output = plugin(&env, "kubectl-px", command).await;
        assert!(output.contains(&report), "{command}: {output}");
    }
    wait_for_field(&env, "proxyendpoint/late", "status.reason", "Cordoned").await;

    // After a restart, neither server has a readable earlier state of these objects, and both must
    // still keep them.
    operator.process.kill9().unwrap();
    server.kill9().unwrap();
    let server = start_lease_apiserver(cluster, "second-lease-apiserver").await;
    let operator = env.operator_with(&flags);
    for process in [&server, &operator.process] {
        process.wait_for_log(&report, TIMEOUT).await.unwrap();
    }
    let output = plugin(&env, "kubectl-px", "uncordon late").await;
    assert!(output.contains("uncordoned"), "{output}");
    wait_for_field(&env, "proxyendpoint/late", "status.accepting", "true").await;
    let created = plugin(&env, "kubectl-create-lease", "new --wait=1m").await;
    assert!(created.contains("created"), "{created}");
    wait_for_field(&env, "proxylease/new", "status.proxy.name", "late").await;
    create_autoscaler(&env, "late", "2030-01-01T00:00:00Z").await;
    wait_for_field(&env, "autoscaler/late", "status.observedGeneration", "1").await;
    patch(&pools, "eu", json!({"spec": {"maxLeasesPerTarget": 2}})).await;
    wait_until_withheld(&pools, &name).await;
    operator.wait_for_increase(SWEEPS, 2.0).await;
    let renewed = plugin(&env, "kubectl-px", "lease renew kept").await;
    assert!(renewed.contains("renewed"), "{renewed}");
    assert_eq!(
        run(&env, "get autoscaler eu -o=jsonpath={.status}"),
        r#"{"observedGeneration":-1}"#
    );

    // Corrected objects continue where they were.
    set_condition_time(&env, &name, "2026-01-01T00:00:00Z");
    run(
        &env,
        r#"patch autoscaler eu --type=merge -p={"spec":{"boost":null}}"#,
    );
    wait_for_field(&env, "autoscaler/eu", "status.observedGeneration", "2").await;
    wait_for_field(&env, "proxypool/eu", "status.observedGeneration", "2").await;
    wait_for_field(&env, &endpoint, "status.accepting", "true").await;
    assert_eq!(
        run(&env, "get proxylease kept -o=jsonpath={.status.phase}"),
        "Bound"
    );
    let members = "get proxies -l=crawl.example.com/pool=eu -o=jsonpath={.items[*].metadata.name}";
    assert_eq!(run(&env, members), name);
    let calls = env.cloud.client.calls().await.unwrap();
    assert_eq!(
        calls.len(),
        4,
        "one create for each proxy, and no delete: {calls:?}"
    );
}
