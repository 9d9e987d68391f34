//! Simulates a crawl of sites that ban by request rate, and compares the allocator of lease-apiserver with other ways
//! to choose an exit. `make bench BENCH=crawl` runs it, and `benches/README.md` explains the results.
//!
//! ```text
//! sites       decide which requests to refuse
//! policies    choose an exit for each request: random rotation, and the rule of the proxy manager Scrapoxy
//! leases      chooses exits by leases of the real allocator
//! simulation  lets the workers send requests, in simulated time
//! rate_limits crawls sites that limit the rate instead of banning, with leases that the server throttles
//! report      compares the policies, and writes target/bench/crawl.json
//! ```

mod leases;
mod policies;
mod rate_limits;
mod report;
mod simulation;
mod sites;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::progress::Progress;
use bench_support::{progress, table};
use clap::Parser;
use runtime_kit::clock::SystemClock;

use crate::leases::Leases;
use crate::policies::{Policy, RandomRotation, StopOnRefusal};
use crate::report::Report;

/// Simulates a crawl of sites that ban by request rate.
#[derive(Debug, Parser)]
#[command(name = "crawl")]
struct Flags {
    /// Number of simulated crawls with each policy. Results are medians.
    #[arg(long, env = "CRAWL_BENCH_SEEDS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=99))]
    seeds: u64,
    /// Simulated minutes of each crawl.
    #[arg(long, env = "CRAWL_BENCH_MINUTES", default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=1440))]
    minutes: u64,
    /// Cargo sets this flag. It has no effect.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> ExitCode {
    match run(&Flags::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            progress::fail(&error);
            ExitCode::FAILURE
        },
    }
}

fn run(flags: &Flags) -> Result<()> {
    let progress = Progress::new(&SystemClock::shared());
    let length = Duration::from_mins(flags.minutes);
    let mut report = Report::default();
    for seed in 0..flags.seeds {
        progress.say(&format!("crawl {} of {}", seed + 1, flags.seeds));
        let policies: [(&'static str, Box<dyn Policy>); 4] = [
            (report::OURS, Box::new(Leases::new())),
            ("random rotation", Box::new(RandomRotation::new(seed))),
            (
                "Scrapoxy, same address",
                Box::new(StopOnRefusal::with_same_address(seed)),
            ),
            (
                "Scrapoxy, new address",
                Box::new(StopOnRefusal::with_new_address(seed)),
            ),
        ];
        for (name, mut policy) in policies {
            report.add(name, simulation::run(&mut *policy, seed, length));
        }
    }

    let rows = report.rows(length);
    let folder = bench_folder();
    std::fs::create_dir_all(&folder).context("cannot create the folder of the results")?;
    let file = folder.join("crawl.json");
    table::write(&rows, &file)?;
    report.print(length);
    table::print(&rows);
    report::print_rate_limits(flags.seeds);
    progress.say(&format!("written to {}", file.display()));
    Ok(())
}

/// The folder for the results: `bench` in cargo's target folder.
fn bench_folder() -> std::path::PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_lease-apiserver"));
    let target = program.ancestors().nth(2).unwrap_or_else(|| Path::new("."));
    target.join("bench")
}
