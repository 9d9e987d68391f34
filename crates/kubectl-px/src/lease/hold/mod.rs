//! `kubectl px lease hold`: runs a command with a leased proxy, and releases the proxy afterwards.
//!
//! The lease gets its name before it is created, so that it can be deleted even if the answer to the
//! create is lost.

mod acquire;
mod child;
mod renewal;
mod signals;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use runtime_kit::{Clock, SystemClock};

use self::acquire::{Acquisition, Outcome, release};
use self::child::{Child, OnLoss};
use self::signals::Signals;
use super::client::{Lease, LeaseClient};
use super::flags::{LeaseFlags, LeaseName};
use super::proxy_environment::{NoProxyFlags, build_variables};
use crate::error::Error;
use crate::session::{KubeFlags, Session};
use crate::terminal::{print_to_stderr, print_warning};

const EXAMPLES: &str = "\
Examples:
  # Run a crawler with a proxy of pool eu
  kubectl px lease hold --pool eu -- python crawl.py

  # Wait up to ten minutes for a proxy, and let the crawler go on if it loses the lease
  kubectl px lease hold --pool eu --target shop.example.com --wait 10m --on-loss=warn -- ./crawl";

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
pub(crate) struct Hold {
    #[command(flatten)]
    lease: LeaseFlags,

    /// What to do if the lease is lost.
    #[arg(long, value_enum, value_name = "ACTION", default_value = "terminate")]
    on_loss: OnLoss,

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
        let session = self.kube.session().await?;
        let clock: Arc<dyn Clock> = SystemClock::shared();
        let client = LeaseClient::new(&session, Arc::clone(&clock));
        let name = self.lease.name.clone().unwrap_or_else(random_name);

        let lease_name = LeaseName::Fixed(name.clone());
        let acquisition = Acquisition {
            client: &client,
            manifest: self
                .lease
                .build_manifest(Some(&session.namespace), &lease_name),
            wait: Duration::from_secs(self.lease.wait.into()),
            name: &name,
            name_is_random: self.lease.name.is_none(),
            clock: &*clock,
        };
        let lease = match acquisition.acquire(&mut signals).await? {
            Outcome::Leased(lease) => *lease,
            Outcome::Interrupted(code) => return Ok(code),
        };
        let result = self
            .run_command(&lease, &client, &session, &mut signals, &clock)
            .await;
        release(&client, &name, lease.uid(), &*clock).await;
        result
    }

    async fn run_command(
        &self,
        lease: &Lease,
        client: &LeaseClient,
        session: &Session,
        signals: &mut Signals,
        clock: &Arc<dyn Clock>,
    ) -> Result<u8, Error> {
        let host = session.server_host.as_deref();
        if let Some(bypassed) = self.no_proxy.find_bypassed(&self.command, host) {
            print_warning(&format!(
                "{bypassed} is in NO_PROXY, so the command connects to it without the proxy; \
                 --no-proxy '' changes that"
            ));
        }
        let variables = build_variables(lease, lease.proxy_url()?, &self.no_proxy, host);
        let mut child = match Child::start(&self.command, variables) {
            Ok(child) => child,
            Err(error) => {
                print_to_stderr(&format!("error: {error}"));
                return Ok(error.exit_code());
            },
        };
        let lost = renewal::renew_until_lost(client, lease, &**clock);
        child.run(signals, lost, self.on_loss).await
    }
}

fn random_name() -> String {
    let id = uuid::Uuid::new_v4().simple().to_string();
    format!("hold-{}", &id[..12])
}
