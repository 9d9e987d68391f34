//! Restores the allocator's state from the store when the process starts, along with the daily usage, the
//! identities of holders and the queue of ended leases.
//!
//! Records are read in pages, and objects are decoded a few at a time, so that a start needs hardly more memory than the
//! running server.

use std::sync::{Arc, mpsc};

use aggregated_api::error::ApiError;
use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, REVISION_SKIP};
use crawl_api::lease::ProxyLease;

use super::ControllerContext;
use super::resync::{decode_record, is_kept_by_finalizers};
use crate::allocator::grants_record::KEY_PREFIX;
use crate::allocator::host_records::HostNews;
use crate::allocator::lease::{LeaseKey, StoredLease, StoredState};
use crate::allocator::sessions::{self, SessionRecord};
use crate::allocator::token_floors::TokenFloors;
use crate::ended_leases::will_be_kept;
use crate::objects::lease::status;
use crate::objects::{cooldown_fields, site_fields};

const LEASES_PER_BATCH: usize = 256;

/// How many leases were restored.
#[derive(Default)]
struct LeaseCounts {
    /// Those that have a proxy or wait for one.
    active: usize,
    ended: usize,
}

impl ControllerContext {
    /// Reads everything that the allocator needs from the store. The ttl of every lease and session begins again,
    /// because it is unknown for how long the process did not run, and none may end early.
    ///
    /// It must have returned before the watches and controllers start. The allocator then still gives waiting leases
    /// no slots, until `waiting_leases.rs` calls `finish_restore`, when all proxies are listed.
    pub async fn restore(&self) -> Result<(), ApiError> {
        self.allocator.start_restore();
        self.restore_bans().await?;
        self.usage.restore().await?;
        self.allocator.set_token_floors(self.token_floors());
        // An unreadable endpoint stops the start. It could never be updated, so the drain of its proxy would not end.
        for endpoint in self.collections.endpoints.try_iter() {
            endpoint?;
        }
        self.restore_grants_records().await?;
        self.revocations.restore(&*self.store).await?;
        let cooldowns = self.restore_cooldowns()?;
        self.restore_sites()?;
        self.restore_sessions().await?;
        // Leases come last, so that each finds the record of its proxy, its site and its session.
        let LeaseCounts { active, ended } = self.restore_leases().await?;
        // From now on a request can make this replica forget a namespace, so all else must be in memory.
        self.restore_namespaces().await?;
        tracing::info!(active, ended, cooldowns, "leases and cooldowns restored");
        Ok(())
    }

    /// Restores the *grants record* of each proxy, which has its limits and the serial number of its last lease.
    async fn restore_grants_records(&self) -> Result<(), Error> {
        read_each(&*self.store, KEY_PREFIX, None, |stored| {
            let uid: Arc<str> = stored
                .key
                .strip_prefix(KEY_PREFIX)
                .unwrap_or_default()
                .into();
            let record = decode_record(&uid, &stored.value)?;
            self.allocator.restore_record(&uid, record, stored.version);
            Ok(())
        })
        .await
    }

    /// Restores the cooldowns that are in force, and returns their number.
    fn restore_cooldowns(&self) -> Result<usize, ApiError> {
        let mut restored = 0;
        for object in self.collections.cooldowns.try_iter() {
            let object = object?;
            if cooldown_fields::is_in_force(&object) {
                let cooldown = cooldown_fields::cooldown(&object, &*self.clock);
                self.allocator.restore_cooldown(cooldown);
                restored += 1;
            }
        }
        Ok(restored)
    }

    /// Restores the limits of each site, and what was learned about it.
    fn restore_sites(&self) -> Result<(), ApiError> {
        for object in self.collections.sites.try_iter() {
            let object = object?;
            let key = site_fields::key(&object);
            let limits = site_fields::limits(&object);
            let state = site_fields::state(&object, &*self.clock);
            self.allocator.restore_site(&key, limits, &state);
        }
        Ok(())
    }

    /// Restores the exit of each sticky session.
    async fn restore_sessions(&self) -> Result<(), Error> {
        read_each(&*self.store, sessions::KEY_PREFIX, None, |stored| {
            let record = SessionRecord::decode(&stored.value)
                .map_err(|error| Error::Corrupt(format!("{}: {error}", stored.key)))?;
            self.allocator.restore_session(record);
            Ok(())
        })
        .await
    }

    /// Restores all leases, with the identities of their holders.
    async fn restore_leases(&self) -> Result<LeaseCounts, ApiError> {
        let mut counts = LeaseCounts::default();
        let mut waiting = Vec::new();
        let mut holders = self.access.read(&*self.store).await?;
        self.for_each_lease(|lease| {
            let stored = status::stored_lease(lease);
            if let Some(holder) = holders.remove(&stored.key.uid) {
                self.access.restore(stored.key.clone(), lease, holder);
            }
            if matches!(stored.state, StoredState::Ended) {
                counts.ended += 1;
                self.restore_ended_lease(lease, stored.key);
                return;
            }
            counts.active += 1;
            self.past_bindings.log().restore(lease);
            self.restore_working_host(lease, &stored);
            if matches!(stored.state, StoredState::Pending(..)) {
                waiting.push((lease.metadata.creation_timestamp.clone(), stored));
            } else {
                self.allocator.restore_lease(stored);
            }
        })?;
        // The remaining holders belong to leases that no longer exist.
        let deleted: Vec<_> = holders.into_keys().collect();
        self.access.remove(&*self.store, &deleted).await?;
        // Waiting leases keep their order.
        waiting
            .sort_by_cached_key(|(created, lease)| (created.clone(), Arc::clone(&lease.key.name)));
        for (_, lease) in waiting {
            self.allocator.restore_lease(lease);
        }
        Ok(counts)
    }

    /// Passes each lease to `restore`, while another thread decodes the next ones.
    fn for_each_lease(&self, mut restore: impl FnMut(&ProxyLease)) -> Result<(), ApiError> {
        let (sender, batches) = mpsc::sync_channel(1);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let mut leases = self.collections.leases.try_iter();
                loop {
                    let batch: Vec<_> = leases.by_ref().take(LEASES_PER_BATCH).collect();
                    if batch.is_empty() || sender.send(batch).is_err() {
                        break;
                    }
                }
            });
            for lease in batches.into_iter().flatten() {
                restore(&lease?);
            }
            Ok(())
        })
    }

    /// Schedules the deletion of an ended lease, or the update of a deleted one whose status does not show its end yet.
    fn restore_ended_lease(&self, lease: &ProxyLease, key: LeaseKey) {
        if status::has_ended(lease) {
            self.ended_leases.set_kept(&key, will_be_kept(lease));
            self.ended_leases.add(key);
        } else if is_kept_by_finalizers(lease) {
            self.allocator.request_resync(key);
        }
    }

    /// Tells the allocator again if the host of a lease has delivered pages. Otherwise the demand of a running crawler
    /// would fall until its next report.
    fn restore_working_host(&self, lease: &ProxyLease, stored: &StoredLease) {
        let has_worked = lease.status.as_ref().and_then(|it| it.host_has_worked);
        if has_worked == Some(true)
            && let Some(host) = &stored.host
        {
            self.allocator
                .observe_host(&stored.key.namespace, host, HostNews::Page);
        }
    }

    /// The numbers above which new *fencing tokens* begin. A token is the serial number under which a lease gets its
    /// proxy, and must never repeat.
    fn token_floors(&self) -> TokenFloors {
        let revision = self.store.revision();
        // A store that was restored from a backup has skipped revisions, and may have lost grants. Each of those took
        // a revision, so their tokens are below the present one.
        let has_skipped = revision >= REVISION_SKIP;
        TokenFloors {
            of_all_proxies: if has_skipped {
                revision.cast_signed()
            } else {
                0
            },
            // The floor for proxies with a login per lease comes from the time, because a new store cannot tell that it
            // replaces a lost one. Microseconds grow faster than tokens: no proxy gets a million leases a second. A
            // restored store skips to the same number.
            of_logins: self.clock.now().as_microsecond() + REVISION_SKIP.cast_signed(),
        }
    }
}
