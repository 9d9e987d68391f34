//! Prepares this process to be one of several replicas.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use aggregated_api::replicas::{Replica, ReplicaCertificate, Replication};
use aggregated_api::store::Store;
use anyhow::Context;
use runtime_kit::clock::Clock;
use tokio::net::TcpStream;
use url::Url;

use crate::args::Args;
use crate::leader_election::{Candidate, FencedStore};
use crate::resources::needs_leader;

/// Returns three things: the store that this process must use, which accepts writes only while it is the leader; its
/// candidate for the leader election; and the configuration for the API server. `port` is that of the API.
pub async fn prepare(
    args: &Args,
    port: u16,
    store: Arc<dyn Store>,
    clock: &Arc<dyn Clock>,
) -> anyhow::Result<(Arc<FencedStore>, Candidate, Replication)> {
    let certificate = ReplicaCertificate::generate()?;
    let replica = Replica {
        address: SocketAddr::new(advertised_address(args).await?, port),
        fingerprint: certificate.fingerprint().to_owned(),
    };
    let (fenced, candidate) = Candidate::new(store, &args.identity, replica, Arc::clone(clock))?;
    let replication = Replication {
        certificate,
        leader: candidate.leader(),
        followers: Arc::new(candidate.followers()),
        needs_leader,
    };
    Ok((fenced, candidate, replication))
}

/// The address at which the other replicas reach this one. Unless a flag names it, it is the one from which this
/// process reaches etcd.
async fn advertised_address(args: &Args) -> anyhow::Result<IpAddr> {
    if let Some(address) = args.advertise_address {
        return Ok(address);
    }
    if !args.bind_address.is_unspecified() {
        return Ok(args.bind_address);
    }
    let mut last_error = None;
    for server in &args.store.etcd_servers {
        match address_towards(server).await {
            Ok(address) => return Ok(address),
            Err(error) => last_error = Some(error.context(server.clone())),
        }
    }
    let error = last_error.context("--etcd-servers is empty")?;
    Err(error.context("the address of this replica is unknown: set --advertise-address"))
}

/// The address of this machine in the network of the server.
async fn address_towards(server: &str) -> anyhow::Result<IpAddr> {
    let url = Url::parse(server)?;
    let host = url.host_str().context("the URL has no host")?;
    let port = url.port_or_known_default().context("the URL has no port")?;
    let connection = TcpStream::connect(format!("{host}:{port}")).await?;
    Ok(connection.local_addr()?.ip())
}
