//! Reads objects from kube-apiserver that are not watched, or that the watch may not have delivered yet.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use async_trait::async_trait;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::ObjectMeta;
use kube::core::PartialObjectMeta;
use kube::{Api, Client, Resource};
use runtime_kit::decode::RawObject;
use runtime_kit::names::subdomain_errors;
use runtime_kit::{Classify, ErrorClass};
use serde::de::DeserializeOwned;

use super::pool_fields::PoolFields;
use crate::allocator::pool_info::PoolKey;

/// The longest wait for kube-apiserver. It is short, because a client of the lease API waits for the answer.
const TIMEOUT: Duration = Duration::from_secs(5);

#[async_trait]
pub trait ClusterLookup: Send + Sync {
    /// Uid of the pod with this name, unless it has ended.
    async fn running_pod(&self, namespace: &str, name: &str)
    -> Result<Option<String>, LookupError>;

    /// Whether an owner exists in `namespace` or cluster-wide, and has the uid of the reference. Returns `true` for
    /// kinds that lease-apiserver may not read.
    async fn owner_exists(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<bool, LookupError>;

    /// Reads a pool, but only [the fields that leases need](super::pool_fields).
    async fn pool(&self, key: &PoolKey) -> Result<Option<ProxyPool>, LookupError>;

    async fn namespace(&self, name: &str) -> Result<Option<NamespaceInfo>, LookupError>;

    /// The labels of a namespace. They are empty if it does not exist.
    async fn namespace_labels(&self, name: &str) -> Result<BTreeMap<String, String>, LookupError>;

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, LookupError>;
}

/// What tells a namespace from others that have had its name.
#[derive(Clone, Debug)]
pub struct NamespaceInfo {
    pub uid: Arc<str>,
    pub created: Timestamp,
    pub is_terminating: bool,
}

impl NamespaceInfo {
    pub(crate) fn of(metadata: &ObjectMeta) -> Self {
        let created = metadata.creation_timestamp.as_ref();
        Self {
            uid: metadata.uid.as_deref().unwrap_or_default().into(),
            created: created.map(|time| time.0).unwrap_or_default(),
            is_terminating: metadata.deletion_timestamp.is_some(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{object} cannot be read from kube-apiserver")]
pub struct LookupError {
    pub object: String,
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl LookupError {
    /// Whether this server lacks the permission.
    pub fn is_forbidden(&self) -> bool {
        let error = self.source.downcast_ref::<kube::Error>();
        error.is_some_and(|error| error.class() == ErrorClass::Forbidden)
    }
}

impl From<LookupError> for ApiError {
    /// Logs the cause, which is not part of the response.
    fn from(error: LookupError) -> Self {
        let cause = runtime_kit::chain(&error).to_string();
        tracing::warn!(error = cause, "a request to kube-apiserver failed");
        Self::service_unavailable(error.to_string()).retry_after(2)
    }
}

/// A [`ClusterLookup`] with a client, which should not retry.
#[derive(Clone)]
pub struct KubeLookup(pub Client);

/// Reads an object, without the parts that cannot be decoded. `kind` is for error messages.
async fn get<K>(api: Api<RawObject<K>>, kind: &str, name: &str) -> Result<Option<K>, LookupError>
where
    K: Clone + Debug + DeserializeOwned + Resource,
{
    // An invalid name is not sent: no object can have it, and it could change the meaning of the URL.
    if !subdomain_errors(name).is_empty() {
        return Ok(None);
    }
    let failed = |source| LookupError {
        object: match api.namespace() {
            Some(namespace) => format!("{kind} {namespace}/{name}"),
            None => format!("{kind} {name}"),
        },
        source,
    };
    match tokio::time::timeout(TIMEOUT, api.get_opt(name)).await {
        Ok(Ok(found)) => Ok(found.and_then(RawObject::readable_part)),
        // The kind is not installed in the cluster.
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Ok(None),
        Ok(Err(error)) => Err(failed(Box::new(error))),
        Err(timeout) => Err(failed(Box::new(timeout))),
    }
}

async fn uid_of<K: Clone + Debug + DeserializeOwned + Resource>(
    api: Api<RawObject<PartialObjectMeta<K>>>,
    owner: &OwnerReference,
) -> Result<Option<String>, LookupError> {
    let found = get(api, &owner.kind, &owner.name).await?;
    Ok(found.and_then(|object| object.metadata.uid))
}

#[async_trait]
impl ClusterLookup for KubeLookup {
    async fn running_pod(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<String>, LookupError> {
        let api: Api<RawObject<Pod>> = Api::namespaced(self.0.clone(), namespace);
        let pod = get(api, "pod", name).await?;
        Ok(pod.and_then(|pod| {
            let phase = pod
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref());
            let has_ended = matches!(phase, Some("Succeeded" | "Failed"));
            pod.metadata.uid.filter(|_| !has_ended)
        }))
    }

    async fn owner_exists(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<bool, LookupError> {
        let client = self.0.clone();
        let is_crawl_api = owner.api_version == Proxy::api_version(&());
        let uid = match &*owner.kind {
            "Proxy" if is_crawl_api => {
                uid_of::<Proxy>(Api::namespaced(client, namespace), owner).await?
            },
            "ProxyPool" if is_crawl_api => {
                uid_of::<ProxyPool>(Api::namespaced(client, namespace), owner).await?
            },
            "Namespace" if owner.api_version == "v1" => {
                uid_of::<Namespace>(Api::all(client), owner).await?
            },
            _ => return Ok(true),
        };
        Ok(uid.as_ref() == Some(&owner.uid))
    }

    async fn pool(&self, key: &PoolKey) -> Result<Option<ProxyPool>, LookupError> {
        let api = Api::namespaced(self.0.clone(), &key.namespace);
        Ok(get(api, "pool", &key.name)
            .await?
            .map(PoolFields::into_pool))
    }

    async fn namespace(&self, name: &str) -> Result<Option<NamespaceInfo>, LookupError> {
        let api = Api::all(self.0.clone());
        let namespace = get::<PartialObjectMeta<Namespace>>(api, "namespace", name).await?;
        Ok(namespace.map(|namespace| NamespaceInfo::of(&namespace.metadata)))
    }

    async fn namespace_labels(&self, name: &str) -> Result<BTreeMap<String, String>, LookupError> {
        let api = Api::all(self.0.clone());
        let namespace = get::<PartialObjectMeta<Namespace>>(api, "namespace", name).await?;
        Ok(namespace
            .and_then(|namespace| namespace.metadata.labels)
            .unwrap_or_default())
    }

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, LookupError> {
        get(Api::namespaced(self.0.clone(), namespace), "Secret", name).await
    }
}
