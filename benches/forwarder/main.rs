//! Compares `kubectl px connect` with squid and tinyproxy. `benches/README.md` explains the rows;
//! `make bench BENCH=forwarder` runs this.
//!
//! These three proxy servers are the *candidates*. Ours is always the first, and the other two are the *peers*.

mod candidates;
#[path = "../common/environment.rs"]
#[expect(dead_code, reason = "another benchmark measures what the proxies cost")]
mod environment;
#[path = "../common/prepare.rs"]
mod prepare;
#[path = "../common/scrape.rs"]
#[expect(dead_code, reason = "only the forwarder is measured")]
mod scrape;
mod traffic;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::machine::{self, median};
use bench_support::progress::Progress;
use bench_support::table::{Goal, Row};
use bench_support::{run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;

use crate::candidates::{Candidate, Setup};
use crate::environment::Environment;
use crate::traffic::Upstream;

/// Open files that a process needs besides those of its tunnels.
const OTHER_FILES: u32 = 300;
/// The most memory that our forwarder should need without tunnels.
const IDLE_GOAL_MIB: f64 = 20.0;
/// The most memory that it should need with all idle tunnels open.
const LOADED_GOAL_MIB: f64 = 100.0;

/// Compare the forwarder with squid and tinyproxy, all chained to the same upstream proxy.
#[derive(Debug, clap::Parser)]
#[command(name = "forwarder")]
struct Flags {
    /// Results are medians over the rounds.
    #[arg(long, env = "FORWARDER_BENCH_ROUNDS", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Length of each measurement.
    #[arg(long, env = "FORWARDER_BENCH_MILLISECONDS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(100..=60_000))]
    milliseconds: u64,
    /// Number of idle tunnels, as far as the limit of open files allows.
    #[arg(long, env = "FORWARDER_BENCH_TUNNELS", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=25_000))]
    tunnels: u32,
    /// Processes of squid. More than one need root.
    #[arg(long, env = "FORWARDER_BENCH_SQUID_WORKERS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    squid_workers: u16,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A kind of traffic, and the two rows that it gives.
struct Load {
    client: traffic::Client,
    clients: u16,
    rate: Figure,
    /// The goal for our rate, as a multiple of each peer's.
    goal: f64,
    /// The processor time for each unit of traffic.
    cost: Figure,
    /// The factor that converts seconds to the unit of `cost`.
    cost_per_second: f64,
}

/// The name and the unit of a row.
struct Figure {
    name: &'static str,
    unit: &'static str,
}

const LOADS: [Load; 2] = [
    Load {
        client: traffic::use_tunnels,
        clients: 32,
        rate: Figure {
            name: "new tunnels, 32 clients",
            unit: "1/s",
        },
        goal: 2.0,
        cost: Figure {
            name: "processor time of a tunnel",
            unit: "us",
        },
        cost_per_second: 1e6,
    },
    Load {
        client: traffic::download,
        clients: 4,
        rate: Figure {
            name: "throughput, 4 downloads",
            unit: "GiB/s",
        },
        goal: 1.0,
        cost: Figure {
            name: "processor time of a GiB",
            unit: "ms",
        },
        cost_per_second: 1e3,
    },
];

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
    // A candidate needs two sockets for each tunnel.
    let open_files = open_files()?.min(2 * flags.tunnels + OTHER_FILES);
    let tunnels = open_files.saturating_sub(OTHER_FILES) / 2;
    if tunnels < flags.tunnels {
        progress.say(&format!(
            "the limit of {open_files} open files (ulimit -n) allows only {tunnels} idle tunnels"
        ));
    }

    progress.say("starting a control plane, lease-apiserver, the operator and the candidates");
    let cluster = Cluster::start(Options::default()).await?;
    let client = prepare::prepare(&cluster).await?;
    let folder = cluster.dir().to_owned();
    let env = Environment::start(cluster, client, &folder, &clock).await?;
    let _operator = env.start_operator(&["--allow-proxy-cidrs", "127.0.0.1/32"])?;
    let upstream = Upstream::start()?;
    let setup = Setup {
        cluster: &env.cluster,
        upstream: upstream.address,
        open_files,
    };
    let candidates = [
        setup.forwarder(&env).await?,
        setup.squid(flags.squid_workers).await?,
        setup.tinyproxy().await?,
    ];
    let idle = candidates
        .iter()
        .map(Candidate::resident_mib)
        .collect::<Result<Vec<_>>>()?;

    let mut rows = Vec::new();
    for load in &LOADS {
        let averages = std::fs::read_to_string("/proc/loadavg")?;
        let average = averages.split(' ').next().unwrap_or_default();
        progress.say(&format!(
            "{}; the load average is {average}",
            load.rate.name
        ));
        rows.extend(measure(load, &candidates, upstream.address, flags, &clock).await?);
    }

    progress.say("idle tunnels");
    let mut loaded = Vec::new();
    for candidate in &candidates {
        let open = traffic::open_idle(candidate.address, tunnels).context(candidate.name)?;
        loaded.push(candidate.resident_mib()?);
        upstream.close_idle_tunnels();
        drop(open);
    }
    let with_tunnels = format!("resident memory with {tunnels} idle tunnels");
    rows.extend(memory_rows(
        "resident memory, idle",
        &idle,
        &candidates,
        IDLE_GOAL_MIB,
    ));
    rows.extend(memory_rows(
        &with_tunnels,
        &loaded,
        &candidates,
        LOADED_GOAL_MIB,
    ));
    env.check_running()?;

    let folder = environment::bench_folder();
    std::fs::create_dir_all(&folder).context("cannot create the folder for results")?;
    let file = folder.join("forwarder.json");
    table::write(&rows, &file)?;
    table::print(&rows);
    progress.say(&format!("written to {}", file.display()));
    Ok(())
}

/// Compares our memory with that of each peer, and with the goal. `mib` has the order of `candidates`.
fn memory_rows(name: &str, mib: &[f64], candidates: &[Candidate], goal_mib: f64) -> Vec<Row> {
    let mut rows = compare((name, "MiB"), mib, candidates, None);
    let ours = Row::new(name.to_owned(), "MiB", mib.first().copied());
    rows.push(ours.beside(Some(goal_mib), "the goal", Some(Goal::AtMost(1.0))));
    rows
}

/// Measures one kind of traffic, and returns its rows. Each round measures all candidates, beginning with
/// another one each time, and then the clients straight at the upstream proxy.
async fn measure(
    load: &Load,
    candidates: &[Candidate],
    upstream: SocketAddr,
    flags: &Flags,
    clock: &Arc<dyn Clock>,
) -> Result<Vec<Row>> {
    let time = Duration::from_millis(flags.milliseconds);
    // Returns the units of traffic, which are tunnels or GiB, and their rate.
    let send = |proxy| {
        let start = clock.elapsed();
        let units = traffic::run(load.client, load.clients, proxy, time)?;
        let seconds = clock.elapsed().saturating_sub(start).as_secs_f64();
        anyhow::Ok((units, units / seconds))
    };
    let mut rates = vec![Vec::new(); candidates.len()];
    let mut costs = rates.clone();
    let mut direct = Vec::new();
    for round in 0..usize::from(flags.rounds) {
        for turn in 0..candidates.len() {
            let index = (round + turn) % candidates.len();
            let candidate = &candidates[index];
            machine::wait_until_quiet(Duration::from_millis(200), clock).await?;
            let before = candidate.processor_time()?;
            let (units, rate) = send(candidate.address).context(candidate.name)?;
            let used = candidate.processor_time()?.saturating_sub(before);
            rates[index].push(rate);
            costs[index].push(used.as_secs_f64() * load.cost_per_second / units);
        }
        let (_, rate) = send(upstream)?;
        direct.push(rate);
    }
    let rates: Vec<_> = rates.into_iter().map(median).collect();
    let costs: Vec<_> = costs.into_iter().map(median).collect();
    let mut rows = compare(
        (load.rate.name, load.rate.unit),
        &rates,
        candidates,
        Some(Goal::AtLeast(load.goal)),
    );
    let ours = Row::new(
        load.rate.name.to_owned(),
        load.rate.unit,
        rates.first().copied(),
    );
    rows.push(ours.beside(Some(median(direct)), "straight to the upstream proxy", None));
    rows.extend(compare(
        (load.cost.name, load.cost.unit),
        &costs,
        candidates,
        None,
    ));
    Ok(rows)
}

/// Returns a row that compares our figure with that of each other candidate. `figures` has the order of
/// `candidates`, and ours is first.
fn compare(
    (name, unit): (&str, &'static str),
    figures: &[f64],
    candidates: &[Candidate],
    goal: Option<Goal>,
) -> Vec<Row> {
    let peers = figures.iter().zip(candidates).skip(1);
    let ours = || Row::new(name.to_owned(), unit, figures.first().copied());
    peers
        .map(|(figure, peer)| ours().beside(Some(*figure), peer.name, goal))
        .collect()
}

/// Reads this process's limit of open files, which the candidates inherit.
fn open_files() -> Result<u32> {
    let limits = std::fs::read_to_string("/proc/self/limits")?;
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let limit = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    limit.context("/proc/self/limits has no limit of open files")
}
