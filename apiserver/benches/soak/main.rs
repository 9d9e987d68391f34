//! Leases proxies for a long time while lease-apiserver is killed. `make soak` runs it, and `benches/README.md`
//! explains the results.
//!
//! ```text
//! replicas    start and kill the servers
//! api         sends requests, and repeats them
//! clients     keep the pool full
//! reports     send their running totals, and check the usage
//! ledger      finds lost and doubled leases in what the clients were told
//! ```

mod api;
mod clients;
mod flags;
mod ledger;
mod replicas;
mod reports;
#[path = "../creates/setup.rs"]
#[expect(dead_code, reason = "only the pool is needed")]
mod setup;

use std::cell::Cell;
use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bench_support::machine::{self, median};
use bench_support::progress::Progress;
use bench_support::table::{Goal, Row};
use bench_support::{process, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use runtime_kit::clock::SystemClock;
use tokio::time::{Instant, sleep, sleep_until};

use crate::api::Api;
use crate::clients::Clients;
use crate::flags::{Plan, StoreKind};
use crate::replicas::Replicas;

/// The number of times that memory, store and load are sampled during a run.
const SAMPLES: u32 = 100;
/// The growth of memory or of the store that does not yet count as a leak.
const MAX_GROWTH: Goal = Goal::AtMost(1.1);
/// The longest time between the kill of a replica and its next start.
const MAX_DOWNTIME: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> ExitCode {
    runtime_kit::tls::install_default_provider();
    let plan = Plan::parse();
    // `cargo test --all-targets` runs benchmarks, too, but without this flag.
    if !plan.bench {
        return ExitCode::SUCCESS;
    }
    run::run(Box::pin(async {
        for store in &plan.store {
            soak(&plan, *store).await.context(store.name())?;
        }
        Ok(())
    }))
    .await
}

/// Runs the test with one kind of store on a new control plane, and prints and writes its results.
async fn soak(plan: &Plan, store: StoreKind) -> Result<()> {
    let progress = Progress::new(&SystemClock::shared());
    let results = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("bench");
    std::fs::create_dir_all(&results)?;
    let mut work = tempfile::Builder::new()
        .prefix("soak-")
        .tempdir_in(&results)?;
    machine::require_disk(work.path())?;
    progress.say(&format!(
        "{}: seed {}, creating {} proxies",
        store.name(),
        plan.seed,
        plan.proxies
    ));
    let cluster = Cluster::start(Options::default().durable().dir(work.path())).await?;
    let client = cluster.client().await?;
    setup::install_definitions(&client).await?;
    setup::create_caller(&client, &[crawl_api::lease::LEASE_GROUP]).await?;
    setup::create_fleet(&client, plan.proxies.into(), plan.leases).await?;
    let program = process::program("lease-apiserver", env!("CARGO_BIN_EXE_lease-apiserver"));
    let replicas = Replicas::start(&cluster, &program, store)?;
    let soak = Soak {
        plan,
        progress: &progress,
        clients: Clients::new(Api::new(replicas.servers()?), plan.leases.into()),
        replicas,
        kills: Cell::new(0),
        exits: Cell::new(0),
    };
    let rows = tokio::select! {
        rows = Box::pin(soak.run()) => rows,
        Err(error) = soak.supervise() => Err(error),
    };
    progress.say(&format!(
        "repeated requests: {:?}",
        soak.clients.api.repeated.lock()
    ));
    let rows = rows.and_then(|rows| soak.check().map(|()| rows));
    work.disable_cleanup(rows.is_err());
    let rows = rows.with_context(|| format!("logs and data are in {}", work.path().display()))?;
    table::print(&rows);
    table::write(&rows, &results.join(format!("soak-{}.json", store.name())))
}

/// One run of the test.
struct Soak<'a> {
    plan: &'a Plan,
    progress: &'a Progress,
    replicas: Replicas<'a>,
    clients: Clients,
    kills: Cell<u32>,
    /// How often a replica has ended without being killed.
    exits: Cell<u32>,
}

/// The memory of the largest replica, the size of the store and the machine's load average at one
/// moment.
struct Sample {
    resident_mib: f64,
    store_mib: f64,
    load: f64,
}

impl Soak<'_> {
    /// Fills the pool, and replaces leases while replicas are killed. It then restarts all
    /// replicas, checks the slots and the usage, and returns the rows of the results.
    async fn run(&self) -> Result<Vec<Row>> {
        let Self { plan, clients, .. } = self;
        self.progress
            .say(&format!("creating {} leases", plan.slots()));
        clients.fill(plan.slots()).await?;
        let begin = Instant::now();
        let grants_before = clients.ledger.lock().grants;
        let mut random = StdRng::seed_from_u64(plan.seed);
        let ((), (), samples) = tokio::try_join!(
            clients.run(plan.rate, begin + plan.duration),
            self.kill_and_audit(&mut random, begin),
            self.sample(begin),
        )?;
        let creates = f64::from(clients.ledger.lock().grants - grants_before);
        let rate = creates / begin.elapsed().as_secs_f64();

        self.progress
            .say("killing all replicas, and taking all free slots");
        for number in 0..self.replicas.count() {
            self.replicas.kill(number)?;
            self.replicas.start_one(number)?;
        }
        clients.fill(plan.slots()).await?;
        let pages = u32::try_from(clients.check_usage().await?)?;

        let row = |name: &str, unit, value: f64| Row::new(name.to_owned(), unit, Some(value));
        let median_of = |samples: &[Sample], figure: fn(&Sample) -> f64| {
            median(samples.iter().map(figure).collect())
        };
        // A leak shows as growth from the samples at 70 to 80 % of the run to those of its last 10
        // %. No replica is killed during either.
        let growth = |name, figure| {
            let earlier = Some(median_of(&samples[70..80], figure));
            row(name, "MiB", median_of(&samples[90..], figure)).beside(
                earlier,
                "in the eighth tenth",
                Some(MAX_GROWTH),
            )
        };
        Ok(vec![
            row("creates, none of them lost or doubled", "", creates),
            row("reported pages, each counted once", "", pages.into()),
            row("creates a second", "1/s", rate).beside(
                Some(plan.rate.into()),
                "wanted",
                Some(Goal::AtLeast(0.95)),
            ),
            row("kills under load", "", self.kills.get().into()),
            row("other exits of replicas", "", self.exits.get().into()).none_wanted(),
            growth(
                "resident memory of the largest replica, in the last tenth",
                |sample| sample.resident_mib,
            ),
            growth("size of the store, in the last tenth", |sample| {
                sample.store_mib
            }),
            row(
                "load average of the machine",
                "",
                median_of(&samples, |sample| sample.load),
            ),
        ])
    }

    /// Kills replicas at random times, and compares a list of the leases with the ledger after each kill. In the second
    /// half of the run it only compares, because a process that keeps starting again would show no leak.
    async fn kill_and_audit(&self, random: &mut StdRng, begin: Instant) -> Result<()> {
        let mut since_begin = Duration::ZERO;
        loop {
            since_begin += self
                .plan
                .kill_interval
                .mul_f64(random.random_range(0.5..1.5));
            if since_begin >= self.plan.duration {
                return Ok(());
            }
            sleep_until(begin + since_begin).await;
            if since_begin < self.plan.duration / 2 {
                let number = random.random_range(0..self.replicas.count());
                self.replicas.kill(number)?;
                self.kills.set(self.kills.get() + 1);
                sleep(MAX_DOWNTIME.mul_f64(random.random())).await;
                self.replicas.start_one(number)?;
            }
            self.clients.audit().await?;
        }
    }

    /// Takes [`SAMPLES`] samples at even intervals, and prints every fifth.
    async fn sample(&self, begin: Instant) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for number in 1..=SAMPLES {
            sleep_until(begin + self.plan.duration * number / SAMPLES).await;
            let resident_mib = self.replicas.resident_mib();
            let store_mib = self.replicas.store_mib();
            let load = machine::load_average()?;
            if number % 5 == 0 {
                let grants = self.clients.ledger.lock().grants;
                let kills = self.kills.get();
                self.progress.say(&format!(
                    "{number} %: {grants} leases granted, {kills} kills, memory {resident_mib:.0} MiB, store {store_mib:.0} MiB, load {load}"
                ));
            }
            samples.push(Sample {
                resident_mib,
                store_mib,
                load,
            });
        }
        Ok(samples)
    }

    /// Restarts replicas that exit, until there is a fault.
    async fn supervise(&self) -> Result<Infallible> {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.check()?;
            let exits = self.replicas.restart_exited(self.progress)?;
            self.exits.set(self.exits.get() + exits);
        }
    }

    /// Fails if the ledger has found a lost or doubled lease.
    fn check(&self) -> Result<()> {
        let ledger = self.clients.ledger.lock();
        let lost = &ledger.lost;
        let doubled = &ledger.doubled;
        let examples: Vec<_> = lost.iter().take(5).chain(doubled.iter().take(5)).collect();
        ensure!(
            examples.is_empty(),
            "{} leases are lost and {} doubled, such as {examples:#?}",
            lost.len(),
            doubled.len()
        );
        Ok(())
    }
}
