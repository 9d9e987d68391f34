//! The [`Keeper`] is the background task of a held lease. It renews the lease, and watches it, because a renewal does not
//! show an unhealthy proxy.
//!
//! A *binding* is one assignment of a proxy to the lease, and a `Grant` describes that proxy. The *outbox* sends the
//! reports and renewals of all leases in batches, and a lease's `Mail` is what waits for it.
//!
//! It uses the monotonic clock and the remaining seconds in the server's answers, because the clocks of the two machines may
//! differ.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::lease::{DRAINING, LeasePhase, LeaseRenewalStatus};
use crawl_api::lease_report::{LeaseBinding, LeaseReportStatus, RequestCounts};
use futures::StreamExt;
use jiff::Timestamp;
use runtime_kit::backoff::BackoffPolicy;
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::client::WATCH_PAUSE;
use crate::outbox::{Mail, Renewed, Report};
use crate::pace::Inference;
use crate::release::RELEASE_TIMEOUT;
use crate::tally::Tally;
use crate::{Error, Grant, Lease, LeaseClient, LeaseState, Notice, is_object_missing};

/// The pause before a failed renewal is repeated.
pub(crate) const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_secs(1),
    max: Duration::from_secs(15),
};
/// The shortest time between two renewals, and between two fetches of the credentials.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time limit of a renewal. Otherwise it may take the time that the lease has left.
const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a release waits for the delete if the API has already been too slow for the last totals.
const SHORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Reason of a refused renewal: the lease waits for another exit, and can be renewed when it has one.
const LEASE_PENDING: &str = "LeasePending";

/// Why a held lease has ended. Users see the text in [`LeaseState::Lost`].
#[derive(Debug, thiserror::Error)]
enum Loss {
    #[error("it was released")]
    Released,
    #[error("it was deleted")]
    Deleted,
    #[error("another lease has its name")]
    NameTaken,
    /// The lease is Expired or Revoked, for the reason in its condition.
    #[error("{0}")]
    Ended(String),
    /// The server has refused a request, and would refuse it again.
    #[error("{0}")]
    Refused(Error),
    /// Its time has passed by the client's clock. The server may still have the lease.
    #[error("it could not be renewed in time: {0}")]
    NotRenewed(Error),
}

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

#[derive(Debug)]
pub(crate) struct Keeper {
    pub(crate) client: LeaseClient,
    pub(crate) name: String,
    uid: Option<String>,
    ttl: Duration,
    /// The monotonic time until which the lease certainly lasts.
    expires: parking_lot::Mutex<Duration>,
    pub(crate) state: watch::Sender<LeaseState>,
    pub(crate) mail: parking_lot::Mutex<Mail>,
    /// The running request counts (*totals*) of each binding that may still get more. The latest binding is at the end.
    pub(crate) tallies: parking_lot::Mutex<Vec<Arc<Tally>>>,
    /// Whether the lease has the label of this client. The server then expects a report with the final totals.
    has_label: bool,
    /// Concludes from the program's calls which of its requests have succeeded.
    pub(crate) inference: parking_lot::Mutex<Inference>,
    /// Whether the last request about this lease has succeeded.
    pub(crate) in_contact: AtomicBool,
    /// Makes the next renewal due at once.
    renew_now: Notify,
    /// Makes the task read the lease again at once.
    read_now: Notify,
    /// When the credentials were last fetched again. Locked while that happens.
    refreshed_at: Mutex<Option<Duration>>,
    /// The lease as it was at first, if it has `spec.crawl`.
    pub(crate) crawl_lease: Option<Box<Lease>>,
    /// The bindings that rotations have ended, and that the watch may still show. Locked during a rotation.
    pub(crate) left_bindings: Mutex<Vec<LeaseBinding>>,
}

impl Keeper {
    pub(crate) fn new(client: LeaseClient, lease: &Lease) -> Result<Self, Error> {
        let grant = Grant::new(&client, lease, lease.proxy_url()?)?;
        let remaining = initial_remaining(lease, client.clock.now());
        let expires = client.clock.elapsed().saturating_add(remaining);
        Ok(Self {
            has_label: client.shared_watch.covers(lease),
            tallies: parking_lot::Mutex::new(vec![Arc::clone(grant.tally())]),
            client,
            ttl: seconds(lease.typed.spec.ttl_seconds),
            expires: parking_lot::Mutex::new(expires),
            name: lease.name().to_owned(),
            uid: lease.uid().map(str::to_owned),
            state: watch::Sender::new(state_of(lease, grant)),
            mail: parking_lot::Mutex::default(),
            inference: parking_lot::Mutex::default(),
            in_contact: AtomicBool::new(true),
            renew_now: Notify::new(),
            read_now: Notify::new(),
            refreshed_at: Mutex::new(None),
            crawl_lease: lease
                .typed
                .spec
                .crawl
                .as_ref()
                .map(|_| lease.clone().into()),
            left_bindings: Mutex::default(),
        })
    }

    /// Keeps the lease until `stop`, and then deletes it.
    pub(crate) async fn run(self: Arc<Self>, lease: Lease, stop: CancellationToken) {
        let loss = tokio::select! {
            () = stop.cancelled() => Loss::Released,
            loss = Box::pin(self.renew_until_lost()) => loss,
            loss = Box::pin(self.watch_until_lost(lease)) => loss,
        };
        let may_have_proxy = matches!(loss, Loss::Released | Loss::NotRenewed(_));
        // The grant is read first, because a lost lease has none.
        let last_grant = if may_have_proxy { self.grant() } else { None };
        self.update(|_| Some(LeaseState::Lost(loss.to_string())));
        if let Some(grant) = last_grant {
            self.prepare_last_reports(&grant);
        }
        self.end_mail();
        let uid = self.uid.as_deref();
        if matches!(loss, Loss::NotRenewed(_)) {
            // The holder may keep this lease until it has another one, for which it may need the same slot.
            self.client.release_in_background(&self.name, uid);
        }
        stop.cancelled().await;
        let is_delivered = self.deliver_all().await;
        let limit = if is_delivered {
            RELEASE_TIMEOUT
        } else {
            SHORT_RELEASE_TIMEOUT
        };
        self.client.try_release_within(limit, &self.name, uid).await;
    }

    /// Makes the outbox send the last pace and the last totals of a proxy.
    fn prepare_last_reports(&self, grant: &Grant) {
        if grant.pacer().is_some_and(|it| it.has_something_to_report()) {
            self.post(Report::of_pace(grant));
        }
        if self.has_label || grant.tally().is_used() {
            grant.tally().mark_last();
        }
    }

    /// Adds to the totals of the latest binding.
    pub(crate) fn count(&self, counts: RequestCounts) {
        if let Some(latest) = self.tallies.lock().last() {
            latest.add(counts);
        }
    }

    /// Posts a report, and waits for its answer. The limit allows for the batch that may be on its way before it.
    pub(crate) async fn send(&self, report: Report) -> Result<LeaseReportStatus, Error> {
        let (report, answer) = report.awaited();
        self.post(report);
        match self.client.request_timeout {
            Some(limit) => self.client.within(limit + MIN_INTERVAL, answer).await,
            None => answer.await,
        }
    }

    /// Records that the server has exchanged the exit or called the lease Pending, in its answer to a request that was sent
    /// at this time. The server decides how long the lease waits, and its whole ttl begins when it gets a proxy.
    pub(crate) fn restart_ttl(&self, sent: Duration) {
        let mut expires = self.expires.lock();
        *expires = sent.saturating_add(self.ttl).max(*expires);
    }

    /// Renews the lease until that is no longer possible, and returns why.
    async fn renew_until_lost(&self) -> Loss {
        let clock = &self.client.clock;
        let time_left = || self.expires.lock().saturating_sub(clock.elapsed());
        let mut failures = 0;
        // The pause that the server has asked for with its last error.
        let mut retry_after = Duration::ZERO;
        let mut drain_announced = false;
        loop {
            let began = clock.elapsed();
            let asked_pause = std::mem::take(&mut retry_after);
            // A regular renewal may leave a little early, so that it can join a batch.
            let (delay, early) = match failures {
                0 => {
                    let delay = renewal_delay(time_left());
                    (delay, delay / 5)
                },
                _ => (RETRY.delay(failures).min(time_left()), Duration::ZERO),
            };
            let due = began + delay.max(asked_pause);
            let renewal = self.renew(due.saturating_sub(early), due, failures > 0);
            let limit = time_left().max(delay + MIN_RENEWAL_TIMEOUT);
            let in_time = self.client.within(limit, async { Ok(renewal.await) }).await;
            let (sent, renewed) = in_time.unwrap_or_else(|timeout| (began, Err(timeout)));
            let in_contact = renewed.as_ref().err().is_none_or(is_pending);
            self.in_contact.store(in_contact, Ordering::Relaxed);
            match renewed {
                Ok(status) => {
                    failures = 0;
                    *self.expires.lock() = sent.saturating_add(seconds(status.remaining_seconds));
                    self.act_on_renewal(status, &mut drain_announced);
                },
                Err(error) if is_final(&error) => return Loss::Refused(error),
                Err(error) if is_pending(&error) => {
                    self.restart_ttl(sent);
                    failures = 0;
                },
                Err(error) if time_left().is_zero() => return Loss::NotRenewed(error),
                Err(error) => {
                    failures += 1;
                    retry_after = error.retry_after();
                    if failures == 1 {
                        let lease = self.name.clone();
                        let problem = error.to_string();
                        self.client.tell(Notice::NotRenewed { lease, problem });
                    }
                },
            }
        }
    }

    /// Acts on what else the answer to a renewal shows: another proxy, the first pace of the site, or a drain. The program
    /// hears of a drain only once, which `drain_announced` records.
    fn act_on_renewal(&self, status: LeaseRenewalStatus, drain_announced: &mut bool) {
        let grant = self.grant();
        let our_binding = grant.as_ref().map(|grant| &grant.binding);
        if status.binding.as_ref() != our_binding {
            self.read_now.notify_one();
        } else if let Some(pacer) = grant.as_ref().and_then(|grant| grant.pacer())
            && status.pace.is_some()
            && !pacer.has_pace()
        {
            pacer.adopt(status.pace);
        }
        // An answer without a binding means that the lease has left its proxy. The exception is an old server, which
        // names neither bindings nor pools.
        let is_old_server = grant.is_some_and(|it| it.pool.is_none());
        let has_left_proxy = status.binding.is_none() && !is_old_server;
        if has_left_proxy || *drain_announced {
            return;
        }
        if let Some(deadline) = status.drain_deadline {
            *drain_announced = true;
            let lease = self.name.clone();
            let deadline = deadline.0;
            self.client.tell(Notice::Draining { lease, deadline });
            self.read_now.notify_one();
        }
    }

    /// Renews the lease at the time `due`, or with a batch that leaves after `nearly_due`.
    ///
    /// A slow or failing batch must not cost the lease. So a renewal is a request of its own if it `is_repeat`, or if the
    /// outbox has brought no answer in half of the time between `due` and the end of the lease.
    async fn renew(&self, nearly_due: Duration, due: Duration, is_repeat: bool) -> Renewed {
        let clock = &self.client.clock;
        let sleep_until = |time: Duration| clock.sleep(time.saturating_sub(clock.elapsed()));
        if is_repeat {
            tokio::select! {
                () = sleep_until(due) => {},
                () = self.renew_now.notified() => {},
            }
            return self.renew_alone().await;
        }
        let too_late = due + self.expires.lock().saturating_sub(due) / 2;
        let rescue = async {
            sleep_until(too_late).await;
            self.renew_alone().await
        };
        tokio::select! {
            renewed = self.renew_in_outbox(nearly_due, due) => renewed,
            renewed = rescue => renewed,
        }
    }

    /// Sends a renewal as a request of its own. It carries no counts, because a request from the outbox may be on its way
    /// with them.
    async fn renew_alone(&self) -> Renewed {
        let sent = self.client.clock.elapsed();
        let request = Box::pin(self.client.renew_with_counts(&self.name, None));
        (sent, request.await)
    }

    async fn renew_in_outbox(&self, nearly_due: Duration, due: Duration) -> Renewed {
        let mut answer = self.post_renewal(nearly_due, due);
        let answer = tokio::select! {
            answer = &mut answer => answer,
            () = self.renew_now.notified() => {
                let is_hastened = self.hasten_renewal();
                if !is_hastened {
                    self.renew_now.notify_one();
                }
                answer.await
            },
        };
        answer.unwrap_or((nearly_due, Err(Error::NO_ANSWER)))
    }

    /// Publishes the changes of the lease until it ends, and returns why it has ended.
    ///
    /// Each round follows one watch until that ends or `read_now` is signalled, and then reads the lease.
    async fn watch_until_lost(&self, lease: Lease) -> Loss {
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
            let read = self.client.get(&self.name).await;
            self.in_contact.store(read.is_ok(), Ordering::Relaxed);
            match read {
                Ok(newer) => {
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
            // A grant that was given up does not come back with an older event.
            self.update(|state| {
                state
                    .grant()
                    .map(|grant| state_of(lease, grant.updated(lease)))
            });
            return Ok(Publication::Done);
        }
        self.update(|_| Some(LeaseState::Pending));
        let Some(new_binding) = binding else {
            return Ok(Publication::Done);
        };
        let Some(grant) = self.fetch_grant(lease, &new_binding).await else {
            return Ok(Publication::LacksCredentials);
        };
        *published = Some(new_binding);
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

    pub(crate) fn grant(&self) -> Option<Arc<Grant>> {
        self.state.borrow().grant().cloned()
    }

    /// Changes the state, unless the lease is lost or `change` returns `None`.
    pub(crate) fn update(&self, change: impl FnOnce(&LeaseState) -> Option<LeaseState>) {
        self.state.send_if_modified(|state| {
            let Some(new) = change(state) else {
                return false;
            };
            if new == *state || matches!(state, LeaseState::Lost(_)) {
                return false;
            }
            self.prepare_change(state, &new);
            *state = new;
            true
        });
    }

    /// Does what has to happen before the program sees a new state. It runs while `self.state` is locked.
    fn prepare_change(&self, old: &LeaseState, new: &LeaseState) {
        if let (LeaseState::Bound(_), LeaseState::Draining(_)) = (old, new) {
            // A renewal is sent at once, because its answer has the deadline of the drain.
            self.renew_now.notify_one();
        }
        // A proxy that the lease leaves gives out no more turns.
        if let Some(old_grant) = old.grant()
            && let Some(pacer) = old_grant.pacer()
            && new.grant().is_none_or(|it| it.binding != old_grant.binding)
        {
            pacer.close();
        }
        // The totals of a new proxy are reported from now on.
        let mut tallies = self.tallies.lock();
        if let Some(tally) = new.grant().map(|it| it.tally())
            && !tallies.iter().any(|it| Arc::ptr_eq(it, tally))
        {
            tallies.push(Arc::clone(tally));
        }
    }

    /// Makes the lease Pending, because the server has said that this binding has ended.
    pub(crate) fn give_up(&self, binding: &LeaseBinding) {
        self.update(|state| {
            if state.grant().is_none_or(|it| it.binding != *binding) {
                return None;
            }
            self.read_now.notify_one();
            Some(LeaseState::Pending)
        });
    }

    /// Fetches the credentials again, unless that has just happened or the lease no longer has those of `refused`.
    pub(crate) async fn refresh_credentials(&self, refused: &Grant) -> Result<(), Error> {
        let mut refreshed_at = self.refreshed_at.lock().await;
        let now = self.client.clock.elapsed();
        let is_recent = refreshed_at.is_some_and(|at| now < at + MIN_INTERVAL);
        if is_recent || self.grant().is_none_or(|grant| *grant != *refused) {
            return Ok(());
        }
        let answer = self.client.credentials(&self.name).await;
        *refreshed_at = Some(self.client.clock.elapsed());
        let answer = answer?;
        self.update(|state| {
            let present = state.grant()?;
            let is_for_other_proxy = answer
                .last_token
                .is_some_and(|token| token != present.binding.token);
            if present.binding != refused.binding || is_for_other_proxy {
                return None;
            }
            let grant = present.with_url(&answer.proxy_url).ok()?;
            Some(if matches!(state, LeaseState::Draining(_)) {
                LeaseState::Draining(Arc::new(grant))
            } else {
                LeaseState::Bound(Arc::new(grant))
            })
        });
        Ok(())
    }
}

pub(crate) fn state_of(lease: &Lease, grant: Grant) -> LeaseState {
    match lease.condition(DRAINING) {
        Some(_) => LeaseState::Draining(Arc::new(grant)),
        None => LeaseState::Bound(Arc::new(grant)),
    }
}

/// Returns the time that a new lease has left. A create may return an existing lease, whose ttl is partly used up. If the
/// clocks differ, the result is still at most the ttl.
fn initial_remaining(lease: &Lease, now: Timestamp) -> Duration {
    let ttl = seconds(lease.typed.spec.ttl_seconds);
    let status = lease.typed.status.as_ref();
    let expires = status.and_then(|status| status.expires_at.as_ref());
    let left = expires.map(|at| at.0.duration_since(now));
    left.map_or(ttl, |left| {
        Duration::try_from(left).unwrap_or_default().min(ttl)
    })
}

fn seconds(count: i32) -> Duration {
    Duration::from_secs(count.try_into().unwrap_or(0))
}

/// Returns 40 to 50 % of the remaining time, at random, so that many leases are not renewed together.
fn renewal_delay(remaining: Duration) -> Duration {
    // The first delay of this policy is a random 10 to 20 % of the remaining time. It is subtracted from 60 %.
    let jitter = BackoffPolicy {
        base: remaining / 5,
        max: remaining / 5,
    };
    (remaining / 2 + remaining / 10)
        .saturating_sub(jitter.delay(1))
        .max(MIN_INTERVAL)
}

fn is_pending(error: &Error) -> bool {
    error
        .status()
        .is_some_and(|status| status.reason == LEASE_PENDING)
}

/// Whether a retry cannot help. Errors of permissions, credentials and a missing API are not final, because those may be
/// restored.
pub(crate) fn is_final(error: &Error) -> bool {
    error.status().is_some_and(|status| match status.code {
        404 => is_object_missing(status),
        409 => status.reason != LEASE_PENDING,
        code => matches!(code, 400 | 410 | 422),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_renewed_at_about_half_of_its_time() {
        for seconds in [10_u64, 300, 3_600] {
            let remaining = Duration::from_secs(seconds);
            let delay = renewal_delay(remaining);
            assert!(delay >= remaining * 2 / 5, "{delay:?}");
            assert!(delay <= remaining / 2, "{delay:?}");
        }
        assert_eq!(renewal_delay(Duration::ZERO), MIN_INTERVAL);
    }
}
