//! `kubectl px lease hold`: runs a command with a leased proxy, and releases the proxy afterwards.
//!
//! The lease gets its name before it is created, so that it can be deleted even if the answer to the
//! create is lost.

mod acquire;
mod child;
mod signals;

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use crawl_api::lease::mark_random_id;
use forwarder::{Config, DEFAULT_USER, Port};
use lease_client::{Lease, Notice};
use runtime_kit::SystemClock;

use self::acquire::{Acquisition, AcquisitionEnd};
use self::child::{Child, OnLoss, code_for_signal};
use self::signals::Signals;
use super::flags::{LeaseFlags, LeaseName, to_object};
use super::proxy_environment::{NoProxyFlags, build_variables};
use crate::error::Error;
use crate::forwarding_flags::ForwardingFlags;
use crate::session::{KubeFlags, Session};
use crate::terminal::{print_to_stderr, print_warning};

const EXAMPLES: &str = "\
Examples:
  # Run a crawler with a proxy of pool eu
  kubectl px lease hold --pool eu -- python crawl.py

  # Move the crawler to another proxy when its proxy is drained or dies
  kubectl px lease hold --pool eu --site shop.example.com --forward -- ./crawl

  # Wait up to ten minutes for a proxy, and let the crawler go on if it loses the lease
  kubectl px lease hold --pool eu --site shop.example.com --wait 10m --on-loss=warn -- ./crawl";

/// The end of each warning that the command's proxy URL no longer belongs to a lease.
const STALE_URL_ADVICE: &str = "A proxy with a login for each lease now answers the command with 407. With --forward, \
                                the command gets a URL that keeps working";

/// Run a command with a leased proxy.
///
/// Leases a proxy, renews the lease while the command runs, and releases the proxy at the end. The
/// command finds the proxy in HTTP_PROXY and HTTPS_PROXY, and the lease in PROXY_LEASE and
/// PROXY_LEASE_NAMESPACE. Signals are passed on to the command.
///
/// The exit status is that of the command; 128+N if signal N ended it, 127 if it was not found, 126 if
/// it cannot be run, and 1 if no proxy was leased. It is never 0 if the command was terminated because
/// the lease was lost.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("wait", |wait| {
    wait.help("How long to wait for a free proxy, for example 30s. With 0, the command fails at once")
        .default_value("1m")
        .hide_default_value(false)
}))]
#[command(mut_group("ForwardingFlags", |flags| flags.requires("forward")))]
pub(crate) struct Hold {
    #[command(flatten)]
    lease: LeaseFlags,

    /// What to do if the lease is lost.
    #[arg(long, value_enum, value_name = "ACTION", default_value = "terminate")]
    on_loss: OnLoss,

    /// Give the command a forwarder on loopback, as `kubectl px connect` runs one. It leases proxies when the command
    /// connects, and takes others after drains and failures.
    #[arg(long, conflicts_with_all = ["name", "on_loss"])]
    forward: bool,

    /// With --forward: PEM file with CAs for proxies with the scheme https, besides those of the system.
    #[arg(long, value_name = "FILE", requires = "forward")]
    proxy_ca_file: Option<PathBuf>,

    #[command(flatten)]
    forwarding: ForwardingFlags,

    #[command(flatten)]
    no_proxy: NoProxyFlags,

    #[command(flatten)]
    kube: KubeFlags,

    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND", help_heading = None::<&str>)]
    command: Vec<OsString>,
}

impl Hold {
    pub(crate) async fn run(self) -> ExitCode {
        match Box::pin(self.hold()).await {
            Ok(code) => ExitCode::from(code),
            Err(error) => {
                print_to_stderr(&error.to_string());
                ExitCode::FAILURE
            },
        }
    }

    async fn hold(&self) -> Result<u8, Error> {
        let mut signals = Signals::new()?;
        let pool = self.lease.pool.resolve()?;
        let session = self.kube.session().await?;
        if self.forward {
            return self.run_with_forwarder(session, &mut signals).await;
        }
        let client = session.leases().on_notice(|notice| print_notice(&notice));
        let name = self.lease.name.clone().unwrap_or_else(random_name);

        let lease_name = LeaseName::Fixed(name.clone());
        let manifest = self
            .lease
            .build_manifest(Some(&session.namespace), &lease_name)?;
        let mut manifest = to_object(manifest)?;
        if self.lease.name.is_none() {
            mark_random_id(&mut manifest.metadata);
        }
        let acquisition = Acquisition {
            client: &client,
            manifest,
            wait: Duration::from_secs(self.lease.wait.into()),
            name: &name,
            name_is_random: self.lease.name.is_none(),
            clock: &SystemClock::new(),
        };
        let outcome = Box::pin(acquisition.acquire(&mut signals)).await;
        let lease = match outcome.map_err(|error| session.lease_error(error)) {
            Ok(AcquisitionEnd::Leased(lease)) => *lease,
            Ok(AcquisitionEnd::Interrupted(code)) => return Ok(code),
            Err(error) => return Err(session.explain_refusal(error, pool.as_ref()).await),
        };
        // `keep` renews the lease in the background until it is released.
        let kept = lease
            .proxy_url()
            .and_then(|url| Ok((url, client.keep(&lease)?)));
        let (url, held) = match kept {
            Ok(kept) => kept,
            Err(error) => {
                client.try_release(&name, lease.uid()).await;
                return Err(Error::Lease(error));
            },
        };
        let result = match self.start(Some(&lease), url, &session) {
            Ok(mut child) => child.run(&mut signals, held.lost(), self.on_loss).await,
            Err(code) => Ok(code),
        };
        held.release().await;
        result
    }

    /// Runs the command with a forwarder on loopback. Other users of this machine can reach its
    /// port, so it has a password.
    async fn run_with_forwarder(
        &self,
        session: Session,
        signals: &mut Signals,
    ) -> Result<u8, Error> {
        forwarder::log_decisions_if_asked()?;
        let mut config = Config::new(self.proxy_ca_file.as_deref())?;
        self.lease.apply_to(&mut config.lease)?;
        self.forwarding.apply_to(&mut config);
        let metrics = self.forwarding.open_metrics_port()?;
        tokio::select! {
            checked = session.require_lease_source(config.lease.pool_ref.as_ref()) => checked?,
            signal = signals.next() => return Ok(code_for_signal(signal)),
        }
        let password = uuid::Uuid::new_v4().simple().to_string();
        let port = Port::with_auth(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        let url = format!("http://{DEFAULT_USER}:{password}@{}", port.address());
        config.password = Some(password);
        // The command starts before the forwarder, which raises the limit of open files, so that it
        // does not inherit that limit.
        let mut child = match self.start(None, &url, &session) {
            Ok(child) => child,
            Err(code) => return Ok(code),
        };
        // A forwarder replaces lost leases by itself, so the future for a loss never ends.
        let ended = child.run(signals, std::future::pending(), self.on_loss);
        forwarder::serve(
            config,
            session.client,
            &session.namespace,
            [port].into_iter().chain(metrics).collect(),
            print_warning,
            ended,
        )
        .await
    }

    /// Starts the command with the proxy `url` in its environment. `lease` is `None` with a
    /// forwarder. If the command cannot start, this prints why, and returns the exit status as the
    /// error.
    fn start(&self, lease: Option<&Lease>, url: &str, session: &Session) -> Result<Child, u8> {
        let host = session.server_host.as_deref();
        if let Some(bypassed) = self.no_proxy.find_bypassed(&self.command, host) {
            print_warning(&format!(
                "{bypassed} is in NO_PROXY, so the command connects to it without the proxy; \
                 --no-proxy '' changes that"
            ));
        }
        let variables = build_variables(lease, url, &self.no_proxy, host);
        Child::start(&self.command, variables).map_err(|error| {
            print_to_stderr(&format!("error: {error}"));
            error.exit_code()
        })
    }
}

fn print_notice(notice: &Notice) {
    if matches!(notice, Notice::OtherExit { .. }) {
        // Only a warning: the command may have rotated the lease itself, and then knows the new URL.
        print_warning(&format!(
            "{notice}, but HTTP_PROXY and HTTPS_PROXY of the command have the old one. {STALE_URL_ADVICE}"
        ));
    } else {
        print_warning(&notice.to_string());
    }
}

fn random_name() -> String {
    let id = uuid::Uuid::new_v4().simple().to_string();
    format!("hold-{}", &id[..12])
}
