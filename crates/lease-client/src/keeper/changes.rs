//! Watches a held lease, and *publishes* its changes, which means that it turns them into the `LeaseState` that the program
//! sees.
//!
//! A *binding* is one assignment of a proxy to the lease, and a `Grant` describes that proxy. Events have no password, so a
//! new binding needs a request for its credentials. The watch may lag behind the answers to reports and *rotations*
//! (exchanges of the exit), and must not bring back a binding that those have ended.

use std::pin::pin;
use std::sync::atomic::Ordering;

use crawl_api::lease::LeasePhase;
use crawl_api::lease_report::LeaseBinding;
use futures::StreamExt;

use super::{Keeper, Loss, is_final, state_of};
use crate::client::WATCH_PAUSE;
use crate::{Grant, Lease, LeaseState, Notice};

/// What the watch of a lease remembers from one round to the next.
struct WatchProgress {
    /// The state after which the next watch begins.
    lease: Lease,
    /// The last binding whose grant was published.
    published: Option<LeaseBinding>,
    /// The number of watches in a row that have ended soon. The pause before the next one grows with it.
    short_watches: u32,
    /// Whether the latest state could not be read or published.
    is_behind: bool,
}

/// What has come of an attempt to publish a state of the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Publication {
    /// The state was published, or was outdated.
    Done,
    /// The lease has a new proxy, but we could not get its credentials. The lease has to be read again.
    LacksCredentials,
}

impl Keeper {
    /// Publishes the changes of the lease until it ends, and returns why it has ended.
    ///
    /// Each round follows one watch until that ends or `read_now` is signalled, and then reads the lease.
    pub(super) async fn watch_until_lost(&self, lease: Lease) -> Loss {
        let mut progress = WatchProgress {
            published: lease.typed.binding(),
            lease,
            short_watches: 0,
            is_behind: false,
        };
        loop {
            let watched = tokio::select! {
                watched = self.follow_one_watch(&mut progress) => watched,
                () = self.read_now.notified() => Ok(()),
            };
            if let Err(loss) = watched {
                return loss;
            }
            let left_before = self.left_bindings.lock().await.clone();
            let was_pending = self.grant().is_none();
            let read = self.client.get(&self.name).await;
            self.in_contact.store(read.is_ok(), Ordering::Relaxed);
            match read {
                Ok(newer) => {
                    // A read never lags. If it shows a binding that had ended before, a backup was restored.
                    let binding = newer.typed.binding();
                    let was_left = binding.is_some_and(|it| left_before.contains(&it));
                    if was_left {
                        self.left_bindings.lock().await.clear();
                    }
                    if was_left || was_pending {
                        progress.published = None;
                    }
                    match self.publish(&newer, &mut progress.published).await {
                        Ok(publication) => {
                            progress.is_behind = publication == Publication::LacksCredentials;
                        },
                        Err(loss) => return loss,
                    }
                    progress.lease = newer;
                },
                Err(error) if is_final(&error) => return Loss::Refused(error),
                // The renewals decide when an outage ends the lease.
                Err(error) => progress.is_behind = error.is_outage(),
            }
        }
    }

    /// Publishes the changes that one watch brings, and pauses after its end.
    async fn follow_one_watch(&self, progress: &mut WatchProgress) -> Result<(), Loss> {
        let clock = &self.client.clock;
        let started = clock.elapsed();
        // The shared watch does not end in an outage. So if we are behind, a timer ends it, and the lease is read again.
        let is_behind = progress.is_behind;
        let time_to_read = async {
            if is_behind {
                clock.sleep(WATCH_PAUSE.max).await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        let all_changes = self.client.changes(&progress.lease).await;
        let mut changes = pin!(all_changes.take_until(time_to_read));
        while let Some(change) = changes.next().await {
            let changed = change.ok_or(Loss::Deleted)?;
            let publication = self.publish(&changed, &mut progress.published).await?;
            if publication == Publication::LacksCredentials {
                break;
            }
            progress.lease = changed;
        }
        let lasted = clock.elapsed().saturating_sub(started);
        // After a long watch, the pauses begin again with the shortest one.
        if lasted > WATCH_PAUSE.max {
            progress.short_watches = 1;
        } else {
            progress.short_watches += 1;
        }
        clock.sleep(WATCH_PAUSE.delay(progress.short_watches)).await;
        Ok(())
    }

    /// Publishes a state of the lease, or returns why the lease is lost. `published` is the last binding that was published,
    /// and is kept up to date.
    async fn publish(
        &self,
        lease: &Lease,
        published: &mut Option<LeaseBinding>,
    ) -> Result<Publication, Loss> {
        if lease.uid() != self.uid.as_deref() {
            return Err(Loss::NameTaken);
        }
        let binding = match lease.phase() {
            LeasePhase::Expired | LeasePhase::Revoked => return Err(Loss::Ended(lease.reason())),
            LeasePhase::Pending => None,
            LeasePhase::Bound => lease.typed.binding(),
        };
        {
            // This lock waits for a rotation that is under way, which publishes its new grant itself.
            let mut left_bindings = self.left_bindings.lock().await;
            let is_outdated = binding
                .as_ref()
                .is_some_and(|it| left_bindings.contains(it));
            if is_outdated {
                return Ok(Publication::Done);
            }
            if !left_bindings.is_empty() {
                // The watch has caught up with the rotations.
                left_bindings.clear();
                *published = self.grant().map(|grant| grant.binding.clone());
            }
        }
        if binding.is_some() && binding == *published {
            // The proxy is the same, so only its details are updated. If an answer has made us give the grant up, the state
            // has none, and this older event does not bring it back.
            self.term.lock().lower_reserve(lease.outage_seconds());
            self.update(|state| {
                state
                    .grant()
                    .map(|grant| state_of(lease, grant.updated(lease)))
            });
            return Ok(Publication::Done);
        }
        // The old proxy is gone, and must not be used while we fetch the credentials of the next one.
        self.update(|_| Some(LeaseState::Pending));
        let Some(new_binding) = binding else {
            return Ok(Publication::Done);
        };
        let Some(grant) = self.fetch_grant(lease, &new_binding).await else {
            return Ok(Publication::LacksCredentials);
        };
        *published = Some(new_binding);
        self.term.lock().set_reserve(lease.outage_seconds());
        self.update(|_| Some(state_of(lease, grant)));
        // The ttl begins again with a new proxy, and a renewal tells us when it ends.
        self.renew_now.notify_one();
        let name = self.name.clone();
        self.client.tell(Notice::OtherExit { lease: name });
        self.client.tell_if_moved(lease);
        Ok(Publication::Done)
    }

    /// Fetches the credentials of a new binding, and builds its grant. Returns `None` if that fails, or if the lease has
    /// yet another proxy by now.
    async fn fetch_grant(&self, lease: &Lease, binding: &LeaseBinding) -> Option<Grant> {
        let credentials = self.client.credentials(&self.name).await.ok()?;
        if credentials
            .last_token
            .is_some_and(|token| token != binding.token)
        {
            return None;
        }
        Grant::new(&self.client, lease, &credentials.proxy_url).ok()
    }
}
