//! Reads from the API server everything that the dashboard shows. [`Cluster`] has a method for each
//! route of the page's API.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::REASON_SUCCESSFUL_RESCALE;
use crawl_api::cooldown::ProxyCooldown;
use crawl_api::lease::ProxyLease;
use crawl_api::lease::denial::Reason;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::lease_review::LeaseReviewStatus;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::proxy_metrics::ProxyMetrics;
use crawl_api::site::ProxySite;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};
use url::form_urlencoded;

use super::dry_runs::{DryRunResults, DryRuns};
use super::history::History;
use super::leases::{self, Question};
use super::overview;
use super::source::{Access, Cached, Part, Reader, Source};
use super::trend::Trend;
use super::usage::{Days, Usage};
use crate::doctor::{lease_groups, read_api_service, read_leader};
use crate::error::Error;
use crate::finding::remedies::denial_remedy;
use crate::finding::{Finding, Remedy, Scope};
use crate::operator_namespace::OperatorNamespace;
use crate::session::Session;
use crate::site_limits::SiteLimits;
use crate::summary::{Summaries, summarize};

/// The time limit of a request without `--request-timeout`. An API that hangs must not stop the rest of the page.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How often replicas and the speed of crawls are recorded while no page is open.
const RECORD_INTERVAL: Duration = Duration::from_secs(15);

/// Everything that was read for one update of the page. A [`Part`] has the objects of one resource,
/// and says whether the user could read them.
pub(super) struct Snapshot {
    pub(super) now: Timestamp,
    pub(super) pools: Rc<Part<ProxyPool>>,
    pub(super) proxies: Rc<Part<Proxy>>,
    pub(super) scalers: Rc<Part<AutoScaler>>,
    /// The events in which AutoScalers report a change of replicas.
    pub(super) rescales: Rc<Part<Event>>,
    pub(super) demands: Rc<Part<LeaseDemand>>,
    pub(super) endpoints: Rc<Part<ProxyEndpoint>>,
    pub(super) metrics: Rc<Part<ProxyMetrics>>,
    pub(super) cooldowns: Rc<Part<ProxyCooldown>>,
    pub(super) sites: Rc<Part<ProxySite>>,
    /// Today's sums of requests, bytes and cost.
    pub(super) today: Days,
    /// The leases that wait for a proxy.
    pub(super) pending: Rc<Part<ProxyLease>>,
    /// Whether the APIService of the lease API is available.
    pub(super) api_service: Rc<Finding>,
    /// Whether the operator has a working leader.
    pub(super) leader: Rc<Finding>,
    /// Whether each pool has granted a lease in its last dry run.
    pub(super) dry_runs: DryRunResults,
}

impl Snapshot {
    pub(super) fn summarize(&self) -> Summaries {
        summarize_parts(&self.today, &self.sites, self.now)
    }

    /// Whether the user could read each resource that kube-apiserver serves itself.
    pub(super) fn kubernetes_parts(&self) -> [(&'static str, &Access); 4] {
        [
            ("proxypools", &self.pools.access),
            ("proxies", &self.proxies.access),
            ("autoscalers", &self.scalers.access),
            ("events", &self.rescales.access),
        ]
    }

    /// Whether the user could read each resource that lease-apiserver serves.
    pub(super) fn lease_parts(&self) -> [(&'static str, &Access); 7] {
        [
            ("leasedemands", &self.demands.access),
            ("proxyendpoints", &self.endpoints.access),
            ("proxymetrics", &self.metrics.access),
            ("proxycooldowns", &self.cooldowns.access),
            ("proxysites", &self.sites.access),
            ("proxyusages", &self.today.leased.access),
            ("proxyleases", &self.pending.access),
        ]
    }
}

/// The sources of all data that the page shows, and the history that the dashboard has recorded.
pub(super) struct Cluster {
    reader: Reader,
    operator_namespace: OperatorNamespace,
    /// The replicas of the AutoScalers over time.
    history: RefCell<History>,
    /// The speed of the crawls over time.
    trend: RefCell<Trend>,
    dry_runs: DryRuns,
    /// The daily sums of all days that the server keeps.
    usage: Usage,
    /// Only today's sums, which are read more often.
    today: Usage,
    pools: Source<ProxyPool>,
    proxies: Source<Proxy>,
    scalers: Source<AutoScaler>,
    rescales: Source<Event>,
    demands: Source<LeaseDemand>,
    endpoints: Source<ProxyEndpoint>,
    metrics: Source<ProxyMetrics>,
    cooldowns: Source<ProxyCooldown>,
    sites: Source<ProxySite>,
    pending: Source<ProxyLease>,
    leases: Source<ProxyLease>,
    api_service: Cached<Finding>,
    leader: Cached<Finding>,
}

impl Cluster {
    pub(super) fn new(
        mut session: Session,
        all_namespaces: bool,
        operator_namespace: OperatorNamespace,
    ) -> Self {
        session.request_timeout.get_or_insert(REQUEST_TIMEOUT);
        let rescale_selector =
            |_| format!("involvedObject.kind=AutoScaler,reason={REASON_SUCCESSFUL_RESCALE}");
        Self {
            reader: Reader {
                session,
                all_namespaces,
                clock: SystemClock::new(),
            },
            operator_namespace,
            history: RefCell::default(),
            trend: RefCell::default(),
            dry_runs: DryRuns::default(),
            usage: Usage::of_all_days(),
            today: Usage::of_today(),
            pools: Source::all(),
            proxies: Source::all(),
            scalers: Source::all(),
            rescales: Source::all().with_fields(rescale_selector),
            demands: Source::all(),
            endpoints: Source::all(),
            metrics: Source::all(),
            cooldowns: Source::all(),
            sites: Source::all(),
            pending: Source::all().with_fields(|_| "status.phase=Pending".to_owned()),
            leases: Source::all(),
            api_service: Cached::new(),
            leader: Cached::new(),
        }
    }

    pub(super) async fn overview(&self) -> Value {
        let snapshot = self.snapshot().await;
        let mut page = overview::render(&snapshot, &self.history.borrow());
        page["trend"] = json!(self.trend.borrow().total);
        let session = &self.reader.session;
        page["cluster"] = json!({
            "server": session.server,
            "namespace": session.namespace,
            "allNamespaces": self.reader.all_namespaces,
        });
        page
    }

    /// Answers `api/leases` with all leases. That is by far the largest list, so the overview
    /// leaves it out.
    pub(super) async fn leases(&self) -> Value {
        let part = self.leases.get(&self.reader).await;
        let rows: Vec<_> = part.objects.iter().map(leases::row).collect();
        json!({"access": part.access, "leases": rows, "unreadable": part.unreadable})
    }

    pub(super) async fn usage(&self, days: u8) -> Value {
        self.usage.read(&self.reader, days).await
    }

    /// The traffic over time of the sites that the query names, each as `NAMESPACE/SITE`.
    pub(super) fn rates(&self, query: &str) -> Value {
        let trend = self.trend.borrow();
        let mut samples_by_site = BTreeMap::new();
        for (name, _) in form_urlencoded::parse(query.as_bytes()) {
            let samples: Vec<_> = trend.sites.get(&*name).into_iter().flatten().collect();
            samples_by_site.insert(name, samples);
        }
        json!(samples_by_site)
    }

    /// Answers "Why no proxy?" with a `LeaseReview`, the limits of the site, and remedies.
    pub(super) async fn why(&self, question: Question) -> Value {
        let mut session = self.reader.session.clone();
        session.namespace.clone_from(&question.namespace);
        match session.review(question.spec.clone()).await {
            Ok(review) => {
                let limits = Box::pin(SiteLimits::read(&session, &question.spec, &review)).await;
                let remedies = remedies(&question, &review, &limits);
                json!({"review": review, "limits": limits.explain(), "remedies": remedies})
            },
            Err(error) if is_about_question(&error) => json!({"invalid": error.to_string()}),
            Err(error) => json!({"access": Access::of_error(&error)}),
        }
    }

    /// Keeps sampling the AutoScalers and the crawls for the charts, even while no page is open.
    pub(super) async fn record_history(self: Rc<Self>) {
        loop {
            tokio::join!(self.read_scalers(), self.read_crawls());
            tokio::time::sleep(RECORD_INTERVAL).await;
        }
    }

    /// Reads the AutoScalers, and records their replicas in the history.
    async fn read_scalers(&self) -> Rc<Part<AutoScaler>> {
        let scalers = self.scalers.get(&self.reader).await;
        if let Access::Read { time, .. } = scalers.access {
            self.history.borrow_mut().record(&scalers.objects, time);
        }
        scalers
    }

    /// Reads today's usage and the sites, and records the speed of the crawls in the trend.
    async fn read_crawls(&self) -> (Days, Rc<Part<ProxySite>>) {
        let reader = &self.reader;
        let (today, sites) = tokio::join!(self.today.get(reader), self.sites.get(reader));
        // An outage must not look like a crawl that has stopped.
        let is_down = |access: &Access| matches!(access, Access::Unavailable { .. });
        if !is_down(&today.leased.access) && !is_down(&sites.access) {
            let now = reader.clock.now();
            let summaries = summarize_parts(&today, &sites, now);
            self.trend.borrow_mut().record(&summaries, now);
        }
        (today, sites)
    }

    async fn snapshot(&self) -> Snapshot {
        let reader = &self.reader;
        let Reader { session, clock, .. } = reader;
        let leader = Box::pin(async {
            let namespace = self.operator_namespace.find(session).await;
            read_leader(session, &namespace).await
        });
        let api_service = Box::pin(read_api_service(session));
        let (
            pools,
            proxies,
            scalers,
            rescales,
            demands,
            endpoints,
            metrics,
            cooldowns,
            (today, sites),
            pending,
            api_service,
            leader,
        ) = tokio::join!(
            self.pools.get(reader),
            self.proxies.get(reader),
            self.read_scalers(),
            self.rescales.get(reader),
            self.demands.get(reader),
            self.endpoints.get(reader),
            self.metrics.get(reader),
            self.cooldowns.get(reader),
            self.read_crawls(),
            self.pending.get(reader),
            self.api_service.get(clock, api_service),
            self.leader.get(clock, leader),
        );
        // While the lease API is down, dry runs would only repeat that.
        let dry_runs = if matches!(endpoints.access, Access::Unavailable { .. }) {
            DryRunResults::default()
        } else {
            let groups = lease_groups(&pools.objects, &proxies.objects, &endpoints.objects);
            Box::pin(self.dry_runs.get(reader, groups, &endpoints.objects)).await
        };
        Snapshot {
            dry_runs,
            now: clock.now(),
            pools,
            proxies,
            scalers,
            rescales,
            demands,
            endpoints,
            metrics,
            cooldowns,
            sites,
            today,
            pending,
            api_service,
            leader,
        }
    }
}

fn summarize_parts(today: &Days, sites: &Part<ProxySite>, now: Timestamp) -> Summaries {
    summarize(&today.leased.objects, today.owned(), &sites.objects, now)
}

/// For each reason in the review, returns a remedy that names the pool, the site or a proxy. A
/// remedy without such a name is left out, because the page already has the general remedy of each
/// reason.
fn remedies(
    question: &Question,
    review: &LeaseReviewStatus,
    limits: &SiteLimits,
) -> BTreeMap<&'static str, Remedy> {
    let (pool_namespace, requested_pool) = question.pool().unzip();
    let namespace = pool_namespace.unwrap_or(&question.namespace);
    let pool = review.fallback_pool.as_deref().or(requested_pool);
    let mut by_reason = BTreeMap::new();
    for counted in &review.reasons {
        let Some(reason) = Reason::named(&counted.reason) else {
            continue;
        };
        let mut scope = Scope::group_of(namespace, pool);
        // The remedy names one proxy as an example if there is no pool to name, or if that proxy is
        // unhealthy.
        if pool.is_none() || reason == Reason::Unhealthy {
            scope.proxy = review
                .proxies
                .iter()
                .find(|proxy| proxy.reason.as_deref() == Some(reason.name()))
                .map(|example| example.proxy.name.clone());
        }
        let remedy = match limits.remedy(reason) {
            Some(advice) => Remedy::from(advice),
            None => denial_remedy(reason, &scope, question.spec.target.as_deref()),
        };
        if remedy.advice != reason.remedy() {
            by_reason.insert(reason.name(), remedy);
        }
    }
    by_reason
}

/// Whether the user's question is at fault: the server refuses a field of the review, or does not
/// know its pool.
fn is_about_question(error: &Error) -> bool {
    error.is_object_missing()
        || matches!(error, Error::Request(kube::Error::Api(status)) if matches!(status.code, 400 | 422))
}
