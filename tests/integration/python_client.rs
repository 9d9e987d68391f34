//! Starts the system that clients/python/tests/cluster/conftest.py describes, and runs the tests of that folder.
//!
//! To run only some of them, put arguments for pytest into `PYTEST_ADDOPTS`. Paths are relative to clients/python.

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::crawler::Crawler;
use crate::support::{Environment, kubectl, namespace, repository, serve_leases, start_cluster};

/// Each worker of pytest-xdist has one of these namespaces. The tests mostly wait, so four workers suit two cores.
const NAMESPACES: [&str; 4] = ["worker-0", "worker-1", "worker-2", "worker-3"];

#[tokio::test(flavor = "multi_thread")]
async fn the_python_client_and_the_recipes_for_crawlers_work() {
    // The tests restart lease-apiserver, so they share it with no others.
    let cluster = &*Box::leak(Box::new(start_cluster().await));
    let store = format!(
        "--store=redb://{}",
        cluster.dir().join("leases.redb").display()
    );
    kubectl(
        cluster,
        &["apply", "-f", "config/rbac/lease-apiserver.yaml"],
    );
    // By default, each test of a ban would wait for two minutes.
    let server = serve_leases(
        cluster,
        "lease-apiserver",
        &[&store, "--lease-ban-after=10s"],
    )
    .await;
    let pids = cluster.dir().join("test-pids");
    std::fs::create_dir(&pids).unwrap();
    std::fs::write(pids.join("lease-apiserver"), server.pid().to_string()).unwrap();

    let mut env = Environment::on(cluster, "python").await;
    env.set_flag("--namespaces", &NAMESPACES.join(","));
    env.set_flag("--controllers", "proxies,autoscalers");
    // Only one test waits for this poll, which costs processor time during all the others.
    env.set_flag("--drift-poll", "5s");
    let _operator = env.operator();
    let mut workers = Vec::new();
    for name in NAMESPACES {
        namespace(&env.client, name).await;
        env.namespace = name;
        workers.push(Crawler::start(&env).await);
    }

    let crawler = &workers[0];
    let path = std::env::var_os("PATH").unwrap();
    let mut folders: Vec<PathBuf> = crawler.programs.clone();
    folders.extend(std::env::split_paths(&path));
    let variables: Value = workers.iter().map(variables_of_worker).collect();
    let status = Command::new("python3")
        .args(["-m", "pytest", "-p", "no:cacheprovider"])
        .args(["-o", "testpaths=tests/cluster"])
        .arg(format!("--numprocesses={}", workers.len()))
        .arg("--dist=loadgroup")
        // There is no namespace for a worker that would replace a crashed one.
        .arg("--max-worker-restart=0")
        .current_dir(repository().join("clients/python"))
        // Without cached bytecode, each crawl would compile the client again.
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("PATH", std::env::join_paths(folders).unwrap())
        .env("KUBECACHEDIR", cluster.dir().join("kubectl-cache"))
        .env("TEST_ADMIN_KUBECONFIG", cluster.kubeconfig_path())
        .env("TEST_CLOUD", format!("http://{}", env.cloud.address))
        .env("TEST_PIDS", pids)
        .env("TEST_SERVER", cluster.url())
        .env("TEST_TARGET", &crawler.target)
        .env("TEST_TARGET_CA", &crawler.target_ca)
        .env("TEST_WORKERS", variables.to_string())
        .status()
        .unwrap();
    assert!(status.success(), "pytest failed");
}

/// Returns the environment variables that differ between the workers.
fn variables_of_worker(crawler: &Crawler) -> Value {
    json!({"KUBECONFIG": crawler.kubeconfig, "TEST_ACCOUNT": crawler.account})
}
