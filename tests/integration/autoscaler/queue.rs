//! Tests the *recipe* examples/redis-workers.yaml, in which workers take URLs from a queue in Redis, and two AutoScalers scale
//! the workers and their pool of proxies from zero and back.
//!
//! It uses Debian's Redis, its exporter and Prometheus. The test is the kubelet: it runs the worker's command for each pod.

mod site;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::conditions;
use crawl_api::site::ProxySite;
use devcluster::{Cluster, Process, Signal};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec};
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;

use self::site::Site;
use crate::support::crawler::python_folder;
use crate::support::metrics_server::{Backend, MetricsServer};
use crate::support::{
    Environment, Operator, TIMEOUT, cluster_with_lease_apiserver, kubectl, patch, record_replicas,
    repository,
};

const RECIPE: &str = "examples/redis-workers.yaml";
const NAMESPACE: &str = "redis-workers";
/// The operator's metric that counts its queries to Prometheus.
const QUERIES: &str = r#"proxy_operator_metric_query_seconds_count{source="main"}"#;
/// How many queries the operator sends in each poll of the recipe's metrics.
const QUERIES_PER_POLL: f64 = 5.0;

/// The times that the AutoScalers and Prometheus work with, and the size of the crawl.
#[derive(Clone, Copy)]
struct Scenario {
    scrape_seconds: u32,
    /// The stabilization window and the range of `rate()`. None keeps those of the recipe.
    window_seconds: Option<u32>,
    /// The number of polls for which busy workers are watched. It is a little more than fit into the window.
    busy_polls: u32,
    /// The most workers that the AutoScaler may start.
    workers: u8,
    pages: usize,
    /// The fewest pages that each worker must fetch. It gets its first one before the site has a limit.
    min_pages_per_worker: usize,
    /// The fewest exits that the site must see.
    min_exits: usize,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: prometheus, redis, redis-exporter"]
async fn workers_and_their_pool_follow_a_queue_in_redis_from_zero_to_zero() {
    let scenario = Scenario {
        scrape_seconds: 2,
        window_seconds: Some(10),
        busy_polls: 4,
        workers: 3,
        pages: 30,
        min_pages_per_worker: 1,
        min_exits: 1,
    };
    Box::pin(run_recipe(scenario)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes 50 minutes; `make test-autoscaler` runs it"]
async fn workers_follow_a_queue_in_redis_with_the_documented_times() {
    let scenario = Scenario {
        scrape_seconds: 60,
        window_seconds: None,
        busy_polls: 22,
        workers: 8,
        pages: 400,
        min_pages_per_worker: 2,
        // Eight exits have room for all workers, so only the rate limit adds a ninth.
        min_exits: 9,
    };
    Box::pin(run_recipe(scenario)).await;
}

async fn run_recipe(scenario: Scenario) {
    let recipe = Recipe::apply(scenario).await;
    the_last_worker_stays_while_redis_is_down(&recipe).await;

    // Redis has none of the keys yet, so the queue is really empty.
    let _redis = recipe.start_redis().await;
    recipe.wait_until_all_are_gone().await;

    let site = Site::start().await;
    let kubelet = Kubelet::new(&recipe, &site).await;
    let crawls = async {
        crawl_blocked_site(&recipe, site.address.port()).await;
        // Otherwise a terminating worker could request a page, and never exit because the site does not answer yet.
        recipe.wait_until_all_are_gone().await;
        let is_idle = async || kubelet.is_idle.load(Ordering::Relaxed);
        wait("the end of the first worker", is_idle).await;
        crawl(&recipe, &site, scenario).await;
    };
    // The kubelet never returns, so this ends with the crawls.
    tokio::select! {
        () = kubelet.run() => {},
        () = crawls => {},
    }
    assert_work_was_shared(&kubelet, &site, scenario);
}

async fn the_last_worker_stays_while_redis_is_down(recipe: &Recipe) {
    let replica_history = record_replicas(recipe.api(), "crawler");
    // Only the exporter runs. It reports no lists, which must not look like an empty queue.
    let is_down = async || recipe.prometheus.query("redis_up").await == Some(0.0);
    wait("the first scrape", is_down).await;
    recipe
        .wait_for_reason("AbleToScaleToZero", "WakesOnDemand")
        .await;
    recipe
        .wait_for_reason("MetricsAvailable", "AllMetricsFailed")
        .await;
    // The last worker stays even if the profile says that an empty answer means no work.
    recipe.set_empty_means("Zero").await;
    recipe.wait_for_polls(4).await;
    assert!(!replica_history.lock().contains(&0));
    recipe.set_empty_means("Failure").await;
}

/// Checks that the workers have fetched all pages, and that enough workers and exits took part.
#[expect(clippy::print_stdout, reason = "the long run shows its figures")]
fn assert_work_was_shared(kubelet: &Kubelet, site: &Site, scenario: Scenario) {
    let pages = kubelet.pages_by_worker();
    let addresses: BTreeSet<_> = site.requests.lock().iter().map(|(_, exit)| *exit).collect();
    let exits = addresses.len();
    let refusals = site.refusals.load(Ordering::Relaxed);
    println!("pages by worker: {pages:?}, exits: {exits}, refusals: {refusals}");
    assert_eq!(pages.iter().sum::<usize>(), scenario.pages);
    let working = pages
        .iter()
        .filter(|count| **count >= scenario.min_pages_per_worker);
    assert!(working.count() >= usize::from(scenario.workers));
    assert!(exits >= scenario.min_exits);
}

/// Queues a URL of a blocked site. Checks that it ends in the list of failures, and that the pool
/// starts no proxy for it.
async fn crawl_blocked_site(recipe: &Recipe, port: u16) {
    let host = "127.0.0.2";
    let spec = serde_json::from_value(json!({"blocked": true})).unwrap();
    let sites = recipe.api::<ProxySite>();
    let block = ProxySite::new(host, spec);
    sites.create(&PostParams::default(), &block).await.unwrap();
    let url = format!("https://{host}:{port}/");
    recipe.redis(&["rpush", "crawler:waiting", &url]);
    let has_failed = async || recipe.redis(&["lpop", "crawler:failed"]) == url;
    wait("the end of the blocked URL", has_failed).await;
    recipe.wait_for_polls(2).await;
    let proxies = recipe.env.proxies().list(&ListParams::default()).await;
    assert!(proxies.unwrap().items.is_empty());
}

/// Fills the queue, keeps the workers busy for a while, and lets them finish.
async fn crawl(recipe: &Recipe, site: &Site, scenario: Scenario) {
    let replica_history = record_replicas(recipe.api(), "crawler");
    let workers = u32::from(scenario.workers);
    fill_queue(recipe, site, scenario.pages);
    // The site is not open yet, so each worker stays busy with its first page.
    wait("a request of each worker", async || {
        site.requests.lock().len() == usize::from(scenario.workers)
    })
    .await;
    wait("the watch", async || {
        replica_history.lock().last() == Some(&workers)
    })
    .await;
    let all_busy_index = replica_history.lock().len() - 1;

    // Hide the waiting items. The items in progress must keep their workers, although as a load they would need only one.
    recipe.redis(&["rename", "crawler:waiting", "later"]);
    recipe
        .wait_for_reason("ScalingLimited", "DesiredWithinRange")
        .await;
    let is_quiet = async || {
        let query = r#"sum(redis_key_size{key="crawler:waiting"})"#;
        recipe.prometheus.query(query).await == Some(0.0)
    };
    wait("an empty queue", is_quiet).await;
    recipe.wait_for_polls(scenario.busy_polls).await;
    recipe.wait_for_reason("Degraded", "SamplesValid").await;
    let replicas_since_all_were_busy = replica_history.lock()[all_busy_index..].to_vec();
    assert_eq!(replicas_since_all_were_busy, [workers]);

    recipe.redis(&["rename", "later", "crawler:waiting"]);
    site.is_open.store(true, Ordering::Relaxed);
    let is_empty = async || recipe.redis(&["llen", "crawler:waiting"]) == "0";
    wait("the last page", is_empty).await;
    recipe.wait_until_all_are_gone().await;
    assert_all_pages_came_through_proxies(recipe, site, scenario.pages);
}

/// Adds this number of the site's pages to the queue, and counts them as arrivals.
fn fill_queue(recipe: &Recipe, site: &Site, pages: usize) {
    let urls: Vec<_> = (0..pages)
        .map(|page| format!("https://{}/{page}", site.address))
        .collect();
    let mut push = vec!["rpush", "crawler:waiting"];
    push.extend(urls.iter().map(String::as_str));
    recipe.redis(&push);
    recipe.redis(&["incrby", "crawler:added", &pages.to_string()]);
}

/// Checks that no item is left in Redis, and that the site has seen each page, but no request without a proxy.
fn assert_all_pages_came_through_proxies(recipe: &Recipe, site: &Site, pages: usize) {
    let count_lists = [
        "exists",
        "crawler:waiting",
        "crawler:running",
        "crawler:failed",
    ];
    assert_eq!(recipe.redis(&count_lists), "0");
    let requests = site.requests.lock().clone();
    let mut seen: BTreeSet<_> = requests.iter().map(|(line, _)| line.clone()).collect();
    // After a refusal, a worker may test an exit with the front page.
    seen.remove("GET / HTTP/1.1");
    let wanted = (0..pages).map(|page| format!("GET /{page} HTTP/1.1"));
    assert_eq!(seen, wanted.collect());
    let is_direct = |(_, client): &(String, IpAddr)| *client == Ipv4Addr::LOCALHOST;
    assert!(!requests.iter().any(is_direct), "{requests:?}");
}

/// Waits for a condition, with a long time limit.
///
/// A failed scrape delays scaling down by the range of `rate()` plus the stabilization window, and
/// the scrapes of a busy machine can fail several times.
async fn wait(what: &str, mut check: impl AsyncFnMut() -> bool) {
    let deadline = TIMEOUT * 20;
    let waited = devcluster::wait_for(what, deadline, async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        Ok(check().await.then_some(()))
    });
    waited.await.unwrap();
}

fn free_address(cluster: &Cluster) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, cluster.free_port().unwrap()))
}

/// The template of the recipe's pod with Redis and its exporter.
async fn pod_of_queue(env: &Environment) -> PodTemplateSpec {
    let deployments: Api<Deployment> = Api::namespaced(env.client.clone(), NAMESPACE);
    let queue = deployments.get("crawler-queue").await.unwrap();
    queue.spec.unwrap().template
}

/// Starts the exporter with the arguments that it has in the recipe, where it is the pod's second container.
fn start_exporter(
    cluster: &Cluster,
    mut pod: PodSpec,
    redis: SocketAddr,
    address: SocketAddr,
) -> Process {
    let container = pod.containers.remove(1);
    let mut command = Command::new("prometheus-redis-exporter");
    command
        .args(container.args.unwrap())
        .arg(format!("--redis.addr=redis://{redis}"))
        .arg(format!("--web.listen-address={address}"));
    cluster.spawn("redis-exporter", command).unwrap()
}

/// The objects of the recipe, and the servers around them.
struct Recipe {
    env: Environment,
    prometheus: MetricsServer,
    redis: SocketAddr,
    operator: Operator,
    _exporter: Process,
}

impl Recipe {
    /// Applies the recipe, and starts the exporter, Prometheus and the operator. Redis does not run yet.
    async fn apply(scenario: Scenario) -> Self {
        let cluster = cluster_with_lease_apiserver().await;
        let mut env = Environment::on(cluster, NAMESPACE).await;
        env.allow_secrets();
        env.allow_secrets_for_leases();
        env.set_flag("--controllers", "proxies,autoscalers");
        let apply = ["apply", "--validate=strict", "-n", NAMESPACE, "-f", RECIPE];
        let applied = kubectl(cluster, &apply);
        assert!(!applied.contains("Warning"), "{applied}");

        let pod = pod_of_queue(&env).await;
        let redis = free_address(cluster);
        let exporter_address = free_address(cluster);
        let exporter = start_exporter(cluster, pod.spec.unwrap(), redis, exporter_address);
        let prometheus = MetricsServer::start(
            cluster,
            "redis",
            Backend::Prometheus,
            scenario.scrape_seconds,
        );
        let mut labels = pod.metadata.unwrap().labels.unwrap();
        labels.insert("namespace".into(), NAMESPACE.into());
        prometheus.set_targets("redis", &[(exporter_address, json!(labels))]);

        let sources = cluster.dir().join("redis-sources.yaml");
        let text = format!(
            "sources: [{{name: main, url: 'http://{}'}}]",
            prometheus.address
        );
        std::fs::write(&sources, text).unwrap();
        let flags = [
            "--no-leader-elect",
            "--metric-sources",
            sources.to_str().unwrap(),
        ];
        let recipe = Self {
            operator: env.operator_with(&flags),
            env,
            prometheus,
            redis,
            _exporter: exporter,
        };
        let allowed = json!({"spec": {"allowedNamespaces": {"names": [NAMESPACE]}}});
        patch(&recipe.profiles(), "redis-queue", allowed).await;
        let few = json!({"spec": {"maxReplicas": scenario.workers}});
        patch(&recipe.api::<AutoScaler>(), "crawler", few).await;
        if let Some(seconds) = scenario.window_seconds {
            recipe.shorten_times(seconds).await;
        }
        recipe
    }

    async fn shorten_times(&self, seconds: u32) {
        let profile = self.profiles().get("redis-queue").await.unwrap();
        let query = profile
            .spec
            .arrival_query
            .unwrap()
            .replace("[4m]", &format!("[{seconds}s]"));
        let change = json!({"spec": {"arrivalQuery": query}});
        patch(&self.profiles(), "redis-queue", change).await;
        let behavior = json!({
            "scaleDownStabilizationSeconds": seconds,
            "scaleDownMinIntervalSeconds": 0,
            "scaleDownMaxStep": "100%",
        });
        for name in ["crawler", "crawler-proxies"] {
            let change = json!({"spec": {"pollIntervalSeconds": 5, "behavior": behavior}});
            patch(&self.api::<AutoScaler>(), name, change).await;
        }
    }

    fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.env.client.clone(), NAMESPACE)
    }

    fn profiles(&self) -> Api<MetricProfile> {
        Api::all(self.env.client.clone())
    }

    async fn set_empty_means(&self, meaning: &str) {
        let change = json!({"spec": {"emptyMeans": meaning}});
        patch(&self.profiles(), "redis-queue", change).await;
    }

    async fn start_redis(&self) -> Process {
        let mut command = Command::new("redis-server");
        command
            .args(["--bind", "127.0.0.1", "--save", ""])
            .args(["--port", &self.redis.port().to_string()])
            .current_dir(self.env.cluster.dir());
        let redis = self.env.cluster.spawn("redis", command).unwrap();
        let started = redis.wait_for_log("Ready to accept connections", TIMEOUT);
        started.await.unwrap();
        redis
    }

    /// Runs a command of Redis, and returns its answer.
    fn redis(&self, words: &[&str]) -> String {
        let output = Command::new("redis-cli")
            .args(["-e", "-p", &self.redis.port().to_string()])
            .args(words)
            .output()
            .unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    async fn wait_for_reason(&self, type_: &str, reason: &str) {
        wait(&format!("{type_} with the reason {reason}"), async || {
            let scaler = self.api::<AutoScaler>().get("crawler").await.unwrap();
            let status = scaler.status.unwrap_or_default();
            conditions::find(&status.conditions, type_).is_some_and(|found| found.reason == reason)
        })
        .await;
    }

    async fn wait_for_polls(&self, polls: u32) {
        let enough = self.operator.metric(QUERIES).await + QUERIES_PER_POLL * f64::from(polls);
        wait("polls", async || {
            self.operator.metric(QUERIES).await >= enough
        })
        .await;
    }

    async fn wait_until_all_are_gone(&self) {
        wait("no workers and no proxies", async || {
            let workers = self.api::<Deployment>().get("crawler").await.unwrap();
            let proxies = self.env.proxies().list(&ListParams::default()).await;
            workers.spec.unwrap().replicas == Some(0) && proxies.unwrap().items.is_empty()
        })
        .await;
    }
}

/// Runs the pods of the workers.
struct Kubelet {
    cluster: &'static Cluster,
    pods: Api<Pod>,
    redis: SocketAddr,
    kubeconfig: PathBuf,
    site_ca: PathBuf,
    logs: Mutex<Vec<PathBuf>>,
    python: PathBuf,
    /// Whether no worker runs.
    is_idle: AtomicBool,
}

impl Kubelet {
    async fn new(recipe: &Recipe, site: &Site) -> Self {
        let cluster = recipe.env.cluster;
        let site_ca = cluster.dir().join("redis-site.crt");
        std::fs::write(&site_ca, &site.certificate).unwrap();
        let kubeconfig = cluster.service_account_kubeconfig(NAMESPACE, "crawler");
        Self {
            cluster,
            pods: recipe.api(),
            redis: recipe.redis,
            kubeconfig: kubeconfig.await.unwrap(),
            site_ca,
            logs: Mutex::default(),
            python: python_folder(),
            is_idle: AtomicBool::new(true),
        }
    }

    /// Once a second, ends the workers whose pods are gone, and starts one for each new pod.
    async fn run(&self) {
        let mut running: BTreeMap<String, Process> = BTreeMap::new();
        let workers = ListParams::default().labels("app=crawler");
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let Ok(pods) = self.pods.list(&workers).await else {
                continue;
            };
            let pod_names: BTreeSet<_> = pods.iter().map(ResourceExt::name_any).collect();
            let gone: Vec<_> = running
                .extract_if(.., |name, _| !pod_names.contains(name))
                .collect();
            for (_, process) in gone {
                process.signal(Signal::SIGTERM).unwrap();
                let exit = process.wait(TIMEOUT * 5).await.unwrap();
                assert!(exit.success(), "{}: {exit}", process.name());
            }
            for pod in pods {
                if let Entry::Vacant(entry) = running.entry(pod.name_any()) {
                    entry.insert(self.start(pod));
                }
            }
            self.is_idle.store(running.is_empty(), Ordering::Relaxed);
        }
    }

    fn start(&self, pod: Pod) -> Process {
        let name = pod.name_any();
        let words = pod.spec.unwrap().containers.remove(0).command.unwrap();
        let mut command = Command::new(self.python.join(&words[0]));
        command
            .args(&words[1..])
            .env_clear()
            .env("QUEUE", self.redis.to_string())
            .env("KUBECONFIG", &self.kubeconfig)
            .env("PYTHONPATH", repository().join("clients/python/src"))
            .env("REQUESTS_CA_BUNDLE", &self.site_ca);
        let worker = self.cluster.spawn(&name, command).unwrap();
        self.logs.lock().push(worker.log_path().to_owned());
        worker
    }

    fn pages_by_worker(&self) -> Vec<usize> {
        let paths = self.logs.lock().clone();
        let logs = paths
            .iter()
            .map(|path| std::fs::read_to_string(path).unwrap());
        logs.map(|log| log.matches("fetched https://").count())
            .collect()
    }
}
