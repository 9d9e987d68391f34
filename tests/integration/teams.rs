//! Runs the recipe "Limit a team to one pool" of docs/leases/rbac.md, and checks the limits that the page states.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::docs::Commands;
use crate::support::crawler::Crawler;
use crate::support::{Environment, cluster_with_lease_apiserver, create, wait_for};

/// Other tests share the cluster, so the namespaces of the page get other names.
const FLEET: &str = "teams-fleet";
const TEAM: &str = "teams-shop";

struct Shell {
    path: std::ffi::OsString,
    home: PathBuf,
    kubeconfig: PathBuf,
}

impl Shell {
    /// Returns the output of a script, as `Err` if it fails.
    fn run(&self, script: &str) -> Result<String, String> {
        let (has_succeeded, text) = self.output(script);
        if has_succeeded { Ok(text) } else { Err(text) }
    }

    fn output(&self, script: &str) -> (bool, String) {
        let script = script.replace("fleet", FLEET).replace("shop-team", TEAM);
        let output = Command::new("bash")
            .args(["-e", "-u", "-c", &script])
            .env_clear()
            .env("PATH", &self.path)
            .env("HOME", &self.home)
            .env("KUBECONFIG", &self.kubeconfig)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), text)
    }

    /// Repeats a script until it succeeds, because the servers learn of new roles and pools with a delay.
    async fn succeeds(&self, script: &str) -> String {
        wait_for(script, async || self.run(script).ok()).await
    }

    async fn is_refused(&self, script: &str, reason: &str) {
        let check = async || self.run(script).err().filter(|text| text.contains(reason));
        wait_for(script, check).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rbac_limits_a_team_to_one_pool_of_another_namespace() {
    let env = Environment::on(cluster_with_lease_apiserver().await, FLEET).await;
    let _operator = env.operator();
    let us = json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": "us"},
        "spec": {"replicas": 1, "template": {"spec": {"provider": "local", "maxLeases": 4}}},
    });
    create(&env.pools(), &serde_json::from_value(us).unwrap()).await;
    let insider = Crawler::start(&env).await;
    let system = ["/usr/bin", "/bin"].map(PathBuf::from);
    let shell = |kubeconfig| Shell {
        path: std::env::join_paths(insider.programs.iter().chain(&system)).unwrap(),
        home: env.cluster.dir().to_owned(),
        kubeconfig,
    };
    let admin = shell(env.cluster.kubeconfig_path().to_owned());

    let mut page = Commands::of(&["docs/leases/rbac.md"]);
    admin.run(&page.take("kubectl create namespace")).unwrap();
    admin.run(&page.take("kubectl apply")).unwrap();
    let trial = admin.succeeds(&page.take("crawler=")).await;
    page.assert_empty();
    assert!(trial.contains("created"), "{trial}");
    assert!(trial.contains("/us is not open to namespace"), "{trial}");

    let kubeconfig = env.cluster.service_account_kubeconfig(TEAM, "crawler");
    let team = shell(kubeconfig.await.unwrap());
    let lease =
        "kubectl create lease mine -n shop-team --pool fleet/eu --site shop.example.com --ttl 1h";
    team.succeeds(lease).await;
    let listed = team.run("kubectl px lease list -n shop-team --site www.example.com");
    let listed = listed.unwrap();
    let row: Vec<_> = listed.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..4], ["mine", "Bound", "teams-fleet/eu", "example.com"]);

    // No other way leads to the proxies of the fleet, and no answer tells which pools it has.
    for (command, reason) in [
        ("create lease", "NoProxyAvailable"),
        ("create lease -l geo=eu", "NoProxyAvailable"),
        ("create lease --pool fleet/ue", "is not open to namespace"),
        ("px why --pool fleet/us", "is not open to namespace"),
    ] {
        let script = format!("kubectl {command} -n shop-team");
        team.is_refused(&script, reason).await;
    }
    let inside = "kubectl create lease -n fleet --pool eu";
    team.is_refused(inside, "Forbidden").await;

    // What RBAC cannot limit: a crawler in the namespace of the pools, and a pool that allows the namespace.
    let own = "kubectl create lease -n fleet --pool us --dry-run=server";
    shell(insider.kubeconfig.clone()).succeeds(own).await;
    let allow = r#"{"spec": {"allowedNamespaces": {"names": ["shop-team"]}}}"#;
    let allow = format!("kubectl patch proxypool us -n fleet --type=merge -p '{allow}'");
    admin.run(&allow).unwrap();
    team.succeeds("kubectl create lease -n shop-team --pool fleet/us --dry-run=server")
        .await;

    // Without the binding there are no new leases, but an existing one can be renewed.
    admin
        .run("kubectl delete rolebinding shop-team-eu -n fleet")
        .unwrap();
    let another = "kubectl create lease -n shop-team --pool fleet/eu --dry-run=server";
    team.is_refused(another, "is not open to namespace").await;
    team.run("kubectl px lease renew mine -n shop-team")
        .unwrap();
    team.run("kubectl px lease release mine -n shop-team")
        .unwrap();
}
