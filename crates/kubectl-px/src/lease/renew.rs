//! `kubectl px lease renew`: restarts the time to live of leases.

use std::process::ExitCode;

use super::{lease_name, resource_name};
use crate::error::Error;
use crate::session::KubeFlags;
use crate::terminal::{exit_code, print, print_warning};

#[derive(Debug, clap::Args)]
pub(crate) struct Renew {
    /// Names of leases.
    #[arg(value_name = "LEASE", required = true)]
    names: Vec<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Renew {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.renew().await)
    }

    async fn renew(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let client = session.leases();
        for name in &self.names {
            let name = lease_name(name);
            let renewed = session
                .for_lease("renew", name, client.renew(name, None))
                .await?;
            let expires_at = renewed.expires_at.0;
            print(&format!(
                "{}/{name} renewed until {expires_at}\n",
                resource_name()
            ))?;
            if renewed.drain_deadline.is_some() {
                print_warning(&format!(
                    "the proxy of lease {name} is being drained: create another lease before this one ends"
                ));
            }
        }
        Ok(())
    }
}
