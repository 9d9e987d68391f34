//! The flags of a forwarder, which both `connect` and `lease hold --forward` run.

use std::net::SocketAddr;

use crawl_api::lease::SessionPolicy;
use forwarder::{Config, Port};

use crate::error::Error;
use crate::terminal::print_to_stderr;

/// The default of `--leases-per-site` with `--rotate`.
const LEASES_FOR_ROTATION: usize = 16;

/// The flags that `connect` and `hold --forward` share.
#[derive(Debug, clap::Args)]
pub(crate) struct ForwardingFlags {
    /// Give each connection without a session the next exit, instead of the least busy one. A site then gets up to 16 leases.
    #[arg(long)]
    rotate: bool,

    /// Do not exchange the exits of a site every few seconds, and take no more than 16 leases for its pace.
    #[arg(long)]
    keep_exits: bool,

    /// Whether a session may get another exit while its own is drained, dead or banned. Default: preferred.
    #[arg(long, value_enum, value_name = "POLICY", ignore_case = true)]
    session_policy: Option<SessionPolicyFlag>,

    /// Keep no pace: do not wait for the rate of a site, and let a report of RateLimited start a cooldown instead of a pause.
    #[arg(long)]
    no_pace: bool,

    /// Do not look for known block pages in plain HTTP. Clients that take turns can still report them.
    #[arg(long)]
    no_known_blocks: bool,

    /// Print a line of JSON to standard error for each connection, with its exit, site, bytes and outcome.
    #[arg(long)]
    log_connections: bool,

    /// Address on which to serve /metrics for Prometheus, such as 127.0.0.1:9128. By default there are no metrics.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    metrics_listen: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SessionPolicyFlag {
    Preferred,
    Required,
}

impl ForwardingFlags {
    pub(crate) fn apply_to(&self, config: &mut Config) {
        config.rotates = self.rotate;
        config.keeps_exits = self.keep_exits;
        if self.rotate {
            config.leases_per_site = LEASES_FOR_ROTATION;
        }
        config.lease.session_policy = self.session_policy.map(|policy| match policy {
            SessionPolicyFlag::Preferred => SessionPolicy::Preferred,
            SessionPolicyFlag::Required => SessionPolicy::Required,
        });
        config.lease.keeps_pace = self.no_pace.then_some(false);
        config.finds_known_blocks = !self.no_known_blocks;
        if self.log_connections {
            config.log_connections(print_to_stderr);
        }
    }

    pub(crate) fn open_metrics_port(&self) -> Result<Option<Port>, Error> {
        let port = self.metrics_listen.map(Port::for_metrics).transpose();
        port.map_err(|error| Error::Usage(format!("--metrics-listen: {error}")))
    }
}

pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let address = text.replacen("localhost:", "127.0.0.1:", 1).parse();
    address.map_err(|_| "write an address and a port, like 127.0.0.1:3128 or [::1]:3128".to_owned())
}

/// Parses an optional value, and names the `flag` in an error. An empty value counts as none,
/// because that is what a pod gets for a label that it does not have.
pub(crate) fn parse_flag<T>(
    flag: &str,
    value: Option<&str>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Error> {
    let parsed = value
        .filter(|value| !value.is_empty())
        .map(parse)
        .transpose();
    parsed.map_err(|problem| Error::Usage(format!("{flag} {problem}")))
}
