//! Records the instances whose Proxy was deleted with `deletionPolicy: Abandon`. A ConfigMap has
//! the UIDs of these Proxies, so that the operator's garbage collector keeps the instances.

use std::collections::BTreeMap;

use controller_kit::{patch_params, post_params};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ObjectMeta, Patch};
use kube::{Api, Client};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;

/// The name of the ConfigMap.
const NAME: &str = "proxy-operator-abandoned-instances";

#[derive(Clone)]
pub struct AbandonedInstances(Api<ConfigMap>);

impl AbandonedInstances {
    /// Keeps the record in `namespace`, which is that of the operator.
    pub fn new(client: Client, namespace: &str) -> Self {
        Self(Api::namespaced(client, namespace))
    }

    /// Records an abandoned instance. Call this before the Proxy is gone. `instance` describes it
    /// for people who read the ConfigMap.
    pub async fn add(&self, proxy_uid: &str, instance: &str) -> Result<(), kube::Error> {
        let data = BTreeMap::from([(proxy_uid.to_owned(), instance.to_owned())]);
        let new = ConfigMap {
            metadata: ObjectMeta {
                name: Some(NAME.into()),
                ..ObjectMeta::default()
            },
            data: Some(data.clone()),
            ..ConfigMap::default()
        };
        match self.0.create(&post_params(), &new).await {
            Err(error) if error.class() == ErrorClass::AlreadyExists => {
                let patch = Patch::Merge(json!({ "data": data }));
                self.0.patch(NAME, &patch_params(), &patch).await.map(drop)
            },
            created => created.map(drop),
        }
    }

    /// The UIDs of all Proxies whose instance was abandoned.
    pub async fn proxy_uids(&self) -> Result<Vec<String>, kube::Error> {
        let found = self.0.get_opt(NAME).await?;
        let data = found.and_then(|found| found.data).unwrap_or_default();
        Ok(data.into_keys().collect())
    }
}
