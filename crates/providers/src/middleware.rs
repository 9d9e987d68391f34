//! Wraps every provider, and adds rate limits, time limits and metrics to its calls. The
//! controllers reach a cloud only through this [`Middleware`]. It also keeps the *shared list*, a
//! cached list of the cluster's instances that saves a call for each of them.
//!
//! Each call takes two steps. It is first taken from the account's [`RateLimiter`], which may refuse
//! it without contacting the cloud. `Middleware::call` then makes it, and records the result: in the
//! metric, in the rate limiter, and in the count of quota errors that [`Middleware::account`] shows.

use std::collections::HashMap;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::names;
use crawl_api::proxy::{Placement, WholeHours};
use jiff::Timestamp;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts, Registry};
use runtime_kit::{Classify, Clock, ErrorClass};

use super::list_cache::{ListCache, Lookup};
use super::rate_limit::{CALL_TIMEOUT, Priority, RateLimiter};
use super::{
    AccountState, Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider,
    Tags, UnusedTag,
};

/// A transient error that takes at least this long is treated as if the cloud had not answered,
/// because it is probably the timeout of the provider's own HTTP client.
const LATE_ERROR: Duration = Duration::from_secs(10);
/// The pause after "too many requests" if the response has no `Retry-After`.
const DEFAULT_PAUSE: Duration = Duration::from_secs(10);

/// The metric `proxy_operator_provider_requests_total`.
#[derive(Clone, Debug)]
pub struct RequestMetrics(IntCounterVec);

impl RequestMetrics {
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let options = Opts::new(
            "proxy_operator_provider_requests_total",
            "Calls to a provider, by operation and by ok or the class of the error.",
        );
        let counter = IntCounterVec::new(options, &["provider", "op", "result"])?;
        registry.register(Box::new(counter.clone()))?;
        Ok(Self(counter))
    }
}

/// A provider, with everything that the operator adds to its calls.
pub struct Middleware {
    name: String,
    inner: Arc<dyn Provider>,
    metrics: RequestMetrics,
    clock: Arc<dyn Clock>,
    rate_limiter: RateLimiter,
    list_cache: ListCache,
    /// The UID of the Proxy by instance id. The rate limiter counts the calls of each Proxy.
    proxies: Mutex<HashMap<String, String>>,
    quota_errors: Mutex<QuotaErrors>,
    /// The warning, if a provider of another cloud names the same credentials file.
    shared_credentials: Option<String>,
}

#[derive(Debug, Default)]
struct QuotaErrors {
    count: u64,
    last: Option<(Timestamp, String)>,
}

impl Middleware {
    pub fn new(
        name: String,
        inner: Arc<dyn Provider>,
        metrics: RequestMetrics,
        clock: Arc<dyn Clock>,
        rate_limiter: RateLimiter,
    ) -> Self {
        let delay = inner.consistency_delay();
        Self {
            list_cache: ListCache::new(Arc::clone(&clock), rate_limiter.clone(), delay),
            name,
            inner,
            metrics,
            clock,
            rate_limiter,
            proxies: Mutex::default(),
            quota_errors: Mutex::default(),
            shared_credentials: None,
        }
    }

    pub(super) fn with_shared_credentials(self, warning: Option<String>) -> Self {
        Self {
            shared_credentials: warning,
            ..self
        }
    }

    /// The warning, if a provider of another cloud names the same credentials file.
    pub fn shared_credentials(&self) -> Option<&str> {
        self.shared_credentials.as_deref()
    }

    /// Reads an instance that probably runs, if possible from the shared list. `tags` select the
    /// instances of that list. The list is at most `max_age` old, unless it is too long to be read
    /// that often.
    ///
    /// The list is read with high priority, because starting instances depend on it just when
    /// creates use up the account's calls. The cache limits how many of those calls the list takes.
    pub async fn get_cached(
        &self,
        id: &str,
        tags: &Tags,
        max_age: Duration,
    ) -> Result<Lookup, Error> {
        let list = self.read_list(tags, Priority::High);
        match self.list_cache.get(id, max_age, list).await {
            Some(instance) => Ok(Lookup::Cached(instance)),
            None => self.read(id, Priority::Low).await.map(Lookup::Fresh),
        }
    }

    /// Reads an instance that is probably starting. It may use the shared list, as
    /// [`Self::get_cached`] does.
    pub async fn get_starting(
        &self,
        id: &str,
        tags: &Tags,
        max_age: Duration,
    ) -> Result<Lookup, Error> {
        let list = self.read_list(tags, Priority::High);
        match self.list_cache.get_starting(id, max_age, list).await {
            Some(instance) => Ok(Lookup::Cached(instance)),
            None => self.read(id, Priority::High).await.map(Lookup::Fresh),
        }
    }

    /// Whether the shared list proves that a Proxy has no instance. If not, the caller has to
    /// search the cloud for one. `is_inherited` says whether another replica of the operator may
    /// have sent a create for the Proxy while it was the leader.
    pub async fn shared_list_lacks(
        &self,
        proxy_uid: &str,
        is_inherited: bool,
        tags: &Tags,
        max_age: Duration,
    ) -> bool {
        let list = self.read_list(tags, Priority::High);
        let cache = &self.list_cache;
        cache
            .lacks_proxy(proxy_uid, is_inherited, max_age, list)
            .await
    }

    /// The time until the shared list may be read again.
    pub fn time_to_next_list(&self) -> Duration {
        self.list_cache.kept_for()
    }

    /// The state of the account, without a call.
    pub fn account(&self) -> AccountState {
        let QuotaErrors { count, last } = &*self.quota_errors.lock();
        AccountState {
            account: self.rate_limiter.account().to_owned(),
            calls_left: self.rate_limiter.calls_left(),
            paused_for: self.rate_limiter.paused_for(),
            quota_errors: *count,
            last_quota_error: last.clone(),
        }
    }

    /// Checks whether the rate limits allow a create now, without a call. Each Proxy that has to
    /// wait gets a time of its own to try again, its *appointment*. `has_searched` says whether the Proxy
    /// has just searched the cloud for its instance, and so has already waited for the account's
    /// limit on calls.
    ///
    /// # Errors
    /// [`ErrorClass::RateLimited`], with the time to wait.
    pub fn check_appointment_to_create(
        &self,
        proxy_uid: &str,
        has_searched: bool,
    ) -> Result<(), Error> {
        self.rate_limiter.check_appointment(proxy_uid, has_searched)
    }

    async fn read(&self, id: &str, priority: Priority) -> Result<Option<Instance>, Error> {
        self.rate_limiter.take(priority, Some(&self.proxy_of(id)))?;
        let found = self.call("get", self.inner.get(id)).await?;
        self.remember_proxy(id, found.as_ref());
        Ok(found)
    }

    async fn read_list(&self, tags: &Tags, priority: Priority) -> Result<Listing, Error> {
        let proxy = tags.get(names::TAG_PROXY_UID).map(String::as_str);
        self.rate_limiter.take(priority, proxy)?;
        let listing = self.call("list", self.inner.list_all_zones(tags)).await?;
        // `take` has counted the first call. The others were for further pages and zones.
        self.rate_limiter
            .add(proxy, listing.calls.saturating_sub(1));
        for zone in &listing.unreadable_zones {
            self.record("list_zone", Some(&zone.error));
        }
        Ok(listing)
    }

    /// Makes a call with a time limit, and records its result. `op` names it in the metric.
    async fn call<T>(
        &self,
        op: &'static str,
        call: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<T, Error> {
        let started = self.clock.elapsed();
        let result = tokio::select! {
            result = call => result,
            () = self.clock.sleep(CALL_TIMEOUT) => {
                let name = &self.name;
                let seconds = CALL_TIMEOUT.as_secs();
                let text = format!("provider {name} did not answer {op} within {seconds} s");
                Err(Error::new(ErrorClass::Transient, text))
            },
        };
        let is_late = self.clock.elapsed() >= started + LATE_ERROR;
        let error = result.as_ref().err().map(Classify::class);
        let is_unanswered = is_late && error == Some(ErrorClass::Transient);
        self.rate_limiter.record_answer(!is_unanswered);
        self.record(op, result.as_ref().err());
        result.map_err(|error| self.explain_rejection(error))
    }

    /// Adds the warning about a shared credentials file to a rejection, because the credentials are
    /// then probably those of the other cloud.
    fn explain_rejection(&self, error: Error) -> Error {
        match &self.shared_credentials {
            Some(warning) if error.class() == ErrorClass::Unauthenticated => {
                error.with_remedy(warning)
            },
            Some(_) | None => error,
        }
    }

    /// Counts a call in the metric, notes a quota error, and pauses the account if the cloud has asked for that.
    fn record(&self, op: &'static str, error: Option<&Error>) {
        if let Some(error) = error {
            if error.class() == ErrorClass::RateLimited {
                let pause = error.retry_after().unwrap_or(DEFAULT_PAUSE);
                self.rate_limiter.pause(pause);
            }
            self.record_quota_error(error);
        }
        let result = error.map_or("ok", |error| result_label(error.class()));
        self.metrics
            .0
            .with_label_values(&[self.name.as_str(), op, result])
            .inc();
    }

    fn record_quota_error(&self, error: &Error) {
        if error.class() != ErrorClass::Quota {
            return;
        }
        let text = runtime_kit::chain(error).to_string();
        let mut errors = self.quota_errors.lock();
        errors.count += 1;
        errors.last = Some((self.clock.now(), text));
    }

    /// The key under which the rate limiter counts the calls for an instance: the UID of its Proxy,
    /// or the ID of the instance as long as that UID is unknown.
    fn proxy_of(&self, id: &str) -> String {
        let proxy_uid = self.proxies.lock().get(id).cloned();
        proxy_uid.unwrap_or_else(|| id.to_owned())
    }

    /// Remembers the Proxy of an instance for [`Self::proxy_of`], or forgets it if the instance is gone.
    fn remember_proxy(&self, id: &str, found: Option<&Instance>) {
        let mut proxies = self.proxies.lock();
        let found = found.filter(|found| !matches!(found.state, InstanceState::Gone(_)));
        match found.and_then(Instance::proxy_uid) {
            Some(uid) => proxies.insert(id.to_owned(), uid.to_owned()),
            None => proxies.remove(id),
        };
    }
}

fn result_label(class: ErrorClass) -> &'static str {
    match class {
        ErrorClass::NotFound => "not_found",
        ErrorClass::AlreadyExists => "already_exists",
        ErrorClass::Quota => "quota",
        ErrorClass::RateLimited => "rate_limited",
        ErrorClass::Unauthenticated => "unauthenticated",
        ErrorClass::Forbidden => "forbidden",
        ErrorClass::Invalid => "invalid",
        ErrorClass::Conflict => "conflict",
        ErrorClass::Transient => "transient",
    }
}

#[async_trait]
impl Provider for Middleware {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let proxy = request.tags.get(names::TAG_PROXY_UID).map(String::as_str);
        self.rate_limiter.take_create(proxy)?;
        let create = async {
            let created = self.inner.create(request).await;
            created.map_err(|error| error.without_secrets(request))
        };
        let created = self.call("create", create).await?;
        let instance = &created.instance;
        self.list_cache.record_created(instance);
        self.remember_proxy(&instance.id, Some(instance));
        Ok(created)
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        self.read(id, Priority::High).await
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let proxy = self.proxy_of(id);
        self.rate_limiter.take_delete(&proxy)?;
        // The delete is recorded before the call too, because it may take effect even if the
        // response is lost. It is recorded again afterwards, because a list that was requested
        // during the call may still have the instance, and has cleared the first record.
        self.list_cache.record_deleted(id);
        self.call("delete", self.inner.delete(id)).await?;
        self.list_cache.record_deleted(id);
        Ok(())
    }

    /// Lists with low priority, unlike `list`, on which creates and deletes depend.
    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        self.read_list(tags, Priority::Low).await
    }

    async fn list(&self, tags: &Tags) -> Result<Vec<Instance>, Error> {
        self.read_list(tags, Priority::High).await?.into_instances()
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        self.rate_limiter.take(Priority::High, None)?;
        let call = self.inner.operation_error(operation);
        let found = self.call("operation", call).await?;
        if let Some(error) = &found {
            self.record_quota_error(error);
        }
        Ok(found)
    }

    async fn console(&self, id: &str) -> Result<Option<String>, Error> {
        let proxy = self.proxy_of(id);
        self.rate_limiter.take(Priority::Low, Some(&proxy))?;
        self.call("console", self.inner.console(id)).await
    }

    async fn check(&self) -> Result<(), Error> {
        self.rate_limiter.take(Priority::Low, None)?;
        self.call("check", self.inner.check()).await
    }

    fn has_tag_objects(&self) -> bool {
        self.inner.has_tag_objects()
    }

    async fn list_unused_tags(&self) -> Result<Vec<UnusedTag>, Error> {
        self.rate_limiter.take(Priority::Low, None)?;
        self.call("list_tags", self.inner.list_unused_tags()).await
    }

    async fn delete_tag(&self, name: &str) -> Result<(), Error> {
        self.rate_limiter.take(Priority::Low, None)?;
        self.call("delete_tag", self.inner.delete_tag(name)).await
    }

    fn has_unique_names(&self) -> bool {
        self.inner.has_unique_names()
    }

    fn whole_hours(&self, machine_type: Option<&str>) -> Option<WholeHours> {
        self.inner.whole_hours(machine_type)
    }

    fn consistency_delay(&self) -> Duration {
        self.inner.consistency_delay()
    }

    fn default_machine_type(&self) -> Option<&str> {
        self.inner.default_machine_type()
    }

    fn has_default_image(&self, placement: &Placement) -> bool {
        self.inner.has_default_image(placement)
    }

    fn runs_proxy_itself(&self) -> bool {
        self.inner.runs_proxy_itself()
    }

    fn warning(&self, request: &InstanceRequest) -> Option<String> {
        self.inner.warning(request)
    }

    fn credentials_file(&self) -> Option<&Path> {
        self.inner.credentials_file()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::poll;
    use runtime_kit::SteppedClock;

    use super::*;
    use crate::{Limits, Rate, UnreadableZone};

    /// Refuses the first read with "too many requests, retry after 7 s". Its deletes never answer,
    /// and its lists have a zone that asks for a pause of 3 s.
    #[derive(Default)]
    struct RateLimitedOnce(AtomicUsize);

    #[async_trait]
    impl Provider for RateLimitedOnce {
        async fn create(&self, _: &InstanceRequest) -> Result<Created, Error> {
            Err(Error::new(ErrorClass::Quota, "no quota"))
        }

        async fn get(&self, _: &str) -> Result<Option<Instance>, Error> {
            if self.0.fetch_add(1, Ordering::Relaxed) == 0 {
                let busy = Error::new(ErrorClass::RateLimited, "too many");
                return Err(busy.with_retry_after(Some(Duration::from_secs(7))));
            }
            Ok(None)
        }

        async fn delete(&self, _: &str) -> Result<(), Error> {
            std::future::pending().await
        }

        async fn list_all_zones(&self, _: &Tags) -> Result<Listing, Error> {
            let busy = Error::new(ErrorClass::RateLimited, "too many");
            Ok(Listing {
                instances: Vec::new(),
                unreadable_zones: vec![UnreadableZone {
                    zone: "b".into(),
                    error: busy.with_retry_after(Some(Duration::from_secs(3))),
                }],
                calls: 2,
            })
        }

        async fn operation_error(&self, _: &str) -> Result<Option<Error>, Error> {
            Ok(None)
        }

        async fn check(&self) -> Result<(), Error> {
            Ok(())
        }
    }

    fn unlimited(clock: Arc<dyn Clock>) -> RateLimiter {
        RateLimiter::new("test", Limits::default(), clock)
    }

    /// The middleware around a [`RateLimitedOnce`], and the registry with its metric.
    fn wrapped(clock: &SteppedClock) -> (Middleware, Registry) {
        let registry = Registry::new();
        let requests = RequestMetrics::register(&registry).unwrap();
        let inner = Arc::new(RateLimitedOnce::default());
        (
            Middleware::new(
                "local".into(),
                inner,
                requests,
                Arc::new(clock.clone()),
                unlimited(Arc::new(clock.clone())),
            ),
            registry,
        )
    }

    fn text(registry: &Registry) -> String {
        prometheus::TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap()
    }

    /// The first read asks for a pause of 7 s. The list after 6 s never reaches the cloud, so the
    /// metric does not count it.
    #[tokio::test]
    async fn an_account_is_not_called_before_retry_after() {
        let clock = SteppedClock::default();
        let (provider, registry) = wrapped(&clock);
        assert_eq!(
            provider.get("x").await.unwrap_err().class(),
            ErrorClass::RateLimited
        );
        clock.advance(Duration::from_secs(6));
        let refused = provider.list(&Tags::new()).await.unwrap_err();
        assert_eq!(refused.class(), ErrorClass::RateLimited);
        assert_eq!(refused.retry_after(), Some(Duration::from_secs(1)));
        clock.advance(Duration::from_secs(1));
        assert_eq!(provider.get("x").await.unwrap(), None);
        let text = text(&registry);
        assert!(
            text.contains(r#"{op="get",provider="local",result="rate_limited"} 1"#),
            "{text}"
        );
        assert!(
            text.contains(r#"{op="get",provider="local",result="ok"} 1"#),
            "{text}"
        );
        assert!(!text.contains(r#"op="list""#), "{text}");
    }

    #[tokio::test]
    async fn providers_of_one_account_pause_together() {
        let clock = SteppedClock::default();
        let requests = RequestMetrics::register(&Registry::new()).unwrap();
        let account = || unlimited(Arc::new(clock.clone()));
        let shared = account();
        let provider = |name: &str, limiter: &RateLimiter| {
            let inner = Arc::new(RateLimitedOnce::default());
            let clock = Arc::new(clock.clone());
            Middleware::new(name.into(), inner, requests.clone(), clock, limiter.clone())
        };
        let first = provider("a", &shared);
        let second = provider("b", &shared);
        let other = provider("c", &account());
        first.get("x").await.unwrap_err();
        assert_eq!(
            second.check().await.unwrap_err().retry_after(),
            Some(Duration::from_secs(7))
        );
        other.check().await.unwrap();
        // A shorter pause does not end a longer one.
        second.record(
            "list_zone",
            Some(
                &Error::new(ErrorClass::RateLimited, "")
                    .with_retry_after(Some(Duration::from_secs(1))),
            ),
        );
        assert_eq!(
            first.check().await.unwrap_err().retry_after(),
            Some(Duration::from_secs(7))
        );
    }

    #[tokio::test]
    async fn a_zone_that_is_rate_limited_pauses_the_whole_account() {
        let clock = SteppedClock::default();
        let (provider, registry) = wrapped(&clock);
        let listing = provider.list_all_zones(&Tags::new()).await.unwrap();
        assert_eq!(listing.unreadable_zones.len(), 1);
        let refused = provider.check().await.unwrap_err();
        assert_eq!(refused.retry_after(), Some(Duration::from_secs(3)));
        let text = text(&registry);
        let line = r#"{op="list_zone",provider="local",result="rate_limited"} 1"#;
        assert!(text.contains(line), "{text}");
    }

    /// Otherwise all workers of the operator would wait for this provider.
    #[tokio::test]
    async fn while_a_provider_does_not_answer_one_call_at_a_time_is_made() {
        let clock = SteppedClock::default();
        let (provider, _) = wrapped(&clock);
        let time_out = async || {
            let time = async {
                while clock.sleepers() == 0 {
                    tokio::task::yield_now().await;
                }
                clock.advance(CALL_TIMEOUT);
            };
            let (result, ()) = tokio::join!(provider.delete("x"), time);
            assert_eq!(result.unwrap_err().class(), ErrorClass::Transient);
        };
        // After one call has timed out, a single call may try again, and others are refused.
        time_out().await;
        {
            let mut attempt = pin!(provider.delete("x"));
            assert!(poll!(&mut attempt).is_pending());
            let refused = provider.delete("y").await.unwrap_err();
            assert_eq!(refused.class(), ErrorClass::RateLimited);
            assert_eq!(refused.retry_after(), Some(CALL_TIMEOUT));
        }
        // When that attempt has had its time, the next call may try. It is answered, so the call
        // after it need not wait.
        clock.advance(CALL_TIMEOUT);
        provider.check().await.unwrap();
        provider.check().await.unwrap();
    }

    /// Creates a new instance for each request.
    #[derive(Default)]
    struct Cloud(Mutex<HashMap<String, Instance>>);

    #[async_trait]
    impl Provider for Cloud {
        async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
            let mut instances = self.0.lock();
            let instance = Instance {
                id: instances.len().to_string(),
                name: request.name.clone(),
                tags: request.tags.clone(),
                created: Timestamp::UNIX_EPOCH,
                state: InstanceState::Running,
                ip: None,
                port: None,
                zone: "a".into(),
            };
            instances.insert(instance.id.clone(), instance.clone());
            Ok(Created {
                instance,
                operation: None,
            })
        }

        async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
            Ok(self.0.lock().get(id).cloned())
        }

        async fn delete(&self, _: &str) -> Result<(), Error> {
            Ok(())
        }

        async fn list_all_zones(&self, _: &Tags) -> Result<Listing, Error> {
            Ok(Listing::default())
        }

        async fn operation_error(&self, _: &str) -> Result<Option<Error>, Error> {
            Ok(None)
        }

        async fn check(&self) -> Result<(), Error> {
            Ok(())
        }
    }

    /// Otherwise a user could get more calls by replacing the instance again and again.
    #[tokio::test]
    async fn all_instances_of_a_proxy_use_the_same_tenth_of_the_account() {
        let clock: Arc<dyn Clock> = Arc::new(SteppedClock::default());
        let limits = Limits {
            calls: Rate::new(1_000, Duration::from_hours(1), u32::MAX),
            creates: None,
        };
        let provider = Middleware::new(
            "local".into(),
            Arc::new(Cloud::default()),
            RequestMetrics::register(&Registry::new()).unwrap(),
            Arc::clone(&clock),
            RateLimiter::new("test", limits, clock),
        );
        let request = InstanceRequest {
            name: "proxy-a".into(),
            placement: Placement::default(),
            cloud_init: None,
            port: 3128,
            auth: None,
            allowed_cidrs: Vec::new(),
            built_in_template: None,
            tags: Tags::from([(names::TAG_PROXY_UID.into(), "uid-a".into())]),
        };
        let mut calls = 0;
        let refused = 'refused: loop {
            let id = match provider.create(&request).await {
                Ok(created) => created.instance.id,
                Err(error) => break error,
            };
            calls += 1;
            for _ in 0..3 {
                if let Err(error) = provider.get(&id).await {
                    break 'refused error;
                }
                calls += 1;
            }
        };
        assert_eq!(refused.class(), ErrorClass::RateLimited);
        // The account allows 250 calls at once, and a Proxy gets a tenth of them.
        assert_eq!(calls, 25);
    }
}
