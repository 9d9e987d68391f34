//! Command line flags.

use std::time::Duration;

use clap::{Args, Parser};

/// Measure proxy-operator with many mock proxies on a real control plane.
#[derive(Debug, Parser)]
#[command(name = "fleet")]
pub(crate) struct Flags {
    #[command(flatten)]
    pub(crate) plan: Plan,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Plan {
    /// Test run: few proxies and a short time.
    #[arg(long, env = "FLEET_BENCH_QUICK")]
    quick: bool,
    #[arg(long, env = "FLEET_BENCH_PROXIES", value_parser = clap::value_parser!(u16).range(10..=10_000))]
    proxies: Option<u16>,
    /// Leases on each proxy.
    #[arg(long, env = "FLEET_BENCH_LEASES", value_parser = clap::value_parser!(u16).range(1..=100))]
    leases: Option<u16>,
    /// How long each state is measured, in seconds.
    #[arg(long, env = "FLEET_BENCH_SECONDS", value_parser = clap::value_parser!(u16).range(5..=3600))]
    seconds: Option<u16>,
    /// Only create proxies and leases, and then ten times as many, and compare the cost.
    #[arg(long, env = "FLEET_BENCH_GROWTH")]
    pub(crate) growth: bool,
    /// Keep logs and data, and print where they are.
    #[arg(long, env = "FLEET_BENCH_KEEP")]
    pub(crate) keep: bool,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    pub(crate) bench: bool,
}

impl Plan {
    pub(crate) fn proxies(&self) -> usize {
        usize::from(self.proxies.unwrap_or(if self.quick { 40 } else { 1000 }))
    }

    /// The same with ten times as many proxies, if there can be so many.
    pub(crate) fn tenfold(&self) -> Option<Self> {
        let proxies = u16::try_from(self.proxies() * 10).ok();
        Some(Self {
            proxies: Some(proxies.filter(|proxies| *proxies <= 10_000)?),
            ..self.clone()
        })
    }

    pub(crate) fn leases_per_proxy(&self) -> u16 {
        self.leases.unwrap_or(10)
    }

    pub(crate) fn window(&self) -> Duration {
        let usual = if self.quick { 10 } else { 60 };
        Duration::from_secs(u64::from(self.seconds.unwrap_or(usual)))
    }

    /// The API's default, except with `--quick`.
    pub(crate) fn interval(&self) -> Duration {
        Duration::from_secs(if self.quick { 3 } else { 30 })
    }

    /// The API's default, except with `--quick`.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(if self.quick { 1 } else { 5 })
    }
}
