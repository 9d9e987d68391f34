//! The flags and environment variables of the soak test, which `make soak` runs.

use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use runtime_kit::duration;

/// Leases proxies for a long time while lease-apiserver is killed, and checks that no lease and no count is lost or doubled.
#[derive(Debug, Parser)]
#[command(name = "soak")]
pub(crate) struct Plan {
    /// The stores, which run one after the other.
    #[arg(
        long,
        env = "SOAK_STORE",
        value_delimiter = ',',
        default_value = "embedded,etcd"
    )]
    pub(crate) store: Vec<StoreKind>,
    /// Duration for each store.
    #[arg(long, env = "SOAK_DURATION", default_value = "20m", value_parser = duration::parse_nonzero)]
    pub(crate) duration: Duration,
    #[arg(long, env = "SOAK_PROXIES", default_value_t = 1000, value_parser = value_parser!(u16).range(1..=20_000))]
    pub(crate) proxies: u16,
    /// Leases on each proxy, which is also its maxLeases.
    #[arg(long, env = "SOAK_LEASES", default_value_t = 10, value_parser = value_parser!(u16).range(1..=100))]
    pub(crate) leases: u16,
    /// Creates a second. Each follows a delete.
    #[arg(long, env = "SOAK_RATE", default_value_t = 200, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// Mean time between kills.
    #[arg(long, env = "SOAK_KILL_INTERVAL", default_value = "30s", value_parser = duration::parse_nonzero)]
    pub(crate) kill_interval: Duration,
    /// Decides which replica is killed, when, and for how long.
    #[arg(long, env = "SOAK_SEED", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    pub(crate) bench: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreKind {
    /// One replica.
    Embedded,
    /// Three replicas.
    Etcd,
}

impl StoreKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Etcd => "etcd",
        }
    }
}

impl Plan {
    pub(crate) fn slots(&self) -> usize {
        usize::from(self.proxies) * usize::from(self.leases)
    }
}
