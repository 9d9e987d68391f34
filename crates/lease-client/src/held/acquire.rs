//! The methods with which a [`LeaseClient`] creates a [`HeldLease`], and releases all of them when it is closed.
//!
//! A task of its own creates the lease and waits for its proxy. If the caller drops its future, the lease is *abandoned*,
//! and that task deletes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec, mark_random_id};
use crawl_api::names::LABEL_CLIENT;
use futures::FutureExt;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, PostParams};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::HeldLease;
use crate::keeper::Keeper;
use crate::{Error, Lease, LeaseClient};

/// How long to wait for the answer to a create after the caller has dropped its future.
const ABANDONED_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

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
        if let Some(leftovers) = &self.leftovers {
            leftovers.mark(&mut object);
        }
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
        let _claim = self.leftovers.as_ref().map(|it| it.claim(&name));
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
        // Each arm that does not return may have left a lease on the server, which is deleted below.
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
        let claim = self.leftovers.as_ref().map(|it| it.claim(lease.name()));
        let run = Arc::clone(&keeper).run(lease.clone(), stop.clone());
        let task = run.map(move |()| drop(claim));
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

/// Builds the lease to create. It keeps pace by default if it has a target.
fn new_object(name: &str, spec: &ProxyLeaseSpec) -> DynamicObject {
    let keeps_pace = spec.keeps_pace.unwrap_or_else(|| spec.target.is_some());
    let spec = ProxyLeaseSpec {
        keeps_pace: keeps_pace.then_some(true),
        ..spec.clone()
    };
    let resource = ApiResource::erase::<ProxyLease>(&());
    DynamicObject::new(name, &resource).data(json!({ "spec": spec }))
}

fn closed(name: String) -> Error {
    let reason = "the client was closed".to_owned();
    Error::NotBound { name, reason }
}
