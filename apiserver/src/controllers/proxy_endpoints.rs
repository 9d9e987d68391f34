//! Writes one `ProxyEndpoint` for each proxy, which shows how the proxy is used.
//!
//! The operator reads it to drain a proxy, and relies on `accepting: false` with `active: 0` to mean that the proxy has
//! no leases and gets no new ones. Two rules guarantee that:
//!
//! - `accepting: false` is written only after the proxy's *grants record* refuses new leases. That is an internal
//!   record in the store, which every transaction that grants a lease on the proxy checks.
//! - `active` includes leases whose release is not stored yet.
//!
//! The allocator remembers a deleted `Proxy`, whose snapshot has no `info`, for as long as it has leases. After the
//! last one, this controller deletes its `ProxyEndpoint` and its grants record.
//!
//! A full store refuses these writes, but leases still end in it. Lists then get `status.bindings` from the allocator,
//! so that the machines learn of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, UnstoredChanges, Written};
use aggregated_api::store::{Compare, Op};
use crawl_api::conditions::api_time;
use crawl_api::lease::denial;
use crawl_api::logins::Bindings;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::{ProxyEndpoint, ProxyEndpointSpec, ProxyEndpointStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::Resource;
use runtime_kit::watch::Scope;

use super::endpoint_schedule::{BATCH_INTERVAL, EndpointSchedule};
use super::{ControllerContext, RETRY_DELAY};
use crate::allocator::proxy_snapshot::{ProxySnapshot, SnapshotResult};
use crate::allocator::{grants_record, is_new_success};
use crate::objects::lease::status;

/// The result of an attempt to write a `ProxyEndpoint`.
enum EndpointWrite {
    UpToDate,
    /// The proxy or its `ProxyEndpoint` changed meanwhile.
    Retry,
}

impl ControllerContext {
    pub(super) async fn sync_endpoints(self) {
        let mut schedule = EndpointSchedule::default();
        loop {
            let changed = self.allocator.notifiers().endpoints.notified();
            let now = self.clock.elapsed();
            // The allocator does not notify of ordinary changes of a proxy that is in the schedule, because this loop
            // polls for them. For idle proxies, it has to notify again before the changes are taken. Then a change
            // between the two calls is either taken or notified.
            self.allocator
                .stop_polling_endpoints(&schedule.take_idle(now));
            schedule.add(self.allocator.take_changed_endpoints());
            let due = schedule.take_due(now);
            if due.is_empty() {
                match schedule.next() {
                    None => changed.await,
                    Some(next) => {
                        let pause = next
                            .saturating_sub(self.clock.elapsed())
                            .max(BATCH_INTERVAL);
                        tokio::select! {
                            () = changed => {},
                            () = self.clock.sleep(pause) => {},
                        }
                    },
                }
                continue;
            }
            self.sync_round(due).await;
        }
    }

    /// Writes the endpoints of these proxies, each of which comes with whether it is urgent.
    async fn sync_round(&self, due: Vec<(Arc<str>, bool)>) {
        let is_complete = &AtomicBool::new(true);
        self.for_each(due, |context, (uid, urgent)| async move {
            let is_urgent = match context.sync_endpoint(&uid).await {
                Ok(EndpointWrite::UpToDate) => return,
                Ok(EndpointWrite::Retry) => urgent,
                Err(error) => {
                    context
                        .has_unstored_endpoints
                        .store(true, Ordering::Relaxed);
                    context.back_off("writing a ProxyEndpoint", &error).await;
                    true
                },
            };
            is_complete.store(false, Ordering::Relaxed);
            context.allocator.retry_endpoint(&uid, is_urgent);
        })
        .await;
        // A failed write is urgent, so this round has had all of them.
        if is_complete.load(Ordering::Relaxed) {
            self.has_unstored_endpoints.store(false, Ordering::Relaxed);
        }
    }

    /// The present bindings of a proxy, if it is known to have a login for each lease.
    fn bindings(&self, uid: &str) -> Option<Bindings> {
        let mut bindings = self.allocator.login_bindings(uid)?;
        self.revocations.mark(uid, &mut bindings);
        Some(bindings)
    }

    /// Writes the grants record of a proxy, and then its `ProxyEndpoint`.
    async fn sync_endpoint(&self, uid: &Arc<str>) -> Result<EndpointWrite, ApiError> {
        // Listen from now on, so that the wait below cannot miss a write that finishes meanwhile.
        let writes_finished = self.allocator.notifiers().writes_finished.notified();
        tokio::pin!(writes_finished);
        writes_finished.as_mut().enable();
        if let Some(limits) = self.allocator.write_limits(uid).await? {
            let is_committed = self.commit(limits).await?;
            if !is_committed {
                return Ok(EndpointWrite::Retry);
            }
        }
        match self.allocator.snapshot(uid) {
            SnapshotResult::UnknownProxy => Ok(EndpointWrite::UpToDate),
            SnapshotResult::RecordOutdated => {
                // The endpoint must not show limits that the stored record lacks, so wait for its pending writes.
                tokio::select! {
                    () = writes_finished => {},
                    () = self.clock.sleep(RETRY_DELAY) => {},
                }
                Ok(EndpointWrite::Retry)
            },
            SnapshotResult::Current(proxy) => {
                let is_proxy_deleted = proxy.info.is_none();
                if is_proxy_deleted && proxy.active_leases == 0 {
                    self.delete_endpoint(&proxy).await
                } else {
                    self.write_endpoint(&proxy).await
                }
            },
        }
    }

    async fn write_endpoint(&self, proxy: &ProxySnapshot) -> Result<EndpointWrite, ApiError> {
        let endpoints = &self.collections.endpoints;
        let existing = endpoints.get_latest(&proxy.namespace, &proxy.name).await?;
        let mut new = existing.clone().unwrap_or_else(|| {
            let mut new = ProxyEndpoint::new(&proxy.name, ProxyEndpointSpec::default());
            new.metadata.namespace = Some(proxy.namespace.to_string());
            new
        });
        let is_same_proxy = new.spec.proxy_uid == *proxy.uid;
        let is_proxy_deleted = proxy.info.is_none();
        if is_proxy_deleted && !is_same_proxy {
            // The `ProxyEndpoint` belongs to a new proxy of the same name.
            return Ok(EndpointWrite::UpToDate);
        }
        let old_status = new.status.take().filter(|_| is_same_proxy);
        new.status = Some(ProxyEndpointStatus {
            bindings: self.bindings(&proxy.uid),
            ..endpoint_status(proxy, old_status.as_ref())
        });
        new.spec.proxy_uid = proxy.uid.to_string();
        new.metadata.owner_references = Some(vec![owner(proxy)]);
        if let Some(info) = &proxy.info {
            new.metadata.labels = Some(info.labels.clone()).filter(|labels| !labels.is_empty());
        }
        let written = match existing {
            Some(existing) if is_up_to_date(&existing, &new) => return Ok(EndpointWrite::UpToDate),
            Some(_) => endpoints.replace(new, TxnExtras::default()).await?,
            None => endpoints.create(new, TxnExtras::default()).await?,
        };
        Ok(match written {
            Written::Committed(_) => EndpointWrite::UpToDate,
            Written::Conflict => EndpointWrite::Retry,
        })
    }

    /// Deletes the `ProxyEndpoint` and the records of a deleted proxy without leases.
    async fn delete_endpoint(&self, proxy: &ProxySnapshot) -> Result<EndpointWrite, ApiError> {
        let Some(version) = self.allocator.removable_record(&proxy.uid) else {
            return Ok(EndpointWrite::Retry);
        };
        let mut extras = TxnExtras::default();
        let is_record_stored = version > 0;
        if is_record_stored {
            let key = grants_record::key(&proxy.uid);
            let compare = Compare::Version(Arc::clone(&key), version);
            extras.compares.push(compare);
            extras.ops.push(Op::Delete(key));
        }
        extras.ops.extend(self.revocations.delete(&proxy.uid));
        let endpoints = &self.collections.endpoints;
        let existing = endpoints.get_latest(&proxy.namespace, &proxy.name).await?;
        let is_deleted = match existing.filter(|endpoint| endpoint.spec.proxy_uid == *proxy.uid) {
            Some(endpoint) => {
                let removed = endpoints.remove(&endpoint, extras).await?;
                matches!(removed, Written::Committed(_))
            },
            None => self.commit(extras).await?,
        };
        if !is_deleted {
            return Ok(EndpointWrite::Retry);
        }
        self.allocator.confirm_record_removal(&proxy.uid);
        self.revocations.forget(&proxy.uid);
        Ok(EndpointWrite::UpToDate)
    }

    /// Deletes the `ProxyEndpoint` objects of proxies that were deleted while this process did not run. Must be called
    /// after all proxies of the scope were listed.
    pub async fn delete_stale_endpoints(&self, scope: &Scope) -> Result<(), ApiError> {
        let endpoints = &self.collections.endpoints;
        for endpoint in endpoints.list() {
            let namespace = endpoint.metadata.namespace.as_deref().unwrap_or_default();
            if !scope.contains(namespace) {
                continue;
            }
            let proxy = self.allocator.snapshot(&endpoint.spec.proxy_uid);
            if proxy != SnapshotResult::UnknownProxy {
                continue;
            }
            let removed = endpoints.remove(&endpoint, TxnExtras::default()).await?;
            if let Written::Conflict = removed {
                tracing::debug!(endpoint = ?endpoint.metadata.name, "not deleted, because it has changed");
            }
        }
        Ok(())
    }
}

impl UnstoredChanges<ProxyEndpoint> for ControllerContext {
    fn may_exist(&self) -> bool {
        self.store.is_full() || self.has_unstored_endpoints.load(Ordering::Relaxed)
    }

    /// After a start, there are no bindings until the proxy is listed, because the stored ones may be outdated.
    fn apply(&self, endpoint: &mut ProxyEndpoint) {
        if let Some(status) = &mut endpoint.status {
            status.bindings = self.bindings(&endpoint.spec.proxy_uid);
        }
    }
}

/// The `Proxy` as the owner of its endpoint. Without an owner, Argo CD would take the copied labels for its own and try to prune
/// the endpoint. The garbage collector ignores resources that cannot be deleted, so the endpoint still outlives its proxy.
fn owner(proxy: &ProxySnapshot) -> OwnerReference {
    OwnerReference {
        api_version: Proxy::api_version(&()).into(),
        kind: Proxy::kind(&()).into(),
        name: proxy.name.to_string(),
        uid: proxy.uid.to_string(),
        ..OwnerReference::default()
    }
}

/// The status that shows a proxy, without its bindings. A deleted proxy, which has no `info`, is shown as draining. `old` is the stored status
/// of the same proxy.
fn endpoint_status(
    proxy: &ProxySnapshot,
    old: Option<&ProxyEndpointStatus>,
) -> ProxyEndpointStatus {
    let active = i32::try_from(proxy.active_leases).unwrap_or(i32::MAX);
    let Some(info) = &proxy.info else {
        return ProxyEndpointStatus {
            reason: Some(denial::DRAINING.to_owned()),
            active,
            observed_proxy_resource_version: old
                .map(|old| old.observed_proxy_resource_version.clone())
                .unwrap_or_default(),
            ..ProxyEndpointStatus::default()
        };
    };
    ProxyEndpointStatus {
        endpoint: status::endpoint(info),
        url: info.endpoint.as_ref().map(ToString::to_string),
        healthy: info.healthy,
        accepting: info.accepting.is_ok(),
        reason: info.accepting.err().map(|why| why.reason().to_owned()),
        active,
        max: i32::try_from(info.max_leases).unwrap_or(i32::MAX),
        latency_bucket_milliseconds: i32::try_from(info.latency_bucket).unwrap_or(i32::MAX),
        observed_proxy_resource_version: info.resource_version.to_string(),
        exit_ip: info.exit_ip.as_ref().map(ToString::to_string),
        last_success_report_time: last_success(proxy, old),
        bindings: None,
    }
}

/// The time of the last reported success. It stays as stored if there is no newer report, because earlier reports are
/// not in memory after a restart.
fn last_success(proxy: &ProxySnapshot, old: Option<&ProxyEndpointStatus>) -> Option<Time> {
    let shown = old.and_then(|old| old.last_success_report_time.clone());
    let shown_at = shown.as_ref().map(|time| time.0);
    match proxy
        .last_success
        .filter(|at| is_new_success(shown_at, *at))
    {
        Some(at) => Some(api_time(at)),
        None => shown,
    }
}

/// Whether the stored object needs no write. The observed resourceVersion counts only while the proxy accepts no
/// leases, because otherwise every change of a `Proxy` would cause a write.
fn is_up_to_date(existing: &ProxyEndpoint, new: &ProxyEndpoint) -> bool {
    let (Some(shown), Some(status)) = (&existing.status, &new.status) else {
        return false;
    };
    let mut status = status.clone();
    if status.accepting && shown.accepting {
        status
            .observed_proxy_resource_version
            .clone_from(&shown.observed_proxy_resource_version);
    }
    *shown == status
        && existing.spec == new.spec
        && existing.metadata.labels == new.metadata.labels
        && existing.metadata.owner_references == new.metadata.owner_references
}
