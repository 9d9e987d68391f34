//! A lease that a task holds: it is created, kept and released there, so a future that is dropped leaves no lease behind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crawl_api::lease::{LeasePhase, ProxyLease, ProxyLeaseSpec, mark_random_id};
use crawl_api::lease_report::{
    AfterReport, LeaseReportSpec, LeaseReportStatus, ReportResult, Traffic,
};
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, PostParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::keeper::Keeper;
use crate::{Error, Grant, Lease, LeaseClient};

/// How long to wait for the answer to a create that nobody wants any more.
const ABANDONED_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a held lease can be used for.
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
    keeper: Arc<Keeper>,
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl LeaseClient {
    /// Creates a lease, waits for a proxy for `spec.wait_seconds`, and holds it. If the future is dropped, the lease is
    /// deleted.
    ///
    /// In the demand of the pool, denied calls count once for each session, or else for each pod and site.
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
        let object = new_object(&Self::new_name(), spec);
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

    async fn hold_object(
        &self,
        object: DynamicObject,
        spec: &ProxyLeaseSpec,
    ) -> Result<HeldLease, Error> {
        let name = object.name_any();
        if self.closing.is_cancelled() {
            return Err(closed(name));
        }
        let abandoned = self.closing.child_token();
        let _guard = abandoned.clone().drop_guard();
        let wait = Duration::from_secs(spec.wait_seconds.try_into().unwrap_or(0));
        let task = self.clone().acquire(object, wait, abandoned);
        self.tasks.spawn(task).await.unwrap_or_else(|error| {
            let reason = error.to_string();
            Err(Error::NotBound { name, reason })
        })
    }

    async fn acquire(
        self,
        object: DynamicObject,
        wait: Duration,
        abandoned: CancellationToken,
    ) -> Result<HeldLease, Error> {
        let name = object.name_any();
        let params = PostParams::default();
        // If a delete overtook the create, the lease would stay.
        let too_late = async {
            abandoned.cancelled().await;
            self.clock.sleep(ABANDONED_CREATE_TIMEOUT).await;
        };
        let created = tokio::select! {
            created = self.create(&object, &params) => created,
            () = too_late => Err(Error::Timeout(ABANDONED_CREATE_TIMEOUT)),
        };
        let failure = match created {
            Err(error) if !error.is_retryable() => return Err(error),
            Err(error) => error,
            Ok(lease) => {
                let bound = Box::pin(self.wait_until_bound(lease, wait));
                match abandoned.run_until_cancelled(bound).await {
                    Some(bound) => match self.keep(&bound?) {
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
        self.tasks.wait().await;
    }
}

fn new_object(name: &str, spec: &ProxyLeaseSpec) -> DynamicObject {
    let resource = ApiResource::erase::<ProxyLease>(&());
    DynamicObject::new(name, &resource).data(json!({ "spec": spec }))
}

fn closed(name: String) -> Error {
    let reason = "the client was closed".to_owned();
    Error::NotBound { name, reason }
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

    /// The proxy to use for the next request. Waits while the lease is Pending, and fails if it is lost.
    pub async fn proxy(&self) -> Result<Arc<Grant>, Error> {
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
        self.keeper.in_contact.load(Ordering::Relaxed)
    }

    /// Adds to the traffic that the next renewal reports. It takes no lock and sends nothing.
    pub fn count(&self, traffic: Traffic) {
        self.keeper.traffic.add(traffic);
    }

    /// Reports the result of a request that went through `grant`. If the lease has another proxy by now, the report counts
    /// for the earlier one, and `then` does nothing. So all requests that met the same ban can report it.
    pub async fn report(
        &self,
        grant: &Grant,
        mut spec: LeaseReportSpec,
    ) -> Result<LeaseReportStatus, Error> {
        spec.binding = Some(grant.binding.clone());
        let sent = self.keeper.client.clock.elapsed();
        let status = self.keeper.client.report(self.name(), spec).await?;
        if status.phase == Some(LeasePhase::Pending) {
            self.keeper.record_pending(sent);
        }
        if status.phase.is_some_and(|phase| phase != LeasePhase::Bound) {
            self.keeper.give_up(grant);
        }
        Ok(status)
    }

    /// Reports a result, and asks for another exit. [`Self::proxy`] waits for it.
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

    /// Deletes the lease. If that fails for ten seconds, there is a [`Notice::NotReleased`](crate::Notice::NotReleased),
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
