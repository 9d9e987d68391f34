//! Direct probes: the same request without the proxy, to find out whether the proxy or the target has
//! failed. The *target* is the server that a probe requests. An *echo target* is one of ours, which
//! answers with the address that the request came from.
//!
//! A response is cached for a short time and serves all proxies. A URL is never requested twice at once.
//!
//! A direct probe of an echo target also tells the operator its own address, by which it notices a request
//! that has bypassed the proxy.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::{HealthCheck, Proxy};
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use runtime_kit::Clock;
use url::Url;

use super::probe::{DirectResponse, Prober};
use super::probe_outcome::{ProbeFailure, ProbeSuccess};

/// How long a direct response is reused to explain failures of proxies.
const MAX_AGE: Duration = Duration::from_secs(10);
/// How long the operator's own address is cached.
const OWN_IP_MAX_AGE: Duration = Duration::from_mins(5);
/// How soon the operator's own address is requested again after a failure.
const OWN_IP_RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// The size of the cache at which old responses are dropped to make room for a new URL.
const MAX_CACHED_URLS: usize = 256;

/// What caused the failure of a probe through a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureOrigin {
    /// Nothing suggests that the target has failed, so the failure counts against the proxy.
    Proxy,
    /// The target fails without the proxy too, so the failure does not count.
    Target {
        /// The target's wrong response has arrived through the proxy.
        proxy_works: bool,
    },
    /// No direct probe can pass the failed check, because it concerns the exit, or because the
    /// operator may not connect to the target. It counts against the proxy, but proves nothing.
    Unconfirmed,
    /// All targets fail without the proxy too, so nothing is known about the proxy.
    Unknown,
}

/// Sends direct probes, and caches their responses by URL.
pub(super) struct DirectProber {
    prober: Prober,
    clock: Arc<dyn Clock>,
    cache: Mutex<HashMap<Url, Arc<CacheEntry>>>,
}

/// The latest response of one URL. It stays locked during a request, so that other callers wait for that response.
type CacheEntry = tokio::sync::Mutex<Option<CachedResponse>>;

struct CachedResponse {
    received: Duration,
    response: DirectResponse,
}

impl DirectProber {
    pub(super) fn new(prober: Prober, clock: Arc<dyn Clock>) -> Self {
        Self {
            prober,
            clock,
            cache: Mutex::default(),
        }
    }

    /// Finds the origin of a failure by requesting `url` without the proxy.
    pub(super) async fn find_origin(
        &self,
        failure: &ProbeFailure,
        url: &Url,
        check: &HealthCheck,
        proxy: &ObjectRef<Proxy>,
    ) -> FailureOrigin {
        if failure.concerns_exit() {
            return FailureOrigin::Unconfirmed;
        }
        if !failure.may_come_from_target() {
            return FailureOrigin::Proxy;
        }
        let Err(direct_failure) = self.probe(url, check, |age, _| age < MAX_AGE).await else {
            return FailureOrigin::Proxy;
        };
        if direct_failure == ProbeFailure::AddressNotAllowed {
            let others = self.recent_results_of_others(url, check).await;
            return if others.iter().flatten().any(Result::is_ok) {
                FailureOrigin::Proxy
            } else {
                FailureOrigin::Unconfirmed
            };
        }
        tracing::debug!(%proxy, %url, %direct_failure, "the target fails without the proxy too");
        // The target sent the same wrong response through the proxy, so the proxy works.
        if failure.is_same_wrong_response(&direct_failure) {
            return FailureOrigin::Target { proxy_works: true };
        }
        // If another target may work, its probes decide about the proxy. A target is probed directly only after it
        // has failed through a proxy, so one without a recent direct failure is taken to work.
        let others = self.recent_results_of_others(url, check).await;
        if others.iter().all(|it| it.as_ref().is_some_and(has_failed)) {
            FailureOrigin::Unknown
        } else {
            FailureOrigin::Target { proxy_works: false }
        }
    }

    /// The operator's own address, if this echo target reports it.
    pub(super) async fn own_ip(&self, echo: &Url, check: &HealthCheck) -> Option<IpAddr> {
        let is_fresh = |age: Duration, succeeded: bool| {
            let max_age = if succeeded {
                OWN_IP_MAX_AGE
            } else {
                OWN_IP_RETRY_INTERVAL
            };
            age < max_age
        };
        self.probe(echo, check, is_fresh).await.ok()?.exit_ip
    }

    /// Requests `url` without a proxy and checks the response, unless the cache has a fresh one.
    /// `is_fresh` gets the age of the cached response, and whether it passes the checks.
    async fn probe(
        &self,
        url: &Url,
        check: &HealthCheck,
        is_fresh: impl Fn(Duration, bool) -> bool,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let entry = self.cache_entry(url);
        let mut cached = entry.lock().await;
        if let Some(CachedResponse { received, response }) = &*cached {
            let result = self.prober.verify_direct(response, url, check);
            let age = self.clock.elapsed().saturating_sub(*received);
            if is_fresh(age, result.is_ok()) {
                return result;
            }
        }
        let response = self.prober.probe_directly(url, check.timeout()).await;
        let result = self.prober.verify_direct(&response, url, check);
        *cached = Some(CachedResponse {
            received: self.clock.elapsed(),
            response,
        });
        result
    }

    /// For each URL of the check except `url`, the result of its direct probe, if the cache has a
    /// recent one. This sends no request.
    async fn recent_results_of_others(
        &self,
        url: &Url,
        check: &HealthCheck,
    ) -> Vec<Option<Result<ProbeSuccess, ProbeFailure>>> {
        let urls = self.prober.urls(check).unwrap_or_default();
        // The URLs take turns, so two full cycles are enough for each to have been probed.
        let url_count = u32::try_from(urls.len()).unwrap_or(u32::MAX);
        let max_age = check.interval().saturating_mul(url_count.saturating_mul(2));
        let mut results = Vec::new();
        for other in urls.iter().filter(|other| *other != url) {
            let entry = self.cache_entry(other);
            let cached = entry.lock().await;
            let recent = cached
                .as_ref()
                .filter(|it| self.clock.elapsed().saturating_sub(it.received) <= max_age);
            results.push(recent.map(|it| self.prober.verify_direct(&it.response, other, check)));
        }
        results
    }

    /// Finds or adds the entry of `url`. A full cache first drops the entries that are old and not in use.
    fn cache_entry(&self, url: &Url) -> Arc<CacheEntry> {
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_URLS && !cache.contains_key(url) {
            let now = self.clock.elapsed();
            // `OWN_IP_MAX_AGE` is the longest time for which a response is reused in place of a request.
            let is_fresh = |entry: &CacheEntry| match entry.try_lock() {
                Ok(cached) => cached
                    .as_ref()
                    .is_some_and(|cached| now.saturating_sub(cached.received) < OWN_IP_MAX_AGE),
                // The entry is locked, so it is in use.
                Err(_) => true,
            };
            cache.retain(|_, entry| Arc::strong_count(entry) > 1 || is_fresh(entry));
        }
        Arc::clone(cache.entry(url.clone()).or_default())
    }
}

/// Whether a direct probe shows that the target fails. It shows nothing if the operator may not
/// connect to the target's address.
fn has_failed(result: &Result<ProbeSuccess, ProbeFailure>) -> bool {
    matches!(result, Err(failure) if *failure != ProbeFailure::AddressNotAllowed)
}
