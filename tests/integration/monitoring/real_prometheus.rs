//! Tests the alerts, the Grafana dashboard and the runbook with Debian's Prometheus, which scrapes both servers while the
//! incidents of docs/operate/runbook.md happen.

use std::collections::BTreeSet;
use std::process::Command;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::lease::ProxyLease;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, ProxySpec};
use devcluster::Process;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use regex::Regex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::{CASES, MANUAL, RULES, dashboard, items, read, rules};
use crate::docs::Commands;
use crate::support::fake_hetzner::FakeHetzner;
use crate::support::{
    Environment, cluster_with_lease_apiserver, create, kubectl, pool_spec, program, proxy,
    wait_for, wait_until,
};

const NAMESPACE: &str = "on-call";
/// The operator's flag that leaves out the series of single proxies.
const POOLS_ONLY: &str = "--no-per-proxy-metrics";
/// The labels of the pool `eu` in `NAMESPACE`, as a query names them.
const POOL: &str = "namespace='on-call', pool='eu'";

struct Prometheus {
    _process: Process,
    url: String,
}

impl Prometheus {
    /// Starts a Prometheus that scrapes these two addresses.
    fn start(env: &Environment, [first, second]: [String; 2]) -> Self {
        let job = |name: &str, target: String| json!({"job_name": name, "honor_labels": true, "static_configs": [{"targets": [target]}]});
        let name = format!("{}-prometheus", env.namespace);
        let folder = env.cluster.dir().join(&name);
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [job("a", first), job("b", second)],
        });
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("alerts.yaml"), read(RULES)).unwrap();
        std::fs::write(folder.join("prometheus.yml"), config.to_string()).unwrap();
        let address = format!("127.0.0.1:{}", env.cluster.free_port().unwrap());
        let mut command = Command::new("prometheus");
        command
            .current_dir(folder)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"));
        Self {
            _process: env.cluster.spawn(&name, command).unwrap(),
            url: format!("http://{address}/api/v1/query"),
        }
    }

    /// Waits until a query has a result. Returns the labels of its series.
    async fn wait_for_series(&self, query: &str) -> Vec<Value> {
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .build()
            .unwrap();
        wait_for(&format!("a result of {query}"), async || {
            let request = client.get(&self.url).query(&[("query", query)]);
            let body = request.send().await.ok()?.bytes().await.ok()?;
            let body: Value = serde_json::from_slice(&body).ok()?;
            assert_eq!(body["status"], "success", "{query}: {body}");
            let label_sets: Vec<_> = items(&body["data"]["result"])
                .map(|series| series["metric"].clone())
                .collect();
            (!label_sets.is_empty()).then_some(label_sets)
        })
        .await
    }

    /// Waits until the condition of an alert holds. The cases of promtool show when it then fires.
    async fn wait_for_alert(&self, name: &str, labels: &str) {
        self.wait_for_series(&format!("ALERTS{{alertname='{name}', {labels}}}"))
            .await;
    }
}

fn lease_log(env: &Environment) -> String {
    let file = env.cluster.log_folder().join("lease-apiserver.log");
    file.to_str().unwrap().to_owned()
}

/// The address at which lease-apiserver serves its metrics, from its log.
fn lease_admin(env: &Environment) -> String {
    let log = std::fs::read_to_string(lease_log(env)).unwrap();
    let admin = Regex::new(r"and /metrics address=(\S+)").unwrap();
    admin.captures(&log).unwrap()[1].to_owned()
}

/// The users of the test, each with a role and the command that binds it. Those on call have their
/// role in the pool's namespace, and an abuse report needs `view` in all.
const USERS: [(&str, &str); 3] = [
    (CRAWLER, "rolebinding -n on-call"),
    (ON_CALL, "rolebinding -n on-call"),
    (VIEWER, "clusterrolebinding"),
];
const CRAWLER: &str = "crawl-leaser";
const ON_CALL: &str = "crawl-lease-manager";
const VIEWER: &str = "view";

fn bind_roles(env: &Environment) {
    for (role, binding) in USERS {
        let line =
            format!("create {binding} incident-{role} --clusterrole={role} --user=incident-{role}");
        kubectl(env.cluster, &line.split(' ').collect::<Vec<_>>());
    }
}

/// Runs a script with the plugins, as the user who has this role.
async fn run(env: &Environment, role: &str, script: &str) -> String {
    let user = env
        .cluster
        .user_kubeconfig(&format!("incident-{role}"), &[]);
    let plugin = program("kubectl-px").await;
    let programs = [env.cluster.kubectl_path().unwrap(), &plugin];
    let folders = programs.map(|program| program.parent().unwrap().display().to_string());
    let output = Command::new("bash")
        .args(["-e", "-u", "-o", "pipefail", "-c"])
        .arg(script.replace("NAMESPACE", NAMESPACE))
        .current_dir(env.cluster.dir())
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", folders.join(":")))
        .env("HOME", env.cluster.dir())
        .env("KUBECONFIG", user.unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Makes the fake Hetzner Cloud the provider `local` of operators that are started later.
fn use_cloud(env: &mut Environment, cloud: &FakeHetzner) {
    let token = env.cluster.dir().join("on-call-token");
    std::fs::write(&token, "a-token").unwrap();
    let hetzner = json!({"tokenFile": token, "locations": ["fsn1"], "endpoint": cloud.url});
    let providers =
        json!({"providers": [{"name": "local", "type": "hetzner", "hetzner": hetzner}]});
    let file = env.cluster.dir().join("on-call-hetzner.yaml");
    std::fs::write(&file, providers.to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
}

/// Creates the pool `eu` with two proxies of one slot each, a budget and an AutoScaler. Waits until both can be leased.
async fn start_pool(env: &Environment, prometheus: &Prometheus) {
    let mut spec = pool_spec(2);
    spec.template.spec.port = 3129;
    spec.template.spec.max_leases = 1;
    spec.template.spec.unhealthy_timeout_seconds = 10;
    spec.price_per_gb = Some("4".into());
    spec.budget_per_day = Some("20".into());
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let scaler = "config/samples/autoscaler_proxypool.yaml";
    kubectl(env.cluster, &["apply", "-n", NAMESPACE, "-f", scaler]);
    let both = format!("lease_apiserver_pool_leasable_proxies{{{POOL}}} == 2");
    prometheus.wait_for_series(&both).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: jq, prometheus"]
async fn alerts_dashboard_and_manual_show_three_incidents() {
    runtime_kit::tls::install_default_provider();
    let mut env = Environment::on(cluster_with_lease_apiserver().await, NAMESPACE).await;
    let cloud = FakeHetzner::start(&["--proxy-port", "3129"]).await;
    use_cloud(&mut env, &cloud);
    bind_roles(&env);
    env.allow_secrets();
    env.allow_secrets_for_leases();
    env.set_flag("--controllers", "proxies,autoscalers");
    // No alert and no panel may need the series of single proxies.
    let operator = env.operator_with(&["--no-leader-elect", "--quota-retry=1s", POOLS_ONLY]);
    let prometheus = Prometheus::start(&env, [operator.admin.to_string(), lease_admin(&env)]);
    start_pool(&env, &prometheus).await;

    // Each step leaves the state that the next one needs, and takes its commands from the manual.
    let mut manual = Commands::of(&[MANUAL]);
    a_stopped_server_counts_as_one_replacement(&cloud, &prometheus).await;
    let show_demand = manual.take("kubectl get leasedemands");
    the_pool_is_too_small(&env, &prometheus, &show_demand).await;
    an_abuse_report_is_answered(&env, &mut manual).await;
    a_site_bans_all_exits(&env, &prometheus, &mut manual, &show_demand).await;
    the_token_of_the_cloud_expires(&env, &cloud, &prometheus, &mut manual).await;
    // tests/e2e/test_dead_servers.py runs the commands that replace the store's volume.
    for beginning in [
        "kubectl set env",
        "kubectl delete pvc",
        "helm upgrade",
        "kubectl apply",
    ] {
        manual.take(beginning);
    }
    manual.assert_empty();

    let about_servers = "ALERTS{alertname=~'.*Down|LeaseStoreFull|.*Certificate.*'}";
    prometheus
        .wait_for_series(&format!("absent({about_servers})"))
        .await;
    the_alerts_use_series_that_exist(&prometheus).await;
    all_queries_of_the_dashboard_have_results(&prometheus).await;
}

async fn a_stopped_server_counts_as_one_replacement(cloud: &FakeHetzner, prometheus: &Prometheus) {
    let replacements = format!("proxy_operator_replacements_total{{{POOL}, cause='Stopped'}}");
    prometheus
        .wait_for_series(&format!("{replacements} == 0"))
        .await;
    let server = cloud.created().await[0]["name"].take();
    cloud.switch_off(server.as_str().unwrap()).await;
    wait_for("another server", async || {
        (cloud.created().await.len() == 3).then_some(())
    })
    .await;
    prometheus
        .wait_for_series(&format!("{replacements} == 1"))
        .await;
}

/// The leases `a` and `b` take both slots and keep them, and `c` is denied.
async fn the_pool_is_too_small(env: &Environment, prometheus: &Prometheus, show_demand: &str) {
    let lease = "kubectl create lease -n NAMESPACE --pool eu --site shop.example.com";
    let fill = format!("{lease} a --wait 1m; {lease} b --wait 1m; {lease} c --wait 0 || true");
    run(env, CRAWLER, &fill).await;
    prometheus.wait_for_alert("ProxyPoolExhausted", POOL).await;
    let demand = run(env, ON_CALL, show_demand).await;
    assert!(demand.contains("2 AtCapacity"), "{demand}");
}

/// The lease `a` has already reported a ban, and now `b` does.
async fn a_site_bans_all_exits(
    env: &Environment,
    prometheus: &Prometheus,
    manual: &mut Commands,
    show_demand: &str,
) {
    run(env, CRAWLER, &ban("b")).await;
    prometheus.wait_for_alert("ProxyPoolBanned", POOL).await;
    let banned = format!("lease_apiserver_pool_banned_proxies{{{POOL}}} == 2");
    prometheus.wait_for_series(&banned).await;
    let top = run(env, ON_CALL, &manual.take("kubectl px top")).await;
    assert!(top.contains("example.com"), "{top}");
    let demand = run(env, ON_CALL, show_demand).await;
    assert!(demand.contains("2 InCooldown"), "{demand}");
}

async fn the_token_of_the_cloud_expires(
    env: &Environment,
    cloud: &FakeHetzner,
    prometheus: &Prometheus,
    manual: &mut Commands,
) {
    cloud.accept_tokens(json!({"other": "readWrite"})).await;
    prometheus
        .wait_for_alert("CloudCredentialsRefused", "provider='local'")
        .await;
    let members = env.proxies().list(&ListParams::default()).await.unwrap();
    let is_rejected = |proxy: Option<&Proxy>| {
        (proxy?.condition("Provisioned")?.reason == "CredentialsRejected").then_some(())
    };
    let name = members.items[0].name_any();
    wait_until(&env.proxies(), &name, "the reason", is_rejected).await;
    let shown = run(env, ON_CALL, &manual.take("kubectl get proxies")).await;
    // The operator of this test retries so fast that a proxy may have used up its share of calls by now.
    let reasons = ["CredentialsRejected", "RateLimited"];
    assert!(
        reasons.iter().any(|reason| shown.contains(reason)),
        "{shown}"
    );
}

/// The query of an alert.
fn alert_query(name: &str) -> String {
    let rule = rules()
        .into_iter()
        .find(|rule| rule["alert"] == name)
        .unwrap();
    rule["expr"].as_str().unwrap().to_owned()
}

/// The first query of a panel of the dashboard, for one namespace.
fn panel_query(title: &str, namespace: &str) -> String {
    let dashboard = dashboard();
    let panel = items(&dashboard["panels"])
        .find(|panel| panel["title"] == title)
        .unwrap();
    fill_in(panel["targets"][0]["expr"].as_str().unwrap(), namespace)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: jq, prometheus"]
async fn probes_count_once_with_and_without_the_series_of_single_proxies() {
    runtime_kit::tls::install_default_provider();
    let all_series = Environment::new("all-series").await;
    let pool_series = Environment::new("pool-series").await;
    let operators = [
        all_series.operator(),
        pool_series.operator_with(&["--no-leader-elect", POOLS_ONLY]),
    ];
    let targets = operators
        .each_ref()
        .map(|operator| operator.admin.to_string());
    let prometheus = Prometheus::start(&all_series, targets);
    // Each namespace gets a pool with one working member, and two single proxies that fail.
    let refusing = ProxySpec::external(start_proxy_that_refuses_all_logins().await);
    for env in [&all_series, &pool_series] {
        create(&env.pools(), &ProxyPool::new("eu", pool_spec(1))).await;
        for name in ["a", "b"] {
            create(&env.proxies(), &proxy(name, refusing.clone())).await;
        }
    }

    let refused = alert_query("ProxyCredentialsRefused");
    for namespace in [all_series.namespace, pool_series.namespace] {
        let here = format!("proxy_operator_proxies{{namespace='{namespace}'}}");
        let two_are_refused = format!("({refused}) == 2 and on (namespace) {here}");
        prometheus.wait_for_series(&two_are_refused).await;
        let results = panel_query("Probes by result", namespace);
        prometheus
            .wait_for_series(&format!("count({results}) >= 2"))
            .await;
        let latency = panel_query("Probe latency", namespace);
        prometheus
            .wait_for_series(&format!("({latency}) > 0"))
            .await;
    }
    // The series of single proxies add up to those of their pools.
    let sum = |metric: &str| format!("sum(proxy_operator_{metric}{{namespace='all-series'}})");
    for metric in ["probes_total", "probe_seconds_count"] {
        let equal = format!("{} == {}", sum(metric), sum(&format!("pool_{metric}")));
        prometheus.wait_for_series(&equal).await;
    }
    let no_single_proxies = "absent({namespace='pool-series', name!=''})";
    prometheus.wait_for_series(no_single_proxies).await;
    the_series_of_deleted_proxies_disappear(&all_series, &prometheus).await;
}

/// Deletes the single proxies and the pool's member. Only the series of the member's successor may remain.
async fn the_series_of_deleted_proxies_disappear(env: &Environment, prometheus: &Prometheus) {
    let names = "count by (name) ({namespace='all-series', name!=''})";
    let member = prometheus
        .wait_for_series(names)
        .await
        .into_iter()
        .map(|labels| labels["name"].as_str().unwrap().to_owned())
        .find(|name| name.starts_with("eu-"))
        .unwrap();
    for name in [member.as_str(), "a", "b"] {
        let params = DeleteParams::default();
        env.proxies().delete(name, &params).await.unwrap();
    }
    let gone = format!("absent({{namespace='all-series', name=~'{member}|a|b'}})");
    prometheus.wait_for_series(&gone).await;
    prometheus
        .wait_for_series(&format!("count({names}) == 1"))
        .await;
    let without_pool = "absent({namespace='all-series', name='', pool=''})";
    prometheus.wait_for_series(without_pool).await;
}

async fn start_proxy_that_refuses_all_logins() -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = BufReader::new(&mut stream).lines();
                while head.next_line().await?.is_some_and(|line| !line.is_empty()) {}
                let response = "HTTP/1.1 407 Proxy Authentication Required\r\n\
                    Proxy-Authenticate: Basic realm=\"proxy\"\r\nContent-Length: 0\r\n\r\n";
                stream.write_all(response.as_bytes()).await
            });
        }
    });
    Endpoint {
        scheme: Scheme::Http,
        host: "127.0.0.1".into(),
        port,
    }
}

/// The command with which a lease reports a ban and ends.
fn ban(lease: &str) -> String {
    format!("kubectl px lease report {lease} -n NAMESPACE --result Banned --then Release")
}

/// Tests the runbook's script that finds in the server's log which lease had an exit at a given time. The lease `a` ends
/// here, and `b` stays open.
async fn an_abuse_report_is_answered(env: &Environment, manual: &mut Commands) {
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), NAMESPACE);
    let ended = leases.get("a").await.unwrap().status.unwrap();
    let open = leases.get("b").await.unwrap().status.unwrap();
    run(env, CRAWLER, &ban("a")).await;

    try_to_forge_a_log_line(env, ended.exit_ip.as_deref()).await;

    let documented_script = manual.take("ip=203.0.113.7");
    // This control plane has no kubelet that could serve the log.
    let logs = Regex::new(r"kubectl logs [^|]*").unwrap();
    let script = logs.replace(&documented_script, format!("cat {} ", lease_log(env)));
    for (name, status) in [("a", &ended), ("b", &open)] {
        let exit = status.exit_ip.as_deref().unwrap();
        let start = status.acquired_at.as_ref().unwrap().0;
        let roughly = (start - jiff::SignedDuration::from_mins(4)).to_string();
        assert_eq!(find_leases(env, &script, exit, &roughly).await, [name]);
        let before = find_leases(env, &script, exit, "2001-01-01T00:00:00Z").await;
        assert!(before.is_empty(), "{before:?}");
    }
    let exit = ended.exit_ip.as_deref().unwrap();
    let after = find_leases(env, &script, exit, "2998-01-01T00:00:00Z").await;
    assert!(after.is_empty(), "{after:?}");
}

/// Tries to make the server's log say that the lease `forged` had this exit from 2000 to 2999. The line is hidden in the
/// name of an owner, which the server logs because it cannot read it.
async fn try_to_forge_a_log_line(env: &Environment, exit: Option<&str>) {
    let forged = json!({
        "message": "binding ended", "namespace": NAMESPACE, "lease": "forged", "exit_ip": exit,
        "start": "2000-01-01T00:00:00Z", "end": "2999-01-01T00:00:00Z",
    });
    let name = format!("x\n{forged}\n");
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": "1"});
    let manifest = json!({"metadata": {"name": "x", "ownerReferences": [owner]}, "spec": {"selector": {"matchLabels": {"no": "proxy"}}}});
    let lease: ProxyLease = serde_json::from_value(manifest).unwrap();
    let mut config = kube::Config::from_custom_kubeconfig(
        kube::config::Kubeconfig::read_from(env.cluster.kubeconfig_path()).unwrap(),
        &kube::config::KubeConfigOptions::default(),
    )
    .await
    .unwrap();
    config.default_retry = false;
    let without_retries = Api::<ProxyLease>::namespaced(config.try_into().unwrap(), NAMESPACE);
    let refused = without_retries.create(&PostParams::default(), &lease).await;
    assert!(refused.is_err());
}

/// Runs the runbook's script for an exit and a time, and returns the names of the leases that it finds.
async fn find_leases(env: &Environment, script: &str, exit: &str, time: &str) -> Vec<Value> {
    let script = script
        .replace("203.0.113.7", exit)
        .replace("2026-05-04T10:15:00Z", time);
    let found = run(env, VIEWER, &script).await;
    let lines = serde_json::Deserializer::from_str(&found).into_iter::<Value>();
    // Proxies of other tests may have the same address.
    lines
        .map(Result::unwrap)
        .filter(|line| line["namespace"] == NAMESPACE)
        .map(|line| line["lease"].clone())
        .collect()
}

/// Returns the name and the label names of each made-up series in the cases of promtool.
fn made_up_series() -> BTreeSet<(String, BTreeSet<String>)> {
    let cases: Value = serde_saphyr::from_str(&read(CASES)).unwrap();
    let inputs = items(&cases["tests"]).flat_map(|case| items(&case["input_series"]));
    let label = Regex::new(r#"(\w+)=""#).unwrap();
    let mut made_up = BTreeSet::new();
    for series in inputs.map(|input| input["series"].as_str().unwrap()) {
        let labels = label.captures_iter(series).map(|found| found[1].to_owned());
        let name = series.split('{').next().unwrap();
        made_up.insert((name.to_owned(), labels.collect::<BTreeSet<_>>()));
    }
    made_up
}

/// Returns the names of the metrics in a query: the words with at least two underscores that are
/// neither a label's value, which a quote follows, nor a function, which a parenthesis follows.
fn metrics_in(query: &str) -> Vec<String> {
    let metric = Regex::new(r#"\b(?<name>[a-z]+(_[a-z]+){2,})\b[^"(]"#).unwrap();
    metric
        .captures_iter(query)
        .map(|found| found["name"].to_owned())
        .collect()
}

/// Checks that the made-up series in the cases of promtool have the same labels as the real ones,
/// and that the alerts use no other metrics. Otherwise an alert could pass its case and never fire.
async fn the_alerts_use_series_that_exist(prometheus: &Prometheus) {
    let made_up = made_up_series();
    for (name, mut labels) in made_up.clone() {
        let mut real_labels = BTreeSet::new();
        for series in prometheus.wait_for_series(&name).await {
            real_labels.extend(series.as_object().unwrap().keys().cloned());
        }
        // Prometheus adds these to each series.
        labels.extend(["__name__", "job", "instance"].map(String::from));
        assert_eq!(labels, real_labels, "{name}");
    }
    for rule in rules() {
        for used in metrics_in(rule["expr"].as_str().unwrap()) {
            assert!(made_up.iter().any(|(name, _)| *name == used), "{used}");
        }
    }
}

/// Replaces the variables of the dashboard, as Grafana does.
fn fill_in(query: &str, namespace: &str) -> String {
    query
        .replace("$__rate_interval", "1m")
        .replace("$namespace", namespace)
        .replace("$pool", ".*")
}

async fn all_queries_of_the_dashboard_have_results(prometheus: &Prometheus) {
    let dashboard = dashboard();
    // A legend such as `{{pool}}` needs that label in the result.
    let placeholder = Regex::new(r"\{\{(?<label>\w+)\}\}").unwrap();
    let panels = items(&dashboard["panels"]);
    let targets: Vec<_> = panels.flat_map(|panel| items(&panel["targets"])).collect();
    assert!(targets.len() > 20, "{targets:?}");
    for target in targets {
        let query = fill_in(target["expr"].as_str().unwrap(), NAMESPACE);
        let series = prometheus.wait_for_series(&query).await;
        for found in placeholder.captures_iter(target["legendFormat"].as_str().unwrap()) {
            let label = &found["label"];
            assert!(series[0][label].is_string(), "{target}: {series:?}");
        }
    }
    // A variable of the dashboard gets its choices from `label_values(QUERY, LABEL)`.
    let label_values = Regex::new(r"^label_values\((?<query>.*), (?<label>\w+)\)$").unwrap();
    let variables = items(&dashboard["templating"]["list"]);
    for variable in variables.filter(|variable| variable["type"] == "query") {
        let call = fill_in(variable["query"].as_str().unwrap(), NAMESPACE);
        let arguments = label_values.captures(&call).unwrap();
        let series = prometheus.wait_for_series(&arguments["query"]).await;
        let label = &arguments["label"];
        assert!(series[0][label].is_string(), "{variable}");
    }
}
