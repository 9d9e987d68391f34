//! Runs the server that the benchmark `read` measures. It is this library's version of Kubernetes'
//! sample-apiserver, and keeps its objects in a file of redb or in etcd.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use aggregated_api::server::{ServerConfig, shutdown_signal};
use aggregated_api::store::Store;
use aggregated_api::store::etcd::{self, EtcdStore};
use aggregated_api::store::redb::{self, RedbStore};
use anyhow::{Context as _, Result};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
use tokio::net::TcpListener;

use crate::flags::ServeFlags;
use crate::wardle::server::sample_server;

/// Serves until the process is killed.
pub(crate) async fn serve(flags: ServeFlags) -> Result<()> {
    let ServeFlags {
        kubeconfig,
        port,
        cert,
        key,
        redb,
        etcd,
        prefix,
    } = flags;
    let store: Arc<dyn Store> = match (redb, etcd) {
        (Some(file), _) => Arc::new(RedbStore::open(file, redb::Options::default())?),
        (None, etcd) => {
            let url = etcd.context("no store")?;
            let options = etcd::Options::new(url, prefix.unwrap_or_default());
            Arc::new(EtcdStore::connect(options).await?)
        },
    };
    let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
    let client_config =
        Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let certificate = KeyPairFiles {
        certificate: cert,
        key,
    };
    let config = ServerConfig::new(
        Client::try_from(client_config)?,
        store,
        TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?,
        ReloadingCertificate::load(certificate).await?,
    );
    sample_server(config).await?.run(shutdown_signal()?).await?;
    Ok(())
}
