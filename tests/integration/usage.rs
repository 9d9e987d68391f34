//! Tests `kubectl px top` and a budget with two teams in a shared pool, and with the real roles.

use std::process::Command;

use crawl_api::pool::ProxyPool;
use serde_json::{Value, json};

use crate::support::{
    Environment, cluster_with_lease_apiserver, create, kubectl, namespace, pool_spec, program,
    try_kubectl, wait_for,
};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_sees_its_own_cost_and_the_owner_sees_that_of_all() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "costs").await;
    let _operator = env.operator();
    let mut spec = pool_spec(1);
    spec.template.spec.max_leases = 10;
    spec.allowed_namespaces = serde_json::from_value(json!({"names": ["*"]})).unwrap();
    spec.price_per_gb = Some("4.00".into());
    spec.placements = serde_json::from_value(json!([{"pricePerHour": "2.5"}])).unwrap();
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let run = |line: &str| kubectl(env.cluster, &words(line));
    // Posts to a path below a team's leases. Returns whether that has succeeded, and the answer.
    let post = |team: &str, path: &str, body: &Value| {
        let file = env.cluster.dir().join("costs.json");
        std::fs::write(&file, body.to_string()).unwrap();
        let path =
            format!("/apis/leases.crawl.example.com/v1alpha1/namespaces/{team}/proxyleases{path}");
        try_kubectl(
            env.cluster,
            &["create", "--raw", &path, "-f", file.to_str().unwrap()],
        )
    };
    let lease = |site: &str| json!({"metadata": {"name": site}, "spec": {"poolRef": {"namespace": "costs", "name": "eu"}, "target": site}});
    namespace(&env.client, "costs-team").await;
    // Each team takes a lease, and reports its pages and bytes with a renewal.
    for (team, site, ok, bytes) in [
        ("costs-team", "shop.example", 25_000, 2_500_000_000_u64),
        ("costs", "closed.example", 0, 8000),
    ] {
        wait_for("a lease", async || {
            let (is_granted, _) = post(team, "", &lease(site));
            is_granted.then_some(())
        })
        .await;
        let renewal = json!({"spec": {"ok": ok, "bytes": bytes}, "refusals": 8});
        let (is_renewed, answer) = post(team, &format!("/{site}/renew"), &renewal);
        assert!(is_renewed, "{answer}");
    }
    run("apply --server-side -f config/rbac/users.yaml");
    for (user, team, role) in [
        ("tenant", "costs-team", "crawl-leaser"),
        ("neighbour", "costs", "crawl-leaser"),
        ("neighbour", "costs", "crawl-lease-viewer"),
        ("owner", "costs", "crawl-fleet-owner"),
    ] {
        run(&format!(
            "create rolebinding {role} -n {team} --clusterrole={role} --user=costs-{user}"
        ));
    }

    // Each user sees only the rows that their roles allow.
    let px = program("kubectl-px").await;
    let output = |flags: &str| {
        let mut command = Command::new(&px);
        command
            .arg("top")
            .args(words(flags))
            .env("KUBECONFIG", env.cluster.kubeconfig_path())
            .output()
            .unwrap()
    };
    let top = |flags: &str| -> Vec<String> {
        let output = output(flags);
        assert!(output.status.success(), "{flags}: {output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().map(|line| words(line).join(" ")).collect()
    };
    let week = |flags: &str| top(&format!("--since 7d --by site,pool,namespace {flags}"));
    let header = "SITE POOL NAMESPACE PAGES REFUSALS ERRORS BYTES COST COST/1000";
    // 2.5 GB at 4.00 cost 10.00, which is 0.40 for each 1,000 of the 25,000 pages.
    let shop = "shop.example costs/eu costs-team 25000 8 0 2.50GB 10.00 0.40";
    let closed = "closed.example costs/eu costs 0 8 0 8.00kB 0.000032";
    for (flags, rows) in [
        ("-A --pool costs/eu", &[header, shop, closed][..]),
        ("--as costs-tenant -n costs-team", &[header, shop]),
        (
            "--as costs-tenant -n costs-team --pool costs/eu",
            &[header, shop],
        ),
        ("--as costs-neighbour -n costs", &[header, closed]),
        ("--as costs-owner -n costs", &[header, shop, closed]),
        (
            "--as costs-owner --pool costs/eu --site www.shop.example",
            &[header, shop],
        ),
    ] {
        assert_eq!(week(flags), rows, "{flags}");
    }
    for (flags, message) in [
        ("--as costs-tenant -n costs --since 7d", "Forbidden"),
        ("--as costs-owner -A", "Forbidden"),
        ("--as costs-tenant --pool costs/eu", "--since 7d"),
        ("--by exit,pool", "have no exits"),
    ] {
        let output = output(flags);
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(message);
        assert!(!output.status.success(), "{flags}: {output:?}");
        assert!(is_explained, "{flags}: {output:?}");
    }

    // A note on the standard error shows what the machines cost.
    let notes = |flags: &str| String::from_utf8(output(flags).stderr).unwrap();
    let machines = "The machines of pool costs/eu cost 60.00 a day (2.50 an hour).";
    for flags in [
        "--as costs-owner -n costs",
        "-A",
        "--pool costs/eu --by pool",
    ] {
        let is_shown = async || notes(flags).contains(machines).then_some(());
        wait_for(&format!("the machines in top {flags}"), is_shown).await;
    }
    for flags in [
        "--as costs-tenant -n costs-team --pool costs/eu",
        "-n costs -o csv",
        "-n costs --site shop.example",
    ] {
        let text = notes(&format!("--since 7d {flags}"));
        assert!(!text.contains("machines"), "{flags}: {text}");
    }
    let json: Value = top("-n costs-team --since 2d -o json")
        .concat()
        .parse()
        .unwrap();
    let row = json!({"site": "shop.example", "pool": "costs/eu", "pages": 25_000, "refusals": 8, "errors": 0,
        "bytes": 2_500_000_000_u64, "cost": 10.0, "costPer1000Pages": 0.4});
    assert_eq!(json, json!([row]));
    assert_eq!(week("-n costs --site none.example -o json"), ["[]"]);
    assert_eq!(
        top("-n costs --by site,pool -o csv")[0],
        "site,pool,pages,refusals,errors,bytes,cost,costPer1000Pages"
    );
    assert_eq!(
        top("-n costs --by site")[2],
        "closed.example 0 8 0 8.00kB 0%"
    );
    assert!(run("get proxyusages -n costs-team").contains("25000"));

    // The team has spent 10.00 today, so a budget of 10 denies its new leases. Each attempt reports
    // that usage again, in case a new day has just begun.
    let set_budget = |budget: u32| {
        run(&format!(
            r#"patch proxypool eu -n costs --type merge -p {{"spec":{{"budgetPerDay":"{budget}"}}}}"#
        ))
    };
    let dry_run = || post("costs-team", "?dryRun=All", &lease("new.example"));
    set_budget(10);
    wait_for("a denial", async || {
        post(
            "costs-team",
            "/shop.example/renew",
            &json!({"spec": {"bytes": 2_500_000_000_u64}}),
        );
        let (_, answer) = dry_run();
        answer.contains("BudgetSpent").then_some(())
    })
    .await;
    set_budget(1_000_000);
    wait_for("a grant", async || {
        let (is_granted, _) = dry_run();
        is_granted.then_some(())
    })
    .await;
}
