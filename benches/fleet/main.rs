//! Measures what large pools cost proxy-operator and lease-apiserver, on a real control plane with
//! mock-cloud. `benches/README.md` explains the rows; `make bench` runs this.

#[path = "../common/environment.rs"]
mod environment;
mod flags;
mod leases;
mod memory;
mod peer;
mod phases;
mod pool;
#[path = "../common/prepare.rs"]
mod prepare;
mod quiet;
#[path = "../common/scrape.rs"]
mod scrape;
mod span;
mod startup;
mod usage;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bench_support::progress::Progress;
use bench_support::recorded::Recorded;
use bench_support::table::{Goal, Row};
use bench_support::{machine, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;

use crate::environment::Environment;
use crate::flags::{Flags, Phase, Plan};
use crate::peer::PeerResult;
use crate::phases::{Bench, number};
use crate::usage::Cost;

/// The flags that raise the request rate of kube-controller-manager, which deletes the members of a pool. Its
/// default of 20 requests per second would be the bottleneck.
const COLLECTOR_RATE: [&str; 2] = ["--kube-api-qps=500", "--kube-api-burst=1000"];

/// The factor by which a cost may grow faster than the pool: ten times the proxies may cost eleven times as much.
const GROWTH_MARGIN: f64 = 1.1;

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
    let results_folder = environment::bench_folder();
    std::fs::create_dir_all(&results_folder).context("cannot create the folder for results")?;
    machine::require_disk(&results_folder)?;
    let work_folder = || {
        let mut work = tempfile::Builder::new()
            .prefix("work-")
            .tempdir_in(&results_folder)?;
        work.disable_cleanup(flags.keep);
        if flags.keep {
            progress.say(&format!("logs and data: {}", work.path().display()));
        }
        anyhow::Ok(work)
    };
    // The peer is a client that only creates the objects. It is measured once for each size.
    let mut peers = BTreeMap::new();
    // The counts of all pools are checked at the end, so that one high count hides no other figure.
    let mut all_counts = Vec::new();
    for pool in &flags.pools {
        // The size and the cost of the first pool of this kind, which the larger ones are compared with.
        let mut first: Option<(usize, Cost)> = None;
        for plan in flags.plans(*pool) {
            let name = plan.name();
            let count = plan.proxies();
            if plan.has(Phase::Peer) && !peers.contains_key(&count) {
                progress.say(&format!("a client only creates {count} objects"));
                let work = work_folder()?;
                let (_cluster, client) = start_cluster(work.path()).await?;
                let peer = peer::measure(&client, count, &*clock).await?;
                progress.say(&format!("it needed {:.1} s", peer.seconds));
                peers.insert(count, peer);
            }
            progress.say(&format!("{name}: starting the processes"));
            let work = work_folder()?;
            let peer = peers.get(&count).copied();
            let Measured {
                mut rows,
                cost,
                recorded,
            } = measure(&plan, peer, work.path(), &clock, &progress).await?;
            if let (Some((first_count, small)), Ok(large)) = (&first, &cost) {
                progress.say(&format!("{name}: compared with {first_count} proxies"));
                let growth = growth(small, large, number(count) / number(*first_count));
                table::print(&growth);
                rows.extend(growth);
            }
            let file = results_folder.join(format!("fleet-{name}.json"));
            table::write(&rows, &file)?;
            progress.say(&format!("written to {}", file.display()));
            all_counts.push((name, recorded));
            // An error ends the benchmark only here, so that the rows before it are saved.
            let cost = cost?;
            if first.is_none() {
                first = Some((count, cost));
            }
        }
    }
    for (name, recorded) in all_counts {
        recorded.check().context(name)?;
    }
    Ok(())
}

/// Compares the costs of two pools, of which one has `factor` times as many proxies.
fn growth(small: &Cost, large: &Cost, factor: f64) -> Vec<Row> {
    let goal = Some(Goal::AtMost(factor * GROWTH_MARGIN));
    let compared = large.iter().filter_map(|figure| {
        let earlier = small.iter().find(|other| other.name == figure.name)?;
        let row = Row::new(
            format!("growth, {}", figure.name),
            figure.unit,
            Some(figure.value),
        );
        Some(row.beside(Some(earlier.value), "the first size", goal))
    });
    compared.collect()
}

/// Starts a control plane. Each measurement has its own, so that it does not pay for the one before.
async fn start_cluster(folder: &Path) -> Result<(Cluster, kube::Client)> {
    let durable = Options::default().durable().dir(folder.join("cluster"));
    let options = COLLECTOR_RATE
        .into_iter()
        .fold(durable, Options::controller_manager_arg);
    let cluster = Cluster::start(options).await?;
    let client = prepare::prepare(&cluster).await?;
    Ok((cluster, client))
}

/// What the measurement of one pool has given.
struct Measured {
    /// The rows of the phases that have run.
    rows: Vec<Row>,
    /// The pool's cost, or the error that has ended the measurement early.
    cost: Result<Cost>,
    recorded: Recorded,
}

/// Measures one pool on a new control plane. Only a failure to start the processes is returned as an error.
async fn measure(
    plan: &Plan<'_>,
    peer: Option<PeerResult>,
    folder: &Path,
    clock: &Arc<dyn Clock>,
    progress: &Progress,
) -> Result<Measured> {
    let (cluster, client) = start_cluster(folder).await?;
    let env = Environment::start(cluster, client, folder, clock).await?;
    let operator_pid = Cell::new(None);
    let mut bench = Bench {
        plan,
        env: &env,
        progress,
        operator_pid: &operator_pid,
        rows: Vec::new(),
        printed: 0,
        cost: Cost::new(),
        recorded: if plan.has_default_settings() {
            Recorded::of(&format!("fleet-{}", plan.name()))?
        } else {
            Recorded::default()
        },
    };
    let outcome = tokio::select! {
        outcome = Box::pin(bench.run(peer)) => outcome,
        never = usage::report_progress(&env, &operator_pid, progress) => match never {},
    };
    bench.print_new_rows();
    Ok(Measured {
        rows: bench.rows,
        recorded: bench.recorded,
        cost: outcome.map(|()| bench.cost),
    })
}
