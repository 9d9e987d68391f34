//! Runs the recipes "Limit a team to one pool" and "Remove a person or a team" of docs/leases/rbac.md, and checks the limits that the page states.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::docs::Commands;
use crate::support::crawler::Crawler;
use crate::support::{Environment, cluster_with_lease_apiserver, create, wait_for};

/// Other tests share the cluster, so the namespaces of the page get other names.
#[derive(Clone, Copy)]
struct Namespaces {
    fleet: &'static str,
    team: &'static str,
}

/// The shell of one user. It replaces the page's namespaces `fleet` and `shop-team` in each script.
struct Shell {
    namespaces: Namespaces,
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
        let Namespaces { fleet, team } = self.namespaces;
        let script = script.replace("fleet", fleet).replace("shop-team", team);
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
    async fn wait_for_success(&self, script: &str) -> String {
        wait_for(script, async || self.run(script).ok()).await
    }

    async fn wait_for_refusal(&self, script: &str, reason: &str) {
        let check = async || self.run(script).err().filter(|text| text.contains(reason));
        wait_for(script, check).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rbac_limits_a_team_to_one_pool_of_another_namespace() {
    let namespaces = Namespaces {
        fleet: "teams-fleet",
        team: "teams-shop",
    };
    Box::pin(follow_the_page(namespaces, Until::Suspended)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_lease_of_a_removed_team_is_revoked() {
    let namespaces = Namespaces {
        fleet: "removal-fleet",
        team: "removal-shop",
    };
    Box::pin(follow_the_page(namespaces, Until::Revoked)).await;
}

/// How far a test follows the lease of the removed team. It is revoked 30 seconds after it was suspended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    Suspended,
    Revoked,
}

async fn follow_the_page(namespaces: Namespaces, until: Until) {
    let env = Environment::on(cluster_with_lease_apiserver().await, namespaces.fleet).await;
    let _operator = env.operator();
    let us = json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": "us"},
        "spec": {"replicas": 1, "template": {"spec": {"provider": "local", "maxLeases": 4}}},
    });
    create(&env.pools(), &serde_json::from_value(us).unwrap()).await;
    // This creates the pool `eu`, and a crawler in the namespace of the pools.
    let insider = Crawler::start(&env).await;
    let system = ["/usr/bin", "/bin"].map(PathBuf::from);
    let shell = |kubeconfig| Shell {
        namespaces,
        path: std::env::join_paths(insider.programs.iter().chain(&system)).unwrap(),
        home: env.cluster.dir().to_owned(),
        kubeconfig,
    };
    let admin = shell(env.cluster.kubeconfig_path().to_owned());

    let mut page = Commands::of(&["docs/leases/rbac.md"]);
    admin.run(&page.take("kubectl create namespace")).unwrap();
    admin.run(&page.take("kubectl apply")).unwrap();
    let trial = admin.wait_for_success(&page.take("crawler=")).await;
    let removal = page.take("kubectl delete rolebinding");
    let wait_for_the_end = page.take("holder=");
    page.assert_empty();
    assert!(trial.contains("created"), "{trial}");
    assert!(trial.contains("/us is not open to namespace"), "{trial}");

    let kubeconfig = env
        .cluster
        .service_account_kubeconfig(namespaces.team, "crawler");
    let team = shell(kubeconfig.await.unwrap());
    let lease =
        "kubectl create lease mine -n shop-team --pool fleet/eu --site shop.example.com --ttl 1h";
    team.wait_for_success(lease).await;
    let listed = team
        .run("kubectl px lease list -n shop-team --site www.example.com")
        .unwrap();
    let row: Vec<_> = listed.lines().nth(1).unwrap().split_whitespace().collect();
    let pool = format!("{}/eu", namespaces.fleet);
    assert_eq!(row[..4], ["mine", "Bound", &pool, "example.com"]);

    // No other way leads to the proxies of the fleet, and no answer tells which pools it has.
    for (command, reason) in [
        ("create lease", "NoProxyAvailable"),
        ("create lease -l geo=eu", "NoProxyAvailable"),
        ("create lease --pool fleet/ue", "is not open to namespace"),
        ("px why --pool fleet/us", "is not open to namespace"),
    ] {
        let script = format!("kubectl {command} -n shop-team");
        team.wait_for_refusal(&script, reason).await;
    }
    let inside = "kubectl create lease -n fleet --pool eu";
    team.wait_for_refusal(inside, "Forbidden").await;

    // What RBAC cannot limit: a crawler in the namespace of the pools, and a pool that allows the namespace.
    let own = "kubectl create lease -n fleet --pool us --dry-run=server";
    shell(insider.kubeconfig.clone())
        .wait_for_success(own)
        .await;
    let allow = r#"{"spec": {"allowedNamespaces": {"names": ["shop-team"]}}}"#;
    let allow = format!("kubectl patch proxypool us -n fleet --type=merge -p '{allow}'");
    admin.run(&allow).unwrap();
    team.wait_for_success("kubectl create lease -n shop-team --pool fleet/us --dry-run=server")
        .await;

    // Without the binding there are no new leases, and an existing one gets nothing more.
    admin.run(&removal).unwrap();
    let another = "kubectl create lease -n shop-team --pool fleet/eu --dry-run=server";
    team.wait_for_refusal(another, "is not open to namespace")
        .await;
    for command in ["renew", "rotate"] {
        let script = format!("kubectl px lease {command} mine -n shop-team");
        team.wait_for_refusal(&script, "is not open to namespace")
            .await;
    }
    if until == Until::Revoked {
        let listed = admin.run(&wait_for_the_end).unwrap();
        assert!(listed.contains("Revoked"), "{listed}");
    }
    let of_another = admin.run("kubectl px lease list -n shop-team --holder jane");
    assert!(of_another.unwrap().contains("No proxyleases found"));
    team.run("kubectl px lease release mine -n shop-team")
        .unwrap();
}
