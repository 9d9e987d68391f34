//! Reads objects from kube-apiserver that are not watched, or that the watch may not have delivered yet.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use aggregated_api::error::ApiError;
use async_trait::async_trait;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Api, Client, Resource};
use runtime_kit::decode::RawObject;
use runtime_kit::{Classify, ErrorClass};
use serde::de::DeserializeOwned;

use crate::allocator::pool_info::PoolKey;

/// Short, because a client of the lease API waits for the answer.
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

    async fn pool(&self, key: &PoolKey) -> Result<Option<ProxyPool>, LookupError>;

    /// Empty if the namespace does not exist.
    async fn namespace_labels(&self, name: &str) -> Result<BTreeMap<String, String>, LookupError>;

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, LookupError>;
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
        // Users choose the name of the object. Its line breaks must not reach the log, which also gets the response.
        let cause = runtime_kit::chain(&error).to_string();
        tracing::warn!(error = cause, "a request to kube-apiserver failed");
        Self::service_unavailable(error.to_string().escape_debug().to_string()).retry_after(2)
    }
}

/// A [`ClusterLookup`] with a client, which should not retry.
#[derive(Clone)]
pub struct KubeLookup(pub Client);

async fn get<T>(
    object: String,
    request: impl Future<Output = kube::Result<Option<T>>>,
) -> Result<Option<T>, LookupError> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(Ok(found)) => Ok(found),
        // The kind is not installed.
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Ok(None),
        Ok(Err(error)) => Err(LookupError {
            object,
            source: Box::new(error),
        }),
        Err(timeout) => Err(LookupError {
            object,
            source: Box::new(timeout),
        }),
    }
}

async fn uid_of<K: Clone + Debug + DeserializeOwned>(
    api: Api<K>,
    owner: &OwnerReference,
) -> Result<Option<String>, LookupError> {
    let object = format!("{} {}", owner.kind, owner.name);
    let found = get(object, api.get_metadata_opt(&owner.name)).await?;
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
        let pod = get(format!("pod {namespace}/{name}"), api.get_opt(name)).await?;
        Ok(pod.and_then(RawObject::readable_part).and_then(|pod| {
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
        let api: Api<ProxyPool> = Api::namespaced(self.0.clone(), &key.namespace);
        let object = format!("pool {}/{}", key.namespace, key.name);
        get(object, api.get_opt(&key.name)).await
    }

    async fn namespace_labels(&self, name: &str) -> Result<BTreeMap<String, String>, LookupError> {
        let api: Api<Namespace> = Api::all(self.0.clone());
        let namespace = get(format!("namespace {name}"), api.get_metadata_opt(name)).await?;
        Ok(namespace
            .and_then(|namespace| namespace.metadata.labels)
            .unwrap_or_default())
    }

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, LookupError> {
        let api: Api<Secret> = Api::namespaced(self.0.clone(), namespace);
        get(format!("Secret {namespace}/{name}"), api.get_opt(name)).await
    }
}
