//! `kubectl px version`: the version of the plugins, and the images of the two servers.

use std::process::ExitCode;

use crawl_api::text::single_line;
use k8s_openapi::api::apps::v1::Deployment;

use crate::error::Error;
use crate::operator_namespace::OperatorNamespace;
use crate::secret_bindings::SERVERS;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
pub(crate) struct Version {
    /// Show only the version of the plugins. This needs no cluster.
    #[arg(long)]
    client: bool,

    #[command(flatten)]
    operator_namespace: OperatorNamespace,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Version {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await)
    }

    async fn show(&self) -> Result<(), Error> {
        print(concat!("kubectl-px: ", env!("CARGO_PKG_VERSION"), "\n"))?;
        if self.client {
            return Ok(());
        }
        let session = self.kube.session().await?;
        let session = session.in_namespace(&self.operator_namespace.find(&session).await);
        session.require_namespace().await?;
        for server in SERVERS {
            let image = read_image(&session, server).await?;
            print(&format!("{server}: {}\n", single_line(&image)))?;
        }
        Ok(())
    }
}

/// Returns the image of a server, or why it is unknown.
async fn read_image(session: &Session, server: &str) -> Result<String, Error> {
    let namespace = &session.namespace;
    let deployment = match session.find::<Deployment>(server).await {
        Err(error) if error.is_forbidden() => {
            return Ok(format!(
                "unknown, because you may not read Deployments in namespace {namespace}"
            ));
        },
        found => found?,
    };
    let image = deployment
        .and_then(|deployment| deployment.spec?.template.spec)
        .into_iter()
        .flat_map(|pod| pod.containers)
        .find(|container| container.name == server)
        .and_then(|container| container.image);
    Ok(image.unwrap_or_else(|| {
        format!("unknown, because no Deployment runs it in namespace {namespace}")
    }))
}
