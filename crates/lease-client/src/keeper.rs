//! The [`Keeper`] has the state of a held lease, and its background task. This file starts and ends that task, changes the
//! state that the program sees, and refreshes the credentials. The task runs two loops:
//!
//! - [`renewal`] renews the lease, and so begins its next [`term`].
//! - [`changes`] watches it, because a renewal does not show an unhealthy proxy.
//!
//! A *binding* is one assignment of a proxy to the lease, and a `Grant` describes that proxy. The *outbox* sends the
//! reports and renewals of all leases in batches, and a lease's `Mail` is what waits for it. The methods for the mail are
//! in `outbox`, and those that exchange the exit are in `rotation`.
//!
//! All times come from the monotonic clock and the remaining seconds in the server's answers, because the clocks of the two
//! machines may differ.

mod changes;
mod renewal;
pub(crate) mod term;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::lease::DRAINING;
use crawl_api::lease::denial::CREDENTIALS_UNAVAILABLE;
use crawl_api::lease_report::{LeaseBinding, LeaseReportStatus, RequestCounts};
use jiff::Timestamp;
use runtime_kit::backoff::BackoffPolicy;
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;

use self::term::Term;
use crate::outbox::{Mail, Report};
use crate::pace::Inference;
use crate::release::RELEASE_TIMEOUT;
use crate::tally::Tally;
use crate::{Error, Grant, Lease, LeaseClient, LeaseState, is_object_missing};

/// The pause before a failed renewal is repeated.
pub(crate) const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_secs(1),
    max: Duration::from_secs(15),
};
/// The shortest time between two renewals, and between two fetches of the credentials.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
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

/// The state that a held lease, its task and the outbox share.
///
/// To avoid a deadlock, lock `mail` before `state`, and `state` before `tallies` or anything in a pacer.
#[derive(Debug)]
pub(crate) struct Keeper {
    pub(crate) client: LeaseClient,
    pub(crate) name: String,
    uid: Option<String>,
    ttl: Duration,
    /// Says until when the lease certainly lasts.
    pub(crate) term: parking_lot::Mutex<Term>,
    /// What the program sees. Change it only through [`Self::update`].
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
    /// Whether the lease was found missing soon after an outage.
    pub(crate) has_vanished: AtomicBool,
    /// Makes the next renewal due at once.
    pub(crate) renew_now: Notify,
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
            term: parking_lot::Mutex::new(Term::new(expires, lease.outage_seconds())),
            name: lease.name().to_owned(),
            uid: lease.uid().map(str::to_owned),
            state: watch::Sender::new(state_of(lease, grant)),
            mail: parking_lot::Mutex::default(),
            inference: parking_lot::Mutex::default(),
            in_contact: AtomicBool::new(true),
            has_vanished: AtomicBool::new(false),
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
    ///
    /// If the lease is lost earlier, the program learns that at once, but the task still waits for `stop`, because requests
    /// that are on their way may add to the totals. The totals are delivered before the delete, so that the server has them
    /// when the lease ends.
    pub(crate) async fn run(self: Arc<Self>, lease: Lease, stop: CancellationToken) {
        let loss = tokio::select! {
            () = stop.cancelled() => Loss::Released,
            loss = Box::pin(self.renew_until_lost()) => loss,
            loss = Box::pin(self.watch_until_lost(lease)) => loss,
            never = self.renew_after_outages() => match never {},
        };
        let may_have_proxy = matches!(loss, Loss::Released | Loss::NotRenewed(_));
        // The grant is read first, because a lost lease has none.
        let last_grant = if may_have_proxy { self.grant() } else { None };
        self.publish_loss(&loss);
        if let Some(grant) = last_grant {
            self.prepare_last_reports(&grant);
        }
        // No renewal will follow, so from now on the totals leave in reports of their own.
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

    fn publish_loss(&self, loss: &Loss) {
        let is_missing = match loss {
            Loss::Deleted => true,
            Loss::Refused(error) => error.status().is_some_and(is_object_missing),
            Loss::Released | Loss::NameTaken | Loss::Ended(_) | Loss::NotRenewed(_) => false,
        };
        if is_missing && self.client.has_had_recent_outage() {
            self.has_vanished.store(true, Ordering::Relaxed);
        }
        self.update(|_| Some(LeaseState::Lost(loss.to_string())));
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
        let answer = tokio::select! {
            biased;
            () = self.until_unavailable(), if refused.has_own_login() => {
                // The server cannot be asked, so the proxy's word counts.
                let cause = "its proxy refuses its login".to_owned();
                self.update(|_| Some(LeaseState::Lost(cause)));
                return Ok(());
            },
            answer = self.client.credentials(&self.name) => answer,
        };
        *refreshed_at = Some(self.client.clock.elapsed());
        let in_contact = !answer.as_ref().is_err_and(Error::is_outage);
        self.in_contact.store(in_contact, Ordering::Relaxed);
        let answer = answer.inspect_err(|error| self.act_on_refusal(error, &refused.binding))?;
        let is_for_other_proxy = answer
            .last_token
            .is_some_and(|token| token != refused.binding.token);
        if is_for_other_proxy {
            self.give_up(&refused.binding);
            return Ok(());
        }
        self.update(|state| {
            let present = state.grant().filter(|it| it.binding == refused.binding)?;
            let grant = present.with_url(&answer.proxy_url).ok()?;
            Some(if matches!(state, LeaseState::Draining(_)) {
                LeaseState::Draining(Arc::new(grant))
            } else {
                LeaseState::Bound(Arc::new(grant))
            })
        });
        Ok(())
    }

    /// Returns once the API is known to be unavailable.
    async fn until_unavailable(&self) {
        while !self.client.availability.is_unavailable() {
            self.client.clock.sleep(MIN_INTERVAL / 4).await;
        }
    }

    /// Takes over what a failed request for credentials shows about the lease. The watch may have missed its end, as it
    /// does while a laptop sleeps.
    fn act_on_refusal(&self, error: &Error, binding: &LeaseBinding) {
        if is_final(error) && !error.is_denied() && !lacks_credentials(error) {
            self.publish_loss(&Loss::Refused(error.duplicate()));
        } else if is_pending(error) {
            self.give_up(binding);
        }
        self.read_now.notify_one();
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

/// Whether a retry cannot help. Errors of permissions, credentials and a missing API are not final, because those may be
/// restored.
pub(crate) fn is_final(error: &Error) -> bool {
    error.status().is_some_and(|status| match status.code {
        404 => is_object_missing(status),
        409 => status.reason != LEASE_PENDING,
        code => matches!(code, 400 | 410 | 422),
    })
}

fn is_pending(error: &Error) -> bool {
    error
        .status()
        .is_some_and(|status| status.reason == LEASE_PENDING)
}

/// Whether the lease lasts, but the server cannot read the credentials of its proxy now.
fn lacks_credentials(error: &Error) -> bool {
    error
        .status()
        .is_some_and(|status| status.reason == CREDENTIALS_UNAVAILABLE)
}

#[cfg(test)]
mod tests {
    use super::renewal::renewal_delay;
    use super::*;

    #[test]
    fn a_lease_is_renewed_at_about_half_of_its_time() {
        for seconds in [30_u64, 300, 3_600] {
            let remaining = Duration::from_secs(seconds);
            let delay = renewal_delay(remaining);
            assert!(delay >= remaining * 2 / 5, "{delay:?}");
            assert!(delay <= remaining / 2, "{delay:?}");
        }
        let short = Duration::from_secs(12);
        assert!(renewal_delay(short) <= short / 3);
        assert_eq!(renewal_delay(Duration::ZERO), MIN_INTERVAL);
    }
}
