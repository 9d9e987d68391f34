//! Tests that `kubectl px doctor` and the dashboard notice a pool that is Ready but grants no leases, and name the remedy.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::support::{
    Environment, kubectl, program, start_cluster, start_lease_apiserver_with, wait_for,
};

/// The command that lets lease-apiserver read the passwords of the pool's proxies.
const REMEDY: &str = "kubectl create rolebinding lease-apiserver-secrets -n fleet \
    --clusterrole=lease-apiserver-secrets --serviceaccount=proxy-operator:lease-apiserver";

/// Runs `kubectl px` against the test's cluster. In its methods, `line` is the arguments, separated
/// by spaces.
struct Plugin {
    env: Environment,
    path: PathBuf,
}

impl Plugin {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.path);
        command.env("KUBECONFIG", self.env.cluster.kubeconfig_path());
        command.args(line.split(' '));
        command
    }

    /// Waits until a command succeeds and prints these words. Returns all that it prints.
    async fn wait_for_success(&self, line: &str, words: &str) -> String {
        let succeeds = true;
        self.wait_for_output(line, succeeds, words).await
    }

    /// Waits until a command fails and prints these words. Returns all that it prints.
    async fn wait_for_failure(&self, line: &str, words: &str) -> String {
        let succeeds = false;
        self.wait_for_output(line, succeeds, words).await
    }

    async fn wait_for_output(&self, line: &str, succeeds: bool, words: &str) -> String {
        wait_for(&format!("{words:?} from {line}"), async || {
            let output = self.command(line).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            (output.status.success() == succeeds && text.contains(words)).then_some(text)
        })
        .await
    }

    /// Starts a dashboard, waits until its data fulfils a condition, and returns that data.
    async fn wait_for_page(&self, flags: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut command = self.command(&format!("dashboard --request-timeout=5m {flags}"));
        let mut dashboard = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
        let url = format!("{}api/overview", lines.next().unwrap().unwrap());
        wait_for(&format!("the dashboard with {flags}"), async || {
            let mut curl = Command::new("curl");
            let output = curl.args(["--silent", "--noproxy", "*", &url]).output();
            let page = serde_json::from_slice(&output.unwrap().stdout).ok();
            page.filter(&condition)
        })
        .await
    }

    fn kubectl(&self, line: &str) -> String {
        kubectl(self.env.cluster, &line.split(' ').collect::<Vec<_>>())
    }
}

/// A child process that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_ready_pool_that_grants_nothing_is_a_failure_with_its_remedy() {
    let cluster = &*Box::leak(Box::new(start_cluster().await));
    let _server = start_lease_apiserver_with(cluster, "lease-apiserver", "memory").await;
    let env = Environment::on(cluster, "fleet").await;
    let operator = env.operator();
    env.show_a_leader("proxy-operator");
    let path = program("kubectl-px").await;
    let px = Plugin { env, path };
    for line in [
        "apply -n fleet -f config/samples/proxypool.yaml",
        "create rolebinding crawler -n fleet --clusterrole=crawl-leaser --user=crawler",
        "create rolebinding viewer -n fleet --clusterrole=crawl-lease-viewer --user=viewer",
    ] {
        px.kubectl(line);
    }

    // Neither server may use Secrets. One remedy mends both.
    let both = format!("--serviceaccount=proxy-operator:proxy-operator && {REMEDY}");
    let text = px.wait_for_failure("doctor", &both).await;
    let cause = text.lines().find(|line| line.contains("SecretForbidden"));
    assert!(cause.unwrap().starts_with("FAIL"), "{text}");
    let next = "NEXT\nlet both servers use the Secrets of the namespace.";
    let text = px.wait_for_failure("doctor --pool fleet/eu", next).await;
    assert!(text.contains(&both), "{text}");

    // Only lease-apiserver may not read the passwords. A new operator does not wait for its next attempt.
    px.env.allow_secrets();
    drop(operator);
    let _operator = px.env.operator();
    px.wait_for_failure("doctor", "3 of 3 are ready").await;
    let text = px.wait_for_failure("doctor", REMEDY).await;
    assert!(text.contains("pool fleet/eu grants no lease"), "{text}");
    let next = format!("NEXT\nAllow it: {REMEDY}");
    px.wait_for_failure("doctor eu -n fleet", &next).await;
    px.wait_for_failure("doctor --pool fleet/eu", &next).await;
    px.wait_for_success(
        "why fleet/eu -n fleet",
        ": kubectl px doctor --pool fleet/eu\n",
    )
    .await;
    // The remedy is also given for a single member, and to a user who may only lease.
    let member = px.kubectl("get proxies -n fleet -o jsonpath={.items[0].metadata.name}");
    let line = format!("doctor {member} -n fleet");
    px.wait_for_failure(&line, &next).await;
    for line in ["doctor", "doctor eu"] {
        let line = format!("{line} -n fleet --as crawler");
        px.wait_for_failure(&line, REMEDY).await;
    }
    // A namespace without proxies is not affected.
    px.wait_for_success("doctor -n default", "0 of 0 are ready")
        .await;
    // The dashboard shows the same failure once, with the same command.
    let is_one_failure = |page: &Value| {
        let problems = page["problems"].as_array().unwrap().iter();
        let failures: Vec<_> = problems.filter(|found| found["level"] == "fail").collect();
        matches!(failures[..], [only] if only["remedy"] == json!({"advice": "Allow it", "command": REMEDY}))
    };
    let page = px.wait_for_page("-n fleet", is_one_failure).await;
    assert_eq!(page["pools"][0]["grants"], false);

    // The remedy works. Doctor tries a lease as a dry run, so it cannot check the pool for a user
    // who may only view leases.
    px.kubectl(REMEDY.trim_start_matches("kubectl "));
    let grants = "pool fleet/eu grants leases";
    px.wait_for_success("doctor -n fleet --as crawler", grants)
        .await;
    let unchecked = "not checked, because you may not create leases in fleet";
    px.wait_for_success("doctor -n fleet --as viewer", unchecked)
        .await;
    let is_unchecked = |page: &Value| {
        let mut notes = page["notes"].as_array().unwrap().iter();
        notes.any(|note| note["message"] == unchecked && note["isUnchecked"] == true)
    };
    let page = px.wait_for_page("-n fleet --as viewer", is_unchecked).await;
    assert_eq!(page["pools"][0]["grants"], Value::Null);

    // A misspelled pool or namespace is an error, and must not look healthy.
    for line in [
        "doctor --pool fleet/ue",
        "doctor --pool fleet/ue --as crawler",
        "doctor -n ue",
        "dashboard -n ue --request-timeout=5m",
    ] {
        px.wait_for_failure(line, "\"ue\" not found").await;
    }

    a_full_pool_is_not_broken_and_dry_runs_leave_no_trace(&px).await;
}

async fn a_full_pool_is_not_broken_and_dry_runs_leave_no_trace(px: &Plugin) {
    // The pool is shared, so one namespace gets five of its six slots.
    let file = px.env.cluster.dir().join("leases.json");
    let lease = |number| {
        json!({"apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyLease", "metadata": {"name": format!("l{number}")},
            "spec": {"poolRef": {"name": "eu"}, "ttlSeconds": 3600, "waitSeconds": 300}})
    };
    let leases: Vec<_> = (0..5).map(lease).collect();
    let leases = json!({"apiVersion": "v1", "kind": "List", "items": leases});
    std::fs::write(&file, leases.to_string()).unwrap();
    let create = [
        "create",
        "--validate=false",
        "-n=fleet",
        "-f",
        file.to_str().unwrap(),
    ];
    kubectl(px.env.cluster, &create);
    // This prints the numbers of active, waiting and denied leases.
    let demand = || {
        px.kubectl("get leasedemand eu -n fleet -o jsonpath={.status.active},{.status.waiting},{.status.denied}")
    };
    wait_for("five leases", async || (demand() == "5,0,0").then_some(())).await;
    let full = "pool fleet/eu works, but has no free slot now";
    px.wait_for_success("doctor -n fleet", full).await;
    let grants = |page: &Value| page["pools"][0]["grants"] == true;
    px.wait_for_page("-n fleet", grants).await;
    assert_eq!(demand(), "5,0,0");
    let names = px.kubectl("get proxyleases -n fleet -o jsonpath={.items[*].metadata.name}");
    assert_eq!(names, "l0 l1 l2 l3 l4");
}
