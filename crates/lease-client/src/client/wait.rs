//! Waits until a lease is Bound, after it was created or has given up its exit. It watches the lease, or polls it if the
//! role allows no watch.

use std::time::Duration;

use crawl_api::lease::LeasePhase;
use crawl_api::lease_report::{AfterReport, LeaseReportSpec, ReportResult};
use futures::StreamExt;
use futures::stream::BoxStream;
use kube::api::WatchParams;
use kube::core::WatchEvent;

use super::LeaseClient;
use crate::leftovers::Leftovers;
use crate::{Error, Lease};

/// How long after `waitSeconds` the server may still answer.
const WAIT_TOLERANCE: Duration = Duration::from_secs(10);

impl LeaseClient {
    /// Waits until a lease that was just created is Bound. If it gets no proxy, deletes it and returns an error. A lease
    /// that had a proxy before is not deleted, because a crawler may still use it.
    pub async fn wait_until_bound(&self, lease: Lease, wait: Duration) -> Result<Lease, Error> {
        let name = lease.name().to_owned();
        let uid = lease.uid().map(str::to_owned);
        let status = lease.typed.status.as_ref();
        let had_proxy = status.is_some_and(|status| status.last_token.is_some());
        let has_credentials = true;
        let timeout = self.clock.sleep(wait.saturating_add(WAIT_TOLERANCE));
        let result = tokio::select! {
            result = self.wait_while_pending(lease, has_credentials) => result,
            () = timeout => {
                let reason = format!("the server has not decided within {}s", wait.as_secs());
                Err(Error::NotBound { name: name.clone(), reason })
            },
        };
        match &result {
            Ok(lease) => self.tell_if_moved(lease),
            Err(_) if had_proxy => {},
            Err(_) => self.try_release(&name, uid.as_deref()).await,
        }
        result
    }

    /// Replaces the exit of a lease without reporting a failure. If no other exit is free within `wait`, this returns an
    /// error, and the lease stays Pending.
    pub async fn rotate(&self, name: &str, wait: Duration) -> Result<Lease, Error> {
        let report = LeaseReportSpec {
            result: ReportResult::Ok,
            then: Some(AfterReport::Replace),
            ..LeaseReportSpec::default()
        };
        self.report(name, report).await?;
        let lease = Lease::new(self.retry("get", || self.api.get(name)).await?)?;
        let has_credentials = false;
        tokio::select! {
            result = self.wait_while_pending(lease, has_credentials) => result,
            () = self.clock.sleep(wait) => Err(Error::NotBound {
                name: name.to_owned(),
                reason: format!("no other exit has become free within {}s", wait.as_secs()),
            }),
        }
    }

    /// Waits until a lease is Bound, and returns it with its credentials. Only the answer to a create has those, so they
    /// are fetched unless `has_credentials` is set and the lease is Bound already.
    async fn wait_while_pending(
        &self,
        mut lease: Lease,
        mut has_credentials: bool,
    ) -> Result<Lease, Error> {
        loop {
            match lease.phase() {
                LeasePhase::Bound if has_credentials => return Ok(lease),
                LeasePhase::Bound => {
                    let credentials = self.credentials(lease.name()).await?;
                    let status = lease.typed.status.get_or_insert_default();
                    status.proxy_url = Some(credentials.proxy_url);
                    return Ok(lease);
                },
                LeasePhase::Pending => {},
                LeasePhase::Expired | LeasePhase::Revoked => {
                    let name = lease.name().to_owned();
                    let reason = lease.reason();
                    return Err(Error::NotBound { name, reason });
                },
            }
            has_credentials = false;
            let _waiting = self.leftovers.as_ref().map(Leftovers::note_waiting);
            let change = self.changes(&lease).await.next().await;
            match change {
                // The lease from the event is used without reading it again. In a full pool, others wait for the slot, so
                // each request saved here counts.
                Some(Some(newer)) if newer.phase() == LeasePhase::Bound => {
                    lease = newer;
                    continue;
                },
                // The lease is deleted or not Bound. Reading it shows which.
                Some(_) => {},
                // Without the permission to watch, this polls.
                None => self.clock.sleep(Duration::from_secs(1)).await,
            }
            match self.get(lease.name()).await {
                Ok(newer) => lease = newer,
                Err(error) if error.is_retryable() => {},
                Err(error) => return Err(error),
            }
        }
    }

    /// The later states of a lease, with `None` if it is deleted. The stream ends at the first error.
    #[expect(
        clippy::disallowed_methods,
        reason = "no other object can stop the watch of one lease, and a watcher would need the permission to list"
    )]
    pub(crate) async fn changes(&self, lease: &Lease) -> BoxStream<'static, Option<Lease>> {
        if let Some(changes) = self.shared_changes(lease) {
            return changes;
        }
        let version = lease.object.metadata.resource_version.as_deref();
        let params = WatchParams::default()
            .fields(&format!("metadata.name={}", lease.name()))
            .disable_bookmarks();
        let watch = self.api.watch(&params, version.unwrap_or("0"));
        let events = futures::stream::iter(self.once("get", watch).await).flatten();
        let change = |event| match event {
            Ok(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                Lease::new(object).ok().map(Some)
            },
            Ok(WatchEvent::Deleted(_)) => Some(None),
            Ok(WatchEvent::Bookmark(_) | WatchEvent::Error(_)) | Err(_) => None,
        };
        let changes = events.scan((), move |(), event| std::future::ready(change(event)));
        changes.boxed()
    }
}
