//! `kubectl create lease`: creates a lease and prints it.

use std::process::ExitCode;
use std::time::Duration;

use crawl_api::lease::mark_random_id;
use kube::api::PostParams;
use runtime_kit::shell;

use super::flags::{LeaseFlags, LeaseName, to_object};
use super::output::{DryRun, OutputFormat, render_lease, render_object};
use super::proxy_environment::NoProxyFlags;
use crate::error::Error;
use crate::session::KubeFlags;
use crate::terminal::{print, print_to_stderr, print_warning};

/// The exit status that shells use for a command that SIGINT has ended.
const EXIT_AFTER_CTRL_C: u8 = 130;

const EXAMPLES: &str = "\
Examples:
  # Lease a proxy of pool eu for five minutes, and call the lease shop-0
  kubectl create lease shop-0 --pool eu --ttl 5m

  # Show the leases, and release the proxy
  kubectl get proxyleases
  kubectl delete proxylease shop-0

  # Fetch a page through a leased proxy
  proxy=$(kubectl create lease --pool eu --site shop.example.com -o url)
  curl -x \"$proxy\" https://shop.example.com/

  # Wait up to 30 seconds for a proxy with these labels, and use it in this shell
  eval \"$(kubectl create lease -l geo=eu,tier!=free --wait 30s -o env)\"

  # Lease a proxy with the label geo=de from the pool dc of the namespace fleet
  kubectl create lease --pool fleet/dc -l geo=de

  # Print a manifest for the pool eu of the namespace fleet
  kubectl create lease shop-0 --pool fleet/eu --dry-run=client -o yaml";

/// Create a lease for a crawling proxy.
///
/// The object is a proxylease, so `kubectl get proxyleases` and `kubectl px lease list` show it. `kubectl get leases` does
/// not: that means Kubernetes' own Leases, which are for leader election and the heartbeats of nodes.
///
/// The lease ends when you delete it, when it expires, or when the pod ends that created it. Without
/// a name, the server generates one.
#[derive(Debug, clap::Parser)]
#[command(
    name = "kubectl-create-lease",
    bin_name = "kubectl create lease",
    version,
    after_help = EXAMPLES
)]
pub(crate) struct CreateLease {
    #[command(flatten)]
    lease: LeaseFlags,

    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<OutputFormat>,

    /// Create nothing.
    #[arg(long, value_enum, value_name = "MODE", default_value = "none")]
    dry_run: DryRun,

    /// Makes a repeated create without NAME return the same lease. Random by default.
    #[arg(long, value_name = "ID", conflicts_with = "name")]
    request_id: Option<String>,

    /// Name of the manager that owns the fields of the lease.
    #[arg(long, value_name = "NAME", default_value = "kubectl-create")]
    field_manager: String,

    #[command(flatten)]
    no_proxy: NoProxyFlags,

    #[command(flatten)]
    kube: KubeFlags,
}

impl CreateLease {
    pub(crate) async fn run(self) -> ExitCode {
        Box::pin(self.create()).await.unwrap_or_else(|error| {
            print_to_stderr(&error.to_string());
            ExitCode::FAILURE
        })
    }

    async fn create(&self) -> Result<ExitCode, Error> {
        let name = self.lease_name();
        let pool = self.lease.pool.resolve()?;
        if self.dry_run == DryRun::Client {
            let namespace = self.kube.read_namespace().await?;
            let manifest = self.lease.build_manifest(namespace.as_deref(), &name)?;
            print(&render_object(&manifest, self.output, self.dry_run)?)?;
            return Ok(ExitCode::SUCCESS);
        }
        let session = self.kube.session().await?;
        let client = session.leases();
        let manifest = self.lease.build_manifest(Some(&session.namespace), &name)?;
        let params = PostParams {
            dry_run: self.dry_run == DryRun::Server,
            field_manager: Some(self.field_manager.clone()),
        };
        let mut object = to_object(manifest)?;
        // Tell the server that the request ID is random, so that the pool's demand does not take
        // each denied attempt for another crawler.
        if self.lease.name.is_none() && self.request_id.is_none() {
            mark_random_id(&mut object.metadata);
        }
        let mut lease = match client.create(&object, &params).await {
            Ok(lease) => lease,
            Err(error) => {
                return Err(session
                    .explain_refusal(session.lease_error(error), pool.as_ref())
                    .await);
            },
        };
        if self.dry_run == DryRun::Server {
            let object = serde_json::to_value(&lease.object)
                .map_err(|error| Error::Output(std::io::Error::other(error)))?;
            print(&render_object(&object, self.output, self.dry_run)?)?;
            return Ok(ExitCode::SUCCESS);
        }
        let wait = Duration::from_secs(self.lease.wait.into());
        let name = lease.name().to_owned();
        let uid = lease.uid().map(str::to_owned);
        // Wait until the lease has a proxy. Ctrl-C deletes it again.
        lease = tokio::select! {
            bound = client.wait_until_bound(lease, wait) => bound.map_err(|error| session.lease_error(error))?,
            _ = tokio::signal::ctrl_c() => {
                client.release(&name, uid.as_deref()).await.map_err(|error| session.lease_error(error))?;
                return Ok(ExitCode::from(EXIT_AFTER_CTRL_C));
            },
        };
        let serving_pool = lease.object.data["status"]["pool"].as_str();
        if let (Some(requested), Some(serving_pool)) = (&pool, serving_pool)
            && requested.name != serving_pool
        {
            print_warning(&format!(
                "the site refuses pool {}, so this proxy is from the fallback pool {serving_pool}, which may cost more",
                requested.name
            ));
        }
        let host = session.server_host.as_deref();
        print(&render_lease(
            &lease,
            self.output,
            self.dry_run,
            &self.no_proxy,
            host,
        )?)?;
        if self.output.is_none() {
            print_to_stderr(&self.describe_next_step(&session.namespace));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Says how to see the new lease. People would otherwise try `kubectl get leases`, and find
    /// nothing.
    fn describe_next_step(&self, namespace: &str) -> String {
        let flag = self
            .kube
            .has_namespace()
            .then(|| format!(" -n {}", shell::word(namespace)));
        format!(
            "See it with \"kubectl get proxyleases{}\". \"kubectl get leases\" shows Kubernetes' own Leases instead.",
            flag.unwrap_or_default()
        )
    }

    fn lease_name(&self) -> LeaseName {
        if let Some(name) = &self.lease.name {
            return LeaseName::Fixed(name.clone());
        }
        let request_id = self.request_id.clone();
        LeaseName::Generated {
            request_id: request_id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string()),
        }
    }
}
