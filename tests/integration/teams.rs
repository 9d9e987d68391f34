//! Follows docs/fleet/two-teams.md, and then the runbook and the recipes of docs/leases/rbac.md.
//! Each command runs as the user that its page names.

mod runbook;
mod shell;

use crawl_api::proxy::Proxy;
use kube::Api;
use kube::api::ListParams;
use regex::Regex;

use self::shell::Shell;
use crate::docs::{Commands, read};
use crate::support::{Environment, cluster_with_lease_apiserver, kubectl, zone_and_id};

const NOT_OPEN: &str = "is not open to namespace";

/// The people of the page. Apart from the administrator, they have only the roles that it grants.
struct Users {
    administrator: Shell,
    owner: Shell,
    on_call: Shell,
    shop: Shell,
    /// A crawler's ServiceAccount, whereas `shop` is a person.
    news: Shell,
}

impl Users {
    fn new(administrator: Shell) -> Self {
        let crawler = "system:serviceaccount:news-team:crawler";
        Self {
            owner: administrator.of("olga", "owners"),
            on_call: administrator.of("carl", "on-call"),
            shop: administrator.of("sam", "shop-devs"),
            news: administrator.of(crawler, "system:serviceaccounts:news-team"),
            administrator,
        }
    }

    fn named(&self, name: &str) -> &Shell {
        match name {
            "administrator" => &self.administrator,
            "owner" => &self.owner,
            "on-call" => &self.on_call,
            "shop team" => &self.shop,
            "news team" => &self.news,
            _ => panic!("the page names an unknown user: {name}"),
        }
    }
}

/// A block of the page, with the user that the page has named last, and the output that it shows.
struct Step {
    user: String,
    script: String,
    shown: String,
}

fn steps() -> Vec<Step> {
    let part = Regex::new(
        r"(?s)As the (?<user>\w+ team|[\w-]+)|```bash\n(?<script>.*?)```(\n\n```text\n(?<shown>.*?)```)?",
    );
    let page = read("docs/fleet/two-teams.md");
    let mut user = String::new();
    let mut steps = Vec::new();
    for found in part.unwrap().captures_iter(&page) {
        let text = |name| found.name(name).map_or("", |it| it.as_str()).to_owned();
        if found.name("user").is_some() {
            user = text("user");
        } else {
            steps.push(Step {
                user: user.clone(),
                script: text("script"),
                shown: text("shown"),
            });
        }
    }
    steps
}

/// Whether the output has each line that the page shows, in any order. `…` stands for any text, and
/// the names of members, addresses and times may differ.
fn has_lines(output: &str, shown: &str) -> bool {
    let variable =
        Regex::new(r"\b(dc|night)-\w{5}\b|\b\d+(\.\d+){3}\b|\b\d{4}-\d\d-\d\dT\S+").unwrap();
    let normal = |line: &str| {
        let line = variable.replace_all(line, "_");
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let lines: Vec<_> = output.lines().map(normal).collect();
    shown.lines().map(normal).all(|line| {
        let pattern = format!("^{}$", regex::escape(&line).replace('…', ".*"));
        let pattern = Regex::new(&pattern).unwrap();
        lines.iter().any(|line| pattern.is_match(line))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_and_two_teams_follow_their_page() {
    Box::pin(follow_the_page("teams-", Extent::OnePage)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_on_call_follows_the_runbook_and_a_removed_team_loses_its_lease() {
    Box::pin(follow_the_page("runbook-", Extent::AllPages)).await;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    OnePage,
    /// Also the runbook and the recipes for RBAC. They take longer, because the server remembers a
    /// permission for some seconds, and revokes a lease 30 seconds after its holder has lost the pool.
    AllPages,
}

async fn follow_the_page(prefix: &'static str, extent: Extent) {
    let cluster = cluster_with_lease_apiserver().await;
    let roles = ["apply", "--server-side", "-f", "config/rbac/users.yaml"];
    kubectl(cluster, &roles);
    let users = Users::new(Shell::of_administrator(cluster, prefix).await);
    let fleet = users.administrator.rename("fleet");
    // The page creates the namespaces that it uses.
    let mut env = Environment::on(cluster, prefix.trim_end_matches('-')).await;
    // The AutoScaler acts at once only if the operator sees that the team's lease waits.
    let watched = users.administrator.rename("fleet,shop-team");
    env.set_flag("--namespaces", &watched);
    env.set_flag("--controllers", "proxies,autoscalers");
    let mut rbac = Commands::of(&["docs/leases/rbac.md"]);
    let open_to_one_user = rbac.take("kubectl apply");
    let wait_for_the_end = rbac.take("holder=").replace("shop-team", "news-team");
    rbac.assert_empty();

    let mut operator = None;
    for step in steps() {
        let script = &step.script;
        if step.user != "administrator" {
            operator.get_or_insert_with(|| env.operator());
        }
        if script.starts_with("kubectl px why") {
            crawl(&users);
        } else if script.starts_with("kubectl px history") {
            lose_an_idle_machine(&env, &users, &fleet).await;
        } else if script.starts_with("kubectl px autoscaler why") {
            let has_need = |text: &str| text.contains("2 leases are for one site");
            for objects in ["autoscalers -o wide", "events"] {
                let script = format!("kubectl get {objects} -n fleet");
                users.owner.wait_for(&script, has_need).await;
            }
        } else if script.starts_with("kubectl patch") {
            a_team_gets_only_its_own_pools(&users).await;
            if extent == Extent::AllPages {
                the_verb_lease_opens_a_pool_to_one_user(&users, &open_to_one_user).await;
                runbook::follow(&users).await;
            }
        }
        let shell = users.named(&step.user);
        if script.starts_with("kubectl create") || script.starts_with("kubectl patch") {
            let output = shell.run(script);
            assert!(has_lines(&output, &step.shown), "{script}\n{output}");
        } else {
            let is_shown = |output: &str| has_lines(output, &step.shown);
            shell.wait_for(script, is_shown).await;
        }
    }

    the_removed_team_gets_nothing_more(&users).await;
    if extent == Extent::AllPages {
        let listed = users.on_call.run(&wait_for_the_end);
        assert!(listed.contains("Revoked"), "{listed}");
    }
    let release = "kubectl px lease release headlines -n news-team";
    users.news.run(release);
}

/// Reports pages and then three bans for the lease `prices`, as its crawler would.
fn crawl(users: &Users) {
    let path =
        "/apis/leases.crawl.example.com/v1alpha1/namespaces/shop-team/proxyleases/prices/renew";
    let report = r#"{"spec": {"ok": 120, "bytes": 6000000}}"#;
    let script = format!("kubectl create --raw {path} -f - <<<'{report}'");
    users.shop.run(&script);
    let ban = "kubectl px lease report prices -n shop-team --result Banned --http-status 403 --then Replace";
    users.shop.run(&[ban; 3].join("\n"));
}

/// Lets the cloud take back a machine of the pool `dc` that has no lease.
async fn lose_an_idle_machine(env: &Environment, users: &Users, fleet: &str) {
    let leased = users
        .owner
        .run("kubectl px lease list -n fleet --pool dc -o json");
    let proxies: Api<Proxy> = Api::namespaced(env.client.clone(), fleet);
    let members = ListParams::default().labels("crawl.example.com/pool=dc");
    let members = proxies.list(&members).await.unwrap();
    let is_idle = |proxy: &&Proxy| !leased.contains(proxy.metadata.name.as_deref().unwrap());
    let (zone, id) = zone_and_id(members.iter().find(is_idle).unwrap());
    env.cloud.client.preempt(&zone, &id).await.unwrap();
}

async fn a_team_gets_only_its_own_pools(users: &Users) {
    let news = &users.news;
    // No other way leads to the proxies of the fleet, and no answer tells which pools it has.
    for (command, reason) in [
        ("create lease -n news-team", "NoProxyAvailable"),
        ("create lease -n news-team -l geo=us", "NoProxyAvailable"),
        ("create lease -n news-team --pool fleet/night", NOT_OPEN),
        ("create lease -n news-team --pool fleet/nihgt", NOT_OPEN),
        ("px why -n news-team --pool fleet/night", NOT_OPEN),
        ("create lease -n fleet --pool dc", "Forbidden"),
        ("get proxypools -n fleet", "Forbidden"),
    ] {
        let script = format!("kubectl {command}");
        news.wait_for_refusal(&script, reason).await;
    }
}

async fn the_verb_lease_opens_a_pool_to_one_user(users: &Users, recipe: &str) {
    let news = &users.news;
    let trial = "kubectl create lease -n news-team --pool fleet/night --dry-run=server";
    users.administrator.run(recipe);
    news.wait_for(trial, |text| text.contains("created")).await;
    let colleague = users.administrator.of("nina", "news-devs");
    colleague.wait_for_refusal(trial, NOT_OPEN).await;
    let removal = "kubectl delete rolebinding news-night -n fleet";
    users.administrator.run(removal);
    news.wait_for_refusal(trial, NOT_OPEN).await;
}

async fn the_removed_team_gets_nothing_more(users: &Users) {
    for command in [
        "create lease --pool fleet/dc --dry-run=server",
        "px lease renew headlines",
        "px lease rotate headlines",
    ] {
        let script = format!("kubectl {command} -n news-team");
        users.news.wait_for_refusal(&script, NOT_OPEN).await;
    }
}
