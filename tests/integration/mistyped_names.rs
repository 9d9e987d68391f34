//! Tests that a name that does not exist is an error in every command of the plugins, and that the error names what exists.

use std::process::Command;

use crawl_api::lease::ProxyLease;
use crawl_api::pool::ProxyPool;
use kube::Api;
use serde_json::json;

use crate::support::{cluster_with_lease_apiserver, create, kubectl, namespace, program, wait_for};

const NAMESPACE: &str = "mistyped";
/// The exit codes of the plugins.
const SUCCEEDS: i32 = 0;
const FAILS: i32 = 1;
/// The errors for a missing pool and for a missing lease.
const POOLS: &str = "\"ue\" not found. Namespace mistyped has these proxypools: eu.";
const LEASES: &str = "not found. Namespace mistyped has these proxyleases: waiting.";

/// The commands that take a pool. `POOL` stands for its flags.
const WITH_POOL: [&str; 14] = [
    "create POOL",
    "px connect POOL --listen 127.0.0.1:0",
    "px lease hold POOL -- true",
    "px lease hold POOL --forward -- true",
    "px lease list POOL",
    "px why POOL",
    "px top POOL",
    "px top POOL --since 7d",
    "px cordon POOL",
    "px uncordon POOL",
    "px drain POOL --wait",
    "px cool POOL --site shop.example.com --for 1h",
    "px forgive POOL",
    "px resume POOL",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_name_that_does_not_exist_is_an_error() {
    let cluster = cluster_with_lease_apiserver().await;
    let client = cluster.client().await.unwrap();
    namespace(&client, NAMESPACE).await;
    let spec = json!({"replicas": 0, "template": {"spec": {"provider": "local"}}});
    let pool = ProxyPool::new("eu", serde_json::from_value(spec).unwrap());
    create(&Api::namespaced(client.clone(), NAMESPACE), &pool).await;
    let spec = json!({"poolRef": {"name": "eu"}, "waitSeconds": 3600});
    let lease = ProxyLease::new("waiting", serde_json::from_value(spec).unwrap());
    create(&Api::namespaced(client, NAMESPACE), &lease).await;
    let binding = "create rolebinding jane -n mistyped --clusterrole=crawl-leaser --user=jane";
    kubectl(cluster, &binding.split(' ').collect::<Vec<_>>());

    let px = program("kubectl-px").await;
    let run = |line: &str| {
        let (plugin, args) = line.split_once(' ').unwrap();
        let plugin = match plugin {
            "px" => px.clone(),
            _ => px.with_file_name("kubectl-create-lease"),
        };
        // A forwarder that starts by mistake would run for ever.
        let output = Command::new("timeout")
            .arg("120")
            .arg(plugin)
            .args(args.split(' '))
            .env("KUBECONFIG", cluster.kubeconfig_path())
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code(), text)
    };
    let check = |line: &str, exit_code: i32, expected: &str| {
        let (found, text) = run(line);
        assert_eq!(found, Some(exit_code), "{line}: {text}");
        assert!(text.contains(expected), "{line}: {text}");
    };

    for command in WITH_POOL {
        for flags in ["--pool ue -n mistyped", "--pool mistyped/ue"] {
            check(&command.replace("POOL", flags), FAILS, POOLS);
        }
        let line = command.replace("POOL", "--pool mistpyed/eu");
        check(&line, FAILS, "The cluster has these namespaces: ");
    }
    for (command, expected) in [
        ("px why ue", POOLS),
        ("px why a/eu --pool b/eu", "name different pools"),
        ("px resume ue", POOLS),
        ("px resume --proxy a", "Namespace mistyped has no proxies."),
        ("px drain a", "Namespace mistyped has no proxies."),
        ("px drain --zone a", "has no proxy in zone \"a\""),
        ("px drain --pool default/eu", "contradicts"),
        ("px lease renew a", LEASES),
        ("px lease report a --result OK", LEASES),
        ("px lease rotate a", LEASES),
        ("px lease release a", LEASES),
        ("px lease release waiting?a", LEASES),
        ("px as why a", "has no autoscalers."),
        ("px as pause a", "has no autoscalers."),
        ("px as resume a", "has no autoscalers."),
        ("px as boost a --end", "has no autoscalers."),
        ("px as import hpa/a", "has no horizontalpodautoscalers."),
    ] {
        check(&format!("{command} -n mistyped"), FAILS, expected);
    }
    for line in [
        "create -n mistpyed",
        "px connect -n mistpyed --listen 127.0.0.1:0",
        "px drain -n mistpyed --all",
        "px top -n mistpyed",
        "px lease list -n mistpyed",
        "px version --operator-namespace mistpyed",
    ] {
        check(line, FAILS, "\"mistpyed\" not found. The cluster has these");
    }

    // What exists is no error, even if it is empty.
    check(
        "px drain --pool mistyped/eu --wait",
        SUCCEEDS,
        "No proxies found",
    );
    check(
        "px top --pool mistyped/eu",
        SUCCEEDS,
        "No requests were reported",
    );
    check("px why --pool mistyped/eu", SUCCEEDS, "0 of 0 proxies");
    check("px lease list -A --pool mistyped/eu", SUCCEEDS, "Pending");
    check("px version", SUCCEEDS, env!("CARGO_PKG_VERSION"));

    // A crawler may not list pools, but learns their names.
    wait_for("the role, and the pool in lease-apiserver", async || {
        let (_, text) = run("px top --pool mistyped/ue --as jane");
        text.contains(POOLS).then_some(())
    })
    .await;
    check("create --pool ue -n mistyped --as jane", FAILS, POOLS);

    // One missing lease does not keep the others from being released.
    let both = "px lease release a proxylease.leases.crawl.example.com/waiting -n mistyped";
    check(both, FAILS, "/waiting released");
    check(
        "px lease list -n mistyped",
        SUCCEEDS,
        "No proxyleases found",
    );
}
