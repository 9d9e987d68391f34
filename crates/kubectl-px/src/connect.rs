//! `kubectl px connect`: runs a forwarder, which is a proxy on loopback that sends connections
//! through leased proxies.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use forwarder::{Config, Port};
use tokio::signal::unix::{SignalKind, signal};

use crate::duration::{parse_seconds, parse_ttl, parse_wait};
use crate::error::Error;
use crate::forwarding_flags::{ForwardingFlags, parse_address, parse_flag};
use crate::lease::label_selector::parse_selector;
use crate::pool_flags::PoolFlags;
use crate::session::KubeFlags;
use crate::terminal::{exit_code, print, print_warning};

const POOL_VARIABLE: &str = "PX_POOL";

const EXAMPLES: &str = "\
Examples:
  # Use pool eu through one proxy URL. The user name is a session, which keeps its exit
  kubectl px connect --pool eu &
  curl -x http://account-7:x@127.0.0.1:3128 https://shop.example.com/

  # Use the proxies that have a label, in any pool or in none
  kubectl px connect -l geo=eu &

  # For clients that send no user name
  curl -x http://127.0.0.1:3129 https://shop.example.com/

  # Report a ban, and get another exit
  curl -x http://account-7:x@127.0.0.1:3128 -d target=shop.example.com http://px.invalid/report";

/// Use the fleet through one proxy URL.
///
/// Runs a proxy for HTTP and SOCKS5 on loopback, which takes, renews and releases leases in your name. The user name of
/// a client is a session, or any parts of pool=NAME,selector=KEY=VALUE,session=NAME,site=HOST. The password is
/// ignored.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("pool", |pool| {
    pool.env(POOL_VARIABLE)
        .help("Pool to lease from, as NAME or NAMESPACE/NAME. By default any proxy of the namespace")
}))]
#[expect(clippy::struct_field_names, reason = "the fields are the flags")]
pub(crate) struct Connect {
    #[command(flatten)]
    pool: PoolFlags,

    /// Lease only proxies with these labels, for example geo=eu,tier!=free.
    #[arg(short = 'l', long, env = "PX_SELECTOR", value_name = "SELECTOR")]
    selector: Option<String>,

    /// Session of clients that name none. A session keeps its exit.
    #[arg(long, env = "PX_SESSION", value_name = "SESSION")]
    session: Option<String>,

    /// Site of clients that name none. All hosts use the lease for this site.
    #[arg(long, env = "PX_SITE", value_name = "HOST")]
    site: Option<String>,

    /// Loopback address for clients that send a user name. Port 0 chooses a free one.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:3128", value_parser = parse_address)]
    listen: SocketAddr,

    /// Loopback address that asks for no user name, or "none". By default the port after that of --listen.
    #[arg(long, value_name = "ADDRESS")]
    listen_without_auth: Option<SecondPort>,

    /// Start nothing, and exit with 0 if a forwarder answers on these addresses.
    #[arg(long)]
    check: bool,

    /// How long a connection waits for a free proxy, and for its turn on a site with a pace. Default: 20s.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_wait)]
    wait: Option<u32>,

    /// How long a lease lasts without a renewal, such as after a crash. Default: 5m.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    ttl: Option<u32>,

    /// How long a lease may be without a connection before it is released. Default: 30s.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_time_limit)]
    release_after: Option<Duration>,

    /// Leases for each site at most, for clients without session and site. Default: 4, and 16 with --rotate. While
    /// connections wait for the pace of the site, it is 16, or up to 128 if exits are free.
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    leases_per_site: Option<usize>,

    /// Connections of clients at a time. Default: 16384.
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    max_connections: Option<usize>,

    /// User names with a session or a site at a time. Default: 1000.
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    max_sessions: Option<usize>,

    /// Time for a client to send its request. Default: 10s.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_time_limit)]
    handshake_timeout: Option<Duration>,

    /// Time for a proxy to reach the site. Default: 20s.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_time_limit)]
    connect_timeout: Option<Duration>,

    /// PEM file with CAs for proxies with the scheme https, besides those of the system.
    #[arg(long, value_name = "FILE")]
    proxy_ca_file: Option<PathBuf>,

    #[command(flatten)]
    forwarding: ForwardingFlags,

    #[command(flatten)]
    kube: KubeFlags,
}

/// The value of `--listen-without-auth`: an address, or `None` for "none".
#[derive(Clone, Copy, Debug)]
struct SecondPort(Option<SocketAddr>);

impl FromStr for SecondPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        Ok(Self(Some(parse_address(text)?)))
    }
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    parse_seconds(text, 1, 86_400).map(|seconds| Duration::from_secs(seconds.into()))
}

fn parse_count(text: &str) -> Result<usize, String> {
    let count = text
        .parse()
        .ok()
        .filter(|count| (1..=1_000_000).contains(count));
    count.ok_or_else(|| "write a number from 1 to 1000000".to_owned())
}

impl Connect {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(if self.check {
            self.check().await
        } else {
            self.serve().await
        })
    }

    async fn check(&self) -> Result<(), Error> {
        let second = self
            .listen_without_auth
            .and_then(|SecondPort(address)| address);
        for address in [self.listen].into_iter().chain(second) {
            forwarder::check(address).await?;
        }
        Ok(())
    }

    async fn serve(&self) -> Result<(), Error> {
        forwarder::log_decisions_if_asked()?;
        let config = self.config()?;
        let stop = stop_signal()?;
        let (ports, announcement) = self.open_ports()?;
        let own_addresses: Vec<_> = ports.iter().map(Port::address).collect();
        let session = self.kube.session_avoiding(&own_addresses).await?;
        if self.names_its_source() {
            session
                .require_lease_source(config.lease.pool_ref.as_ref())
                .await?;
        }
        // The ports are announced only after all checks have passed.
        print(&announcement)?;
        forwarder::serve(
            config,
            session.client,
            &session.namespace,
            ports,
            print_warning,
            stop,
        )
        .await;
        Ok(())
    }

    /// Opens all ports. Returns them, and a text with a line about each.
    fn open_ports(&self) -> Result<(Vec<Port>, String), Error> {
        let with_auth = Port::with_auth(self.listen)
            .map_err(|error| Error::Usage(format!("--listen: {error}")))?;
        let mut lines = vec![format!(
            "Listening on {} for clients with a user name\n",
            with_auth.address()
        )];
        let mut ports = vec![with_auth];
        if let Some(port) = self.open_port_without_auth()? {
            lines.push(format!(
                "Listening on {} for clients without one\n",
                port.address()
            ));
            ports.push(port);
        }
        if let Some(port) = self.forwarding.open_metrics_port()? {
            lines.push(format!("Listening on {} for Prometheus\n", port.address()));
            ports.push(port);
        }
        Ok((ports, lines.concat()))
    }

    /// Opens the port for clients without a user name, unless the user wants none.
    fn open_port_without_auth(&self) -> Result<Option<Port>, Error> {
        match self.listen_without_auth {
            None => Ok(self.default_second_port()),
            Some(SecondPort(None)) => Ok(None),
            Some(SecondPort(Some(address))) => Port::without_auth(address)
                .map(Some)
                .map_err(|error| Error::Usage(format!("--listen-without-auth: {error}"))),
        }
    }

    /// Whether the command line itself names the pool or the namespace to lease from. Only then
    /// does the forwarder check at its start that they exist. A sidecar gets its pool from the
    /// environment, and has to start even if that pool does not exist yet, because the other
    /// containers of its pod wait for it.
    fn names_its_source(&self) -> bool {
        let variable = std::env::var_os(POOL_VARIABLE);
        match self.pool.text() {
            Some(pool) => variable.is_none_or(|variable| variable != pool),
            None => self.kube.has_namespace(),
        }
    }

    /// Opens the port after that of `--listen`, for clients without a user name. Nobody has asked
    /// for this port, so there is only a warning if it is taken.
    fn default_second_port(&self) -> Option<Port> {
        let port = match self.listen.port() {
            0 => 0,
            port => port.checked_add(1)?,
        };
        let opened = Port::without_auth(SocketAddr::new(self.listen.ip(), port));
        let warn = |error: &_| {
            print_warning(&format!(
                "{error}: set --listen-without-auth to another address, or to none"
            ));
        };
        opened.inspect_err(warn).ok()
    }

    /// Builds the forwarder's configuration. A flag that is not set leaves the default.
    fn config(&self) -> Result<Config, Error> {
        let mut config = Config::new(self.proxy_ca_file.as_deref())?;
        self.forwarding.apply_to(&mut config);
        let lease = &mut config.lease;
        // An empty value counts as none, as in `parse_flag`.
        if self.pool.text() != Some("") {
            lease.pool_ref = self.pool.resolve()?;
        }
        let flag = "--selector or PX_SELECTOR:";
        lease.selector = parse_flag(flag, self.selector.as_deref(), parse_selector)?;
        lease.session = parse_flag(
            "--session or PX_SESSION",
            self.session.as_deref(),
            forwarder::parse_session,
        )?;
        lease.target = parse_flag(
            "--site or PX_SITE",
            self.site.as_deref(),
            forwarder::parse_site,
        )?;
        lease.wait_seconds = self.wait.map_or(lease.wait_seconds, u32::cast_signed);
        lease.ttl_seconds = self.ttl.map_or(lease.ttl_seconds, u32::cast_signed);
        config.release_after = self.release_after.unwrap_or(config.release_after);
        if let Some(count) = self.leases_per_site {
            config.leases_per_site = count;
            config.leases_per_paced_site = count;
            config.leases_with_extras = count;
        }
        config.max_connections = self.max_connections.unwrap_or(config.max_connections);
        config.max_sessions = self.max_sessions.unwrap_or(config.max_sessions);
        config.handshake_timeout = self.handshake_timeout.unwrap_or(config.handshake_timeout);
        config.connect_timeout = self.connect_timeout.unwrap_or(config.connect_timeout);
        Ok(config)
    }
}

/// Starts catching the signals that stop the forwarder, and returns a future that waits for the
/// first of them.
fn stop_signal() -> Result<impl Future<Output = ()>, Error> {
    let catch = |kind| {
        signal(kind).map_err(|source| Error::System {
            action: "cannot listen for signals",
            source,
        })
    };
    let from_terminal = [SignalKind::hangup(), SignalKind::quit()]
        .into_iter()
        .filter(|kind| !is_ignored(*kind));
    let mut signals = [SignalKind::terminate(), SignalKind::interrupt()]
        .into_iter()
        .chain(from_terminal)
        .map(catch)
        .collect::<Result<Vec<_>, _>>()?;
    Ok(async move {
        let arrivals = signals.iter_mut().map(|signal| Box::pin(signal.recv()));
        futures::future::select_all(arrivals).await;
    })
}

/// Whether the process was started with a signal ignored, as `nohup` does it. Catching the signal would undo that.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    match mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()) {
        // The mask has one bit for each signal, and the lowest bit is that of signal 1.
        Some(mask) => (mask >> (kind.as_raw_value() - 1)) & 1 == 1,
        // Only Linux has this file. Elsewhere we know at least that `nohup` takes the output away from the terminal.
        None => !std::io::stderr().is_terminal(),
    }
}
