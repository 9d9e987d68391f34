//! The *outbox* sends the reports and renewals of all leases that a client and its clones hold.
//!
//! They travel in a *batch*, which is one request with a *parcel* for each lease. One batch is on its way at a time, and
//! its items are built when it leaves. *Totals* are the running counts of a lease's requests, and an *offer* is a report
//! that asks to exchange an exit. A `Keeper` is the task of one held lease.
//!
//! | module | job |
//! |---|---|
//! | [`report`] | one report: how urgent it is, and what its answer or its failure means |
//! | [`mail`] | what one lease has to send |
//! | [`parcel`] | takes a lease's parcel from its mail, and acts on the answers |
//! | [`batch`] | sends the parcels of all leases in one request |
//! | [`single`] | sends them as single requests, if the role allows no batch |

mod batch;
mod mail;
mod parcel;
mod report;
mod single;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::MAX_BATCH_ITEMS;
use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::mail::{Mail, Renewed};
use self::parcel::{Parcel, ParcelAnswers};
pub(crate) use self::report::{Purpose, Report};
use self::single::Singles;
use crate::client::{RETRY, RETRY_REFUSED_AFTER};
use crate::keeper::Keeper;
use crate::{Error, LeaseClient};

/// The time after a batch until the next one may leave, if that has refusals or offers.
const SHORT_GAP: Duration = Duration::from_millis(250);
/// The time after a batch until the next one may leave, if that has only routine items.
const ROUTINE_GAP: Duration = Duration::from_secs(1);
/// Totals that have changed get a batch of their own at this interval. After half of it, they join any batch.
const TOTALS_INTERVAL: Duration = Duration::from_secs(5);
/// The time limit for the answer to a batch.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for the answer if the previous batch has failed.
const TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(15);
/// The most leases that send their single requests at the same time.
const MAX_SINGLES: usize = 32;

#[derive(Default)]
pub(crate) struct Outbox {
    /// The leases that may have something to send. The task runs while there are any, and only the task removes them.
    keepers: Mutex<Vec<Arc<Keeper>>>,
    /// Tells the task that something may be due earlier.
    pub(crate) wake: Arc<Notify>,
    /// The task holds this lock while it runs, so a new task waits for the end of the previous one.
    courier: tokio::sync::Mutex<Courier>,
}

/// The earliest times at which the next batch may leave, unless somebody waits for it.
#[derive(Clone, Copy, Default)]
struct Gaps {
    /// For a batch with refusals or offers.
    short: Duration,
    /// For any other batch.
    routine: Duration,
}

/// The facts about one occasion on which parcels are sent.
#[derive(Clone, Copy)]
struct Round {
    now: Duration,
    /// Whether the parcels travel in one batch, and not as single requests.
    is_batch: bool,
    /// Whether totals that have changed are sent along.
    takes_totals: bool,
}

/// The state of the task that sends the batches. It is kept while the client has no lease and the task does not run.
#[derive(Default)]
struct Courier {
    gaps: Gaps,
    /// When the totals were last sent, or found to be unchanged.
    totals_sent_at: Duration,
    /// If the last batch was full, this is the index of the lease with which the next one goes on.
    resume_at: Option<usize>,
    /// The length of the present streak of failed batches.
    failures: u32,
    /// When the next batch may leave after a failure.
    retry_at: Duration,
    /// Until this time, items are sent as single requests.
    refused_until: Duration,
    singles: Singles,
    /// The server's warnings that the program has already got.
    warnings: HashSet<String>,
}

impl Outbox {
    /// Takes over the mail of a lease, and starts the task if it does not run.
    pub(crate) fn add(self: &Arc<Self>, keeper: &Arc<Keeper>) {
        let mut keepers = self.keepers.lock();
        if keepers.is_empty() {
            tokio::spawn(Arc::clone(self).run(keeper.client.clone()));
        }
        keepers.push(Arc::clone(keeper));
    }

    /// Whether the last totals of a lease with this name have yet to be delivered.
    pub(crate) fn owes_last_totals(&self, name: &str) -> bool {
        let keepers = self.keepers.lock();
        keepers.iter().any(|it| it.name == name && it.owes_last())
    }

    /// Sends what leases have counted since they ended.
    pub(crate) async fn deliver_late_totals(&self) {
        let keepers = self.keepers.lock().clone();
        let ended = keepers.iter().filter(|it| it.has_ended());
        join_all(ended.map(|it| it.deliver_all())).await;
    }

    /// The task that sends each batch when it is due. It ends when no lease is left.
    async fn run(self: Arc<Self>, client: LeaseClient) {
        let mut courier = self.courier.lock().await;
        loop {
            let now = client.clock.elapsed();
            let keepers = {
                let mut keepers = self.keepers.lock();
                // A lease stays while its holder or its task still has a reference to it, or while it has mail.
                keepers.retain(|it| Arc::strong_count(it) > 1 || it.has_mail_left(now));
                keepers.clone()
            };
            if keepers.is_empty() {
                return;
            }
            let departure = courier.next_departure(&keepers, now);
            if departure <= now {
                Box::pin(courier.depart(&client, &keepers, now)).await;
            } else {
                tokio::select! {
                    () = client.clock.sleep(departure.saturating_sub(now)) => {},
                    () = self.wake.notified() => {},
                }
            }
        }
    }
}

impl Courier {
    /// Returns when the next batch has to leave. That is never later than the next check of the totals, because a
    /// lease does not wake the task when it counts a request.
    fn next_departure(&mut self, keepers: &[Arc<Keeper>], now: Duration) -> Duration {
        if self.resume_at.is_some() {
            // The rest of a full batch leaves at once, unless that batch has failed.
            return self.retry_at;
        }
        let is_batch = now >= self.refused_until;
        // If the totals are due but none has changed, their interval begins again without a batch.
        if now >= self.totals_sent_at + TOTALS_INTERVAL
            && !keepers.iter().any(|it| it.has_totals_due(now, is_batch))
        {
            self.totals_sent_at = now;
        }
        let totals = (self.totals_sent_at + TOTALS_INTERVAL).max(self.gaps.routine);
        let due = keepers.iter().filter_map(|it| it.due(self.gaps));
        due.fold(totals, Duration::min).max(self.retry_at)
    }

    /// Collects the parcels that are due, sends them, and hands each lease its answers.
    async fn depart(&mut self, client: &LeaseClient, keepers: &[Arc<Keeper>], now: Duration) {
        let resume_at = self.resume_at.take();
        let continues_full_batch = resume_at.is_some();
        let round = Round {
            now,
            is_batch: now >= self.refused_until,
            takes_totals: continues_full_batch || now >= self.totals_sent_at + TOTALS_INTERVAL / 2,
        };
        if round.takes_totals && !continues_full_batch {
            self.totals_sent_at = now;
        }
        let mut parcels = self.collect_parcels(keepers, resume_at.unwrap_or(0), round);
        if parcels.is_empty() {
            return;
        }
        self.gaps = Gaps {
            short: now + SHORT_GAP,
            routine: now + ROUTINE_GAP,
        };
        let batch_answers = if round.is_batch {
            self.send_batch(client, &mut parcels).await
        } else {
            None
        };
        if let Some(all_answers) = batch_answers {
            let retry_at = (self.failures > 0).then_some(self.retry_at);
            for (parcel, answers) in parcels.into_iter().zip(all_answers) {
                parcel.settle(answers, now, retry_at);
            }
        } else {
            // Batches are refused, since this round or an earlier one.
            let singles = &self.singles;
            let send = |mut parcel: Parcel| async move {
                let answers = singles.send(&mut parcel).await;
                parcel.settle(answers, now, None);
            };
            futures::stream::iter(parcels)
                .for_each_concurrent(MAX_SINGLES, send)
                .await;
        }
    }

    /// Takes the parcels of the leases from the index `first` on. If the batch becomes full, `resume_at` says where the next
    /// one goes on.
    fn collect_parcels(
        &mut self,
        keepers: &[Arc<Keeper>],
        first: usize,
        round: Round,
    ) -> Vec<Parcel> {
        let mut parcels = Vec::new();
        let mut room = MAX_BATCH_ITEMS;
        for (index, keeper) in keepers.iter().enumerate().skip(first) {
            if !parcels.is_empty() && keeper.most_items() > room {
                self.resume_at = Some(index);
                break;
            }
            if let Some(parcel) = keeper.take_parcel(round, room) {
                room -= parcel.reports.len();
                if parcel.renewal.is_some() {
                    room -= 1;
                }
                parcels.push(parcel);
            }
        }
        parcels
    }

    /// Sends the parcels in one batch, and returns their answers. Returns `None` if the role allows no batch.
    async fn send_batch(
        &mut self,
        client: &LeaseClient,
        parcels: &mut [Parcel],
    ) -> Option<Vec<ParcelAnswers>> {
        let limit = match self.failures {
            0 => TIMEOUT,
            _ => TIMEOUT_AFTER_FAILURE,
        };
        let sent = batch::send(client, parcels, &mut self.warnings, limit).await;
        let now = client.clock.elapsed();
        let error = match sent {
            Ok(mut answers) => {
                self.failures = 0;
                self.singles.forget_denial();
                for (parcel, parcel_answers) in parcels.iter().zip(&mut answers) {
                    self.reroute_denied_totals(client, parcel, parcel_answers);
                }
                return Some(answers);
            },
            Err(error) => error,
        };
        // These codes mean that a role, a policy or a gateway allows no batch. After any other error, the batch is tried again.
        if matches!(error.code(), Some(400 | 403 | 404 | 405 | 422)) {
            self.failures = 0;
            self.pause_batches(client, &error);
            return None;
        }
        self.failures += 1;
        self.retry_at = now + RETRY.delay(self.failures).max(error.retry_after());
        Some(parcels.iter().map(|it| it.failed(&error)).collect())
    }

    /// Marks totals that the server has denied as unanswered, so that they are sent again. They must then travel in renewals,
    /// which only single requests can do.
    fn reroute_denied_totals(
        &mut self,
        client: &LeaseClient,
        parcel: &Parcel,
        answers: &mut ParcelAnswers,
    ) {
        for (report, answer) in parcel.reports.iter().zip(&mut answers.reports) {
            if let Err(error) = answer
                && error.is_denied()
                && report.purpose == Purpose::Totals
            {
                self.pause_batches(client, error);
                *error = Error::NO_ANSWER;
            }
        }
    }

    /// Switches to single requests for a while, after the server has refused a batch.
    fn pause_batches(&mut self, client: &LeaseClient, refusal: &Error) {
        let pause = if client.may_be_starting(refusal) {
            RETRY.max
        } else {
            RETRY_REFUSED_AFTER
        };
        self.refused_until = client.clock.elapsed() + pause;
    }
}
