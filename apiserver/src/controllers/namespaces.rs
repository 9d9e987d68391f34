//! Settles the [names of namespaces](crate::namespaces): before each request, and in the background.
//!
//! The watch only says which names to look at. Data is forgotten only after kube-apiserver has
//! answered a read of the namespace, so neither an error nor an outdated event counts as a deletion.
//! The record of the old owner is replaced last. If the process is killed before, the next leader
//! forgets the namespace again.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::auth::Attributes;
use aggregated_api::error::ApiError;
use aggregated_api::http::RequestGate;
use aggregated_api::store::Error;
use async_trait::async_trait;

use super::{ControllerContext, SYNC_POLL_INTERVAL};
use crate::cluster::lookup::NamespaceInfo;
use crate::namespaces::{Name, Owner};

/// The longest time between two rounds of the controller, which repeat what has failed.
const INTERVAL: Duration = Duration::from_secs(10);
/// How long a follower waits for the leader to forget a namespace.
const MAX_WAIT_FOR_LEADER: Duration = Duration::from_secs(5);
/// The namespace whose uid identifies the cluster, because it cannot be deleted.
const SYSTEM_NAMESPACE: &str = "kube-system";

#[async_trait]
impl RequestGate for ControllerContext {
    async fn pass(&self, request: &Attributes) -> Result<(), ApiError> {
        let Attributes::Resource {
            verb,
            resource,
            namespace,
            ..
        } = request
        else {
            return Ok(());
        };
        let needs_answer = needs_answer(verb, resource);
        let arrived = self.clock.elapsed();
        let is_certain = || self.namespaces.is_certain(namespace, needs_answer, arrived);
        if namespace.is_empty() || is_certain() {
            return Ok(());
        }
        let Err(error) = Box::pin(self.settle_unless(namespace, is_certain)).await else {
            return Ok(());
        };
        // A failure refuses the request only if the data may belong to another namespace.
        let is_unowned = |known: &Name| self.namespaces.is_leader() && known.owner.is_none();
        let known = self.namespaces.get(namespace);
        if known.is_settled || is_unowned(&known) {
            return Ok(());
        }
        Err(error)
    }
}

/// Whether the watch is not enough for a request. That holds for reads of a namespace's own data,
/// and for the request with which Kubernetes empties a namespace. Other writes must be fast.
fn needs_answer(verb: &str, resource: &str) -> bool {
    let describes_proxies = matches!(resource, "proxyendpoints" | "proxymetrics" | "leasedemands");
    matches!(verb, "get" | "list" | "watch" | "deletecollection") && !describes_proxies
}

impl ControllerContext {
    pub(super) async fn restore_namespaces(&self) -> Result<(), Error> {
        for (name, owner) in self.namespaces.restore(&*self.store).await? {
            self.allocator.observe_namespace(&name, &owner.uid);
        }
        Ok(())
    }

    /// Runs the controller, which settles the names that get no requests.
    pub(super) async fn sync_namespaces(self) {
        loop {
            let changed = self.namespaces.changed.notified();
            let mut failure = None;
            for name in self.namespaces.due(self.clock.elapsed()) {
                if let Err(error) = Box::pin(self.settle_unless(&name, || false)).await {
                    failure = Some((name, error));
                }
            }
            if let Some((namespace, error)) = failure {
                tracing::warn!(%namespace, %error, "a new or deleted namespace cannot be recorded, trying again");
            }
            tokio::select! {
                () = changed => {},
                () = self.clock.sleep(INTERVAL) => {},
            }
        }
    }

    /// Waits until nobody else settles a name, and settles it unless `is_done` by then.
    async fn settle_unless(&self, name: &str, is_done: impl Fn() -> bool) -> Result<(), ApiError> {
        let settling = self.namespaces.get(name).settling.lock_owned().await;
        if is_done() {
            return Ok(());
        }
        let result = self.settle(name).await;
        drop(settling);
        let is_watched = self.namespaces.get(name).watched.is_some();
        if !is_watched {
            self.namespaces.drop_unused();
        }
        result
    }

    async fn settle(&self, name: &str) -> Result<(), ApiError> {
        let known = self.namespaces.get(name);
        let answer = self.lookup.namespace(name).await;
        self.namespaces.update(name, |known| {
            known.asked_at = Some(self.clock.elapsed());
            if let Ok(Some(present)) = &answer {
                known.is_terminating = present.is_terminating;
            }
        });
        if self.namespaces.is_leader() {
            return match answer? {
                Some(present) => self.give_name(name, &known, &present).await,
                None => self.free_name(name, &known).await,
            };
        }
        let uid = match answer {
            Ok(present) => present.map(|it| it.uid),
            Err(error) => Some(known.watched.clone().ok_or(error)?),
        };
        if let Some(uid) = uid {
            self.wait_for_leader(name, &uid).await?;
        }
        self.note_settled(name, &known);
        Ok(())
    }

    /// Makes `present` the owner of its name, after forgetting the data of an earlier owner.
    async fn give_name(
        &self,
        name: &str,
        known: &Name,
        present: &NamespaceInfo,
    ) -> Result<(), ApiError> {
        let is_owner = known.owner.as_ref().is_some_and(|it| it.uid == present.uid);
        if is_owner && !known.is_unsaved {
            self.namespaces.update(name, |it| it.deleted_at = None);
            self.note_settled(name, known);
            return Ok(());
        }
        if !is_owner {
            self.namespaces.update(name, |it| it.is_settled = false);
        }
        let owner = Owner {
            uid: Arc::clone(&present.uid),
            cluster: self.cluster_uid().await?,
        };
        let earlier = known.owner.as_ref();
        let has_predecessor = !is_owner && earlier.is_some_and(|it| it.cluster == owner.cluster);
        if has_predecessor {
            self.forget_namespace(name, Some(present.created)).await?;
        }
        let written = Owner::write(&*self.store, name, Some(&owner)).await;
        // While the store names the predecessor, a restart would forget all new data. Otherwise the
        // record can follow later, so that a full store still accepts deletes.
        if written.is_ok() || !has_predecessor {
            self.allocator.observe_namespace(name, &owner.uid);
            self.namespaces.update(name, |known| {
                known.owner = Some(owner);
                known.is_unsaved = written.is_err();
                known.deleted_at = None;
            });
            self.note_settled(name, known);
        }
        Ok(written?)
    }

    /// Forgets the data of a name that has no namespace any more. Data without an owner stays,
    /// because its namespace may still have to be created after a restore.
    async fn free_name(&self, name: &str, known: &Name) -> Result<(), ApiError> {
        let Some(owner) = &known.owner else {
            return Ok(());
        };
        let now = self.clock.elapsed();
        // The watch has to agree, because a proxy in front of kube-apiserver can answer 404 too.
        let is_deleted = self.namespaces.is_listed() && known.watched.is_none();
        let is_forgotten = known.is_settled && known.deleted_at.is_some();
        if !is_deleted || (is_forgotten && !known.has_expired(now)) {
            return Ok(());
        }
        let is_of_this_cluster = owner.cluster == self.cluster_uid().await?;
        if is_of_this_cluster {
            self.forget_namespace(name, None).await?;
        }
        if known.has_expired(now) || !is_of_this_cluster {
            Owner::write(&*self.store, name, None).await?;
            self.namespaces.update(name, |known| {
                known.owner = None;
                known.deleted_at = None;
                known.is_settled = false;
            });
            return Ok(());
        }
        self.namespaces.update(name, |known| {
            known.deleted_at = Some(now);
            known.is_unsaved = false;
        });
        self.note_settled(name, known);
        Ok(())
    }

    /// Waits until the store names no other owner than the namespace with this uid.
    async fn wait_for_leader(&self, name: &str, uid: &str) -> Result<(), ApiError> {
        let deadline = self.clock.elapsed() + MAX_WAIT_FOR_LEADER;
        while let Some(owner) = Owner::read(&*self.store, name).await?
            && *owner.uid != *uid
        {
            self.namespaces.update(name, |it| it.is_settled = false);
            if self.clock.elapsed() >= deadline {
                let message = format!(
                    "the data of an earlier namespace {name:?} is still being deleted; try again"
                );
                return Err(ApiError::service_unavailable(message).retry_after(1));
            }
            self.clock.sleep(SYNC_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Marks a name as settled, unless the watch has changed its namespace since `before`.
    fn note_settled(&self, name: &str, before: &Name) {
        self.namespaces.update(name, |known| {
            known.is_settled = known.watched == before.watched;
        });
    }

    async fn cluster_uid(&self) -> Result<Arc<str>, ApiError> {
        let system = self.lookup.namespace(SYSTEM_NAMESPACE).await?;
        system.map(|it| it.uid).ok_or_else(|| {
            let message = format!("kube-apiserver has no namespace {SYSTEM_NAMESPACE}; try again");
            ApiError::service_unavailable(message).retry_after(1)
        })
    }
}
