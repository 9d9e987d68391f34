//! Writes the status of `ProxySite` objects, which also stores the learned rates, and revokes the leases of blocked sites.

use std::collections::HashMap;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use crawl_api::lease::LeasePhase;
use crawl_api::lease::denial::SITE_BLOCKED;
use crawl_api::site;
use futures::StreamExt;

use super::{CONCURRENCY, ControllerContext};
use crate::allocator::lease::LeaseKey;
use crate::allocator::sites::{SiteKey, SiteLimits, SiteState};
use crate::objects::lease::status::{self, EndReason};
use crate::objects::site_fields;

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// The most sites whose status is written in one round, so that the store is not flooded and no block waits for long.
const WRITES_PER_ROUND: usize = 100;

impl ControllerContext {
    pub(super) async fn sync_sites(self) {
        // The state that each object shows. It is `None` if the object must be written in any case.
        let mut shown: HashMap<_, _> = self
            .collections
            .sites
            .try_iter()
            .flatten()
            .map(|it| (site_fields::key(&it), None))
            .collect();
        let mut last_written = None;
        loop {
            for key in self.allocator.take_written_sites() {
                shown.insert(key.clone(), None);
                if let Err(error) = self.read_site(&key).await {
                    self.back_off("reading a ProxySite again", &error).await;
                    self.allocator.retry_site(key);
                }
            }
            let blocked = self.allocator.leases_of_blocked_sites();
            self.for_each(blocked, |context, key| async move {
                if let Err(error) = context.revoke_blocked(&key).await {
                    context.back_off("revoking a lease", &error).await;
                }
            })
            .await;
            self.write_sites(&mut shown, &mut last_written).await;
            if shown.is_empty() {
                self.allocator.notifiers().sites.notified().await;
            } else {
                self.clock.sleep(INTERVAL).await;
            }
        }
    }

    /// Gives the allocator the limits that a `ProxySite` has in the store.
    async fn read_site(&self, key: &SiteKey) -> Result<(), ApiError> {
        self.wait_for_earlier_writes().await?;
        let name = site::name_of(&key.domain);
        let sites = &self.collections.sites;
        let stored = sites.get_latest(&key.namespace, &name).await?;
        let limits = stored.map_or_else(SiteLimits::default, |object| site_fields::limits(&object));
        self.allocator.observe_site(key, limits);
        Ok(())
    }

    /// Revokes a lease whose site is blocked. After a conflict, the next round has the lease again.
    async fn revoke_blocked(&self, key: &LeaseKey) -> Result<(), ApiError> {
        if let Some(lease) = self.read_lease(key).await?
            && status::phase(&lease) == LeasePhase::Bound
        {
            let reason = EndReason::Revoked(SITE_BLOCKED);
            self.end_lease(&lease, reason).await?;
        }
        Ok(())
    }

    /// Writes up to [`WRITES_PER_ROUND`] objects whose state in the allocator differs from the one in `shown`, and
    /// updates `shown`. Sites take turns in the order of their keys, beginning after `last_written`.
    async fn write_sites(
        &self,
        shown: &mut HashMap<SiteKey, Option<SiteState>>,
        last_written: &mut Option<SiteKey>,
    ) {
        let states: HashMap<_, _> = self.allocator.site_states().into_iter().collect();
        let forgotten = shown.keys().filter(|key| !states.contains_key(key));
        let mut outdated: Vec<_> = forgotten.map(|key| (key.clone(), None)).collect();
        for (key, state) in states {
            let shown_state = shown.entry(key.clone()).or_default();
            if shown_state.as_ref() != Some(&state) {
                outdated.push((key, Some(state)));
            }
        }
        let has_had_turn = |key: &SiteKey| Some(key) <= last_written.as_ref();
        outdated.sort_by_cached_key(|(key, _)| (has_had_turn(key), key.clone()));
        outdated.truncate(WRITES_PER_ROUND);
        *last_written = outdated.last().map(|(key, _)| key.clone());
        let writes = outdated.into_iter().map(|(key, state)| {
            let context = self.clone();
            async move {
                let result = context.write_site(&key, state.as_ref()).await;
                (result, key, state)
            }
        });
        let results: Vec<_> = futures::stream::iter(writes)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await;
        let mut failure = None;
        for (result, key, state) in results {
            match result {
                Ok(true) => match state {
                    Some(state) => drop(shown.insert(key, Some(state))),
                    None => drop(shown.remove(&key)),
                },
                // After a conflict, the next round has the site again.
                Ok(false) => {},
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            self.back_off("writing a ProxySite", &error).await;
        }
    }

    /// Creates, updates or deletes one `ProxySite`. `state` is `None` if the site has no limit any more. Returns
    /// `false` if the object was changed meanwhile.
    async fn write_site(&self, key: &SiteKey, state: Option<&SiteState>) -> Result<bool, ApiError> {
        let sites = &self.collections.sites;
        let name = site::name_of(&key.domain);
        let stored = sites.get_latest(&key.namespace, &name).await?;
        let nothing = SiteState::default();
        let status = Some(site_fields::status(state.unwrap_or(&nothing), &*self.clock));
        let extras = TxnExtras::default();
        // The server itself creates an object when it has learned something about a site, and deletes such an object
        // when the site has no limit any more. In a user's object it only writes the status.
        Ok(match stored {
            Some(object) if state.is_none() && site_fields::is_only_learned(&object) => {
                matches!(sites.remove(&object, extras).await?, Written::Committed(_))
            },
            Some(object) if object.status == status => true,
            Some(mut object) => {
                object.status = status;
                matches!(sites.replace(object, extras).await?, Written::Committed(_))
            },
            None if state.is_some_and(SiteState::has_findings) => {
                let mut object = site_fields::learned_object(key);
                object.status = status;
                matches!(sites.create(object, extras).await?, Written::Committed(_))
            },
            None => true,
        })
    }
}
