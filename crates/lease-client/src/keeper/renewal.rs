//! Renews a held lease at about half of the time that it has left.
//!
//! A regular renewal goes through the *outbox*, which sends those of all leases in one batch. After a failure, or if the
//! batch is late, it is a request of its own. The lease is lost if the server refuses for good, or if its [`Term`]
//! ends. A *binding* is one assignment of a proxy to the lease.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crawl_api::lease::LeaseRenewalStatus;
use runtime_kit::backoff::BackoffPolicy;

use super::term::Term;
use super::{Keeper, Loss, MIN_INTERVAL, RETRY, is_final, is_pending, seconds};
use crate::outbox::Renewed;
use crate::{Error, Notice};

/// The shortest time limit of a regular renewal. Otherwise it may take the time that the lease has left.
const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest pause before a failed renewal is repeated.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// A lease with less time left is renewed earlier, because the server needs six seconds to notice an outage.
const SHORT_LEASE: Duration = Duration::from_secs(20);

impl Keeper {
    /// Renews the lease until that is no longer possible, and returns why.
    pub(super) async fn renew_until_lost(&self) -> Loss {
        let clock = &self.client.clock;
        let time_left = || self.term.lock().end().saturating_sub(clock.elapsed());
        // The number of renewals in a row that have failed.
        let mut failures = 0;
        // The pause that the server has asked for with its last error.
        let mut retry_after = Duration::ZERO;
        let mut drain_announced = false;
        loop {
            let began = clock.elapsed();
            let mut asked_pause = std::mem::take(&mut retry_after);
            if self.client.availability.is_unavailable() {
                // Only an answer before the end can extend the lease.
                asked_pause = asked_pause.min(time_left() / 2);
            }
            // A regular renewal may leave a little early, so that it can join a batch.
            let (delay, early) = if failures == 0 {
                let delay = renewal_delay(time_left());
                (delay, delay / 5)
            } else {
                // The answer has to come before the end, if it is to extend the lease.
                let delay = RETRY.delay(failures).min(time_left() / 2);
                (delay.max(MIN_PAUSE), Duration::ZERO)
            };
            let due = began + delay.max(asked_pause);
            let renewal = self.renew(due.saturating_sub(early), due, failures > 0);
            // `renewal` first waits until it is due, so the limit includes `delay`.
            let limit = match failures {
                0 => time_left().max(delay + MIN_RENEWAL_TIMEOUT),
                _ => time_left(),
            };
            let in_time = self.client.within(limit, async { Ok(renewal.await) }).await;
            let (sent, renewed) = in_time.unwrap_or_else(|timeout| (began, Err(timeout)));
            let in_contact = renewed.as_ref().err().is_none_or(is_pending);
            self.in_contact.store(in_contact, Ordering::Relaxed);
            if let Err(error) = &renewed {
                let now = clock.elapsed();
                self.client.availability.note_failed_renewal(error, now);
                self.term.lock().note_failure(error, now);
            }
            match renewed {
                Ok(status) => {
                    self.client.availability.note_write();
                    if self.client.availability.claim_announcement_of_end() {
                        self.client.tell(Notice::OutageEnded);
                    }
                    failures = 0;
                    // The time counts from the sending, so that the lease never ends earlier than we think.
                    let end = sent.saturating_add(seconds(status.remaining_seconds));
                    *self.term.lock() = Term::new(end, status.outage_seconds);
                    self.act_on_renewal(status, &mut drain_announced);
                },
                Err(error) if is_final(&error) => return Loss::Refused(error),
                Err(error) if is_pending(&error) => {
                    // The lease waits for another exit, which is no failure.
                    self.restart_ttl(sent);
                    failures = 0;
                },
                Err(error) if time_left().is_zero() => return Loss::NotRenewed(error),
                Err(error) => {
                    failures += 1;
                    retry_after = error.retry_after();
                    self.tell_of_failure(&error, failures);
                },
            }
        }
    }

    /// Tells the program of an outage that the lease outlasts, or else of the first of its failed renewals.
    fn tell_of_failure(&self, error: &Error, failures: u32) {
        let problem = error.to_string();
        let outlasts_outage = self.term.lock().outlasts_outage();
        if outlasts_outage {
            if self.client.availability.claim_announcement() {
                self.client.tell(Notice::Outage { problem });
            }
        } else if failures == 1 {
            let lease = self.name.clone();
            self.client.tell(Notice::NotRenewed { lease, problem });
        }
    }

    /// Renews at the end of each outage, because the server may have lost or changed the lease meanwhile.
    pub(super) async fn renew_after_outages(&self) -> Infallible {
        let mut returns = self.client.availability.returns();
        while returns.changed().await.is_ok() {
            self.renew_now.notify_one();
        }
        std::future::pending().await
    }

    /// Records that the server has exchanged the exit or called the lease Pending, in its answer to a request that was sent
    /// at this time. The server decides how long the lease waits, and its whole ttl begins when it gets a proxy.
    pub(crate) fn restart_ttl(&self, sent: Duration) {
        self.term.lock().extend_to(sent.saturating_add(self.ttl));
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
        let has_left_proxy = status.binding.is_none();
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
    async fn renew(&self, nearly_due: Duration, mut due: Duration, is_repeat: bool) -> Renewed {
        let clock = &self.client.clock;
        let sleep_until = |time: Duration| clock.sleep(time.saturating_sub(clock.elapsed()));
        if is_repeat {
            let has_api_returned = tokio::select! {
                () = sleep_until(due) => false,
                () = self.renew_now.notified() => !self.client.availability.is_unavailable(),
            };
            if !has_api_returned {
                return self.renew_alone().await;
            }
            // All leases are renewed now, so they share a batch.
            due = clock.elapsed();
        }
        let nearly_due = nearly_due.min(due);
        let too_late = due + self.term.lock().end().saturating_sub(due) / 2;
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
        let request = Box::pin(self.client.renew(&self.name, None));
        (sent, request.await)
    }

    /// Leaves a renewal to the outbox, and waits for its answer. `renew_now` makes it due at once.
    async fn renew_in_outbox(&self, nearly_due: Duration, due: Duration) -> Renewed {
        let mut answer = self.post_renewal(nearly_due, due);
        let answer = tokio::select! {
            answer = &mut answer => answer,
            () = self.renew_now.notified() => {
                let is_hastened = self.hasten_renewal();
                // A renewal that has left may be older than the reason for the signal, so the signal is kept for the next
                // one.
                if !is_hastened {
                    self.renew_now.notify_one();
                }
                answer.await
            },
        };
        answer.unwrap_or((nearly_due, Err(Error::NO_ANSWER)))
    }
}

/// Returns 40 to 50 % of the remaining time, at random, so that many leases are not renewed together. A
/// [`SHORT_LEASE`] gets 30 %.
pub(super) fn renewal_delay(remaining: Duration) -> Duration {
    if remaining < SHORT_LEASE {
        return (remaining * 3 / 10).max(MIN_INTERVAL);
    }
    // The first delay of this policy is a random 10 to 20 % of the remaining time. It is subtracted from 60 %.
    let jitter = BackoffPolicy {
        base: remaining / 5,
        max: remaining / 5,
    };
    (remaining / 2 + remaining / 10).saturating_sub(jitter.delay(1))
}
