//! `kubectl px lease release`: deletes leases, which frees their proxies.

use std::process::ExitCode;

use crawl_api::lease::ProxyLease;
use kube::api::DeleteParams;
use runtime_kit::decode::RawObject;

use super::{PLURAL, lease_name, resource_name};
use crate::error::Error;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
pub(crate) struct Release {
    /// Names of leases.
    #[arg(value_name = "LEASE", required = true)]
    names: Vec<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Release {
    /// Releases all named leases. It goes on after a failure, so that one lease that is gone does
    /// not keep the others alive.
    pub(crate) async fn run(self) -> ExitCode {
        let session = match self.kube.session().await {
            Ok(session) => session,
            Err(error) => return exit_code(Err(error.into())),
        };
        let mut code = ExitCode::SUCCESS;
        for name in &self.names {
            if let Err(error) = release(&session, lease_name(name)).await {
                code = exit_code(Err(error));
            }
        }
        code
    }
}

/// Deletes one lease, and fails if it does not exist. The lease client would count that as
/// released, so it is not used here.
async fn release(session: &Session, name: &str) -> Result<(), Error> {
    let api = session.api::<RawObject<ProxyLease>>();
    let params = DeleteParams::default();
    let delete = session.request_for(PLURAL, "delete", async || {
        api.delete(name, &params).await.map(drop)
    });
    session.for_named_lease("release", name, delete).await?;
    print(&format!("{}/{name} released\n", resource_name()))
}
