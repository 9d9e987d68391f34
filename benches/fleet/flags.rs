//! The flags of the benchmark `fleet`, and the [`Plan`] that they give for each kind and size of pool.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::{Parser, ValueEnum};

const DEFAULT_LEASES: u16 = 10;

/// Measure proxy-operator and lease-apiserver with large pools on a real control plane.
#[derive(Debug, Parser)]
#[command(name = "fleet")]
pub(crate) struct Flags {
    /// Test run: few proxies and a short time.
    #[arg(long, env = "FLEET_BENCH_QUICK")]
    quick: bool,
    /// The kinds of pools, separated by commas.
    #[arg(
        long,
        env = "FLEET_BENCH_POOLS",
        value_delimiter = ',',
        default_value = "managed,list"
    )]
    pub(crate) pools: Vec<Pool>,
    /// The sizes of the pools, separated by commas. Each is compared with the first [default: 1000,10000].
    #[arg(long, env = "FLEET_BENCH_PROXIES", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(10..=10_000))]
    proxies: Vec<u16>,
    /// What is measured, separated by commas. By default, a managed pool of up to 1,000 proxies goes through all phases,
    /// and the others end after `sites`.
    #[arg(long, env = "FLEET_BENCH_PHASES", value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Leases on each proxy.
    #[arg(long, env = "FLEET_BENCH_LEASES", default_value_t = DEFAULT_LEASES, value_parser = clap::value_parser!(u16).range(1..=100))]
    leases: u16,
    /// Pods that hold the leases [default: one for every 50 leases].
    #[arg(long, env = "FLEET_BENCH_PODS")]
    pods: Option<NonZeroUsize>,
    /// How long each state is measured, in seconds.
    #[arg(long, env = "FLEET_BENCH_SECONDS", value_parser = clap::value_parser!(u16).range(5..=3600))]
    seconds: Option<u16>,
    /// The time between two probes of a proxy, in seconds [default: 30]. Raise it if the probes alone fill the cores.
    #[arg(long, env = "FLEET_BENCH_INTERVAL", value_parser = clap::value_parser!(u16).range(10..=600))]
    interval: Option<u16>,
    /// Further flags of the operator, separated by spaces.
    #[arg(long, env = "FLEET_BENCH_OPERATOR_ARGS", allow_hyphen_values = true)]
    operator_args: Option<String>,
    /// Keep logs and data, and print where they are.
    #[arg(long, env = "FLEET_BENCH_KEEP")]
    pub(crate) keep: bool,
    /// Set by `cargo bench`.
    #[arg(long, hide = true)]
    pub(crate) bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Pool {
    /// The operator creates the instances at mock-cloud.
    Managed,
    /// External proxies from a list in a Secret.
    List,
}

/// The phases run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Phase {
    /// A client that only creates the objects, for comparison.
    Peer,
    /// Create the pool and wait until all proxies are Ready. This phase always runs.
    Startup,
    /// Nothing happens but probes.
    Rest,
    /// Create the leases, all for one site, and renew each once.
    Leases,
    /// Restart lease-apiserver, and then the operator.
    Restart,
    /// Create as many ProxySites as proxies, each with a ceiling and a lease.
    Sites,
    /// Leave the machines and the leases alone for ten minutes, and count the requests.
    Quiet,
    /// Delete the leases and sites, and see whether their memory is returned.
    Release,
    /// Break four of five proxies.
    Failures,
    /// Delete the pool.
    Deletion,
}

/// The measurement of one pool.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    flags: &'a Flags,
    pub(crate) pool: Pool,
    proxies: u16,
}

impl Flags {
    /// Returns a plan for each size.
    pub(crate) fn plans(&self, pool: Pool) -> Vec<Plan<'_>> {
        let default_sizes: &[u16] = if self.quick { &[40] } else { &[1000, 10_000] };
        let sizes: &[u16] = if self.proxies.is_empty() {
            default_sizes
        } else {
            &self.proxies
        };
        let plan = |proxies: &u16| Plan {
            flags: self,
            pool,
            proxies: *proxies,
        };
        sizes.iter().map(plan).collect()
    }
}

impl Plan<'_> {
    /// The kind and the size of the pool, such as `list-1000`.
    pub(crate) fn name(&self) -> String {
        format!("{:?}-{}", self.pool, self.proxies).to_lowercase()
    }

    /// Whether this pool goes through the phase.
    pub(crate) fn has(&self, phase: Phase) -> bool {
        if !self.flags.phases.is_empty() {
            return self.flags.phases.contains(&phase);
        }
        if self.flags.quick && phase == Phase::Quiet {
            return false;
        }
        let has_all_phases = self.pool == Pool::Managed && self.proxies <= 1000;
        has_all_phases || phase <= Phase::Sites
    }

    pub(crate) fn proxies(&self) -> usize {
        self.proxies.into()
    }

    pub(crate) fn leases_per_proxy(&self) -> u16 {
        self.flags.leases
    }

    pub(crate) fn pods(&self) -> usize {
        let leases = self.proxies() * usize::from(self.flags.leases);
        let pods = self.flags.pods.map(NonZeroUsize::get);
        pods.unwrap_or_else(|| leases.div_ceil(50))
    }

    /// Whether the run has the settings with which the counts were recorded.
    pub(crate) fn has_default_settings(&self) -> bool {
        let flags = self.flags;
        !flags.quick
            && flags.leases == DEFAULT_LEASES
            && flags.phases.is_empty()
            && flags.pods.is_none()
            && flags.interval.is_none()
            && flags.operator_args.is_none()
    }

    pub(crate) fn operator_flags(&self) -> Vec<&str> {
        let mut flags = match self.pool {
            Pool::Managed => Vec::new(),
            Pool::List => vec!["--allow-proxy-cidrs", "127.0.0.0/8"],
        };
        let further = self.flags.operator_args.as_deref().unwrap_or_default();
        flags.extend(further.split_whitespace());
        flags
    }

    /// How long a steady state is measured.
    pub(crate) fn window(&self) -> Duration {
        let usual = if self.flags.quick { 10 } else { 60 };
        Duration::from_secs(u64::from(self.flags.seconds.unwrap_or(usual)))
    }

    /// The time between two probes of a proxy. It is the API's default, except with `--quick` or `--interval`.
    pub(crate) fn interval(&self) -> Duration {
        let usual = if self.flags.quick { 3 } else { 30 };
        Duration::from_secs(u64::from(self.flags.interval.unwrap_or(usual)))
    }

    /// The timeout of a probe. It is the API's default, except with `--quick`.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(if self.flags.quick { 1 } else { 5 })
    }
}
