//! Tests how a pool's owner replaces its machines. The first test runs the commands of docs/fleet/replace.md on the fakes of two
//! clouds, while a crawler works and the operator is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::docs::Commands;
use crate::support::crawler::python_folder;
use crate::support::fake_cloud::{FakeCloud, without_limits};
use crate::support::serving::{is_serving, record_fewest_serving};
use crate::support::{
    Environment, Operator, cluster_with_lease_apiserver, create, echo, fake_digitalocean, fake_ec2,
    kubectl, pool_spec, program, provider_id, repository, wait_until,
};

/// The time limit for a command or a wait, which may include the replacement of the whole pool.
const PATIENCE: Duration = Duration::from_mins(10);
/// The size of the pool `vms` in docs/fleet/replace.md.
const REPLICAS: usize = 12;

/// Fetches pages until its standard input is closed, and prints how many it got. A lost page ends it with an error.
const CRAWLER: &str = r#"
import os, select, sys
from crawl_leases.requests import LeaseSession

pages = 0
with LeaseSession("vms") as session:
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        response = session.get(os.environ["TARGET"], verify=os.environ["TARGET_CA"])
        assert response.status_code == 200, response
        pages += 1
print(pages)
"#;

async fn wait_for<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let found = devcluster::wait_for(what, PATIENCE, async || Ok(check().await)).await;
    found.unwrap()
}

/// The shell of the pool's owner.
struct Shell {
    folder: tempfile::TempDir,
    path: OsString,
    kubeconfig: PathBuf,
}

impl Shell {
    async fn new(env: &Environment) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let kubeconfig = folder.path().join("kubeconfig");
        std::fs::copy(env.cluster.kubeconfig_path(), &kubeconfig).unwrap();
        let programs = [
            program("kubectl-px").await,
            env.cluster.kubectl_path().unwrap().to_owned(),
        ];
        let folders = programs.iter().map(|program| program.parent().unwrap());
        let path =
            std::env::join_paths(folders.chain(["/usr/bin", "/bin"].map(Path::new))).unwrap();
        let shell = Self {
            folder,
            path,
            kubeconfig,
        };
        let namespace = env.namespace;
        shell
            .run(&format!(
                "kubectl config set-context --current --namespace={namespace}"
            ))
            .await;
        shell
    }

    /// Returns whether the commands have succeeded, and their output.
    async fn try_run(&self, commands: &str) -> (bool, String) {
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", commands])
            .current_dir(self.folder.path())
            .env("PATH", &self.path)
            .env("HOME", self.folder.path())
            .env("KUBECONFIG", &self.kubeconfig)
            .kill_on_drop(true);
        let output = tokio::time::timeout(PATIENCE, bash.output())
            .await
            .unwrap_or_else(|_| panic!("{commands} has not ended"))
            .unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).unwrap())
    }

    async fn run(&self, commands: &str) -> String {
        let (is_ok, text) = self.try_run(commands).await;
        assert!(is_ok, "{commands}: {text}");
        text
    }

    async fn assert_refused(&self, commands: &str, message: &str) {
        let (is_ok, text) = self.try_run(commands).await;
        assert!(!is_ok, "{commands}: {text}");
        assert!(text.contains(message), "{commands}: {text}");
    }
}

async fn members(env: &Environment) -> Vec<Proxy> {
    let list = env.proxies().list(&ListParams::default()).await;
    list.unwrap().items
}

fn machines(members: &[Proxy]) -> BTreeSet<String> {
    members.iter().map(provider_id).collect()
}

fn count_by_zone(members: &[Proxy]) -> Value {
    let mut counts = BTreeMap::<_, usize>::new();
    for member in members {
        *counts.entry(member.zone().unwrap()).or_default() += 1;
    }
    json!(counts)
}

/// Runs commands that replace `replaced` members, and restarts the operator when the first old
/// member is being deleted. Returns the output and the members afterwards.
async fn replace_with_a_crash(
    env: &Environment,
    operator: &mut Operator,
    commands: impl Future<Output = String>,
    replaced: usize,
) -> (String, Vec<Proxy>) {
    let before = members(env).await;
    let is_old = |proxy: &Proxy| before.iter().any(|old| old.uid() == proxy.uid());
    let kill = async {
        wait_for("an old member to go", async || {
            let now = members(env).await;
            let staying = now
                .iter()
                .filter(|member| is_old(member) && member.metadata.deletion_timestamp.is_none());
            (staying.count() < REPLICAS).then_some(())
        })
        .await;
        operator.process.kill9().unwrap();
        *operator = env.operator();
    };
    let (output, ()) = tokio::join!(commands, kill);
    let after = wait_for("the end of the rolling update", async || {
        let now = members(env).await;
        let kept = now.iter().filter(|member| is_old(member)).count();
        let is_complete = now.len() == REPLICAS && now.iter().all(is_serving);
        (is_complete && kept == REPLICAS - replaced).then_some(now)
    })
    .await;
    assert_eq!(
        machines(&after).difference(&machines(&before)).count(),
        replaced
    );
    (output, after)
}

async fn start_crawler(env: &Environment) -> tokio::process::Child {
    let cluster = env.cluster;
    let namespace = env.namespace;
    let account = format!("--serviceaccount={namespace}:crawler");
    kubectl(
        cluster,
        &["-n", namespace, "create", "serviceaccount", "crawler"],
    );
    let binding = [
        "create",
        "rolebinding",
        "leases",
        "--clusterrole=crawl-leaser",
    ];
    kubectl(
        cluster,
        &[binding.as_slice(), &["-n", namespace, &account]].concat(),
    );
    let kubeconfig = cluster.service_account_kubeconfig(namespace, "crawler");
    let echo = echo(cluster).await;
    Command::new(python_folder().join("python3"))
        .args(["-c", CRAWLER])
        .env("PYTHONPATH", repository().join("clients/python/src"))
        .env("KUBECONFIG", kubeconfig.await.unwrap())
        .env("TARGET", format!("{}/ip", echo.url()))
        .env("TARGET_CA", echo.ca_file())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn the_owner_changes_a_secret_leaves_a_cloud_and_renews_all_addresses_under_a_crawl() {
    let mut env = Environment::on(cluster_with_lease_apiserver().await, "fleet-owner").await;
    let shell = Shell::new(&env).await;
    let mut page = Commands::of(&["docs/fleet/replace.md"]);
    let folder = shell.folder.path();
    let ec2 = FakeCloud::start("ec2", &["--proxy-port", "3128"]).await;
    let ocean = FakeCloud::start("digitalocean", &["--proxy-port", "3128"]).await;
    let accounts = [
        fake_ec2::account("ec2", &ec2.url, folder),
        fake_digitalocean::account("digitalocean", &ocean.url, folder),
    ];
    let providers = folder.join("providers.yaml");
    let text = json!({"providers": accounts.map(|account| without_limits(account, 2))});
    std::fs::write(&providers, text.to_string()).unwrap();
    env.set_flag("--providers-config", providers.to_str().unwrap());
    env.set_flag("--drift-poll", "5s");
    env.allow_secrets();
    env.allow_secrets_for_leases();
    let mut operator = env.operator();
    std::fs::copy(
        repository().join("config/cloud-init/squid-per-lease.yaml"),
        folder.join("squid-per-lease.yaml"),
    )
    .unwrap();
    let store_template =
        "kubectl create secret generic squid --from-file=cloud-init=squid-per-lease.yaml \
        --dry-run=client -o yaml | kubectl apply -f -
        kubectl label secret squid crawl.example.com/cloud-init=true";
    shell.run(store_template).await;

    // The pool gets a cloud-init of its own, so that the test can change it.
    let manifest = page.take("kubectl apply");
    let own_template = "      auth: {generate: true, perLease: true}\n      cloudInit: {secretRef: {name: squid}}\nYAML\n";
    shell
        .run(&manifest.replace("\nYAML\n", &format!("\n{own_template}")))
        .await;
    let even = json!({"eu-west-1a": 4, "fra1": 4, "ams3": 4});
    assert_eq!(count_by_zone(&members(&env).await), even);
    let fewest = record_fewest_serving(env.proxies()).await;
    let mut crawler = start_crawler(&env).await;

    // A change of the cloud-init Secret replaces all machines.
    shell
        .run("echo '# A comment.' >>squid-per-lease.yaml")
        .await;
    let change = shell.run(store_template);
    let (_, after) = replace_with_a_crash(&env, &mut operator, change, REPLICAS).await;
    assert_eq!(count_by_zone(&after), even);

    // The pool leaves EC2, so its four machines there move to DigitalOcean.
    shell.run(&page.take("kubectl patch")).await;
    let is_outside = |pool: Option<&ProxyPool>| pool?.condition(c::PLACEMENTS_MET).map(drop);
    wait_until(
        &env.pools(),
        "vms",
        "members outside the placements",
        is_outside,
    )
    .await;
    let (_, findings) = shell.try_run("kubectl px doctor --pool vms").await;
    assert!(
        findings.contains("4 members in zone eu-west-1a of provider ec2"),
        "{findings}"
    );
    let leave = page.take("kubectl px replace --pool vms --provider");
    let (output, after) = replace_with_a_crash(&env, &mut operator, shell.run(&leave), 4).await;
    assert_eq!(
        output.matches("would be replaced (dry run)").count(),
        4,
        "{output}"
    );
    assert!(
        output.ends_with("is done: 4 of 4 machines replaced, 12 of 12 ready\n"),
        "{output}"
    );
    assert_eq!(count_by_zone(&after), json!({"fra1": 6, "ams3": 6}));

    // All machines are replaced again, to get new addresses.
    let renew = page.take("kubectl px replace --pool vms --wait");
    let (_, after) = replace_with_a_crash(&env, &mut operator, shell.run(&renew), REPLICAS).await;
    assert_eq!(count_by_zone(&after), json!({"fra1": 6, "ams3": 6}));
    page.assert_empty();

    assert_eq!(*fewest.lock(), REPLICAS);
    drop(crawler.stdin.take());
    let crawl = crawler.wait_with_output().await.unwrap();
    assert!(crawl.status.success(), "the crawler has lost a page");
    let pages: u32 = String::from_utf8(crawl.stdout)
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    assert!(pages > 0);
    let instances = [ec2.instances().await, ocean.instances().await].concat();
    let running = instances
        .iter()
        .filter(|instance| instance.deleted.is_none())
        .count();
    assert_eq!(running, REPLICAS);
    // The first machines were all replaced twice, and the four at EC2 once more.
    assert_eq!(instances.len(), 3 * REPLICAS + 4);
    let pool = env.pools().get("vms").await.unwrap();
    assert_eq!(
        pool.spec.replace_requests.len(),
        1,
        "finished requests are removed"
    );
    env.pools()
        .delete("vms", &DeleteParams::default())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_drain_warns_of_an_empty_pool_and_one_member_can_be_replaced() {
    let env = Environment::new("fleet-drain").await;
    let shell = Shell::new(&env).await;
    let _operator = env.operator();
    create(&env.pools(), &ProxyPool::new("eu", pool_spec(2))).await;
    shell
        .run("kubectl wait proxypool eu --for=condition=Ready --timeout=1m")
        .await;
    let before = members(&env).await;
    let first = before[0].name_any();
    let second = before[1].name_any();

    for mode in ["client", "server"] {
        shell
            .run(&format!(
                "kubectl px replace {first} --dry-run={mode} --wait"
            ))
            .await;
    }
    assert_eq!(
        env.pools().get("eu").await.unwrap().spec.replace_requests,
        []
    );
    let drained = shell.run(&format!("kubectl px drain {first}")).await;
    assert!(!drained.contains("Warning"), "{drained}");
    let drained = shell.run(&format!("kubectl px drain {second}")).await;
    assert!(
        drained.contains("run kubectl px replace --pool fleet-drain/eu."),
        "{drained}"
    );

    env.show_a_leader(env.namespace);
    wait_for("the advice for drained members", async || {
        let doctor = "kubectl px doctor --pool eu --operator-namespace fleet-drain";
        let (_, text) = shell.try_run(doctor).await;
        text.contains("uncordon it or replace it").then_some(())
    })
    .await;

    shell
        .run(&format!(
            "kubectl px uncordon {second}; kubectl px replace {first} --wait"
        ))
        .await;
    let after = members(&env).await;
    assert_eq!(after.len(), 2);
    let kept: Vec<_> = machines(&after)
        .intersection(&machines(&before))
        .cloned()
        .collect();
    assert_eq!(kept, [provider_id(&before[1])]);
    shell
        .assert_refused(
            "kubectl px replace --provider awz",
            "at these providers: local",
        )
        .await;

    for (zone, is_still_listed) in [("local-a", true), ("local-b", false)] {
        let patch = json!({"spec": {"placements": [{"zone": zone}]}});
        let patch = format!("kubectl patch proxypool eu --type=merge -p '{patch}'");
        shell.run(&patch).await;
        let text = shell
            .run("kubectl px replace --zone local-a --dry-run")
            .await;
        assert_eq!(
            text.contains("still has this placement"),
            is_still_listed,
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn bad_weights_and_requests_are_refused_with_a_remedy() {
    let env = Environment::new("fleet-errors").await;
    let shell = Shell::new(&env).await;
    let apply = |mut spec: Value| {
        let managed = json!({"spec": {"provider": "local"}});
        spec.as_object_mut()
            .unwrap()
            .entry("template")
            .or_insert(managed);
        let pool = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "metadata": {"name": "p"}, "spec": spec});
        format!("kubectl apply -f - <<<'{pool}'")
    };
    let weight = |weight: Value| json!({"placementPolicy": "Spread", "placements": [{"zone": "a", "weight": weight}]});
    let external =
        json!({"spec": {"mode": "External", "endpoint": {"host": "127.0.0.1", "port": 1}}});
    for (spec, message) in [
        (weight(json!(0)), "set paused to true"),
        (weight(json!(-1)), "from 1 to 1000"),
        (weight(json!(1001)), "from 1 to 1000"),
        (weight(json!(0.5)), "must be of type integer"),
        (
            json!({"placements": [{"weight": 2}]}),
            "set placementPolicy to Spread",
        ),
        (json!({"placementPolicy": "Spread"}), "needs placements"),
        (
            json!({"replaceRequests": [{"token": "a"}, {"token": "a"}]}),
            "Duplicate value",
        ),
        (
            json!({"replaceRequests": [{"token": "a", "proxies": []}]}),
            "at least 1 items",
        ),
        (
            json!({"template": external, "replaceRequests": [{"token": "a"}]}),
            "whoever runs the proxies",
        ),
    ] {
        shell.assert_refused(&apply(spec), message).await;
    }
    let request = |zone| apply(json!({"replaceRequests": [{"token": "a", "zone": zone}]}));
    shell.run(&request("a")).await;
    shell
        .assert_refused(&request("b"), "give it a new token")
        .await;

    shell.run("kubectl delete proxypool p").await;
    shell.run(&apply(json!({"template": external}))).await;
    let _operator = env.operator();
    wait_for("the member", async || members(&env).await.pop()).await;
    shell
        .assert_refused("kubectl px replace --pool p", "has no machines to replace")
        .await;
}
