//! A [`HeldLease`] is a lease that a background task creates, renews and releases. So a future that is dropped leaves no
//! lease behind.
//!
//! A `Grant` is the proxy that the lease has now. A *turn* is the moment at which the site's pace allows a request, and the
//! `Pacer` of a grant hands the turns out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec, mark_random_id};
use crawl_api::lease_report::{
    AfterReport, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts, Traffic,
};
use crawl_api::names::LABEL_CLIENT;
use crawl_api::target;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, PostParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::keeper::Keeper;
use crate::outbox::{Purpose, Report};
use crate::{Error, Grant, Lease, LeaseClient, Notice, Pacer, RateRefusal};

/// How long to wait for the answer to a create after the caller has dropped its future.
const ABANDONED_CREATE_TIMEOUT: Duration = Duration::from_secs(5);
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

impl LeaseClient {
    /// Creates a lease, waits for a proxy for `spec.wait_seconds`, and holds it. If the future is dropped, the lease is
    /// deleted.
    ///
    /// A lease with a target announces that it keeps the pace of its site. If you cannot call [`HeldLease::proxy`] before each
    /// request, set `spec.keeps_pace` to `Some(false)`.
    ///
    /// Denied calls count as demand for the pool, but only once for each session, or else for each pod and site.
    pub async fn hold(&self, spec: ProxyLeaseSpec) -> Result<HeldLease, Error> {
        self.hold_annotated(&spec, BTreeMap::new()).await
    }

    /// A name that no lease has.
    pub fn new_name() -> String {
        let id = uuid::Uuid::new_v4().simple().to_string();
        format!("px-{}", &id[..12])
    }

    /// Fails as [`Self::hold`] would now, but takes no proxy, and does not count as demand for the pool.
    pub async fn dry_run(&self, spec: &ProxyLeaseSpec) -> Result<(), Error> {
        let params = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let mut object = new_object(&Self::new_name(), spec);
        self.add_label(&mut object);
        self.create(&object, &params).await.map(drop)
    }

    /// Like [`Self::hold`], with a name. After a denial, try again with the same one: each name counts as demand for the pool.
    pub async fn hold_as(&self, name: String, spec: ProxyLeaseSpec) -> Result<HeldLease, Error> {
        self.hold_object(new_object(&name, &spec), &spec).await
    }

    /// Like [`Self::hold`], with annotations on the lease.
    pub async fn hold_annotated(
        &self,
        spec: &ProxyLeaseSpec,
        annotations: BTreeMap<String, String>,
    ) -> Result<HeldLease, Error> {
        let mut object = new_object(&Self::new_name(), spec);
        object.metadata.annotations = Some(annotations);
        mark_random_id(&mut object.metadata);
        self.hold_object(object, spec).await
    }

    /// Adds the label by which the client's shared watch finds its leases.
    fn add_label(&self, object: &mut DynamicObject) {
        let label = self.shared_watch.label.clone();
        object.labels_mut().insert(LABEL_CLIENT.to_owned(), label);
    }

    /// Acquires a lease in a task of its own, which cleans up if the caller drops this future.
    async fn hold_object(
        &self,
        mut object: DynamicObject,
        spec: &ProxyLeaseSpec,
    ) -> Result<HeldLease, Error> {
        self.add_label(&mut object);
        let name = object.name_any();
        if self.closing.is_cancelled() {
            return Err(closed(name));
        }
        let abandoned = self.closing.child_token();
        // If the caller drops this future, the guard cancels the token.
        let _guard = abandoned.clone().drop_guard();
        let wait = Duration::from_secs(spec.wait_seconds.try_into().unwrap_or(0));
        let task = self.clone().acquire(object, wait, abandoned);
        self.tasks.spawn(task).await.unwrap_or_else(|error| {
            let reason = error.to_string();
            Err(Error::NotBound { name, reason })
        })
    }

    /// Creates a lease and waits for its proxy. If that fails or `abandoned` is cancelled, the lease is deleted.
    async fn acquire(
        self,
        object: DynamicObject,
        wait: Duration,
        abandoned: CancellationToken,
    ) -> Result<HeldLease, Error> {
        let name = object.name_any();
        let params = PostParams::default();
        // An abandoned create is still awaited for a while. If our delete arrived before it, the lease would stay.
        let too_late = async {
            abandoned.cancelled().await;
            self.clock.sleep(ABANDONED_CREATE_TIMEOUT).await;
        };
        let created = tokio::select! {
            created = self.create(&object, &params) => created,
            () = too_late => Err(Error::Timeout(ABANDONED_CREATE_TIMEOUT)),
        };
        let failure = match created {
            // The server has certainly not created the lease, so there is nothing to delete.
            Err(error) if !error.is_retryable() => return Err(error),
            Err(error) => error,
            Ok(lease) => {
                let bound = Box::pin(self.wait_until_bound(lease, wait));
                match abandoned.run_until_cancelled(bound).await {
                    // If the wait fails, it has already deleted the lease where that is right.
                    Some(waited) => match self.keep(&waited?) {
                        Ok(held) => return Ok(held),
                        Err(error) => error,
                    },
                    None => closed(name.clone()),
                }
            },
        };
        self.try_release(&name, None).await;
        Err(failure)
    }

    /// Holds a lease that [`Self::wait_until_bound`] has returned.
    pub fn keep(&self, lease: &Lease) -> Result<HeldLease, Error> {
        let keeper = Arc::new(Keeper::new(self.clone(), lease)?);
        self.outbox.add(&keeper);
        let stop = self.closing.child_token();
        let task = Arc::clone(&keeper).run(lease.clone(), stop.clone());
        Ok(HeldLease {
            keeper,
            task: self.tasks.spawn(task),
            stop,
        })
    }

    /// Releases all leases that this client and its clones hold, and waits for that, also for those that were dropped. Call
    /// it before the process ends. The client can hold no lease afterwards.
    pub async fn close(&self) {
        self.closing.cancel();
        self.tasks.close();
        tokio::join!(self.tasks.wait(), self.outbox.deliver_late_totals());
    }
}

fn new_object(name: &str, spec: &ProxyLeaseSpec) -> DynamicObject {
    let keeps_pace = spec.keeps_pace.unwrap_or_else(|| spec.target.is_some());
    let spec = ProxyLeaseSpec {
        keeps_pace: keeps_pace.then_some(true),
        ..spec.clone()
    };
    let resource = ApiResource::erase::<ProxyLease>(&());
    DynamicObject::new(name, &resource).data(json!({ "spec": spec }))
}

fn one_refusal() -> RequestCounts {
    RequestCounts::new(Traffic::default(), 1)
}

fn closed(name: String) -> Error {
    let reason = "the client was closed".to_owned();
    Error::NotBound { name, reason }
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
            let has_earlier_success = self.keeper.inference.lock().record_turn();
            if has_earlier_success {
                pacer.record_success(pacer.latest_turn());
            }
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

    /// Whether the last request about this lease succeeded. If not, another lease may be hard to get.
    pub fn is_in_contact(&self) -> bool {
        let keeper = &self.keeper;
        keeper.in_contact.load(Ordering::Relaxed) && !keeper.client.shared_watch.is_failing()
    }

    /// Adds to the traffic of the latest proxy. It sends nothing: the totals travel with the next reports.
    pub fn count(&self, traffic: Traffic) {
        self.keeper.count(RequestCounts::new(traffic, 0));
        if !self.keeper.client.has_manual_turns
            && let Some(grant) = self.keeper.grant()
            && let Some(pacer) = grant.pacer()
        {
            let count = |number: i32| number.try_into().unwrap_or(0);
            self.record_results(pacer, count(traffic.ok), count(traffic.errors));
        }
    }

    /// Adds to the traffic of the proxy of `grant`, even if the lease has left it. This tells the pace nothing.
    pub fn count_through(&self, grant: &Grant, counts: RequestCounts) {
        grant.tally().add(counts);
    }

    /// Counts a tunnel whose responses nobody sees. It is one success in the usage, but is no evidence that a site accepts
    /// a pool again that it had refused.
    pub fn count_tunnel(&self) {
        let mut counts = RequestCounts::default();
        counts.traffic.ok = 1;
        counts.tunnels = Some(1);
        self.keeper.count(counts);
    }

    /// Counts a request that the site has refused, and that you do not pass to [`Self::report`]. It starts no pause.
    pub fn count_refusal(&self) {
        self.keeper.count(one_refusal());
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
    /// share a request, and there is at most one a second.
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
