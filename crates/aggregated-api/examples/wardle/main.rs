//! An example of an aggregated API server. It serves the same made-up API group, `wardle.example.com`, as Kubernetes' own
//! example `k8s.io/sample-apiserver`.
//!
//! ```text
//! cargo run -p aggregated-api --example wardle -- --kubeconfig FILE --secure-port 8443 \
//!     --tls-cert-file server.crt --tls-private-key-file server.key
//! ```

mod wardle;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use aggregated_api::server::{ServerConfig, shutdown_signal};
use aggregated_api::store::redb::{Options, RedbStore};
use clap::Parser;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate, install_default_provider};
use tokio::net::TcpListener;
use wardle::server::sample_server;

/// Flags have the same names as upstream.
#[derive(Parser)]
struct Args {
    /// Kubeconfig of the cluster.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Port on 127.0.0.1.
    #[arg(long, default_value_t = 8443)]
    secure_port: u16,
    /// Certificate for `<service>.<namespace>.svc`.
    #[arg(long)]
    tls_cert_file: PathBuf,
    /// Private key of the certificate.
    #[arg(long)]
    tls_private_key_file: PathBuf,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    install_default_provider();
    let args = Args::parse();
    let kubeconfig = Kubeconfig::read_from(&args.kubeconfig)?;
    let client_config =
        Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let certificate = KeyPairFiles {
        certificate: args.tls_cert_file,
        key: args.tls_private_key_file,
    };
    let address = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), args.secure_port);
    let config = ServerConfig::new(
        Client::try_from(client_config)?,
        Arc::new(RedbStore::in_memory(Options::default())?),
        TcpListener::bind(address).await?,
        ReloadingCertificate::load(certificate).await?,
    );
    sample_server(config).await?.run(shutdown_signal()?).await?;
    Ok(())
}
