//! The [`LeaseClient`], its settings, and its single requests to the lease API. [`retry`] limits and repeats requests, and
//! [`wait`] waits until a lease has a proxy.
//!
//! A create whose answer was lost is repeated: the object has a name or a request ID, so the server returns the same lease
//! again.

mod retry;
mod wait;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{
    LEASE_GROUP, LEASE_VERSION, LeaseRenewal, LeaseRenewalStatus, ProxyLease, SESSION_MOVED,
};
use crawl_api::lease_credentials::{LeaseCredentials, LeaseCredentialsStatus};
use crawl_api::lease_report::{
    LeaseReport, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts,
};
use kube::api::{ApiResource, DynamicObject, PostParams};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use runtime_kit::backoff::BackoffPolicy;
use runtime_kit::{Clock, SystemClock, chain};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::availability::Availability;
use crate::leftovers::Leftovers;
use crate::outbox::Outbox;
use crate::pace::Sites;
use crate::release::ReleaseQueue;
use crate::shared_watch::SharedWatch;
use crate::{Error, Lease, Notice, obey_retry_after};

/// How long failed requests are repeated. A restart of lease-apiserver usually takes less.
pub(crate) const RETRY_FOR: Duration = Duration::from_secs(30);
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
    /// It is set if the client deletes the leases that have no holder any more.
    pub(crate) leftovers: Option<Arc<Leftovers>>,
    /// Whether the program itself waits for the pace before each request.
    pub(crate) has_manual_turns: bool,
    pub(crate) availability: Arc<Availability>,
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
            leftovers: None,
            has_manual_turns: false,
            availability: Arc::default(),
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
        self.availability = Arc::default();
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
        let attempt = || async {
            Box::pin(self.sweep_before_create()).await;
            create_lease(&self.api, params, lease).await
        };
        let created = self.retry("post", attempt).await;
        if created.is_ok() && !params.dry_run {
            self.availability.note_write();
        }
        Lease::new(created?)
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Lease, Error> {
        Lease::new(self.once("get", self.api.get(name)).await?)
    }

    /// Lets the time of a lease begin again, and reports the requests since the last renewal.
    pub async fn renew(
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

    /// Posts to a subresource. The server may be one release behind, and must not warn of fields that it does not know.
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
}

/// Creates a lease in one attempt, like [`Api::create`]. The server may be one release behind, so this asks it only to warn
/// of fields that it does not know. By default, it would refuse them.
pub async fn create_lease<K>(api: &Api<K>, params: &PostParams, lease: &K) -> kube::Result<K>
where
    K: Resource + Clone + Serialize + DeserializeOwned,
{
    let body = serde_json::to_vec(lease).map_err(kube::Error::SerdeError)?;
    let mut request = kube::core::Request::new(api.resource_url())
        .create(params, body)
        .map_err(kube::Error::BuildRequest)?;
    // kube's `PostParams` cannot set `fieldValidation`.
    let uri = format!("{}&fieldValidation=Warn", request.uri());
    *request.uri_mut() =
        http::Uri::try_from(uri).map_err(|error| kube::Error::HttpError(error.into()))?;
    api.clone().into_client().request(request).await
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
        spec: counts,
        ..LeaseRenewal::default()
    }
}
