//! The [`LeaseClient`] and its requests to the lease API, with retries where they are safe.
//!
//! A create whose answer was lost is repeated: the object has a name or a request ID, so the server
//! returns the same lease again. A refusal is repeated only if it may come from a kube-apiserver that is still starting.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{
    LEASE_GROUP, LEASE_VERSION, LeasePhase, LeaseRenewal, LeaseRenewalStatus, ProxyLease,
    SESSION_MOVED,
};
use crawl_api::lease_credentials::{LeaseCredentials, LeaseCredentialsStatus};
use crawl_api::lease_report::{
    AfterReport, LeaseReport, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts,
    Traffic,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use kube::api::{ApiResource, DynamicObject, PostParams, WatchParams};
use kube::core::WatchEvent;
use kube::{Api, Client};
use parking_lot::Mutex;
use runtime_kit::backoff::BackoffPolicy;
use runtime_kit::{Clock, SystemClock, chain};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::outbox::Outbox;
use crate::pace::Sites;
use crate::release::ReleaseQueue;
use crate::shared_watch::SharedWatch;
use crate::{Error, Lease, Notice, obey_retry_after};

/// How long failed requests are repeated. A restart of lease-apiserver usually takes less.
pub(crate) const RETRY_FOR: Duration = Duration::from_secs(30);
/// The number of failed attempts after which the program gets a [`Notice::Retrying`].
const ATTEMPTS_BEFORE_NOTICE: u32 = 3;
/// The pause between two attempts.
pub(crate) const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_millis(500),
    max: Duration::from_secs(5),
};
/// The pause between two watches. Without the permission to watch, this is how often a lease is read.
pub(crate) const WATCH_PAUSE: BackoffPolicy = BackoffPolicy {
    base: Duration::from_secs(1),
    max: Duration::from_secs(5),
};
/// The time after which a batch or a shared watch that was refused is tried again, because the server or the role may change.
pub(crate) const RETRY_REFUSED_AFTER: Duration = Duration::from_mins(5);
/// The time after an outage in which a request is repeated although it has got a 401, 403 or 404. A
/// kube-apiserver that has just started may not know its accounts, roles and aggregated APIs yet.
const STARTUP_TIME: Duration = Duration::from_mins(2);
/// How long after `waitSeconds` the server may still answer.
const WAIT_TOLERANCE: Duration = Duration::from_secs(10);
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A client for the leases of one namespace. Clones share their connections and held leases, whose reports travel in one
/// batch and which need only one watch.
#[derive(Clone)]
pub struct LeaseClient {
    pub(crate) api: Api<DynamicObject>,
    pub(crate) request_timeout: Option<Duration>,
    on_notice: Arc<dyn Fn(Notice) + Send + Sync>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The tasks of held leases.
    pub(crate) tasks: TaskTracker,
    /// Ends all those tasks when it is cancelled.
    pub(crate) closing: CancellationToken,
    pub(crate) release_queue: Arc<Mutex<ReleaseQueue>>,
    /// The throttling state that all leases for the same site share.
    pub(crate) sites: Arc<Mutex<Sites>>,
    /// Sends the reports and renewals of all held leases.
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) shared_watch: Arc<SharedWatch>,
    /// Whether the program itself waits for the pace before each request.
    pub(crate) has_manual_turns: bool,
    /// When a request last showed that the API is away.
    last_outage: Arc<Mutex<Option<Duration>>>,
}

impl fmt::Debug for LeaseClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaseClient({})", self.api.resource_url())
    }
}

impl LeaseClient {
    /// Uses the kubeconfig and its namespace, or else the ServiceAccount of the pod. Sends nothing.
    pub async fn infer() -> Result<Self, Error> {
        runtime_kit::tls::install_default_provider();
        let mut config = runtime_kit::kubeconfig_files::infer()
            .await
            .map_err(|error| Error::Config(chain(&error).to_string()))?;
        config.default_retry = false;
        let namespace = config.default_namespace.clone();
        match Client::try_from(config) {
            Ok(client) => Ok(Self::new(client, &namespace)),
            Err(error) => Err(Error::Config(chain(&error).to_string())),
        }
    }

    /// Creates a client for this namespace. Build `client` with `default_retry` off: this crate knows which requests are
    /// safe to repeat.
    pub fn new(client: Client, namespace: &str) -> Self {
        let resource = ApiResource::erase::<ProxyLease>(&());
        Self {
            api: Api::namespaced_with(obey_retry_after(client), namespace, &resource),
            request_timeout: Some(DEFAULT_REQUEST_TIMEOUT),
            on_notice: Arc::new(drop),
            clock: SystemClock::shared(),
            tasks: TaskTracker::new(),
            closing: CancellationToken::new(),
            release_queue: Arc::default(),
            sites: Arc::default(),
            outbox: Arc::default(),
            shared_watch: Arc::default(),
            has_manual_turns: false,
            last_outage: Arc::default(),
        }
    }

    /// How long to wait for each response; `None` for no limit. Default: 15 seconds.
    pub fn with_request_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Uses this clock for renewals, pauses and time limits, instead of that of the system.
    pub fn with_clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        // These fields store times, so they cannot be shared with earlier clones, which have another clock.
        self.outbox = Arc::default();
        self.shared_watch = Arc::default();
        self.last_outage = Arc::default();
        self
    }

    /// Leaves the pace to the program, which chooses between several leases and calls [`Grant::pacer`](crate::Grant::pacer)
    /// itself. The methods of its held leases then neither wait for the pace nor pause an exit.
    pub fn with_manual_turns(mut self) -> Self {
        self.has_manual_turns = true;
        self
    }

    /// Calls a function for events that are worth a line in the log. By default they are dropped.
    pub fn on_notice(mut self, function: impl Fn(Notice) + Send + Sync + 'static) -> Self {
        self.on_notice = Arc::new(function);
        self
    }

    /// Creates a lease, which must have a name or a `requestID`. It may be Pending if it has `waitSeconds`.
    pub async fn create(&self, lease: &DynamicObject, params: &PostParams) -> Result<Lease, Error> {
        if let Some(name) = &lease.metadata.name {
            Box::pin(self.finish_releases_of(name)).await?;
        }
        let created = self.retry("post", || self.api.create(params, lease)).await;
        Lease::new(created?)
    }

    /// Waits until a lease that was just created is Bound. If it gets no proxy, deletes it and returns an error. A lease
    /// that had a proxy before is not deleted, because a crawler may still use it.
    pub async fn wait_until_bound(&self, lease: Lease, wait: Duration) -> Result<Lease, Error> {
        let name = lease.name().to_owned();
        let uid = lease.uid().map(str::to_owned);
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
        match &result {
            Ok(lease) => self.tell_if_moved(lease),
            Err(_) if had_proxy => {},
            Err(_) => self.try_release(&name, uid.as_deref()).await,
        }
        result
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
            let change = self.changes(&lease).await.next().await;
            match change {
                // The lease from the event is used without reading it again. In a full pool, others wait for the slot, so
                // each request saved here counts.
                Some(Some(newer)) if newer.phase() == LeasePhase::Bound => {
                    lease = newer;
                    continue;
                },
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

    pub(crate) async fn get(&self, name: &str) -> Result<Lease, Error> {
        Lease::new(self.once("get", self.api.get(name)).await?)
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

    /// Lets the time of a lease begin again, and reports the traffic since the last renewal.
    pub async fn renew(
        &self,
        name: &str,
        traffic: Option<Traffic>,
    ) -> Result<LeaseRenewalStatus, Error> {
        self.renew_with_counts(name, traffic.map(|it| RequestCounts::new(it, 0)))
            .await
    }

    pub(crate) async fn renew_with_counts(
        &self,
        name: &str,
        counts: Option<RequestCounts>,
    ) -> Result<LeaseRenewalStatus, Error> {
        let request = self.post(name, "renew", renewal_body(counts), false);
        let answer: LeaseRenewal = request.await?;
        let missing = || Error::invalid_answer(name, "has no status in the renewal");
        answer.status.ok_or_else(missing)
    }

    /// The URL of the proxy of a Bound lease, with user name and password.
    pub async fn credentials(&self, name: &str) -> Result<LeaseCredentialsStatus, Error> {
        let params = PostParams::default();
        let request = LeaseCredentials::default();
        let call = || {
            self.api
                .create_subresource("credentials", name, &params, &request)
        };
        let answer: LeaseCredentials = self.retry("post", call).await?;
        let missing = || Error::invalid_answer(name, "has no status in the credentials");
        answer.status.ok_or_else(missing)
    }

    /// Reports the result of a request, and returns what that has caused.
    pub async fn report(
        &self,
        name: &str,
        spec: LeaseReportSpec,
    ) -> Result<LeaseReportStatus, Error> {
        let params = PostParams::default();
        let report = report_body(spec);
        let call = self
            .api
            .create_subresource("report", name, &params, &report);
        let answer: LeaseReport = self.once("post", call).await?;
        Ok(answer.status.unwrap_or_default())
    }

    /// Posts to a subresource. An older server drops the fields that it does not know, and must not warn of them.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        name: &str,
        subresource: &str,
        body: impl Serialize,
        dry_run: bool,
    ) -> Result<T, Error> {
        let leases = self.api.resource_url();
        let query = if dry_run {
            "fieldValidation=Ignore&dryRun=All"
        } else {
            "fieldValidation=Ignore"
        };
        let request = http::Request::post(format!("{leases}/{name}/{subresource}?{query}"))
            .header(http::header::CONTENT_TYPE, "application/json");
        let body = serde_json::to_vec(&body).map_err(kube::Error::SerdeError);
        let client = self.api.clone().into_client();
        let call = async {
            let request = request.body(body?).map_err(kube::Error::HttpError)?;
            client.request(request).await
        };
        self.once("post", call).await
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
        tokio::select! {
            result = self.wait_while_pending(lease, false) => result,
            () = self.clock.sleep(wait) => Err(Error::NotBound {
                name: name.to_owned(),
                reason: format!("no other exit has become free within {}s", wait.as_secs()),
            }),
        }
    }

    /// Passes a notice to the program.
    pub(crate) fn tell(&self, notice: Notice) {
        (self.on_notice)(notice);
    }

    /// Sends a notice if the lease's sticky session has got another exit.
    pub(crate) fn tell_if_moved(&self, lease: &Lease) {
        if let Some((_, message)) = lease.condition(SESSION_MOVED) {
            let message = message.to_owned();
            self.tell(Notice::SessionMoved { message });
        }
    }

    /// Sends a request, and repeats it for up to [`RETRY_FOR`] while a repeat may help.
    pub(crate) async fn retry<T, F>(
        &self,
        verb: &'static str,
        call: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, kube::Error>>,
    {
        let deadline = self.clock.elapsed() + RETRY_FOR + self.request_timeout.unwrap_or_default();
        let mut attempt = 1;
        let mut earlier_error = None;
        loop {
            let is_in_time = |error: &Error| self.clock.elapsed() + error.retry_after() < deadline;
            match self.once(verb, call()).await {
                Err(error) if error.is_retryable() && is_in_time(&error) => {
                    if attempt == ATTEMPTS_BEFORE_NOTICE {
                        let problem = error.to_string();
                        self.tell(Notice::Retrying { problem });
                    }
                    earlier_error = Some(error);
                },
                Err(error) if self.may_be_starting(&error) && is_in_time(&error) => {},
                // An earlier error is preferred, because it tells the caller that the server may have carried out that attempt.
                Err(error) if error.status().is_none() => {
                    return Err(earlier_error.unwrap_or(error));
                },
                result => return result,
            }
            let asked = earlier_error.as_ref().map(Error::retry_after);
            let pause = RETRY.delay(attempt).max(asked.unwrap_or_default());
            self.clock.sleep(pause).await;
            attempt += 1;
        }
    }

    /// Sends a request once, with the client's time limit. The future is boxed, because that of kube is large and a held
    /// lease has several.
    pub(crate) fn once<T>(
        &self,
        verb: &'static str,
        call: impl Future<Output = Result<T, kube::Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        let call = Box::pin(call);
        let failure = move |error| self.note_outage(Error::Request { verb, error });
        let call = async move { call.await.map_err(failure) };
        async move {
            match self.request_timeout {
                Some(limit) => self.within(limit, call).await,
                None => call.await,
            }
        }
    }

    /// Runs a call, and fails with a timeout after `limit`.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            answer = call => answer,
            () = self.clock.sleep(limit) => Err(self.note_outage(Error::Timeout(limit))),
        }
    }

    /// Remembers the time if the error shows that the API is away, and returns the error.
    pub(crate) fn note_outage(&self, error: Error) -> Error {
        if error.is_outage() && error.code() != Some(429) {
            *self.last_outage.lock() = Some(self.clock.elapsed());
        }
        error
    }

    /// Whether this refusal may come from a kube-apiserver that is still starting.
    pub(crate) fn may_be_starting(&self, error: &Error) -> bool {
        let is_recent = |at: Duration| self.clock.elapsed() < at + STARTUP_TIME;
        error.may_be_from_start() && self.last_outage.lock().is_some_and(is_recent)
    }
}

pub(crate) fn report_body(spec: LeaseReportSpec) -> LeaseReport {
    LeaseReport {
        spec,
        ..LeaseReport::new(ReportResult::Ok, None)
    }
}

pub(crate) fn renewal_body(counts: Option<RequestCounts>) -> LeaseRenewal {
    LeaseRenewal {
        api_version: format!("{LEASE_GROUP}/{LEASE_VERSION}"),
        kind: "LeaseRenewal".to_owned(),
        spec: counts.map(|it| it.traffic),
        refusals: counts.map(|it| it.refusals).filter(|it| *it > 0),
        tunnels: counts.and_then(|it| it.tunnels),
        ..LeaseRenewal::default()
    }
}
