//! Measures how fast a pool of proxies follows its crawlers, with an AutoScaler and with a HorizontalPodAutoscaler.
//! `benches/README.md` explains the rows; `make bench BENCH=closed-loop` runs this.

#[path = "../common/environment.rs"]
#[expect(dead_code, reason = "another benchmark measures what the proxies cost")]
mod environment;
#[path = "../common/external_metrics.rs"]
mod external_metrics;
mod pool;
#[path = "../common/prepare.rs"]
mod prepare;
mod scalers;
#[path = "../common/scrape.rs"]
#[expect(dead_code, reason = "only the pools are measured")]
mod scrape;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::progress::Progress;
use bench_support::table::{Goal, Row};
use bench_support::{machine, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options, wait_for};
use futures::future::try_join_all;
use mock_cloud::Settings;
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;
use serde_json::json;

use crate::environment::Environment;
use crate::pool::{
    ALL_SERVED, MAX_LEASES, MIN_PROXIES, Observation, Pool, ROWS, RoundFigures, observe_until,
};

/// The pool of the AutoScaler, and those of two HorizontalPodAutoscalers.
const POOLS: [&str; 3] = ["autoscaler", "hpa", "hpa-unlimited"];
/// The goal for the time from the earliest start of a machine until all crawlers have a proxy.
const GOAL_AFTER_BOOT: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_mins(5);

/// Measure how pools of proxies follow their crawlers, on a real control plane with mock-cloud.
#[derive(Debug, clap::Parser)]
#[command(name = "closed-loop")]
struct Flags {
    /// Test run: few crawlers and short times.
    #[arg(long, env = "CLOSED_LOOP_BENCH_QUICK")]
    quick: bool,
    /// How often the crawlers come and go.
    #[arg(long, env = "CLOSED_LOOP_BENCH_ROUNDS", value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: Option<u16>,
    /// Crawlers of each pool.
    #[arg(long, env = "CLOSED_LOOP_BENCH_CRAWLERS", value_parser = clap::value_parser!(u16).range(30..=1000))]
    crawlers: Option<u16>,
    /// How long a machine needs to start, in seconds.
    #[arg(long, env = "CLOSED_LOOP_BENCH_BOOT_SECONDS")]
    boot_seconds: Option<u16>,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Flags {
    /// Returns the first value in a usual run, and the second with `--quick`.
    fn usual_or_quick(&self, usual: u16, quick: u16) -> u16 {
        if self.quick { quick } else { usual }
    }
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
    // All three scalers read the demand at this interval, and wait for this window before they shrink a pool.
    let poll_seconds = flags.usual_or_quick(15, 5);
    let window_seconds = flags.usual_or_quick(60, 10);
    let crawlers = flags
        .crawlers
        .unwrap_or_else(|| flags.usual_or_quick(200, 40));
    let boot_seconds = flags
        .boot_seconds
        .unwrap_or_else(|| flags.usual_or_quick(30, 3));
    let boot = Duration::from_secs(boot_seconds.into());
    let rounds = flags.rounds.unwrap_or_else(|| flags.usual_or_quick(3, 1));

    progress.say("starting a control plane, mock-cloud, lease-apiserver and the operator");
    let options = Options::default()
        .controller_manager_arg("--controllers=horizontal-pod-autoscaler-controller")
        .controller_manager_arg(format!(
            "--horizontal-pod-autoscaler-sync-period={poll_seconds}s"
        ));
    let cluster = Cluster::start(options).await?;
    let client = prepare::prepare(&cluster).await?;
    let folder = cluster.dir().to_owned();
    let env = Environment::start(cluster, client, &folder, &clock).await?;
    let _operator = env.start_operator(&["--controllers", "autoscalers"])?;
    for name in POOLS {
        create_pool(&env, name).await?;
    }
    wait_for_first_proxies(&env).await?;
    // The first proxies are ready. Every further machine needs the boot time.
    let settings = Settings {
        provision_delay_milliseconds: u64::try_from(boot.as_millis())?,
        ..Settings::default()
    };
    env.cloud.set_settings(&settings).await?;
    let [ours, default, unlimited] = POOLS;
    scalers::create_autoscaler(&env, ours, poll_seconds, window_seconds).await?;
    scalers::serve_demand(&env).await?;
    scalers::create_hpa(&env, default, window_seconds, json!(null)).await?;
    // This policy lets the HorizontalPodAutoscaler reach any size in one step.
    let one_step = json!({"policies": [{"type": "Pods", "value": 1000, "periodSeconds": 1}]});
    scalers::create_hpa(&env, unlimited, window_seconds, one_step).await?;

    let mut pools = POOLS.map(|name| Pool::new(&env, name));
    // For each pool, this collects the figures of each round, in the order of `ROWS`.
    let mut figures = POOLS.map(|_| Vec::new());
    for round in 1..=rounds {
        progress.say(&format!("round {round}: {crawlers} crawlers come"));
        let is_served = |seen: &Observation| seen.is_served(crawlers);
        let starts = pools
            .iter_mut()
            .map(|pool| pool.start_crawlers(round, crawlers));
        try_join_all(starts).await?;
        observe_until(&env, &mut pools, "proxies for all crawlers", is_served).await?;
        // Once all are served, the crawlers stay for one more boot time.
        let stay_until = clock.elapsed() + boot;
        let is_over = |seen: &Observation| seen.at >= stay_until;
        observe_until(&env, &mut pools, "the crawlers to go", is_over).await?;

        progress.say("the crawlers go");
        let crawlers_left_at = clock.elapsed();
        for pool in &mut pools {
            pool.stop_crawlers().await?;
        }
        let is_small = |seen: &Observation| seen.proxies == MIN_PROXIES;
        observe_until(&env, &mut pools, "small pools", is_small).await?;
        for (pool, figures_of_pool) in pools.iter().zip(&mut figures) {
            let computed = pool.compute_figures(crawlers, crawlers_left_at);
            figures_of_pool.push(computed.context("a pool did not follow its crawlers")?);
        }
    }

    let rows = compare_medians(&figures, boot);
    let folder = environment::bench_folder();
    std::fs::create_dir_all(&folder)?;
    table::write(&rows, &folder.join("closed-loop.json"))?;
    table::print(&rows);
    Ok(())
}

async fn create_pool(env: &Environment, name: &str) -> Result<()> {
    let pool = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": "ProxyPool",
        "metadata": {"name": name},
        "spec": {
            "replicas": MIN_PROXIES,
            "maxLeasesPerTarget": MAX_LEASES,
            "template": {"spec": {"mode": "Managed", "provider": "local", "maxLeases": MAX_LEASES}},
        },
    });
    prepare::create(&env.pools(), pool).await
}

/// Waits until each pool has its [`MIN_PROXIES`] ready.
async fn wait_for_first_proxies(env: &Environment) -> Result<()> {
    let pools = env.pools();
    for name in POOLS {
        wait_for("the first proxies", TIMEOUT, async || {
            let pool = pools.get(name).await.ok();
            let ready = pool.and_then(|pool| Some(pool.status?.ready_replicas));
            let is_ready = ready.is_some_and(|ready| ready == i32::from(MIN_PROXIES));
            Ok(is_ready.then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Compares the medians of our pool with those of the other two. `figures` has the rounds of each of the [`POOLS`].
fn compare_medians(figures: &[Vec<RoundFigures>; 3], boot: Duration) -> Vec<Row> {
    let mut rows = Vec::new();
    for (index, (name, unit)) in ROWS.iter().enumerate() {
        let median = |rounds: &Vec<RoundFigures>| {
            machine::median(rounds.iter().map(|round| round[index]).collect())
        };
        let [ours, default, unlimited] = figures.each_ref().map(median);
        let row = || Row::new((*name).to_owned(), unit, Some(ours));
        rows.push(row().beside(Some(default), "default HPA", None));
        rows.push(row().beside(Some(unlimited), "HPA with unlimited steps", None));
        if *name == ALL_SERVED {
            let goal = (boot + GOAL_AFTER_BOOT).as_secs_f64();
            rows.push(row().beside(Some(goal), "boot time + 5 s", Some(Goal::AtMost(1.0))));
        }
    }
    rows
}
