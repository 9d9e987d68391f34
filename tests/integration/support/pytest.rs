//! Runs tests of clients/python against a cluster of their own.

use std::process::Command;

use super::crawler::Crawler;
use super::{Environment, repository, start_cluster, start_lease_apiserver_with};

/// The tests of pacing, which mostly wait. They run beside the other tests of the Python client.
pub(crate) const PACING_TESTS: &str = "tests/cluster/test_pacing.py";

/// Starts the system that clients/python/tests/cluster/conftest.py describes, and fails unless pytest succeeds.
pub(crate) async fn run_pytest(arguments: &[&str]) {
    // The tests restart lease-apiserver, so they share it with no others.
    let cluster = &*Box::leak(Box::new(start_cluster().await));
    let store = format!("redb://{}", cluster.dir().join("leases.redb").display());
    let server = start_lease_apiserver_with(cluster, "lease-apiserver", &store).await;
    let pids = cluster.dir().join("test-pids");
    std::fs::create_dir(&pids).unwrap();
    std::fs::write(pids.join("lease-apiserver"), server.pid().to_string()).unwrap();
    let mut env = Environment::on(cluster, "recipes").await;
    env.set_flag("--controllers", "proxies,autoscalers");
    let _operator = env.operator();
    let crawler = Crawler::start(&env).await;
    let path = std::env::var_os("PATH").unwrap();
    let paths = crawler.programs.iter().cloned();
    let path = std::env::join_paths(paths.chain(std::env::split_paths(&path))).unwrap();
    let status = Command::new("python3")
        .args(["-m", "pytest", "-p", "no:cacheprovider"])
        .args(arguments)
        .current_dir(repository().join("clients/python"))
        .env("PATH", path)
        .env("KUBECONFIG", &crawler.kubeconfig)
        .env("TEST_ADMIN_KUBECONFIG", env.cluster.kubeconfig_path())
        .env("KUBECACHEDIR", env.cluster.dir().join("kubectl-cache"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("TEST_ACCOUNT", &crawler.account)
        .env("TEST_CLOUD", format!("http://{}", env.cloud.address))
        .env("TEST_PIDS", pids)
        .env("TEST_SERVER", env.cluster.url())
        .env("TEST_TARGET", &crawler.target)
        .env("TEST_TARGET_CA", &crawler.target_ca)
        .status()
        .unwrap();
    assert!(status.success(), "pytest failed");
}
