//! Keeps a copy of the key of each existing VM with `auth.perLease`, for its [last list](super::last_list).
//!
//! The copies are in one Secret in the operator's namespace, so they outlast the namespace of a Proxy. The installation
//! contains that Secret, because the permission to create one there would yield the token of any ServiceAccount.
//! Each entry is named after the UID of a Proxy, and has the endpoint and the key on two lines.

use std::collections::BTreeMap;

use controller_kit::{patch_params, post_params};
use crawl_api::endpoint::Endpoint;
use crawl_api::logins::SigningKey;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch};
use kube::{Api, Client};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};

/// The name of the Secret.
pub(super) const NAME: &str = "proxy-operator-vm-keys";
/// The bytes of the longest key that is copied, so that no single Proxy can fill the Secret.
const MAX_KEY_BYTES: usize = 256;

type Entries = BTreeMap<String, ByteString>;

/// Why a key was not copied.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("it has more than {MAX_KEY_BYTES} bytes: make one with openssl rand -hex 32")]
    TooLong,
    #[error(transparent)]
    Api(#[from] kube::Error),
}

pub(super) struct VmKeys {
    api: Api<Secret>,
    /// The content of the Secret. It is read only once, because only the leader writes it.
    entries: Mutex<Option<Entries>>,
}

impl VmKeys {
    /// Keeps the copies in `namespace`, which is that of the operator.
    pub(super) fn new(client: Client, namespace: &str) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            entries: Mutex::default(),
        }
    }

    /// The key that was kept for this Proxy, unless it belongs to another endpoint.
    pub(super) async fn get(
        &self,
        uid: &str,
        endpoint: &Endpoint,
    ) -> Result<Option<SigningKey>, kube::Error> {
        let entries = self.entries().await?;
        let text = entries.get(uid).and_then(|it| str::from_utf8(&it.0).ok());
        let key = text.and_then(|text| text.strip_prefix(&format!("{endpoint}\n")));
        Ok(key.and_then(SigningKey::new))
    }

    /// Writes the copy, unless it is up to date.
    pub(super) async fn keep(
        &self,
        uid: &str,
        endpoint: &Endpoint,
        key: &SigningKey,
    ) -> Result<(), CopyError> {
        if key.reveal().len() > MAX_KEY_BYTES {
            return Err(CopyError::TooLong);
        }
        let entry = ByteString(format!("{endpoint}\n{}", key.reveal()).into());
        let mut entries = self.entries().await?;
        if entries.get(uid) == Some(&entry) {
            return Ok(());
        }
        let mut changed = entries.clone();
        changed.insert(uid.to_owned(), entry.clone());
        match self.patch(uid, Some(&entry)).await {
            // An operator that runs outside of the cluster may have no installation, but the permission to create it.
            Err(error) if error.class() == ErrorClass::NotFound => self.create(&changed).await?,
            patched => patched?,
        }
        *entries = changed;
        Ok(())
    }

    /// Deletes the copy, if there is one.
    pub(super) async fn remove(&self, uid: &str) -> Result<(), kube::Error> {
        let mut entries = self.entries().await?;
        if entries.contains_key(uid) {
            self.patch(uid, None).await?;
            entries.remove(uid);
        }
        Ok(())
    }

    async fn entries(&self) -> Result<MappedMutexGuard<'_, Entries>, kube::Error> {
        let mut entries = self.entries.lock().await;
        if entries.is_none() {
            let secret = self.api.get_opt(NAME).await?;
            *entries = secret.and_then(|secret| secret.data);
        }
        Ok(MutexGuard::map(entries, Option::get_or_insert_default))
    }

    async fn patch(&self, uid: &str, entry: Option<&ByteString>) -> Result<(), kube::Error> {
        let patch = Patch::Merge(json!({"data": {uid: entry}}));
        let params = patch_params();
        let patched = self.api.patch_metadata(NAME, &params, &patch).await;
        patched.map(drop)
    }

    async fn create(&self, entries: &Entries) -> Result<(), kube::Error> {
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(NAME.into()),
                ..ObjectMeta::default()
            },
            data: Some(entries.clone()),
            ..Secret::default()
        };
        self.api.create(&post_params(), &secret).await.map(drop)
    }
}
