//! A [`HeldLease`] is the program's handle of a lease that a background task, the `Keeper`, renews and releases. Through
//! it, the program gets the proxy for each request, and counts and reports the results. [`acquire`] creates it.
//!
//! A `Grant` is the proxy that the lease has now. A *turn* is the moment at which the site's pace allows a request, and the
//! `Pacer` of a grant hands the turns out. A refusal pauses the exit only if the program asks for a turn before each
//! request, because no other program would notice the pause.

mod acquire;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crawl_api::lease_report::{
    AfterReport, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts,
};
use crawl_api::target;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::keeper::Keeper;
use crate::outbox::{Purpose, Report};
use crate::{Error, Grant, Notice, Pacer, RateRefusal};

/// The shortest time that the report of a rate limit takes, so that it also slows down a program that does not wait for its
/// turns.
const MIN_WAIT_AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// The state of a held lease, which says whether it has a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// It has a proxy.
    Bound(Arc<Grant>),
    /// Its proxy is unhealthy or being drained. Take another lease, and release this one when its requests have ended.
    Draining(Arc<Grant>),
    /// It has given up its proxy, and waits for another one.
    Pending,
    /// It has ended for this reason. Others may have its proxy.
    Lost(String),
}

impl LeaseState {
    /// The proxy, if the lease has one.
    pub fn grant(&self) -> Option<&Arc<Grant>> {
        match self {
            Self::Bound(grant) | Self::Draining(grant) => Some(grant),
            Self::Pending | Self::Lost(_) => None,
        }
    }
}

/// A lease that is renewed and watched. If it is dropped, it is released in the background.
#[derive(Debug)]
pub struct HeldLease {
    pub(crate) keeper: Arc<Keeper>,
    task: JoinHandle<()>,
    stop: CancellationToken,
}

fn one_refusal() -> RequestCounts {
    RequestCounts {
        refusals: 1,
        ..RequestCounts::default()
    }
}

/// Whether a report is about the site that this pacer is for.
fn is_about_site_of(pacer: &Pacer, spec: &LeaseReportSpec) -> bool {
    spec.target.as_deref().is_none_or(|text| {
        target::host(text).is_ok_and(|host| target::domain_of(&host) == pacer.domain())
    })
}

/// Pauses the exit after a refusal. Returns the server's answer when the pause is over.
async fn pause(pacer: &Pacer, grant: &Grant, mut refusal: RateRefusal) -> LeaseReportStatus {
    refusal.may_move = !refusal.keeps_exit;
    let is_new = pacer.record_refusal(grant.turn(), refusal);
    let (mut status, ()) = tokio::join!(
        pacer.wait_for_answer(),
        pacer.wait_for_end_of_pause(MIN_WAIT_AFTER_REFUSAL)
    );
    if !is_new {
        // The answer is that to an earlier refusal, to which this one belongs.
        status.counted = false;
    }
    status
}

impl HeldLease {
    /// Name of the `ProxyLease`.
    pub fn name(&self) -> &str {
        &self.keeper.name
    }

    /// The present state, and later ones.
    pub fn watch(&self) -> watch::Receiver<LeaseState> {
        self.keeper.state.subscribe()
    }

    /// The proxy to use for the next request, which should start at once. Waits while the lease is Pending and until it is
    /// the request's turn, and fails if the lease is lost.
    ///
    /// For the pace of the site, the request counts as a success unless you report or count a failure.
    pub async fn proxy(&self) -> Result<Arc<Grant>, Error> {
        loop {
            let grant = self.wait_for_grant().await?;
            let Some(pacer) = self.pacer_of(&grant) else {
                return Ok(grant);
            };
            // Few programs count their successes, so asking for a turn counts as the success of the previous request.
            let has_earlier_success = self.keeper.inference.lock().record_turn();
            if has_earlier_success {
                pacer.record_success(pacer.latest_turn());
            }
            // There is no turn if the lease leaves this proxy meanwhile. The loop then waits for the next one.
            if let Some(turn) = pacer.wait_for_turn().await {
                return Ok(grant.with_turn(turn));
            }
        }
    }

    /// The pacer of a grant, unless the program uses it itself.
    fn pacer_of<'a>(&self, grant: &'a Grant) -> Option<&'a Arc<Pacer>> {
        if self.keeper.client.has_manual_turns {
            return None;
        }
        grant.pacer()
    }

    /// Records the responses and failures that the program has told us of. Returns whether it asks for a turn before each
    /// request, as far as its calls show.
    fn record_results(&self, pacer: &Pacer, responses: u64, failures: u64) -> bool {
        let mut inference = self.keeper.inference.lock();
        let is_news = inference.record_results(responses, failures);
        let takes_turns = inference.takes_turns();
        drop(inference);
        if !takes_turns {
            pacer.record_uncounted_requests();
        }
        if is_news {
            let lease = self.name().to_owned();
            self.keeper.client.tell(Notice::SkipsTurns { lease });
        }
        takes_turns
    }

    /// Waits while the lease is Pending, and fails if it is lost.
    async fn wait_for_grant(&self) -> Result<Arc<Grant>, Error> {
        let mut states = self.watch();
        let settled = states.wait_for(|state| *state != LeaseState::Pending).await;
        match settled.ok().and_then(|state| state.grant().cloned()) {
            Some(grant) => Ok(grant),
            None => Err(self.lost().await),
        }
    }

    /// Waits until the lease is lost, and returns [`Error::Lost`].
    pub async fn lost(&self) -> Error {
        let mut states = self.watch();
        let is_lost = |state: &LeaseState| matches!(state, LeaseState::Lost(_));
        let cause = match states.wait_for(is_lost).await.as_deref() {
            Ok(LeaseState::Lost(cause)) => cause.clone(),
            Ok(_) | Err(_) => String::new(),
        };
        let name = self.name().to_owned();
        Error::Lost { name, cause }
    }

    /// Whether the lease is lost because the server has come back from an outage without it, as after a restore.
    pub fn has_vanished(&self) -> bool {
        self.keeper.has_vanished.load(Ordering::Relaxed)
    }

    /// Whether the last request about this lease succeeded. If not, another lease may be hard to get.
    pub fn is_in_contact(&self) -> bool {
        let keeper = &self.keeper;
        let is_failing = keeper.client.shared_watch.is_failing() || self.is_api_unavailable();
        keeper.in_contact.load(Ordering::Relaxed) && !is_failing
    }

    /// Whether the cluster says that the lease API or its store is unavailable. The lease lasts meanwhile, for up to an hour
    /// and unless its pool has a budget, but it gets no other exit.
    pub fn is_api_unavailable(&self) -> bool {
        self.keeper.client.availability.is_unavailable()
    }

    /// Adds to the counts of the latest proxy. It sends nothing: the totals travel with the next reports. Refusals in
    /// the counts start no pause.
    pub fn count(&self, counts: RequestCounts) {
        self.keeper.count(counts);
        if !self.keeper.client.has_manual_turns
            && let Some(grant) = self.keeper.grant()
            && let Some(pacer) = grant.pacer()
        {
            let count = |number: i32| u64::try_from(number).unwrap_or(0);
            let refusals = u64::from(counts.refusals);
            self.record_results(
                pacer,
                count(counts.ok) + refusals,
                count(counts.errors) + refusals,
            );
        }
    }

    /// Adds to the counts of the proxy of `grant`, even if the lease has left it. This tells the pace nothing.
    pub fn count_through(&self, grant: &Grant, counts: RequestCounts) {
        grant.tally().add(counts);
    }

    /// Reports the result of a request that went through `grant`. If the lease has another proxy by now, the report counts
    /// for the earlier one, and `then` does nothing. So all requests that met the same ban can report it.
    ///
    /// The report leaves at once, so use [`Self::count`] for ordinary pages. If its answer is lost, it is repeated once.
    ///
    /// If the lease keeps pace, `RateLimited` pauses the exit and returns when the pause is over. Unless `then` is `Keep`,
    /// the lease gets another exit if it is refused again after a pause and one is free, or if the refusals outlast the pauses.
    pub async fn report(
        &self,
        grant: &Grant,
        spec: LeaseReportSpec,
    ) -> Result<LeaseReportStatus, Error> {
        if let Some(pacer) = self.pacer_of(grant)
            && is_about_site_of(pacer, &spec)
        {
            let has_response = spec.result != ReportResult::Error;
            let has_failed = spec.result != ReportResult::Ok;
            let takes_turns = self.record_results(pacer, has_response.into(), has_failed.into());
            let asks_for_pause =
                spec.result == ReportResult::RateLimited && spec.then != Some(AfterReport::Release);
            if takes_turns && asks_for_pause && pacer.can_pause() {
                // The pacer has the refusal reported, so `spec` itself is not sent.
                let mut refusal = RateRefusal::new(spec.http_status, spec.retry_after_seconds);
                refusal.keeps_exit = spec.then == Some(AfterReport::Keep);
                self.count_through(grant, one_refusal());
                return Ok(pause(pacer, grant, refusal).await);
            }
        }
        let report = Report::new(grant, Purpose::Awaited, spec);
        self.keeper.send(report).await
    }

    /// Leaves a report to the next batch, which comes within a second. It pauses no exit, and nobody learns its answer.
    pub fn report_later(&self, grant: &Grant, spec: LeaseReportSpec) {
        let report = Report::new(grant, Purpose::Background, spec);
        self.keeper.post(report);
    }

    /// Reports a [`RateRefusal::observed`], and lets the server decide whether it is a rate limit, a ban or an outage. The
    /// exit pauses as in [`Self::report`]. A lease that cannot pause gets another exit, without a cooldown.
    pub async fn report_refusal(
        &self,
        grant: &Grant,
        refusal: RateRefusal,
    ) -> Result<LeaseReportStatus, Error> {
        self.count_through(grant, one_refusal());
        if let Some(pacer) = self.pacer_of(grant) {
            let takes_turns = self.record_results(pacer, refusal.http_status.is_some().into(), 1);
            if takes_turns && pacer.can_pause() {
                return Ok(pause(pacer, grant, refusal).await);
            }
        }
        // The result `Ok` causes no cooldown.
        self.replace(grant, ReportResult::Ok).await
    }

    /// Reports a result, and asks for another exit. [`Self::proxy`] waits for it. After `RateLimited`, a lease that keeps
    /// pace pauses instead, as [`Self::report`] describes.
    pub async fn replace(
        &self,
        grant: &Grant,
        result: ReportResult,
    ) -> Result<LeaseReportStatus, Error> {
        let spec = LeaseReportSpec {
            result,
            then: Some(AfterReport::Replace),
            ..LeaseReportSpec::default()
        };
        self.report(grant, spec).await
    }

    /// Fetches the credentials again after the proxy has refused those of `refused`, and returns the present proxy. Callers
    /// share a request, and there is at most one a second. If the answer shows that the lease has ended or has left that
    /// proxy, its state says so afterwards.
    pub async fn refresh_credentials(&self, refused: &Grant) -> Result<Arc<Grant>, Error> {
        self.keeper.refresh_credentials(refused).await?;
        self.proxy().await
    }

    /// Releases the lease in the background, although others may still have a reference to it.
    pub fn start_release(&self) {
        self.stop.cancel();
    }

    /// Sends the last counts, and deletes the lease. If that fails for ten to 25 seconds, there is a [`Notice::NotReleased`],
    /// and the delete is repeated in the background.
    pub async fn release(mut self) {
        self.start_release();
        if let Err(error) = (&mut self.task).await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.start_release();
    }
}
