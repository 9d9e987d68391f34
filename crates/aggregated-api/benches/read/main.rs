//! Measures reads, watches and starts of this library's sample server, and compares them with the Go
//! sample-apiserver on the same control plane. `make bench` runs it, and `benches/README.md` explains the
//! rows and why the comparison is fair.
//!
//! ```text
//! subjects, serve    start each server as a process of its own
//! objects            fills their stores with the same objects
//! reads, watches     measure each server in turn, in several rounds
//! starts             measures a start with many objects
//! figures            collects the results for the table and target/bench/read.json
//! ```

mod figures;
mod flags;
mod objects;
mod reads;
mod serve;
mod starts;
mod subjects;
#[path = "../../examples/wardle/wardle/mod.rs"]
mod wardle;
mod watches;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::Store;
use aggregated_api::store::etcd::{self, EtcdStore};
use aggregated_api::store::redb::{self, RedbStore};
use anyhow::{Context as _, Result, bail};
use bench_support::progress::Progress;
use bench_support::{machine, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;

use crate::figures::Figures;
use crate::flags::{Flags, Plan, Role};
use crate::subjects::{Data, Launcher, ServerKind};

const ALL_SERVERS: [ServerKind; 3] = [ServerKind::Redb, ServerKind::Sample, ServerKind::Etcd];
/// The servers for the measurements in which our store makes no difference, or in which etcd would take
/// long to fill.
const WITHOUT_ETCD: [ServerKind; 2] = [ServerKind::Redb, ServerKind::Sample];
/// The goal for the time from the start of a server with 100,000 objects until it is ready.
const READY_SECONDS: f64 = 1.0;
/// The longest wait for a quiet machine before a measurement.
const QUIET_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> ExitCode {
    runtime_kit::tls::install_default_provider();
    let Flags { role, plan } = Flags::parse();
    match role {
        Some(Role::Serve(flags)) => run::run(serve::serve(flags)).await,
        // `cargo test --all-targets` runs benchmarks, too, but without this flag.
        None if !plan.bench => ExitCode::SUCCESS,
        None => run::run(Box::pin(benchmark(&plan))).await,
    }
}

async fn benchmark(plan: &Plan) -> Result<ExitCode> {
    let clock = SystemClock::shared();
    let progress = Progress::new(&clock);
    let bench = bench_folder()?;
    std::fs::create_dir_all(&bench).context("cannot create the folder of the results")?;
    let mut work = tempfile::Builder::new()
        .prefix("work-")
        .tempdir_in(&bench)?;
    work.disable_cleanup(plan.keep);
    machine::require_disk(work.path())?;
    if plan.keep {
        progress.say(&format!("logs and data: {}", work.path().display()));
    }

    progress.say("starting a control plane");
    let options = Options::default()
        .durable()
        .dir(work.path().join("cluster"));
    let cluster = Cluster::start(options).await?;
    let figures = measure(plan, &cluster, work.path(), &clock, &progress).await?;
    drop(cluster);

    let rows = figures.rows(&[(starts::ready(100_000), READY_SECONDS)]);
    let file = bench.join("read.json");
    table::write(&rows, &file)?;
    table::print(&rows);
    figures.print_spread();
    progress.say(&format!("written to {}", file.display()));
    Ok(if figures.complete() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn measure(
    plan: &Plan,
    cluster: &Cluster,
    folder: &Path,
    clock: &Arc<dyn Clock>,
    progress: &Progress,
) -> Result<Figures> {
    let launcher = Launcher::new(cluster, folder, clock).await?;
    progress.say("filling the stores");
    fill(&launcher, Data::ForReads, reads::OBJECTS).await?;
    if plan.wants("start") {
        fill(&launcher, Data::ForStarts, plan.objects()).await?;
    }
    let mut figures = Figures::default();
    if plan.wants("reads") {
        let mut servers = Vec::new();
        for kind in ALL_SERVERS {
            let running = launcher.start(kind, Data::ForReads).await?;
            reads::check(&running, reads::OBJECTS)
                .await
                .with_context(|| kind.name())?;
            servers.push((kind, running));
        }
        for round in 0..plan.rounds() {
            progress.say(&format!("reads, round {}", round + 1));
            // The order changes, because the cleanup of one server can slow down the next.
            servers.rotate_left(1);
            for (kind, running) in &servers {
                machine::wait_until_quiet(QUIET_TIMEOUT, clock).await?;
                reads::round(&launcher, *kind, running, plan.measured(), &mut figures).await?;
            }
        }
    }
    if plan.wants("watches") {
        for watchers in plan.watchers() {
            for round in 0..plan.rounds() {
                progress.say(&format!("{watchers} watchers, round {}", round + 1));
                for kind in order_in(round) {
                    machine::wait_until_quiet(QUIET_TIMEOUT, clock).await?;
                    watches::round(&launcher, kind, watchers, round, &mut figures)
                        .await
                        .with_context(|| format!("{watchers} watchers of {}", kind.name()))?;
                }
            }
        }
    }
    if plan.wants("start") {
        for round in 0..plan.rounds() {
            progress.say(&format!("starts, round {}", round + 1));
            for kind in order_in(round) {
                starts::round(&launcher, kind, plan.objects(), &mut figures)
                    .await
                    .with_context(|| format!("start of {}", kind.name()))?;
            }
        }
    }
    cluster.check_running()?;
    Ok(figures)
}

/// The order of the servers in a round. They take turns to be first.
fn order_in(round: u16) -> [ServerKind; 2] {
    let mut order = WITHOUT_ETCD;
    order.rotate_left(usize::from(round) % WITHOUT_ETCD.len());
    order
}

/// Fills the stores of all servers with the same objects. Our server on etcd gets only those for the reads.
async fn fill(launcher: &Launcher<'_>, data: Data, count: u32) -> Result<()> {
    let file = RedbStore::open(launcher.redb(data), redb::Options::default())?;
    let redb: Arc<dyn Store> = Arc::new(file);
    objects::fill(&redb, count).await.context("into redb")?;
    drop(redb);
    let prefix = Launcher::prefix(ServerKind::Sample, data);
    objects::fill_peer(launcher.etcd(), &prefix, count)
        .await
        .context("into the peer's etcd")?;
    if data == Data::ForReads {
        let options = etcd::Options::new(launcher.etcd(), Launcher::prefix(ServerKind::Etcd, data));
        let etcd: Arc<dyn Store> = Arc::new(EtcdStore::connect(options).await?);
        objects::fill(&etcd, count).await.context("into etcd")?;
    }
    Ok(())
}

/// `<target>/bench`, where results and data go.
fn bench_folder() -> Result<PathBuf> {
    let program = std::env::current_exe()?;
    // <target>/release/deps/read-<hash>
    let Some(target) = program.ancestors().nth(3) else {
        bail!("{} is not in a target folder", program.display());
    };
    Ok(target.join("bench"))
}
