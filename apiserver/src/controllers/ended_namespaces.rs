//! Forgets everything that is kept under the name of a deleted namespace, in memory and in the store.
//!
//! Kubernetes deletes the objects of a namespace itself, but not if the lease API was unregistered
//! or the deletion was forced. It knows nothing of the other records. Each step can be repeated.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{Collection, Object, TxnExtras, Written};
use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, Op, SERVED_PREFIX};
use jiff::Timestamp;

use super::ControllerContext;
use crate::allocator::sessions;
use crate::binding_log::DELETED;
use crate::objects::{cooldown_fields, site_fields};

/// The most deletes in one transaction. By default, etcd allows 128 operations in a transaction.
const DELETES_IN_ONE_WRITE: usize = 100;

impl ControllerContext {
    /// Returns when the store has nothing of the namespace any more.
    ///
    /// `successor_created` is the creation time of the namespace that has the name now. Newer objects
    /// stay, because that namespace can have written them during a rollback.
    pub(super) async fn forget_namespace(
        &self,
        namespace: &str,
        successor_created: Option<Timestamp>,
    ) -> Result<(), ApiError> {
        let ended = EndedNamespace {
            context: self,
            name: namespace,
            successor_created,
        };
        ended.delete_leases().await?;
        self.past_bindings.forget_namespace(namespace);
        ended.delete_cooldowns().await?;
        let site_writes = self.site_writes.lock().await;
        let mut deletes = self.allocator.forget_namespace(namespace);
        ended.delete_sites().await?;
        drop(site_writes);
        let sessions = format!("{}{namespace}/", sessions::KEY_PREFIX);
        deletes.extend(ended.keys(&sessions).await?.into_iter().map(Op::Delete));
        for batch in deletes.chunks(DELETES_IN_ONE_WRITE) {
            self.store.txn(Vec::new(), batch.to_vec()).await?;
        }
        self.usage.forget_namespace(namespace).await?;
        tracing::debug!(namespace, "forgot a deleted namespace");
        Ok(())
    }
}

struct EndedNamespace<'a> {
    context: &'a ControllerContext,
    name: &'a str,
    successor_created: Option<Timestamp>,
}

impl EndedNamespace<'_> {
    async fn delete_leases(&self) -> Result<(), ApiError> {
        let leases = &self.context.collections.leases;
        for name in self.names(leases).await? {
            while let Some(lease) = leases.get_latest(self.name, &name).await?
                && self.owns(&lease)
            {
                let is_revoked = true;
                let is_deleted = self
                    .context
                    .remove_lease(&lease, DELETED, is_revoked)
                    .await?;
                if is_deleted {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn delete_cooldowns(&self) -> Result<(), ApiError> {
        let cooldowns = &self.context.collections.cooldowns;
        for name in self.names(cooldowns).await? {
            while let Some(cooldown) = cooldowns.get_latest(self.name, &name).await?
                && self.owns(&cooldown)
            {
                // The cooldown leaves memory first, because a repeat may no longer find its object.
                let key = cooldown_fields::key(&cooldown);
                self.context.allocator.remove_cooldown(&key);
                let written = cooldowns.remove(&cooldown, TxnExtras::default()).await?;
                if matches!(written, Written::Committed(_)) {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn delete_sites(&self) -> Result<(), ApiError> {
        let sites = &self.context.collections.sites;
        for name in self.names(sites).await? {
            while let Some(site) = sites.get_latest(self.name, &name).await?
                && (self.owns(&site) || site_fields::is_only_learned(&site))
            {
                let key = site_fields::key(&site);
                let extras = TxnExtras::with_hook(self.context.allocator.write_site(key, None));
                if let Written::Committed(_) = sites.remove(&site, extras).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    fn owns(&self, object: &impl Object) -> bool {
        let created = object.meta().creation_timestamp.as_ref();
        let times = created.zip(self.successor_created);
        times.is_none_or(|(created, successor_created)| created.0 <= successor_created)
    }

    /// The names of the stored objects of one kind in the namespace.
    async fn names<T: Object>(&self, kind: &Collection<T>) -> Result<Vec<String>, Error> {
        let kind = kind.resource();
        let prefix = format!(
            "{SERVED_PREFIX}{}/{}/{}/",
            kind.group, kind.resource, self.name
        );
        let keys = self.keys(&prefix).await?;
        let names = keys.iter().filter_map(|key| key.strip_prefix(&prefix));
        Ok(names.map(str::to_owned).collect())
    }

    async fn keys(&self, prefix: &str) -> Result<Vec<Arc<str>>, Error> {
        let mut keys = Vec::new();
        read_each(&*self.context.store, prefix, None, |stored| {
            keys.push(stored.key);
            Ok(())
        })
        .await?;
        Ok(keys)
    }
}
