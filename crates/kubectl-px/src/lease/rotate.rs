//! `kubectl px lease rotate`: gives a lease another exit.

use std::process::ExitCode;
use std::time::Duration;

use super::output::{DryRun, OutputFormat, render_lease};
use super::proxy_environment::NoProxyFlags;
use super::{lease_name, resource_name};
use crate::duration::parse_wait;
use crate::error::Error;
use crate::session::KubeFlags;
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
pub(crate) struct Rotate {
    /// Name of the lease.
    #[arg(value_name = "LEASE")]
    name: String,

    /// How long to wait until another exit is free.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_wait, default_value = "1m")]
    wait: u32,

    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<OutputFormat>,

    #[command(flatten)]
    no_proxy: NoProxyFlags,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Rotate {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.rotate().await)
    }

    async fn rotate(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let client = session.leases();
        let wait = Duration::from_secs(self.wait.into());
        let name = lease_name(&self.name);
        let lease = session
            .for_lease("rotate", name, client.rotate(name, wait))
            .await?;
        if self.output.is_none() {
            return print(&format!("{}/{name} rotated\n", resource_name()));
        }
        let host = session.server_host.as_deref();
        print(&render_lease(
            &lease,
            self.output,
            DryRun::None,
            &self.no_proxy,
            host,
        )?)
    }
}
