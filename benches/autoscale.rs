//! Measures what 1,000 AutoScalers cost proxy-operator, while the metric source of some of them hangs.
//! `benches/README.md` explains the rows; `make bench BENCH=autoscale` runs this.

#[path = "common/prepare.rs"]
mod prepare;
#[path = "common/scrape.rs"]
mod scrape;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::routing::post;
use bench_support::progress::Progress;
use bench_support::table::Row;
use bench_support::{machine, process, run, table};
use clap::Parser as _;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use devcluster::{Cluster, Options, Process, wait_for};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::apps::v1::Deployment;
use kube::api::ListParams;
use kube::{Api, Client};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;
use serde_json::json;
use tokio::net::TcpListener;

use crate::prepare::{NAMESPACE, OPERATOR, create};
use crate::scrape::Scrape;

const TIMEOUT: Duration = Duration::from_mins(5);
/// The number of concurrent requests that create the objects.
const CLIENTS: usize = 16;
/// One in this many AutoScalers uses the metric source that hangs.
const AUTOSCALERS_PER_HANGING_ONE: usize = 50;
/// The size of each Deployment.
const REPLICAS: u32 = 5;
/// The load that the AutoScalers aim at for each replica.
const TARGET_PER_REPLICA: u32 = 100;

/// Measure proxy-operator with many AutoScalers on a real control plane.
#[derive(Debug, clap::Parser)]
#[command(name = "autoscale")]
struct Flags {
    #[arg(long, env = "AUTOSCALE_BENCH_AUTOSCALERS", default_value_t = 1000)]
    autoscalers: usize,
    /// How long they are measured, in seconds.
    #[arg(long, env = "AUTOSCALE_BENCH_SECONDS", default_value_t = 60)]
    seconds: u64,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    runtime_kit::tls::install_default_provider();
    let flags = Flags::parse();
    // `cargo test --all-targets` runs benchmarks, too, but without this flag.
    if !flags.bench {
        return ExitCode::SUCCESS;
    }
    run::run(Box::pin(benchmark(&flags))).await
}

async fn benchmark(flags: &Flags) -> Result<()> {
    let clock = SystemClock::shared();
    let progress = Progress::new(&clock);
    let count = flags.autoscalers;
    progress.say("starting a control plane");
    // At its default rate, kube-controller-manager would write the status of Deployments during the measurement.
    let options = Options::default()
        .durable()
        .controller_manager_arg("--kube-api-qps=500")
        .controller_manager_arg("--kube-api-burst=1000");
    let cluster = Cluster::start(options).await?;
    let client = prepare::prepare(&cluster).await?;
    progress.say(&format!("creating {count} Deployments and AutoScalers"));
    create_objects(&client, count).await?;
    progress.say("waiting until all Deployments have a status");
    wait_for_statuses(&client).await?;

    let (operator, admin) = start_operator(&cluster).await?;
    progress.say("waiting until all are evaluated");
    wait_for_evaluations(&operator, admin, count).await?;
    progress.say("waiting until nothing is written for 10 s");
    wait_until_idle(admin, &*clock).await?;

    progress.say(&format!("measuring for {} s", flags.seconds));
    let duration = Duration::from_secs(flags.seconds);
    let rows = measure(&operator, admin, &*clock, duration).await?;
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("bench");
    std::fs::create_dir_all(&folder)?;
    table::write(&rows, &folder.join("autoscale.json"))?;
    table::print(&rows);
    Ok(())
}

/// Waits until kube-controller-manager has written the status of each Deployment.
async fn wait_for_statuses(client: &Client) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), NAMESPACE);
    wait_for("statuses of the Deployments", TIMEOUT, async || {
        let Ok(list) = deployments.list(&ListParams::default()).await else {
            return Ok(None);
        };
        let has_status = |deployment: &Deployment| {
            let status = deployment.status.as_ref();
            status.is_some_and(|status| status.observed_generation > Some(0))
        };
        Ok(list.iter().all(has_status).then_some(()))
    })
    .await?;
    Ok(())
}

/// Waits until the operator has evaluated its `count` AutoScalers.
async fn wait_for_evaluations(operator: &Process, admin: SocketAddr, count: usize) -> Result<()> {
    wait_for("evaluations", TIMEOUT, async || {
        operator.check_running()?;
        let Ok(scrape) = scrape::scrape(admin).await else {
            return Ok(None);
        };
        // On average, each AutoScaler has then been evaluated twice.
        let is_ready = evaluations(&scrape) >= 2.0 * f64::from(u32::try_from(count).unwrap_or(0));
        Ok(is_ready.then_some(()))
    })
    .await?;
    Ok(())
}

/// Compares the operator's metrics and processor time before and after `duration`, and returns the rows of the result.
async fn measure(
    operator: &Process,
    admin: SocketAddr,
    clock: &dyn Clock,
    duration: Duration,
) -> Result<[Row; 7]> {
    let before = scrape::scrape(admin).await?;
    let time_before = process::processor_time(operator.pid())?;
    let started = clock.elapsed();
    clock.sleep(duration).await;
    let after = scrape::scrape(admin).await?;
    let seconds = clock.elapsed().saturating_sub(started).as_secs_f64();
    let processor_time = process::processor_time(operator.pid())?.saturating_sub(time_before);

    let lag_metric = "proxy_operator_autoscaler_lag_seconds";
    let lag = after
        .histogram(lag_metric)
        .since(&before.histogram(lag_metric));
    let grown = |value: fn(&Scrape) -> f64| value(&after) - value(&before);
    let row = |name: &str, unit, value| Row::new(name.to_owned(), unit, value);
    Ok([
        row(
            "evaluations per second",
            "1/s",
            Some(grown(evaluations) / seconds),
        ),
        row("p50 of the delay of evaluations", "s", lag.quantile(0.5)),
        row("p99 of the delay of evaluations", "s", lag.quantile(0.99)),
        row(
            "reads of the operator per evaluation",
            "",
            Some(grown(reads) / grown(evaluations)),
        ),
        row(
            "writes of the operator without leadership",
            "",
            Some(grown(writes)),
        )
        .none_wanted(),
        row(
            "processor time of the operator per hour",
            "s/h",
            Some(processor_time.as_secs_f64() * 3600.0 / seconds),
        ),
        row(
            "resident memory",
            "MiB",
            Some(machine::resident_mib(operator.pid())?),
        ),
    ])
}

/// Waits until the operator has written nothing for ten seconds, but at most for five minutes.
async fn wait_until_idle(admin: SocketAddr, clock: &dyn Clock) -> Result<()> {
    let mut writes_before: Option<f64> = None;
    for _ in 0..30 {
        clock.sleep(Duration::from_secs(10)).await;
        let writes_now = writes(&scrape::scrape(admin).await?);
        if writes_before.is_some_and(|before| writes_now.total_cmp(&before).is_eq()) {
            break;
        }
        writes_before = Some(writes_now);
    }
    Ok(())
}

/// How often the operator has evaluated an AutoScaler.
fn evaluations(scrape: &Scrape) -> f64 {
    scrape.sum("proxy_operator_autoscaler_lag_seconds_count", |_| true)
}

fn reads(scrape: &Scrape) -> f64 {
    scrape.sum("rest_client_requests_total", |_| true) - writes(scrape)
}

fn writes(scrape: &Scrape) -> f64 {
    scrape.sum("rest_client_requests_total", |labels| {
        labels.get("method").is_some_and(|method| method != "GET")
    })
}

/// Creates `count` Deployments with an AutoScaler each, and the two profiles of their metrics. The Deployments
/// are paused, so that they have no pods.
async fn create_objects(client: &Client, count: usize) -> Result<()> {
    let profiles: Api<MetricProfile> = Api::all(client.clone());
    for source in ["main", "hanging"] {
        let spec = json!({
            "source": source,
            "query": "load{name=\"{{name}}\"}",
            "kind": "Total",
            "unchecked": true,
            "allowedNamespaces": {"names": [NAMESPACE]},
        });
        create(
            &profiles,
            json!({"metadata": {"name": source}, "spec": spec}),
        )
        .await?;
    }
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), NAMESPACE);
    let scalers: Api<AutoScaler> = Api::namespaced(client.clone(), NAMESPACE);
    let create_pair = async |index: usize| {
        let name = format!("shop-{index}");
        let labels = json!({"app": name});
        let deployment = json!({
            "metadata": {"name": name},
            "spec": {
                "paused": true,
                "replicas": REPLICAS,
                "selector": {"matchLabels": labels},
                "template": {
                    "metadata": {"labels": labels},
                    "spec": {"containers": [{"name": "shop", "image": "shop"}]},
                },
            },
        });
        create(&deployments, deployment).await?;
        let source = if index.is_multiple_of(AUTOSCALERS_PER_HANGING_ONE) {
            "hanging"
        } else {
            "main"
        };
        let metric = |name: &str| json!({"name": name, "type": "Prometheus", "metricProfileRef": source, "targetPerReplica": TARGET_PER_REPLICA});
        let spec = json!({
            "targetRef": {"name": name},
            "minReplicas": 1,
            "maxReplicas": 20,
            "metrics": [metric("a"), metric("b")],
        });
        create(&scalers, json!({"metadata": {"name": name}, "spec": spec})).await
    };
    stream::iter((0..count).map(create_pair))
        .buffer_unordered(CLIENTS)
        .try_collect()
        .await
}

/// Starts the operator with a metric source that answers at once, and one that never does. Returns the process and the
/// address of its metrics.
async fn start_operator(cluster: &Cluster) -> Result<(Process, SocketAddr)> {
    // This load is exactly the target of the AutoScalers, so none of them scales.
    let load = REPLICAS * TARGET_PER_REPLICA;
    let answer = json!({
        "status": "success",
        "data": {"resultType": "vector", "result": [{"metric": {}, "value": [0, load.to_string()]}]},
    });
    let main = serve(post(move || async move { answer.to_string() })).await?;
    let hanging = serve(post(std::future::pending::<String>)).await?;
    let sources = cluster.dir().join("sources.yaml");
    let text = format!(
        "sources:\n- {{name: main, url: 'http://{main}'}}\n- {{name: hanging, url: 'http://{hanging}'}}\n"
    );
    std::fs::write(&sources, text)?;
    let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, cluster.free_port()?));
    let kubeconfig = cluster
        .service_account_kubeconfig(OPERATOR, OPERATOR)
        .await?;
    let program = process::program("proxy-operator", env!("CARGO_BIN_EXE_proxy-operator"));
    let mut command = Command::new(program);
    command
        .args(["--controllers", "autoscalers", "--no-leader-elect"])
        .args(["--bind-address", &admin.to_string()])
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .arg("--metric-sources")
        .arg(sources);
    Ok((cluster.spawn("proxy-operator", command)?, admin))
}

/// Starts a fake Prometheus that answers queries with `respond`, and returns its address.
async fn serve(respond: axum::routing::MethodRouter) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr().context("no address")?;
    let routes = Router::new().route("/api/v1/query", respond);
    drop(tokio::spawn(
        async move { axum::serve(listener, routes).await },
    ));
    Ok(address)
}
