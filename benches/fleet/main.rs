//! Measures what 1,000 proxies cost proxy-operator and lease-apiserver, on a real control plane with
//! mock-cloud. `docs/benchmarks.md` explains the rows; `make bench` runs this.

#[path = "../common/environment.rs"]
mod environment;
mod flags;
mod leases;
mod memory;
mod peer;
mod phases;
#[path = "../common/prepare.rs"]
mod prepare;
#[path = "../common/scrape.rs"]
mod scrape;
mod span;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bench_support::progress::Progress;
use bench_support::table::{Goal, Row};
use bench_support::{machine, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;

use crate::environment::Environment;
use crate::flags::{Flags, Plan};
use crate::phases::{Bench, Cost};

/// kube-controller-manager deletes the members of a pool. Its default of 20 requests per second
/// would be the bottleneck.
const COLLECTOR_RATE: [&str; 2] = ["--kube-api-qps=500", "--kube-api-burst=1000"];

#[tokio::main]
async fn main() -> ExitCode {
    runtime_kit::tls::install_default_provider();
    let Flags { plan } = Flags::parse();
    // `cargo test --all-targets` runs benchmarks, too, but without this flag.
    if !plan.bench {
        return ExitCode::SUCCESS;
    }
    run::run(Box::pin(benchmark(&plan))).await
}

async fn benchmark(plan: &Plan) -> Result<()> {
    let clock = SystemClock::shared();
    let progress = Progress::new(&clock);
    let bench = environment::bench_folder();
    std::fs::create_dir_all(&bench).context("cannot create the folder for results")?;
    let mut work = tempfile::Builder::new()
        .prefix("work-")
        .tempdir_in(&bench)?;
    work.disable_cleanup(plan.keep);
    machine::require_disk(work.path())?;
    if plan.keep {
        progress.say(&format!("logs and data: {}", work.path().display()));
    }
    let tenfold = || {
        plan.tenfold()
            .context("--growth needs --proxies of at most 1000")
    };
    let tenfold = plan.growth.then(tenfold).transpose()?;
    let (mut rows, mut outcome) = measure(plan, work.path(), &clock, &progress).await?;
    if let (Some(tenfold), Ok(small)) = (tenfold, &outcome) {
        let folder = work.path().join("tenfold");
        let (more_rows, large) = measure(&tenfold, &folder, &clock, &progress).await?;
        rows.extend(more_rows);
        for ((name, unit, large), (.., small)) in large.iter().flatten().zip(small) {
            let row = Row::new(format!("growth: {name}"), unit, Some(*large));
            rows.push(row.beside(
                Some(*small),
                "a tenth of the proxies",
                Some(Goal::AtMost(10.0)),
            ));
        }
        outcome = large;
    }
    let file = bench.join("fleet.json");
    table::write(&rows, &file)?;
    table::print(&rows);
    progress.say(&format!("written to {}", file.display()));
    outcome.map(drop)
}

/// Returns the rows before the first error, and that error.
async fn measure(
    plan: &Plan,
    folder: &Path,
    clock: &Arc<dyn Clock>,
    progress: &Progress,
) -> Result<(Vec<Row>, Result<Cost>)> {
    progress.say("starting a control plane");
    let options = Options::default().durable().dir(folder.join("cluster"));
    let options = COLLECTOR_RATE
        .into_iter()
        .fold(options, Options::controller_manager_arg);
    let cluster = Cluster::start(options).await?;
    let client = prepare::prepare(&cluster).await?;
    progress.say("measuring a client that only creates the objects");
    let peer = peer::measure(&client, plan.proxies(), &**clock).await?;
    progress.say("starting mock-cloud, echo and lease-apiserver");
    let env = Environment::start(cluster, client, folder, clock).await?;
    let mut bench = Bench {
        plan,
        env: &env,
        progress,
        rows: Vec::new(),
    };
    let outcome = bench.run(peer).await;
    Ok((bench.rows, outcome))
}
