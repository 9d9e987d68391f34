//! `kubectl px dashboard`: a live, read-only web page of the fleet.
//!
//! [`cluster`] reads the objects, [`overview`] turns them into the data of the page, and [`server`]
//! serves both. The files in `page` only display that data. The dashboard diagnoses nothing itself:
//! [`problems`] collects what the doctor, `why` and `autoscaler why` find.
//!
//! The page is plain JavaScript, so the build needs no Node.js. The dashboard polls, because watches would carry every
//! renewal, and a stuck watch looks just like a quiet fleet.

mod cluster;
mod ends;
mod history;
mod leases;
mod overview;
mod pools;
mod problems;
mod proxies;
mod question;
mod server;
mod sites;
mod source;
#[cfg(test)]
mod tests;
mod trend;
mod usage;

use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::rc::Rc;

use tokio::net::TcpListener;
use tokio::task::{LocalSet, spawn_local};

use self::cluster::{Cluster, REQUEST_TIMEOUT};
use self::server::Server;
use crate::error::Error;
use crate::operator_namespace::OperatorNamespace;
use crate::session::KubeFlags;
use crate::terminal::{exit_code, print, print_to_stderr};

pub(crate) const EXAMPLES: &str = "\
Examples:
  # Show all namespaces, or only that of your context if you may not list across the cluster.
  # Open the URL that it prints
  kubectl px dashboard

  # Show one namespace, on a port that you forward with ssh
  kubectl px dashboard -n crawlers --port 8090";

#[derive(Debug, clap::Args)]
#[command(mut_arg("namespace", |flag| flag.help("Show only this namespace")))]
pub(crate) struct Dashboard {
    /// Port on 127.0.0.1. By default a free one.
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// Show all namespaces, which is the default without --namespace. What you may not list across
    /// the cluster is shown for the namespace of your context only.
    #[arg(short = 'A', long)]
    all_namespaces: bool,

    #[command(flatten)]
    operator_namespace: OperatorNamespace,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Dashboard {
    /// Runs until a signal ends the process.
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(LocalSet::new().run_until(self.serve()).await)
    }

    async fn serve(self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let all_namespaces = self.all_namespaces || !self.kube.has_namespace();
        if !all_namespaces {
            let limit = session.request_timeout.unwrap_or(REQUEST_TIMEOUT);
            let check = tokio::time::timeout(limit, session.require_namespace());
            // The page says so if the cluster does not answer.
            Box::pin(check).await.unwrap_or(Ok(()))?;
        }
        let port = self.port.unwrap_or_default();
        let cannot_listen = |error| {
            Error::Usage(format!(
                "cannot listen on 127.0.0.1:{port}: {error}. Choose another --port, or leave it out"
            ))
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .map_err(cannot_listen)?;
        let address = listener.local_addr().map_err(cannot_listen)?;

        let cluster = Rc::new(Cluster::new(
            session,
            all_namespaces,
            self.operator_namespace,
        ));
        let server = Server::new(Rc::clone(&cluster));
        print_to_stderr(
            "Open this URL. Whoever has it sees what you may see. Ctrl-C ends the dashboard.",
        );
        print(&format!("http://{address}/{}/\n", server.token()))?;
        spawn_local(async move {
            cluster.warn_of_narrow_scope().await;
            cluster.record_history().await;
        });
        server.serve(listener).await
    }
}

/// The namespace and the name of an object.
fn key(object: &impl kube::ResourceExt) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}
