//! The flags and environment variables of the benchmark that measures creates of leases.
//!
//! A *peer* is another server that lease-apiserver is compared with, and a *subject* is one server
//! with one route to it. The *instant peer* stores nothing and answers at once.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

/// Measures lease creates against peers on a real control plane.
#[derive(Debug, Parser)]
#[command(name = "creates")]
pub(crate) struct Flags {
    #[command(subcommand)]
    pub(crate) role: Option<Role>,
    #[command(flatten)]
    pub(crate) plan: Plan,
}

/// The benchmark starts its own program again in these roles.
#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Serve the watched instant peer.
    #[command(hide = true)]
    Instant(InstantFlags),
}

#[derive(Debug, Args)]
pub(crate) struct InstantFlags {
    /// Loopback port to listen on.
    #[arg(long)]
    pub(crate) port: u16,
    /// Serving certificate, PEM.
    #[arg(long)]
    pub(crate) cert: PathBuf,
    /// Key of the certificate, PEM.
    #[arg(long)]
    pub(crate) key: PathBuf,
}

/// How much is measured.
#[derive(Debug, Clone, Args)]
pub(crate) struct Plan {
    /// One short round with few proxies, in less than 90 seconds. The results are not representative.
    #[arg(long, env = "CREATES_BENCH_QUICK")]
    quick: bool,
    /// Measure lists and a backup instead of creates, with as many leases as the proxies can have.
    #[arg(long, env = "CREATES_BENCH_LISTS")]
    pub(crate) lists: bool,
    /// Number of rounds. Results are medians over all rounds.
    #[arg(long, env = "CREATES_BENCH_ROUNDS", value_parser = clap::value_parser!(u16).range(1..=99))]
    rounds: Option<u16>,
    /// Seconds of each measurement. Each round has one for each subject and number of clients.
    #[arg(long, env = "CREATES_BENCH_SECONDS", value_parser = seconds)]
    seconds: Option<Duration>,
    /// Number of proxies.
    #[arg(long, env = "CREATES_BENCH_PROXIES", value_parser = clap::value_parser!(u16).range(1..=20_000))]
    proxies: Option<u16>,
    /// `maxLeases` of each proxy.
    #[arg(long, env = "CREATES_BENCH_MAX_LEASES", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    max_leases: Option<u16>,
    /// Measure only subjects whose name contains this.
    #[arg(long, env = "CREATES_BENCH_ONLY")]
    pub(crate) only: Option<String>,
    /// Measure only with these numbers of clients.
    #[arg(
        long,
        env = "CREATES_BENCH_CLIENTS",
        value_delimiter = ',',
        value_name = "NUMBER,…"
    )]
    clients: Vec<usize>,
    /// Keep the logs and data of all processes, and print their folder.
    #[arg(long, env = "CREATES_BENCH_KEEP")]
    pub(crate) keep: bool,
    /// Cargo sets this flag. It has no effect.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Parses the value of `--seconds`.
fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| "not a number of seconds".to_owned())?;
    if !(0.1..=600.0).contains(&seconds) {
        return Err("must be between 0.1 and 600".to_owned());
    }
    Ok(Duration::from_secs_f64(seconds))
}

impl Plan {
    pub(crate) fn rounds(&self) -> u16 {
        self.rounds.unwrap_or(if self.quick { 1 } else { 5 })
    }

    /// Duration of one measurement.
    pub(crate) fn measured(&self) -> Duration {
        let milliseconds = if self.quick { 500 } else { 1750 };
        self.seconds
            .unwrap_or_else(|| Duration::from_millis(milliseconds))
    }

    /// Time before a measurement, in which creates are not counted.
    pub(crate) fn warm_up(&self) -> Duration {
        self.measured() / 5
    }

    pub(crate) fn proxies(&self) -> usize {
        usize::from(self.proxies.unwrap_or(if self.quick { 200 } else { 1000 }))
    }

    pub(crate) fn max_leases(&self) -> u16 {
        self.max_leases
            .unwrap_or(if self.quick || self.lists { 100 } else { 40 })
    }

    /// Whether the fleet is the one with which the counts were recorded.
    pub(crate) fn has_default_fleet(&self) -> bool {
        !self.quick && self.proxies.is_none() && self.max_leases.is_none()
    }

    /// Whether this number of clients is measured.
    pub(crate) fn includes(&self, clients: usize) -> bool {
        self.clients.is_empty() || self.clients.contains(&clients)
    }

    /// The number of leases that all proxies together can have.
    pub(crate) fn slots(&self) -> usize {
        self.proxies() * usize::from(self.max_leases())
    }
}
