//! The command line of proxy-operator. Every setting is a flag with a printed default.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use runtime_kit::duration::parse_nonzero;
use runtime_kit::kubeconfig::KubeArgs;
use runtime_kit::logging::LogArgs;

use crate::{echo, gc, health};

/// Runs fleets of crawling proxies as Kubernetes objects.
///
/// Reconciles Proxy and ProxyPool against the providers of the providers file, and probes every
/// proxy with real traffic.
#[derive(Debug, Parser)]
#[command(
    name = "proxy-operator",
    version,
    args_override_self = true,
    args_conflicts_with_subcommands = true
)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
    #[command(flatten)]
    pub operator: OperatorArgs,
    #[command(flatten)]
    pub log: LogArgs,
}

/// What to run instead of the operator.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Serve the probe target that answers with the caller's address.
    Echo(EchoCommand),
    /// Show on recorded load how an AutoScaler would scale, beside a HorizontalPodAutoscaler.
    Replay(replay::Args),
}

#[derive(Debug, clap::Args)]
pub struct EchoCommand {
    #[command(flatten)]
    pub echo: echo::Args,
    #[command(flatten)]
    pub log: LogArgs,
}

/// A part of the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Controller {
    /// Proxies and ProxyPools.
    Proxies,
    /// AutoScalers.
    Autoscalers,
}

#[derive(Debug, clap::Args)]
pub struct OperatorArgs {
    /// The controllers to run, separated by commas.
    #[arg(
        long,
        value_name = "NAME,…",
        value_enum,
        value_delimiter = ',',
        default_value = "proxies,autoscalers"
    )]
    pub controllers: Vec<Controller>,

    /// The providers file (YAML), see config/providers. Without it, only External proxies work.
    #[arg(long, value_name = "FILE")]
    pub providers_config: Option<PathBuf>,

    /// Namespaces whose objects are reconciled, separated by commas. Default: all.
    #[arg(long, value_name = "NAMESPACE,…", value_delimiter = ',')]
    pub namespaces: Vec<String>,

    /// How many objects of a kind are reconciled at once.
    #[arg(long, value_name = "NUMBER", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    pub max_concurrent_reconciles: u16,

    /// How many proxies the list of a pool may have. A pool that already has more members keeps following its list, and may grow.
    #[arg(long, value_name = "NUMBER", default_value_t = crate::pool::SUPPORTED_MEMBERS, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    pub max_list_proxies: usize,

    /// How often an instance is checked while it starts.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_nonzero)]
    pub provisioning_poll: Duration,

    /// How often an instance is checked while it is drained or deleted.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_nonzero)]
    pub deletion_poll: Duration,

    /// How often a running instance is compared with its Proxy.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_nonzero)]
    pub drift_poll: Duration,

    /// The pause after a provider refuses a call because of quota, capacity, permissions or
    /// credentials.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_nonzero)]
    pub quota_retry: Duration,

    /// Create and delete no instances. Logs and conditions show what would be done.
    #[arg(long)]
    pub dry_run: bool,

    /// The prefix of instance names: at most 40 lower-case letters, digits and dashes.
    #[arg(long, value_name = "PREFIX", default_value = "proxy-", value_parser = parse_name_prefix)]
    pub instance_name_prefix: String,

    /// The address of /healthz, /readyz and /metrics, plain HTTP. Metrics are served to loopback only.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8080")]
    pub bind_address: SocketAddr,

    /// An address of /metrics for other hosts. It uses TLS with a self-signed certificate. Clients need a token of a
    /// user who may get the path /metrics.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub metrics_address: Option<SocketAddr>,

    /// Start without leader election. Only one replica may run.
    #[arg(long)]
    pub no_leader_elect: bool,

    /// The namespace of the Lease for leader election. Default: the namespace of the kubeconfig or
    /// pod.
    #[arg(long, value_name = "NAMESPACE")]
    pub leader_elect_namespace: Option<String>,

    /// The name of this replica in leader election and events.
    #[arg(
        long,
        value_name = "NAME",
        env = "HOSTNAME",
        default_value = "proxy-operator"
    )]
    pub identity: String,

    /// How long the process may take to stop.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_nonzero)]
    pub shutdown_grace: Duration,

    #[command(flatten)]
    pub gc: gc::Args,

    #[command(flatten)]
    pub health: health::Args,

    #[command(flatten)]
    pub autoscale: autoscaler::Args,

    #[command(flatten)]
    pub kube: KubeArgs,
}

fn parse_name_prefix(text: &str) -> Result<String, String> {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let is_valid = text.len() <= 40
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.bytes().all(is_allowed);
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        "it must have 1 to 40 lower-case letters, digits and dashes, and begin with a letter".into()
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn the_last_of_a_repeated_flag_wins_and_lists_add_up() {
        let parse = |line: &str| Args::try_parse_from(line.split(' ')).unwrap();
        let args = parse("x --bind-address=[::]:1 --dry-run --bind-address=[::]:2 --dry-run");
        assert_eq!(args.operator.bind_address.port(), 2);
        assert!(args.operator.dry_run);
        let args = parse("x --namespaces=a --namespaces=b");
        assert_eq!(args.operator.namespaces, ["a", "b"]);
        let args = parse("x echo --self-signed-dir=d --listen=[::]:1 --listen=[::]:2");
        assert!(matches!(args.command, Some(Command::Echo(it)) if it.echo.listen.port() == 2));
    }

    #[test]
    fn the_providers_file_is_optional() {
        let args = Args::try_parse_from(["proxy-operator"]).unwrap();
        assert_eq!(args.operator.providers_config, None);
        let args =
            Args::try_parse_from(["proxy-operator", "--providers-config", "p.yaml"]).unwrap();
        let operator = args.operator;
        assert_eq!(operator.providers_config, Some("p.yaml".into()));
        let echo = Args::try_parse_from(["proxy-operator", "echo", "--self-signed-dir=d"]).unwrap();
        assert!(matches!(echo.command, Some(Command::Echo(_))), "{echo:?}");
        assert_eq!(operator.max_concurrent_reconciles, 8);
        assert!(operator.namespaces.is_empty());
        assert_eq!(operator.quota_retry, Duration::from_mins(5));
    }

    #[test]
    fn namespaces_are_a_list_and_invalid_values_are_refused() {
        let parse = |flags: &[&str]| {
            let base = ["proxy-operator", "--providers-config", "p.yaml"];
            Args::try_parse_from(base.iter().chain(flags)).map(|args| args.operator)
        };
        assert_eq!(
            parse(&["--namespaces", "a,b"]).unwrap().namespaces,
            ["a", "b"]
        );
        for flags in [
            ["--drift-poll", "0s"],
            ["--drift-poll", "soon"],
            ["--max-concurrent-reconciles", "0"],
            ["--instance-name-prefix", "Proxy_"],
        ] {
            assert!(parse(&flags).is_err(), "{flags:?}");
        }
    }
}
