//! Requests to the lease API, with retries where they are safe.
//!
//! A create whose answer was lost is repeated: the object has a name or a request ID, so the server
//! returns the same lease again. A refusal is never repeated.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{
    LEASE_GROUP, LEASE_VERSION, LeasePhase, LeaseRenewal, LeaseRenewalStatus, ProxyLease,
    SESSION_MOVED,
};
use crawl_api::lease_credentials::{LeaseCredentials, LeaseCredentialsStatus};
use crawl_api::lease_report::{AfterReport, LeaseReport, ReportResult};
use futures::StreamExt;
use kube::api::{DeleteParams, DynamicObject, PostParams, Preconditions, WatchParams};
use kube::core::WatchEvent;
use kube::{Api, Resource};
use runtime_kit::backoff::BackoffPolicy;
use runtime_kit::{Classify, Clock, ErrorClass};
use serde_json::Value;

use crate::error::{Error, is_connection_refused};
use crate::session::Session;
use crate::terminal::print_warning;

/// How long failed requests are repeated. A restart of lease-apiserver usually takes less.
const RETRY_FOR: Duration = Duration::from_secs(30);
const ATTEMPTS_BEFORE_WARNING: u32 = 3;
const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_millis(500),
    max: Duration::from_secs(5),
};
/// How long after `waitSeconds` the server may still answer.
const WAIT_TOLERANCE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(crate) struct Lease {
    /// The whole answer, for printing. It may have fields that `typed` does not know.
    pub(crate) object: DynamicObject,
    pub(crate) typed: ProxyLease,
}

impl Lease {
    fn new(object: DynamicObject) -> Result<Self, Error> {
        let name = object.metadata.name.clone().unwrap_or_default();
        let typed = serde_json::to_value(&object)
            .and_then(serde_json::from_value)
            .map_err(|error| Error::InvalidAnswer {
                name,
                problem: format!("cannot be read: {error}"),
            })?;
        Ok(Self { object, typed })
    }

    pub(crate) fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn namespace(&self) -> &str {
        let namespace = &self.object.metadata.namespace;
        namespace.as_deref().unwrap_or_default()
    }

    pub(crate) fn uid(&self) -> Option<&str> {
        self.object.metadata.uid.as_deref()
    }

    pub(crate) fn proxy_url(&self) -> Result<&str, Error> {
        let status = self.typed.status.as_ref();
        status
            .and_then(|status| status.proxy_url.as_deref())
            .ok_or_else(|| Error::InvalidAnswer {
                name: self.name().to_owned(),
                problem: "has no status.proxyURL".to_owned(),
            })
    }

    fn phase(&self) -> LeasePhase {
        let status = self.typed.status.as_ref();
        status.map(|status| status.phase).unwrap_or_default()
    }

    /// Says that the session of the lease has another exit than before.
    fn warn_if_moved(&self) {
        let status = self.typed.status.iter();
        let mut conditions = status.flat_map(|status| &status.conditions);
        if let Some(moved) = conditions.find(|condition| condition.type_ == SESSION_MOVED) {
            print_warning(&format!("{SESSION_MOVED}: {}", moved.message));
        }
    }

    /// Reason and message of the condition Bound.
    fn reason(&self) -> String {
        let status = self.typed.status.iter();
        status
            .flat_map(|status| &status.conditions)
            .find(|condition| condition.type_ == "Bound")
            .map_or_else(
                || format!("it is {:?}", self.phase()),
                |condition| format!("{}: {}", condition.reason, condition.message),
            )
    }
}

/// The leases of one namespace.
#[derive(Clone)]
pub(crate) struct LeaseClient {
    api: Api<DynamicObject>,
    request_timeout: Option<Duration>,
    server: String,
    clock: Arc<dyn Clock>,
}

impl LeaseClient {
    pub(crate) fn new(session: &Session, clock: Arc<dyn Clock>) -> Self {
        let resource = kube::api::ApiResource::erase::<ProxyLease>(&());
        let client = session.client.clone();
        Self {
            api: Api::namespaced_with(client, &session.namespace, &resource),
            request_timeout: session.request_timeout,
            server: session.server.clone(),
            clock,
        }
    }

    /// Creates a lease. It may be Pending if the manifest has `waitSeconds`.
    pub(crate) async fn create(
        &self,
        manifest: &Value,
        params: &PostParams,
    ) -> Result<Lease, Error> {
        let object: DynamicObject = serde_json::from_value(manifest.clone())
            .map_err(|error| Error::Usage(format!("the lease cannot be built: {error}")))?;
        self.retry(async || self.api.create(params, &object).await)
            .await
            .map_err(|error| self.describe(error, "post"))
            .and_then(Lease::new)
    }

    /// Waits until the lease is Bound. If it gets no proxy, deletes it and returns an error. A lease that had a proxy before
    /// stays: a crawler may use it.
    pub(crate) async fn wait_until_bound(
        &self,
        lease: Lease,
        wait: Duration,
    ) -> Result<Lease, Error> {
        let name = lease.name().to_owned();
        let status = lease.typed.status.as_ref();
        let had_proxy = status.is_some_and(|status| status.last_token.is_some());
        let timeout = self.clock.sleep(wait.saturating_add(WAIT_TOLERANCE));
        let result = tokio::select! {
            result = self.wait_while_pending(lease, true) => result,
            () = timeout => {
                let reason = format!("the server has not decided within {}s", wait.as_secs());
                Err(Error::NotBound { name: name.clone(), reason })
            },
        };
        if let Ok(lease) = &result {
            lease.warn_if_moved();
        }
        if result.is_err()
            && !had_proxy
            && let Err(error) = self.release(&name, None).await
        {
            print_warning(&format!(
                "lease {name} was not deleted and stays until it expires: {error}"
            ));
        }
        result
    }

    /// Only the answer to a create has credentials. If `lease` has none, fetches them.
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
                    let (name, reason) = (lease.name().to_owned(), lease.reason());
                    return Err(Error::NotBound { name, reason });
                },
            }
            self.wait_for_change(&lease).await;
            let name = lease.name().to_owned();
            lease = match self.with_timeout(self.api.get(&name)).await {
                Ok(object) => Lease::new(object)?,
                Err(error) if is_retryable(&error) => lease,
                Err(error) => return Err(self.describe(error, "get")),
            };
            has_credentials = false;
        }
    }

    fn describe(&self, error: Error, verb: &str) -> Error {
        let resource = format!("{}.{LEASE_GROUP}", ProxyLease::plural(&()));
        error.in_request(&self.server, verb, &resource)
    }

    /// Watches the lease. Without the permission to watch, returns after a second. May return
    /// although nothing has changed.
    async fn wait_for_change(&self, lease: &Lease) {
        let version = lease.object.metadata.resource_version.as_deref();
        let params = WatchParams::default().fields(&format!("metadata.name={}", lease.name()));
        if let Ok(events) = self.api.watch(&params, version.unwrap_or("0")).await {
            let mut events = events.boxed();
            if matches!(
                events.next().await,
                Some(Ok(WatchEvent::Added(_)
                    | WatchEvent::Modified(_)
                    | WatchEvent::Deleted(_)))
            ) {
                return;
            }
        }
        self.clock.sleep(Duration::from_secs(1)).await;
    }

    pub(crate) async fn renew(&self, name: &str) -> Result<LeaseRenewalStatus, Error> {
        let renewal = LeaseRenewal {
            api_version: format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            kind: "LeaseRenewal".to_owned(),
            ..LeaseRenewal::default()
        };
        let params = PostParams::default();
        let call = self
            .api
            .create_subresource("renew", name, &params, &renewal);
        let answer: LeaseRenewal = self
            .with_timeout(call)
            .await
            .map_err(|error| self.describe(error, "post"))?;
        answer.status.ok_or_else(|| Error::InvalidAnswer {
            name: name.to_owned(),
            problem: "has no status in the renewal".to_owned(),
        })
    }

    async fn credentials(&self, name: &str) -> Result<LeaseCredentialsStatus, Error> {
        let params = PostParams::default();
        let request = LeaseCredentials::default();
        let call = async || {
            let call = self
                .api
                .create_subresource("credentials", name, &params, &request);
            call.await
        };
        let answer: LeaseCredentials = self
            .retry(call)
            .await
            .map_err(|error| self.describe(error, "post"))?;
        answer.status.ok_or_else(|| Error::InvalidAnswer {
            name: name.to_owned(),
            problem: "has no status in the credentials".to_owned(),
        })
    }

    pub(crate) async fn report(&self, name: &str, report: &LeaseReport) -> Result<(), Error> {
        let params = PostParams::default();
        let call = self.api.create_subresource("report", name, &params, report);
        let answer: Result<LeaseReport, Error> = self.with_timeout(call).await;
        answer
            .map(drop)
            .map_err(|error| self.describe(error, "post"))
    }

    /// Waits until the lease has another exit. If it takes longer than `wait`, the lease goes on waiting.
    pub(crate) async fn rotate(&self, name: &str, wait: Duration) -> Result<Lease, Error> {
        let mut report = LeaseReport::new(ReportResult::Ok, None);
        report.spec.then = Some(AfterReport::Replace);
        self.report(name, &report).await?;
        let lease = self
            .retry(async || self.api.get(name).await)
            .await
            .map_err(|error| self.describe(error, "get"))?;
        let lease = Lease::new(lease)?;
        tokio::select! {
            result = self.wait_while_pending(lease, false) => result,
            () = self.clock.sleep(wait) => Err(Error::NotBound {
                name: name.to_owned(),
                reason: format!("no other exit has become free within {}s", wait.as_secs()),
            }),
        }
    }

    /// Deletes the lease. Succeeds if it no longer exists, or if its name now belongs to a lease with
    /// another uid.
    pub(crate) async fn release(&self, name: &str, uid: Option<&str>) -> Result<(), Error> {
        let preconditions = uid.map(|uid| Preconditions {
            uid: Some(uid.to_owned()),
            resource_version: None,
        });
        let params = DeleteParams {
            preconditions,
            ..DeleteParams::default()
        };
        match self
            .retry(async || self.api.delete(name, &params).await)
            .await
        {
            Ok(_) => Ok(()),
            Err(Error::Request(error))
                if matches!(error.class(), ErrorClass::NotFound | ErrorClass::Conflict) =>
            {
                Ok(())
            },
            Err(error) => Err(self.describe(error, "delete")),
        }
    }

    async fn retry<T>(&self, call: impl AsyncFn() -> Result<T, kube::Error>) -> Result<T, Error> {
        let deadline = self.clock.elapsed() + RETRY_FOR + self.request_timeout.unwrap_or_default();
        let mut attempt = 1;
        loop {
            match Box::pin(self.with_timeout(call())).await {
                Err(error) if self.clock.elapsed() < deadline && is_retryable(&error) => {
                    if attempt == ATTEMPTS_BEFORE_WARNING {
                        print_warning(&format!("the request failed, retrying: {error}"));
                    }
                    self.clock.sleep(RETRY.delay(attempt)).await;
                    attempt += 1;
                },
                result => return result,
            }
        }
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, Error> {
        let Some(limit) = self.request_timeout else {
            return call.await.map_err(Error::Request);
        };
        tokio::select! {
            answer = call => answer.map_err(Error::Request),
            () = self.clock.sleep(limit) => Err(Error::RequestTimeout(limit.as_secs())),
        }
    }
}

/// True if the server was unavailable or its answer was lost. It may have carried out the request.
pub(crate) fn is_retryable(error: &Error) -> bool {
    match error {
        Error::Request(kube::Error::Api(status)) => {
            matches!(status.code, 429 | 500 | 502 | 503 | 504)
        },
        Error::Request(error @ (kube::Error::Service(_) | kube::Error::HyperError(_))) => {
            !is_connection_refused(error)
        },
        Error::RequestTimeout(_) => true,
        Error::Request(_)
        | Error::ConnectionRefused(_)
        | Error::Usage(_)
        | Error::Config(_)
        | Error::NotBound { .. }
        | Error::InvalidAnswer { .. }
        | Error::Output(_)
        | Error::Prometheus(_)
        | Error::System { .. } => false,
    }
}

/// `proxylease.leases.crawl.example.com`, as kubectl prints it.
pub(crate) fn resource_name() -> String {
    format!("{}.{LEASE_GROUP}", ProxyLease::kind(&()).to_lowercase())
}
