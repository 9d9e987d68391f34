//! Reads from the API server everything that the dashboard shows. [`Cluster`] has a method for each
//! route of the page's API.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::REASON_SUCCESSFUL_RESCALE;
use crawl_api::cooldown::ProxyCooldown;
use crawl_api::lease::ProxyLease;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::proxy_metrics::ProxyMetrics;
use crawl_api::site::ProxySite;
use crawl_api::usage::{NOW, PoolUsage};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};
use url::form_urlencoded;

use super::ends;
use super::history::History;
use super::leases;
use super::overview::{self, Overview};
use super::problems::Explained;
use super::proxies;
use super::question::Question;
use super::source::{Access, Part, Reader, Source, Trial};
use super::trend::Trend;
use super::usage::{Days, Usage};
use crate::doctor::{Fleet, check_servers};
use crate::error::Error;
use crate::finding::{Finding, Level, Scope, Topic};
use crate::operator_namespace::OperatorNamespace;
use crate::session::Session;
use crate::summary::{Summaries, summarize};
use crate::terminal::print_to_stderr;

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
}

impl Snapshot {
    /// The objects that the doctor checks.
    pub(super) fn fleet(&self) -> Fleet<'_> {
        let may_list_proxies = self.proxies.access.is_read();
        Fleet {
            proxies: may_list_proxies.then_some(&self.proxies.objects[..]),
            pools: &self.pools.objects,
            endpoints: &self.endpoints.objects,
            sites: &self.sites.objects,
            scalers: &self.scalers.objects,
        }
    }

    fn leasing_state(&self) -> LeasingState {
        let pools = self.pools.objects.iter();
        let of_pools = pools.map(|pool| (Scope::of_pool(pool), None));
        let of_proxies = self.endpoints.objects.iter().map(|endpoint| {
            let status = endpoint.status.as_ref();
            let refusal = status.and_then(|status| status.reason.clone());
            (Scope::of_endpoint(endpoint).group(), refusal)
        });
        LeasingState {
            is_api_down: self.endpoints.access.is_unavailable(),
            groups: of_pools.chain(of_proxies).collect(),
        }
    }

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

/// If this changes, earlier dry runs and answers of `why` no longer hold.
#[derive(Clone, PartialEq)]
struct LeasingState {
    is_api_down: bool,
    /// Each pool, and each reason for which its proxies refuse leases.
    groups: BTreeSet<(Scope, Option<String>)>,
}

/// The sources of all data that the page shows, and the history that the dashboard has recorded.
pub(super) struct Cluster {
    reader: Reader,
    operator_namespace: OperatorNamespace,
    /// The replicas of the AutoScalers over time.
    history: RefCell<History>,
    /// The speed of the crawls over time.
    trend: RefCell<Trend>,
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
    /// The leases of other namespaces on the proxies of those that were read.
    pool_leases: Source<PoolUsage>,
    /// The findings for which the doctor has to send requests.
    doctor: Trial<LeasingState, Vec<Finding>>,
    /// What `why` says about the leases that lack a proxy.
    answers: Trial<(Vec<Question>, LeasingState), Vec<Explained>>,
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
            pool_leases: Source::all().with_fields(|_| format!("metadata.name={NOW}")),
            doctor: Trial::new(),
            answers: Trial::new(),
        }
    }

    pub(super) async fn overview(&self) -> Value {
        let snapshot = self.snapshot().await;
        let clock = &self.reader.clock;
        let ask_doctor = Box::pin(self.ask_doctor(&snapshot));
        let state = snapshot.leasing_state();
        let findings = self.doctor.get(clock, state.clone(), ask_doctor).await;
        let overview = Overview::new(&snapshot, &findings);
        let questions = overview.questions();
        let mut answers = Rc::default();
        if !questions.is_empty() {
            let explain = Box::pin(self.explain(questions.clone()));
            answers = self.answers.get(clock, (questions, state), explain).await;
        }
        let mut page = overview.render(&answers, &self.reader.session.namespace);
        page["trend"] = json!(self.trend.borrow().total);
        let session = &self.reader.session;
        page["cluster"] = json!({
            "server": session.server,
            "namespace": session.namespace,
            "allNamespaces": self.reader.all_namespaces,
        });
        page
    }

    /// Runs those checks of `kubectl px doctor` that send requests.
    async fn ask_doctor(&self, snapshot: &Snapshot) -> Vec<Finding> {
        let session = &self.reader.session;
        let servers = Box::pin(async {
            let home = self.operator_namespace.find(session).await;
            let checked = Box::pin(check_servers(session, &home)).await;
            (home, checked)
        });
        let limit = session.request_timeout.unwrap_or(REQUEST_TIMEOUT);
        let Ok((home, (mut findings, can_lease))) = tokio::time::timeout(limit, servers).await
        else {
            let message = "not checked, because they do not answer in time";
            return vec![Finding::new(Level::Note, "servers", message).about(Topic::Unchecked, [])];
        };
        let can_lease = can_lease && !snapshot.endpoints.access.is_unavailable();
        let fleet = snapshot.fleet();
        findings.extend(Box::pin(fleet.try_out(session, &home, can_lease)).await);
        findings
    }

    /// Asks `why` each question. One that it does not answer, as for a viewer, is left out.
    async fn explain(&self, questions: Vec<Question>) -> Vec<Explained> {
        let answers = questions.into_iter().map(async |question| {
            let answer = question.ask(&self.reader.session).await.ok()?;
            Explained::new(question, &answer)
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    pub(super) async fn proxies(&self) -> Value {
        json!({"proxies": proxies::rows(&self.snapshot().await)})
    }

    /// Answers `api/exits?SITE` with all proxies, and what was reported about them for that site.
    pub(super) async fn exits(&self, query: &str) -> Value {
        let mut fields = form_urlencoded::parse(query.as_bytes());
        let (site, _) = fields.next().unwrap_or_default();
        let rows = proxies::rows(&self.snapshot().await);
        let exits: Vec<_> = rows.iter().map(|proxy| proxy.exit(&site)).collect();
        json!({"site": site, "exits": exits})
    }

    pub(super) async fn ends(&self) -> Value {
        ends::render(&self.snapshot().await)
    }

    pub(super) async fn scalers(&self) -> Value {
        let snapshot = self.snapshot().await;
        overview::scalers(&snapshot, &self.history.borrow())
    }

    /// Answers `api/leases` with all leases. That is by far the largest list, so the overview
    /// leaves it out.
    pub(super) async fn leases(&self) -> Value {
        let own = self.leases.get(&self.reader).await;
        let mut on_pools = None;
        if !own.access.covers_all() {
            on_pools = Some(self.pool_leases.get(&self.reader).await);
        }
        leases::render(&own, on_pools.as_deref())
    }

    pub(super) async fn usage(&self, days: u8) -> Value {
        self.usage.read(&self.reader, days).await
    }

    /// The traffic over time of the sites that the query names, each by the key of its row.
    pub(super) fn rates(&self, query: &str) -> Value {
        let trend = self.trend.borrow();
        let mut samples_by_site = BTreeMap::new();
        for (name, _) in form_urlencoded::parse(query.as_bytes()) {
            let samples: Vec<_> = trend.sites.get(&*name).into_iter().flatten().collect();
            samples_by_site.insert(name, samples);
        }
        json!(samples_by_site)
    }

    /// Answers "Why no proxy?" with the text of `kubectl px why`, and its verdict for each proxy.
    pub(super) async fn why(&self, question: Question) -> Value {
        match question.ask(&self.reader.session).await {
            Ok(answer) => json!(answer),
            Err(error) if is_about_question(&error) => json!({"invalid": error.to_string()}),
            Err(error) => json!({"access": Access::of_error(&error)}),
        }
    }

    /// Says on the terminal if the page will not show all namespaces, although none was named.
    pub(super) async fn warn_of_narrow_scope(&self) {
        let access = &self.sites.get(&self.reader).await.access;
        if self.reader.all_namespaces && !access.covers_all() && !access.is_unavailable() {
            print_to_stderr(&format!(
                "You may not list across the cluster, so the page shows only namespace {} of your context. Choose another with -n NAMESPACE.",
                self.reader.session.namespace
            ));
        }
    }

    /// Keeps sampling the AutoScalers and the crawls for the charts, even while no page is open.
    pub(super) async fn record_history(&self) {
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
        if !today.leased.access.is_unavailable() && !sites.access.is_unavailable() {
            let now = reader.clock.now();
            let summaries = summarize_parts(&today, &sites, now);
            self.trend.borrow_mut().record(&summaries, now);
        }
        (today, sites)
    }

    async fn snapshot(&self) -> Snapshot {
        let reader = &self.reader;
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
        );
        Snapshot {
            now: reader.clock.now(),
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
        }
    }
}

fn summarize_parts(today: &Days, sites: &Part<ProxySite>, now: Timestamp) -> Summaries {
    summarize(&today.leased.objects, today.owned(), &sites.objects, now)
}

/// Whether the user's question is at fault: the server refuses a field of the review, or does not
/// know its pool.
fn is_about_question(error: &Error) -> bool {
    error.is_object_missing()
        || matches!(error, Error::Usage(_))
        || matches!(error, Error::Request(kube::Error::Api(status)) if matches!(status.code, 400 | 422))
}
