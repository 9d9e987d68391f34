//! The command `devcluster`: runs a control plane for the demo and for manual tests.
//!
//! `up` starts a background process (`up --foreground`) that owns the cluster. `down` stops it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use devcluster::binaries::{Binaries, Binary};

mod daemon;

/// Run a Kubernetes control plane on this machine, without nodes.
///
/// It consists of etcd, kube-apiserver and kube-controller-manager, listens on loopback, and has RBAC and API
/// aggregation. The first use downloads the binaries to ~/.cache/proxy-operator, or builds them with Go 1.26 if
/// that fails. PROXY_OPERATOR_CACHE sets another folder; KUBEBUILDER_ASSETS sets a folder with your own binaries.
#[derive(Debug, Parser)]
#[command(name = "devcluster", version)]
struct Args {
    /// Folder of the cluster, with kubeconfig, certificates, logs and data
    #[arg(long, global = true, value_name = "DIR", default_value = ".devcluster")]
    dir: PathBuf,
    #[command(subcommand)]
    command: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Start a control plane in the background, unless it is running
    Up {
        /// Run in the foreground until Ctrl-C
        #[arg(long)]
        foreground: bool,
        /// Let etcd sync to disk, and refuse the other users of this machine
        #[arg(long)]
        protect_data: bool,
    },
    /// Stop the control plane
    Down {
        /// Also delete its folder with all objects and logs
        #[arg(long)]
        purge: bool,
    },
    /// Print the path of the administrator's kubeconfig
    Kubeconfig,
    /// Print the logs
    Logs {
        /// Only this component: etcd, kube-apiserver or kube-controller-manager
        component: Option<String>,
    },
    /// Register an aggregated API server on a local port, and print the files of its serving certificate
    Register {
        /// API group, for example wardle.example.com
        group: String,
        /// API version, for example v1alpha1
        version: String,
        /// Port of the server on localhost
        port: u16,
    },
    /// Download or build missing binaries, and print the paths of all
    Build {
        /// Only these, for example kubectl
        binaries: Vec<Binary>,
    },
}

#[tokio::main]
#[expect(clippy::print_stderr, reason = "prints errors for the user")]
async fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = match args.command {
        Action::Up {
            foreground: true,
            protect_data,
        } => daemon::run(&args.dir, protect_data).await,
        Action::Up {
            foreground: false,
            protect_data,
        } => daemon::up(&args.dir, protect_data).await,
        Action::Down { purge } => daemon::down(&args.dir, purge).await,
        Action::Kubeconfig => daemon::print_kubeconfig(&args.dir),
        Action::Logs { component } => daemon::print_logs(&args.dir, component.as_deref()),
        Action::Register {
            group,
            version,
            port,
        } => daemon::register(&args.dir, &group, &version, port).await,
        Action::Build { binaries } => build(&binaries),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("devcluster: {error:#}");
            ExitCode::FAILURE
        },
    }
}

#[expect(clippy::print_stdout, reason = "the command's output")]
fn build(binaries: &[Binary]) -> anyhow::Result<()> {
    let wanted = if binaries.is_empty() {
        &Binary::ALL
    } else {
        binaries
    };
    for (_, path) in Binaries::ensure(wanted)?.iter() {
        println!("{}", path.display());
    }
    Ok(())
}
