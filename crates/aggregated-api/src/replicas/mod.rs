//! Replicas of a server that share a store. One of them, the leader, handles the requests that need it, such as writes.
//! The others forward these requests to the leader.
//!
//! A forwarded request has the identity of its user in headers. Both replicas use TLS certificates that they generate
//! at start. They know each other's fingerprints from the store, so nobody has to configure a CA.

mod certificate;
mod connection;
mod forwarded_identity;
mod forwarder;

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub(crate) use self::certificate::ServingCertificates;
pub use self::certificate::{CertificateError, ReplicaCertificate};
pub(crate) use self::forwarded_identity::{ForwardedIdentity, is_forwarded};
pub(crate) use self::forwarder::{ForwardError, Forwarder, forwarded_request};
use crate::auth::Attributes;
use crate::store;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How another replica is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Address of the API.
    pub address: SocketAddr,
    /// [`ReplicaCertificate::fingerprint`] of the replica.
    pub fingerprint: String,
}

/// The replica that handles the requests that need the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leader {
    /// There is none, or it is not known.
    Unknown,
    /// This replica.
    This,
    /// Another replica.
    Other(Replica),
}

/// The replicas that may forward requests to this one.
#[async_trait]
pub trait Followers: Send + Sync {
    /// Whether the certificate with this fingerprint belongs to a replica.
    ///
    /// # Errors
    /// The store cannot be read.
    async fn contains(&self, fingerprint: &str) -> Result<bool, store::Error>;
}

/// Makes a server one of several replicas.
#[derive(Clone)]
pub struct Replication {
    /// The certificate of this replica.
    pub certificate: Arc<ReplicaCertificate>,
    /// The current leader. After the sender is dropped, requests no longer wait for a new leader.
    pub leader: watch::Receiver<Leader>,
    /// The replicas whose forwarded requests this one accepts while it is the leader.
    pub followers: Arc<dyn Followers>,
    /// Whether only the leader can handle a request.
    pub needs_leader: fn(&Attributes) -> bool,
}

impl Replication {
    /// Builds the settings from their required parts.
    pub fn new(
        certificate: Arc<ReplicaCertificate>,
        leader: watch::Receiver<Leader>,
        followers: Arc<dyn Followers>,
        needs_leader: fn(&Attributes) -> bool,
    ) -> Self {
        Self {
            certificate,
            leader,
            followers,
            needs_leader,
        }
    }
}
