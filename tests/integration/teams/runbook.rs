//! Runs the commands of the runbook, each as a user who has only the role that the page names.

use std::time::Duration;

use regex::Regex;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use super::Users;
use super::shell::Shell;
use crate::docs::read;

/// The role of a step that names none. It is bound only in the pool's namespace.
const ON_CALL: &str = "`crawl-lease-manager`";

/// Each role as the page writes it, with the command that binds it. The tests run no step of
/// `cluster-admin`, because they would stop the servers.
const ROLES: &[(&str, &str)] = &[
    (ON_CALL, "rolebinding -n fleet"),
    (
        "`crawl-lease-manager` in the lease's namespace",
        "rolebinding -n shop-team",
    ),
    ("`crawl-fleet-owner`", "rolebinding -n fleet"),
    ("`crawl-autoscaler-editor`", "rolebinding -n fleet"),
    (
        "`view` in the operator's namespace",
        "rolebinding -n proxy-operator",
    ),
    ("`view` in all namespaces", "clusterrolebinding"),
];

/// The beginning of each command, and what it must print. The teams' namespaces and their site
/// show that it has not silently left their part out. The first match counts.
const ANSWERS: &[(&str, &[&str])] = &[
    (
        "kubectl px doctor -n proxy-operator",
        &["can read its store"],
    ),
    ("kubectl px doctor -n", &["pool fleet/dc grants leases"]),
    ("kubectl px doctor PROXY", &["HOLDERS", "news-team"]),
    ("kubectl px doctor", &["grants leases", "EVENTS"]),
    ("kubectl px dashboard", &["example.com", "\"night\""]),
    (
        "kubectl px top -n NAMESPACE --pool",
        &["example.com", "Banned"],
    ),
    ("kubectl px top", &["example.com"]),
    ("kubectl px lease list -n NAMESPACE --proxy", &["news-team"]),
    ("kubectl px lease list -n NAMESPACE --site", &["shop-team"]),
    ("kubectl px lease list", &["shop-team", "news-team"]),
    (
        "kubectl px forgive",
        &["deleted", "namespace shop-team may have further"],
    ),
    ("kubectl px lease release", &["stock-2 released"]),
    ("kubectl get proxies", &["dc-", "local"]),
    (
        "kubectl get leasedemands",
        &["night", "State:", "example.com"],
    ),
    ("kubectl scale", &["dc scaled"]),
    ("kubectl px history ADDRESS", &["dc-"]),
    ("kubectl px history", &["Preempted"]),
    (
        "kubectl get proxyleases -n",
        &["No resources found in fleet"],
    ),
    ("kubectl get proxyleases -A", &["shop-team"]),
    ("kubectl px autoscaler why", &["The metric leases needs"]),
    ("kubectl px autoscaler boost", &["night boosted"]),
];

/// Prints the first page of the dashboard that `COMMAND` starts.
const READ_DASHBOARD: &str = r#"exec 3< <(exec COMMAND 2>/dev/null); trap "kill $!" EXIT
read -r url <&3; curl --silent --fail --noproxy '*' "${url}api/overview""#;

/// Returns each command of the page with its role. That is the one named last in its paragraph,
/// row or item, or else the one that its section needs.
fn steps() -> Vec<(String, String)> {
    let part = Regex::new(
        r"(?sx) \n\n```bash\n(?<block>.*?)\n```
        | `(?<inline>kubectl\ [^`]+)`
        | (?<section>section\sneeds\s)? (?<role>`(crawl-[a-z-]+|view|edit|cluster-admin)`
            (\sin\s(all\snamespaces|the\s\w+'s\snamespace))?)
        | (?<heading>\n+\#) | \n\n | \n[|-] | \n\d\.",
    );
    let page = read("docs/operate/runbook.md");
    let mut of_section = ON_CALL.to_owned();
    let mut role = of_section.clone();
    let mut steps = Vec::new();
    for found in part.unwrap().captures_iter(&page) {
        if let Some(command) = found.name("block").or_else(|| found.name("inline")) {
            steps.push((role.clone(), command.as_str().to_owned()));
        } else if let Some(named) = found.name("role") {
            role = named.as_str().replace('\n', " ");
            if found.name("section").is_some() {
                of_section.clone_from(&role);
            }
        } else {
            if found.name("heading").is_some() {
                ON_CALL.clone_into(&mut of_section);
            }
            role.clone_from(&of_section);
        }
    }
    steps
}

#[test]
fn no_step_in_the_namespace_of_a_pool_needs_the_administrator() {
    let steps = steps();
    assert!(steps.len() > 30, "{steps:#?}");
    for (role, command) in steps {
        if role == "`cluster-admin`" {
            assert!(!command.contains("NAMESPACE"), "{command}");
        } else {
            let is_known = ROLES.iter().any(|(known, _)| *known == role);
            assert!(is_known, "{role}: {command}");
        }
    }
}

/// Runs the runbook for the pool `dc`, after the shop team has reported bans of three of its exits.
pub(super) async fn follow(users: &Users) {
    let shells: Vec<_> = (0..).zip(ROLES).map(|it| bind(users, it)).collect();
    let lease = "kubectl get proxylease headlines -n news-team -o jsonpath=";
    let proxy = users.news.run(&format!("{lease}{{.status.proxy.name}}"));
    let address = users.news.run(&format!("{lease}{{.status.exitIP}}"));
    let placeholders = [
        ("NAMESPACE", "fleet"),
        ("eu", "dc"),
        ("SITE", "shop.example.com"),
        ("LEASE", "stock-2"),
        ("TEAM", "shop-team"),
        ("PROXY", &proxy),
        ("ADDRESS", &address),
        ("NAME", "night"),
        ("N", "4"),
    ];

    let mut done = Vec::new();
    for (role, command) in steps() {
        let shell = ROLES.iter().position(|(known, _)| *known == role);
        // The test with Prometheus runs the script that begins with `ip=`, because it needs jq.
        let Some(shell) = shell.filter(|_| !command.starts_with("ip=")) else {
            continue;
        };
        if !done.contains(&command) {
            let script = fill_in(&command, &placeholders);
            run_step(&shells[shell], &command, &script).await;
            done.push(command);
        }
    }

    the_binding_in_a_team_ends_its_leases_and_cooldowns(users, &shells[0]).await;
    blocking_a_site_ends_the_leases_of_a_team(users, &shells[0]).await;
}

/// Returns the shell of a user who has only this role.
fn bind(users: &Users, (number, (role, binding)): (u32, &(&str, &str))) -> Shell {
    let name = format!("step-{number}");
    let role = role.split('`').nth(1).unwrap();
    let flags = format!("--clusterrole={role} --group={name}");
    let administrator = &users.administrator;
    administrator.run(&format!("kubectl create {binding} {name} {flags}"));
    administrator.of("kim", &name)
}

fn fill_in(command: &str, placeholders: &[(&str, &str)]) -> String {
    // A word before a colon is the title of a column.
    let word = Regex::new(r"[\w:]+").unwrap();
    let script = word.replace_all(command, |found: &regex::Captures<'_>| {
        let value = placeholders.iter().find(|(name, _)| *name == &found[0]);
        value.map_or(&found[0], |(_, value)| value).to_owned()
    });
    if command.starts_with("kubectl px dashboard") {
        READ_DASHBOARD.replace("COMMAND", &script)
    } else {
        script.into_owned()
    }
}

async fn run_step(shell: &Shell, command: &str, script: &str) {
    let answer = ANSWERS.iter().find(|(start, _)| command.starts_with(start));
    let (_, expected) = answer.unwrap_or_else(|| panic!("ANSWERS lacks {command}"));
    let has_all = |text: &str| expected.iter().all(|words| text.contains(words));
    let text = shell.wait_for(script, has_all).await;
    // Only these parts of the installation are outside the pool's namespace.
    let installation = r#"(APIService|proxy-operator|admission)( +|","message":")not checked, because you may not"#;
    let rest = Regex::new(installation).unwrap().replace_all(&text, "");
    for words in ["orbidden", "may not", "permission", "Unknown"] {
        assert!(!rest.contains(words), "{script}\n{text}");
    }
}

/// `of_pools` has the role only in the pool's namespace, and the page for two teams also binds it in the teams'.
async fn the_binding_in_a_team_ends_its_leases_and_cooldowns(users: &Users, of_pools: &Shell) {
    let release = "kubectl px lease release stock-1 -n shop-team";
    of_pools.wait_for_refusal(release, "Forbidden").await;
    users.on_call.run(release);

    // A cooldown that the team has set by hand is no ban, and stays.
    let exit = "kubectl get proxycooldowns -n shop-team -o jsonpath={.items[0].spec.exitIP}";
    let until = SystemClock::new().now() + Duration::from_hours(1);
    let cooldown = json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyCooldown",
        "spec": {"exitIP": users.on_call.run(exit), "target": "other.example", "until": until},
    });
    let by_hand = format!("kubectl create -n shop-team -o name -f - <<<'{cooldown}'");
    let by_hand = users.on_call.run(&by_hand);
    let forgiven = users.on_call.run("kubectl px forgive --pool fleet/dc");
    let of_team = forgiven.matches("deleted from shop-team namespace");
    assert_eq!(of_team.count(), 2, "{forgiven}");
    let left = "kubectl get proxycooldowns -n shop-team -o name";
    assert_eq!(users.on_call.run(left), by_hand);

    for check in ["get secrets", "patch proxypools", "create proxyleases"] {
        let script = format!("kubectl auth can-i {check} -n fleet");
        of_pools.wait_for_refusal(&script, "no").await;
    }
}

async fn blocking_a_site_ends_the_leases_of_a_team(users: &Users, of_pools: &Shell) {
    let lease = "kubectl create lease wiki -n shop-team --pool fleet/dc --site wiki.example";
    users.shop.run(lease);
    let site = json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxySite",
        "metadata": {"name": "wiki.example"}, "spec": {"blocked": true},
    });
    of_pools.run(&format!("kubectl apply -n fleet -f - <<<'{site}'"));
    let phase = "kubectl get proxylease wiki -n shop-team -o jsonpath={.status.phase}";
    users.shop.wait_for(phase, |text| text == "Revoked").await;
}
