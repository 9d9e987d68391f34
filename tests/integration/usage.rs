//! Tests `kubectl px top` and a budget with two teams in a shared pool, and with the real roles.
//!
//! The pool `eu` is in the namespace `costs`, where the users `costs-owner` and `costs-neighbour` work. The user `costs-tenant`
//! leases from it in the namespace `costs-team`.

use std::path::PathBuf;
use std::process::{Command, Output};

use crawl_api::pool::ProxyPool;
use serde_json::{Value, json};

use crate::support::{
    Environment, cluster_with_lease_apiserver, create, kubectl, namespace, pool_spec, program,
    try_kubectl, wait_for,
};

/// What the tenant's crawl has transferred. At the pool's price, it costs 10.00.
const TENANT_BYTES: u64 = 2_500_000_000;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// A lease of the pool for a site. It has the name of that site.
fn lease(site: &str) -> Value {
    json!({"metadata": {"name": site}, "spec": {"poolRef": {"namespace": "costs", "name": "eu"}, "target": site}})
}

/// The test's namespace `costs`, and the commands that run against its cluster.
struct Setup {
    env: Environment,
    plugin: PathBuf,
}

impl Setup {
    fn kubectl(&self, line: &str) -> String {
        kubectl(self.env.cluster, &words(line))
    }

    /// Posts to a path below a team's leases. Returns whether that has succeeded, and the answer.
    fn post(&self, team: &str, path: &str, body: &Value) -> (bool, String) {
        let file = self.env.cluster.dir().join("costs.json");
        std::fs::write(&file, body.to_string()).unwrap();
        let url =
            format!("/apis/leases.crawl.example.com/v1alpha1/namespaces/{team}/proxyleases{path}");
        try_kubectl(
            self.env.cluster,
            &["create", "--raw", &url, "-f", file.to_str().unwrap()],
        )
    }

    /// Runs `kubectl px top`.
    fn top(&self, flags: &str) -> Output {
        Command::new(&self.plugin)
            .arg("top")
            .args(words(flags))
            .env("KUBECONFIG", self.env.cluster.kubeconfig_path())
            .output()
            .unwrap()
    }

    /// The lines that `top` prints, with single spaces between the columns. It must succeed.
    fn rows(&self, flags: &str) -> Vec<String> {
        let output = self.top(flags);
        assert!(output.status.success(), "{flags}: {output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().map(|line| words(line).join(" ")).collect()
    }

    fn rows_of_week(&self, flags: &str) -> Vec<String> {
        self.rows(&format!("--since 7d --by site,pool,namespace {flags}"))
    }

    /// What `top` prints on the standard error.
    fn notes(&self, flags: &str) -> String {
        String::from_utf8(self.top(flags).stderr).unwrap()
    }

    fn set_budget(&self, budget: u32) {
        let change = json!({"spec": {"budgetPerDay": budget.to_string()}});
        self.kubectl(&format!(
            "patch proxypool eu -n costs --type merge -p {change}"
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_sees_its_own_cost_and_the_owner_sees_that_of_all() {
    let plugin = program("kubectl-px").await;
    let env = Environment::on(cluster_with_lease_apiserver().await, "costs").await;
    let setup = Setup { env, plugin };
    let _operator = setup.env.operator();
    let mut spec = pool_spec(1);
    spec.template.spec.max_leases = 10;
    spec.allowed_namespaces = serde_json::from_value(json!({"names": ["*"]})).unwrap();
    spec.price_per_gb = Some("4.00".into());
    spec.placements = serde_json::from_value(json!([{"pricePerHour": "2.5"}])).unwrap();
    create(&setup.env.pools(), &ProxyPool::new("eu", spec)).await;
    namespace(&setup.env.client, "costs-team").await;
    report_usage(&setup).await;
    bind_roles(&setup);

    each_user_sees_only_the_rows_that_their_roles_allow(&setup);
    a_note_shows_what_the_machines_cost(&setup).await;
    the_other_formats_have_the_same_figures(&setup);
    the_doctor_names_the_holders_that_a_user_may_see(&setup).await;
    a_spent_budget_denies_new_leases(&setup).await;
}

/// Lets each team take a lease, and report its pages and bytes with a renewal.
async fn report_usage(setup: &Setup) {
    for (team, site, pages, bytes) in [
        ("costs-team", "shop.example", 25_000, TENANT_BYTES),
        ("costs", "closed.example", 0, 8000),
    ] {
        wait_for("a lease", async || {
            let (is_granted, _) = setup.post(team, "", &lease(site));
            is_granted.then_some(())
        })
        .await;
        let renewal = json!({"spec": {"ok": pages, "bytes": bytes, "refusals": 8}});
        let (is_renewed, answer) = setup.post(team, &format!("/{site}/renew"), &renewal);
        assert!(is_renewed, "{answer}");
    }
}

fn bind_roles(setup: &Setup) {
    setup.kubectl("apply --server-side -f config/rbac/users.yaml");
    for (user, team, role) in [
        ("tenant", "costs-team", "crawl-leaser"),
        ("neighbour", "costs", "crawl-leaser"),
        ("neighbour", "costs", "crawl-lease-viewer"),
        ("owner", "costs", "crawl-fleet-owner"),
    ] {
        setup.kubectl(&format!(
            "create rolebinding {role} -n {team} --clusterrole={role} --user=costs-{user}"
        ));
    }
}

fn each_user_sees_only_the_rows_that_their_roles_allow(setup: &Setup) {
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
        assert_eq!(setup.rows_of_week(flags), rows, "{flags}");
    }
    for (flags, message) in [
        ("--as costs-tenant -n costs --since 7d", "Forbidden"),
        ("--as costs-owner -A", "Forbidden"),
        ("--as costs-tenant --pool costs/eu", "--since 7d"),
        ("--by exit,pool", "have no exits"),
    ] {
        let output = setup.top(flags);
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(message);
        assert!(!output.status.success(), "{flags}: {output:?}");
        assert!(is_explained, "{flags}: {output:?}");
    }
}

async fn a_note_shows_what_the_machines_cost(setup: &Setup) {
    let machines = "The machines of pool costs/eu cost 60.00 a day (2.50 an hour).";
    for flags in [
        "--as costs-owner -n costs",
        "--as costs-owner -n costs --since 7d -o csv",
        "-A",
        "--pool costs/eu --by pool",
    ] {
        let is_shown = async || setup.notes(flags).contains(machines).then_some(());
        wait_for(&format!("the machines in top {flags}"), is_shown).await;
    }
    for flags in [
        "--as costs-tenant -n costs-team --pool costs/eu",
        "-n costs --site shop.example",
    ] {
        let text = setup.notes(&format!("--since 7d {flags}"));
        assert!(!text.contains("machines"), "{flags}: {text}");
    }
}

fn the_other_formats_have_the_same_figures(setup: &Setup) {
    let printed = setup.rows("-n costs-team --since 2d -o json").concat();
    let row = json!({"site": "shop.example", "pool": "costs/eu", "pages": 25_000, "refusals": 8, "errors": 0,
        "bytes": TENANT_BYTES, "cost": 10.0, "costPer1000Pages": 0.4, "costCovers": "traffic only"});
    assert_eq!(printed.parse::<Value>().unwrap(), json!([row]));
    assert_eq!(
        setup.rows_of_week("-n costs --site none.example -o json"),
        ["[]"]
    );
    let csv = setup.rows("-n costs --by site,pool -o csv");
    assert_eq!(
        csv[0],
        "site,pool,pages,refusals,errors,bytes,cost,costPer1000Pages,costCovers"
    );
    let by_site = setup.rows("-n costs --by site");
    assert_eq!(by_site[2], "closed.example 0 8 0 8.00kB 0%");
    assert!(
        setup
            .kubectl("get proxyusages -n costs-team")
            .contains("25000")
    );
}

async fn the_doctor_names_the_holders_that_a_user_may_see(setup: &Setup) {
    setup.kubectl("create rolebinding doctor-proxies -n costs --clusterrole=crawl-proxy-viewer --user=costs-guest");
    setup.kubectl(
        "create rolebinding doctor-leases -n costs --clusterrole=crawl-leaser --user=costs-guest",
    );
    let proxy = setup.kubectl("get proxies -n costs -o jsonpath={.items[0].metadata.name}");
    let doctor = |user: &str| {
        let output = Command::new(&setup.plugin)
            .args(["doctor", &proxy, "-n", "costs", "--as", user])
            .env("KUBECONFIG", setup.env.cluster.kubeconfig_path())
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = doctor("costs-owner");
    assert!(text.contains("costs-team   shop.example"), "{text}");
    assert!(text.contains("closed.example"), "{text}");
    let text = wait_for("the roles of the guest", async || {
        Some(doctor("costs-guest")).filter(|text| text.contains("HOLDERS"))
    })
    .await;
    assert!(text.contains("you may not list poolusages"), "{text}");
    assert!(!text.contains("costs-team"), "{text}");
}

async fn a_spent_budget_denies_new_leases(setup: &Setup) {
    let try_lease = || setup.post("costs-team", "?dryRun=All", &lease("new.example"));
    // The tenant has spent exactly this today.
    setup.set_budget(10);
    wait_for("a denial", async || {
        // Report the usage again, in case a new day has just begun.
        let usage = json!({"spec": {"bytes": TENANT_BYTES}});
        setup.post("costs-team", "/shop.example/renew", &usage);
        let (_, answer) = try_lease();
        answer.contains("BudgetSpent").then_some(())
    })
    .await;
    setup.set_budget(1_000_000);
    wait_for("a grant", async || {
        let (is_granted, _) = try_lease();
        is_granted.then_some(())
    })
    .await;
}
