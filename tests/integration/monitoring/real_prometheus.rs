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
    async fn series(&self, query: &str) -> Vec<Value> {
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
            let series = items(&body["data"]["result"]).map(|found| found["metric"].clone());
            Some(series.collect::<Vec<_>>()).filter(|series| !series.is_empty())
        })
        .await
    }

    /// Waits until the condition of an alert holds. The cases of promtool show when it then fires.
    async fn alert(&self, name: &str, labels: &str) {
        self.series(&format!("ALERTS{{alertname='{name}', {labels}}}"))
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

/// Runs a script as the administrator, with the plugins.
async fn run(env: &Environment, script: &str) -> String {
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
        .env("KUBECONFIG", env.cluster.kubeconfig_path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: jq, prometheus"]
async fn alerts_dashboard_and_manual_show_three_incidents() {
    runtime_kit::tls::install_default_provider();
    let mut env = Environment::on(cluster_with_lease_apiserver().await, NAMESPACE).await;
    let cloud = FakeHetzner::start(&["--proxy-port", "3129"]).await;
    let token = env.cluster.dir().join("on-call-token");
    std::fs::write(&token, "a-token").unwrap();
    let hetzner = json!({"tokenFile": token, "locations": ["fsn1"], "endpoint": cloud.url});
    let providers =
        json!({"providers": [{"name": "local", "type": "hetzner", "hetzner": hetzner}]});
    let file = env.cluster.dir().join("on-call-hetzner.yaml");
    std::fs::write(&file, providers.to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
    env.set_flag("--controllers", "proxies,autoscalers");
    // No alert and no panel may need the series of single proxies.
    let operator = env.operator_with(&["--no-leader-elect", "--quota-retry=1s", POOLS_ONLY]);
    let prometheus = Prometheus::start(&env, [operator.admin.to_string(), lease_admin(&env)]);
    let mut spec = pool_spec(2);
    spec.template.spec.port = 3129;
    spec.template.spec.max_leases = 1;
    spec.price_per_gb = Some("4".into());
    spec.budget_per_day = Some("20".into());
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let scaler = "config/samples/autoscaler_proxypool.yaml";
    kubectl(env.cluster, &["apply", "-n", NAMESPACE, "-f", scaler]);
    let pool = format!("namespace='{NAMESPACE}', pool='eu'");
    let both = format!("lease_apiserver_pool_leasable_proxies{{{pool}}} == 2");
    prometheus.series(&both).await;
    let mut manual = Commands::of(&[MANUAL]);

    let replacements = format!("proxy_operator_replacements_total{{{pool}, cause='Preempted'}}");
    prometheus.series(&format!("{replacements} == 0")).await;
    // A server is switched off, which counts as one replacement.
    let server = cloud.created().await[0]["name"].take();
    cloud.switch_off(server.as_str().unwrap()).await;
    wait_for("another server", async || {
        (cloud.created().await.len() == 3).then_some(())
    })
    .await;
    prometheus.series(&format!("{replacements} == 1")).await;

    // The pool is too small.
    let lease = "kubectl create lease -n NAMESPACE --pool eu --target shop.example.com";
    let fill = format!("{lease} a --wait 1m; {lease} b --wait 1m; {lease} c --wait 0 || true");
    run(&env, &fill).await;
    prometheus.alert("ProxyPoolExhausted", &pool).await;
    let why = manual.take("kubectl get leasedemands");
    let shown = run(&env, &why).await;
    assert!(shown.contains("2 AtCapacity"), "{shown}");

    an_abuse_report_is_answered(&env, &mut manual).await;

    // A site bans most exits. The lease `a` has already reported a ban.
    run(&env, &ban("b")).await;
    prometheus.alert("ProxyPoolBanned", &pool).await;
    let banned = format!("lease_apiserver_pool_banned_proxies{{{pool}}} == 2");
    prometheus.series(&banned).await;
    let shown = run(&env, &manual.take("kubectl px top")).await;
    assert!(shown.contains("example.com"), "{shown}");
    let shown = run(&env, &why).await;
    assert!(shown.contains("2 InCooldown"), "{shown}");

    // The token of the cloud expires.
    cloud.accept_tokens(json!({"other": "readWrite"})).await;
    let refused = "CloudCredentialsRefused";
    prometheus.alert(refused, "provider='local'").await;
    let members = env.proxies().list(&ListParams::default()).await.unwrap();
    let is_rejected = |proxy: Option<&Proxy>| {
        (proxy?.condition("Provisioned")?.reason == "CredentialsRejected").then_some(())
    };
    let name = members.items[0].name_any();
    wait_until(&env.proxies(), &name, "the reason", is_rejected).await;
    let shown = run(&env, &manual.take("kubectl get proxies")).await;
    // The operator of this test retries so fast that a proxy may have used up its share of calls by now.
    let reasons = ["CredentialsRejected", "RateLimited"];
    assert!(
        reasons.iter().any(|reason| shown.contains(reason)),
        "{shown}"
    );
    manual.assert_empty();

    let about_servers = "ALERTS{alertname=~'.*Down|LeaseStoreFull|.*Certificate.*'}";
    prometheus.series(&format!("absent({about_servers})")).await;
    the_alerts_use_series_that_exist(&prometheus).await;
    all_queries_of_the_dashboard_have_results(&prometheus).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: jq, prometheus"]
async fn probes_count_once_with_and_without_the_series_of_single_proxies() {
    runtime_kit::tls::install_default_provider();
    let with = Environment::new("all-series").await;
    let without = Environment::new("pool-series").await;
    let operators = [
        with.operator(),
        without.operator_with(&["--no-leader-elect", POOLS_ONLY]),
    ];
    let prometheus = Prometheus::start(
        &with,
        operators
            .each_ref()
            .map(|operator| operator.admin.to_string()),
    );
    let refusing = ProxySpec::external(start_proxy_that_refuses_all_logins().await);
    for env in [&with, &without] {
        create(&env.pools(), &ProxyPool::new("eu", pool_spec(1))).await;
        for name in ["a", "b"] {
            create(&env.proxies(), &proxy(name, refusing.clone())).await;
        }
    }

    let find = |all: Vec<Value>, key: &str, name: &str| {
        all.into_iter().find(|item| item[key] == name).unwrap()
    };
    let alert = find(rules(), "alert", "ProxyCredentialsRefused");
    let panels = || items(&dashboard()["panels"]).cloned().collect();
    let panels = ["Probes by result", "Probe latency"].map(|title| find(panels(), "title", title));
    for namespace in [with.namespace, without.namespace] {
        let refused = alert["expr"].as_str().unwrap();
        let here = format!("proxy_operator_proxies{{namespace='{namespace}'}}");
        let two = format!("({refused}) == 2 and on (namespace) {here}");
        prometheus.series(&two).await;
        let [results, latency] = panels.each_ref().map(|panel| {
            let query = panel["targets"][0]["expr"].as_str().unwrap();
            fill_in(query, namespace)
        });
        prometheus.series(&format!("count({results}) >= 2")).await;
        prometheus.series(&format!("({latency}) > 0")).await;
    }
    let sum = |metric: &str| format!("sum(proxy_operator_{metric}{{namespace='all-series'}})");
    for metric in ["probes_total", "probe_seconds_count"] {
        let equal = format!("{} == {}", sum(metric), sum(&format!("pool_{metric}")));
        prometheus.series(&equal).await;
    }
    let none = "absent({namespace='pool-series', name!=''})";
    prometheus.series(none).await;

    // The series of a replaced member and of deleted Proxies disappear.
    let names = "count by (name) ({namespace='all-series', name!=''})";
    let member = prometheus
        .series(names)
        .await
        .into_iter()
        .map(|labels| labels["name"].as_str().unwrap().to_owned())
        .find(|name| name.starts_with("eu-"))
        .unwrap();
    for name in [member.as_str(), "a", "b"] {
        let params = DeleteParams::default();
        with.proxies().delete(name, &params).await.unwrap();
    }
    let gone = format!("absent({{namespace='all-series', name=~'{member}|a|b'}})");
    prometheus.series(&gone).await;
    prometheus.series(&format!("count({names}) == 1")).await;
    let without_pool = "absent({namespace='all-series', name='', pool=''})";
    prometheus.series(without_pool).await;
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
    run(env, &ban("a")).await;

    // A crawler must not be able to forge a line of that log. This one hides it in the name of an owner, which the server
    // logs because it cannot read it.
    let forged = json!({
        "message": "binding ended", "namespace": NAMESPACE, "lease": "forged", "exit_ip": ended.exit_ip,
        "start": "2000-01-01T00:00:00Z", "end": "2999-01-01T00:00:00Z",
    });
    let name = format!("x\n{forged}\n");
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": "1"});
    let lease = json!({"metadata": {"name": "x", "ownerReferences": [owner]}, "spec": {"selector": {"matchLabels": {"no": "proxy"}}}});
    let lease: ProxyLease = serde_json::from_value(lease).unwrap();
    let mut config = kube::Config::from_custom_kubeconfig(
        kube::config::Kubeconfig::read_from(env.cluster.kubeconfig_path()).unwrap(),
        &kube::config::KubeConfigOptions::default(),
    )
    .await
    .unwrap();
    config.default_retry = false;
    let once = Api::<ProxyLease>::namespaced(config.try_into().unwrap(), NAMESPACE);
    let refused = once.create(&PostParams::default(), &lease).await;
    assert!(refused.is_err());

    let script = manual.take("ip=203.0.113.7");
    // This control plane has no kubelet that could serve the log.
    let logs = Regex::new(r"kubectl logs [^|]*").unwrap();
    let script = logs.replace(&script, format!("cat {} ", lease_log(env)));
    let users = async |ip: &Option<String>, time: String| {
        let script = script.replace("203.0.113.7", ip.as_deref().unwrap());
        let found = run(env, &script.replace("2026-05-04T10:15:00Z", &time)).await;
        let lines = serde_json::Deserializer::from_str(&found).into_iter::<Value>();
        // Proxies of other tests may have the same address.
        lines
            .map(Result::unwrap)
            .filter(|line| line["namespace"] == NAMESPACE)
            .map(|line| line["lease"].clone())
            .collect::<Vec<_>>()
    };
    for (name, status) in [("a", &ended), ("b", &open)] {
        let start = status.acquired_at.as_ref().unwrap().0;
        let roughly = start - jiff::SignedDuration::from_mins(4);
        assert_eq!(users(&status.exit_ip, roughly.to_string()).await, [name]);
        let before = users(&status.exit_ip, "2001-01-01T00:00:00Z".into()).await;
        assert!(before.is_empty(), "{before:?}");
    }
    let after = users(&ended.exit_ip, "2998-01-01T00:00:00Z".into()).await;
    assert!(after.is_empty(), "{after:?}");
}

/// Checks that the made-up series in the cases of promtool have the same labels as the real ones,
/// and that the alerts use no other metrics. Otherwise an alert could pass its case and never fire.
async fn the_alerts_use_series_that_exist(prometheus: &Prometheus) {
    let cases: Value = serde_saphyr::from_str(&read(CASES)).unwrap();
    let inputs = items(&cases["tests"]).flat_map(|case| items(&case["input_series"]));
    let label = Regex::new(r#"(\w+)=""#).unwrap();
    let mut shapes = BTreeSet::new();
    for series in inputs.map(|input| input["series"].as_str().unwrap()) {
        let labels = label.captures_iter(series).map(|found| found[1].to_owned());
        let name = series.split('{').next().unwrap();
        shapes.insert((name, labels.collect::<BTreeSet<_>>()));
    }
    for (name, mut labels) in shapes.clone() {
        let mut real = BTreeSet::new();
        for series in prometheus.series(name).await {
            real.extend(series.as_object().unwrap().keys().cloned());
        }
        labels.extend(["__name__", "job", "instance"].map(String::from));
        assert_eq!(labels, real, "{name}");
    }
    // This finds words with at least two underscores that are neither a label's value nor a function, with the next character.
    let metric = Regex::new(r"\b[a-z]+(_[a-z]+){2,}\b[^\x22(]").unwrap();
    for rule in rules() {
        for used in metric.find_iter(rule["expr"].as_str().unwrap()) {
            let used = &used.as_str()[..used.len() - 1];
            assert!(shapes.iter().any(|(name, _)| *name == used), "{used}");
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
    let placeholder = Regex::new(r"\{\{(\w+)\}\}").unwrap();
    let panels = items(&dashboard["panels"]);
    let targets: Vec<_> = panels.flat_map(|panel| items(&panel["targets"])).collect();
    assert!(targets.len() > 20, "{targets:?}");
    for target in targets {
        let query = fill_in(target["expr"].as_str().unwrap(), NAMESPACE);
        let series = prometheus.series(&query).await;
        for label in placeholder.captures_iter(target["legendFormat"].as_str().unwrap()) {
            assert!(series[0][&label[1]].is_string(), "{target}: {series:?}");
        }
    }
    let label_values = Regex::new(r"^label_values\((.*), (\w+)\)$").unwrap();
    let variables = items(&dashboard["templating"]["list"]);
    for variable in variables.filter(|variable| variable["type"] == "query") {
        let query = fill_in(variable["query"].as_str().unwrap(), NAMESPACE);
        let parts = label_values.captures(&query).unwrap();
        let series = prometheus.series(&parts[1]).await;
        assert!(series[0][&parts[2]].is_string(), "{variable}");
    }
}
