//! The controller of `ProxySite` objects. Each of its rounds has three steps:
//!
//! 1. It reads the objects that users have written again, so that the allocator has their limits even if the response
//!    to a write was lost.
//! 2. It revokes the leases of blocked sites.
//! 3. It writes the statuses that are outdated. They also store the learned rates.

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

/// Remembers what the `ProxySite` objects show, to find those that must be written.
struct ShownSites {
    states: HashMap<SiteKey, Shown>,
    /// The last site of the previous round.
    last_written: Option<SiteKey>,
}

/// What the object of one site shows.
#[derive(Default)]
enum Shown {
    /// This controller has not written the object yet, or a user has written it since. It counts as outdated.
    #[default]
    Unknown,
    State(SiteState),
}

/// A site whose object does not show what the allocator knows.
struct OutdatedSite {
    key: SiteKey,
    /// It is `None` if the site has no limit any more, so that the allocator has forgotten it.
    state: Option<SiteState>,
}

impl ShownSites {
    /// Chooses up to [`WRITES_PER_ROUND`] sites whose `present` state is not shown. Sites take turns in the order of
    /// their keys, beginning after the last one of the previous round.
    fn next_round(&mut self, present: HashMap<SiteKey, SiteState>) -> Vec<OutdatedSite> {
        let mut outdated = Vec::new();
        for key in self.states.keys() {
            if !present.contains_key(key) {
                outdated.push(OutdatedSite {
                    key: key.clone(),
                    state: None,
                });
            }
        }
        for (key, state) in present {
            let shown = self.states.entry(key.clone()).or_default();
            let is_up_to_date = matches!(&*shown, Shown::State(old) if *old == state);
            if !is_up_to_date {
                outdated.push(OutdatedSite {
                    key,
                    state: Some(state),
                });
            }
        }
        let has_had_turn =
            |key: &SiteKey| self.last_written.as_ref().is_some_and(|last| key <= last);
        outdated.sort_by_cached_key(|site| (has_had_turn(&site.key), site.key.clone()));
        outdated.truncate(WRITES_PER_ROUND);
        self.last_written = outdated.last().map(|site| site.key.clone());
        outdated
    }

    /// Notes that the object of a site is up to date now.
    fn note_written(&mut self, site: OutdatedSite) {
        if let Some(state) = site.state {
            self.states.insert(site.key, Shown::State(state));
        } else {
            self.states.remove(&site.key);
        }
    }
}

impl ControllerContext {
    /// Runs the controller. Each round reads the sites that users have written, revokes the leases of blocked sites,
    /// and writes outdated statuses.
    pub(super) async fn sync_sites(self) {
        let mut shown = ShownSites {
            states: self
                .collections
                .sites
                .try_iter()
                .flatten()
                .map(|object| (site_fields::key(&object), Shown::Unknown))
                .collect(),
            last_written: None,
        };
        loop {
            for key in self.allocator.take_written_sites() {
                shown.states.insert(key.clone(), Shown::Unknown);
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
            self.write_sites(&mut shown).await;
            // Rates change all the time, so known sites are polled. Without any, the allocator wakes this loop.
            if shown.states.is_empty() {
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

    /// Writes the objects of one round concurrently, and notes the successes in `shown`.
    async fn write_sites(&self, shown: &mut ShownSites) {
        let _writing = self.site_writes.lock().await;
        let present = self.allocator.site_states().into_iter().collect();
        let writes = shown.next_round(present).into_iter().map(|site| {
            let context = self.clone();
            async move {
                let is_up_to_date = context.write_site(&site.key, site.state.as_ref()).await;
                (site, is_up_to_date)
            }
        });
        let results: Vec<_> = futures::stream::iter(writes)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await;
        let mut failure = None;
        for (site, is_up_to_date) in results {
            match is_up_to_date {
                Ok(true) => shown.note_written(site),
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
    pub(super) async fn write_site(
        &self,
        key: &SiteKey,
        state: Option<&SiteState>,
    ) -> Result<bool, ApiError> {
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
