//! Controllers of leases and of `ProxyEndpoint` objects, one per file. This file starts them, and has the state and the
//! helpers that they share. `ending.rs` has the shared writes that end or delete a lease.
//!
//! The allocator notifies a controller when there is work. Each piece of work is one transaction, so the process may
//! be killed at any time. At the next start, [`restore`](ControllerContext::restore) finds the remaining work.

mod bans;
mod cluster_heartbeat;
mod cooldowns;
mod ended_bindings;
mod ended_namespaces;
mod ended_pods;
mod ending;
mod endpoint_schedule;
mod lease_conditions;
mod lease_expiry;
mod lease_retention;
mod lost_access;
mod memory_share;
mod namespaces;
mod proxy_credentials;
mod proxy_endpoints;
mod restore;
mod restored_expiry;
mod resync;
mod sessions;
mod sites;
mod waiting_leases;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::TxnExtras;
use aggregated_api::store::{Outcome, Store};
use crawl_api::lease::ProxyLease;
use futures::StreamExt;
use http::StatusCode;
use runtime_kit::clock::Clock;
use runtime_kit::tasks::Spawner;
use tokio::sync::Notify;

use self::cluster_heartbeat::ClusterHeartbeat;
use self::memory_share::RoomLock;
use self::proxy_credentials::CredentialReads;
use crate::access::HolderAccess;
use crate::allocator::Allocator;
use crate::allocator::lease::LeaseKey;
use crate::cluster::cache::{ClusterCache, WatchState};
use crate::cluster::lookup::ClusterLookup;
use crate::ended_leases::EndedLeases;
use crate::metrics::Metrics;
use crate::namespaces::Namespaces;
use crate::objects::Collections;
use crate::past_bindings::PastBindings;
use crate::revocations::Revocations;
use crate::usage::Usage;

/// The most transactions that one controller runs at a time.
const CONCURRENCY: usize = 32;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often to look whether the watches have listed all objects.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state that all controllers share. Each controller is a method of it.
#[derive(Clone)]
pub struct ControllerContext {
    pub allocator: Allocator,
    pub access: Arc<HolderAccess>,
    pub collections: Collections,
    pub ended_leases: Arc<EndedLeases>,
    pub past_bindings: Arc<PastBindings>,
    pub cluster: Arc<ClusterCache>,
    pub lookup: Arc<dyn ClusterLookup>,
    pub credential_reads: Arc<CredentialReads>,
    pub heartbeat: Arc<ClusterHeartbeat>,
    pub room_lock: Arc<RoomLock>,
    pub namespaces: Arc<Namespaces>,
    /// Held while `ProxySite` objects are written, so that none returns after its namespace has ended.
    pub site_writes: Arc<tokio::sync::Mutex<()>>,
    pub revocations: Arc<Revocations>,
    /// Whether the write of a `ProxyEndpoint` has failed, and has not been repeated yet.
    pub has_unstored_endpoints: Arc<AtomicBool>,
    /// The store itself, for internal records. Objects are written through `collections`.
    pub store: Arc<dyn Store>,
    pub metrics: Arc<Metrics>,
    pub usage: Arc<Usage>,
    pub clock: Arc<dyn Clock>,
}

impl ControllerContext {
    /// Starts all controllers.
    pub fn spawn(&self, spawner: &Spawner) {
        spawn(spawner, "lease expiry", self.clone().expire_leases());
        spawn(spawner, "waiting leases", self.clone().bind_waiting());
        spawn(spawner, "resync", self.clone().resync());
        spawn(spawner, "cooldowns", self.clone().sync_cooldowns());
        spawn(spawner, "namespaces", self.clone().sync_namespaces());
        spawn(spawner, "sessions", self.clone().sync_sessions());
        spawn(spawner, "sites", self.clone().sync_sites());
        spawn(spawner, "usage", Arc::clone(&self.usage).keep_saving());
        spawn(spawner, "lease conditions", self.clone().sync_conditions());
        spawn(
            spawner,
            "restored expiry",
            self.clone().extend_restored_leases(),
        );
        spawn(spawner, "proxy endpoints", self.clone().sync_endpoints());
        spawn(
            spawner,
            "proxy credentials",
            self.clone().read_credentials(),
        );
        let required_secrets = self.clone().read_required_secrets();
        spawn(spawner, "required Secrets", required_secrets);
        spawn(
            spawner,
            "lease retention",
            self.clone().delete_ended_leases(),
        );
        let ended_bindings = self.clone().confirm_ended_bindings();
        spawn(spawner, "ended bindings", ended_bindings);
        let past_bindings = Arc::clone(&self.past_bindings).forget_old();
        spawn(spawner, "past bindings", past_bindings);
        let missing_pods = self.clone().delete_leases_of_missing_pods();
        spawn(spawner, "leases of missing pods", missing_pods);
        let lost_access = self.clone().end_leases_without_access();
        spawn(spawner, "leases without access", lost_access);
    }

    /// Waits while proxies and pools are listed. No lease is granted until then, so other work should not delay that.
    async fn wait_for_lists(&self) {
        while self.cluster.proxies_and_pools_watch() == WatchState::Starting {
            self.clock.sleep(SYNC_POLL_INTERVAL).await;
        }
    }

    /// Does `work` for all items, concurrently.
    async fn for_each<I, F>(&self, items: Vec<I>, work: impl Fn(Self, I) -> F)
    where
        F: Future<Output = ()>,
    {
        let tasks = items.into_iter().map(|item| work(self.clone(), item));
        futures::stream::iter(tasks)
            .for_each_concurrent(CONCURRENCY, |task| task)
            .await;
    }

    /// The latest state of a lease; `None` if it was deleted, even if there is a new one of the same name.
    pub async fn read_lease(&self, key: &LeaseKey) -> Result<Option<ProxyLease>, ApiError> {
        let leases = &self.collections.leases;
        let lease = leases.get_latest(&key.namespace, &key.name).await?;
        Ok(lease.filter(|lease| lease.metadata.uid.as_deref() == Some(&*key.uid)))
    }

    /// Commits a write of a proxy's internal record, without any object. Returns `false` after a conflict.
    async fn commit(&self, extras: TxnExtras) -> Result<bool, ApiError> {
        let TxnExtras {
            compares,
            ops,
            on_commit,
        } = extras;
        match self.store.txn(compares, ops).await? {
            Outcome::Committed(revision) => {
                if let Some(hook) = on_commit {
                    hook.committed(revision);
                }
                Ok(true)
            },
            Outcome::Conflict => Ok(false),
        }
    }

    /// Logs a failure and waits before the next attempt.
    async fn back_off(&self, action: &str, error: &ApiError) {
        if error.code() == StatusCode::INSUFFICIENT_STORAGE {
            // This lasts until somebody makes space, and the heartbeat warns of it once.
            tracing::debug!(%error, "{action} failed, trying again");
        } else {
            tracing::warn!(%error, "{action} failed, trying again");
        }
        self.clock.sleep(RETRY_DELAY).await;
    }
}

/// Runs a controller until the process stops.
pub fn spawn(spawner: &Spawner, name: &str, controller: impl Future<Output = ()> + Send + 'static) {
    let stop = spawner.shutdown();
    spawner.spawn(name, async move {
        tokio::select! {
            () = controller => {},
            () = stop.cancelled() => {},
        }
    });
}

/// Waits until `take` returns work. `added` is notified when there may be new work.
async fn next_work<T>(added: &Notify, take: impl Fn() -> Vec<T>) -> Vec<T> {
    loop {
        let notified = added.notified();
        let work = take();
        if !work.is_empty() {
            return work;
        }
        notified.await;
        // `take` notifies this loop itself if it has left work for later. Other tasks must get to run in between.
        tokio::task::yield_now().await;
    }
}
