//! Collects the problems that the dashboard shows as cards. Their words are those of `kubectl px
//! doctor`, `why` and `autoscaler why`, so that the page cannot contradict these commands. It adds
//! only what they are not asked about: what cannot be read, which leases lack a proxy, and
//! cooldowns without a crawl.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::REASON_WINDOW_TOO_SHORT;
use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_demand::LeaseDemandStatus;
use crawl_api::target::domain_of;
use runtime_kit::plural::count;
use serde::Serialize;

use super::overview::Overview;
use super::question::Question;
use super::source::Access;
use super::{key, sites};
use crate::autoscaler::why::describe_problem;
use crate::finding::remedies::denial_remedy;
use crate::finding::{Finding, Level, Remedy, Scope, Topic};
use crate::summary::{Severity, SiteSummary};
use crate::why::Answer;

/// The most sites in the same state that get a card each. A broad crawl can have the same problem
/// with hundreds of sites, and their cards must not hide other problems.
const MAX_SITES_ALIKE: usize = 3;

/// One card of the page: what is wrong, why, and what to do.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Problem {
    level: Level,
    title: String,
    /// The namespace and the pool of a crawl, because several can have the same title.
    crawler: Option<String>,
    cause: String,
    remedy: Option<Remedy>,
    /// The view with the details, and the text that its rows must have.
    view: Option<(&'static str, String)>,
    /// What the card's button "Why no proxy?" asks.
    why: Option<Question>,
    /// Whether `cause` is the verdict about a crawl, which includes the advice.
    is_verdict: bool,
}

impl Problem {
    fn new(level: Level, title: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            level,
            title: title.into(),
            crawler: None,
            cause: cause.into(),
            remedy: None,
            view: None,
            why: None,
            is_verdict: false,
        }
    }

    fn remedy(mut self, remedy: impl Into<Remedy>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    fn view(mut self, view: &'static str, text: impl Into<String>) -> Self {
        self.view = Some((view, text.into()));
        self
    }
}

/// What `why` says about the leases of a [`Question`].
pub(super) struct Explained {
    question: Question,
    /// The lines that say what keeps the proxies from the leases, and what to do.
    reasons: String,
}

impl Explained {
    /// Returns `None` if proxies are free, because the question is then not that of the leases.
    pub(super) fn new(question: Question, answer: &Answer) -> Option<Self> {
        (answer.review.free == 0).then(|| Self {
            question,
            reasons: answer.reasons.trim_end().to_owned(),
        })
    }
}

/// Returns the cards. Failures come before warnings. `namespace` is that of the session.
pub(super) fn find(
    overview: &Overview<'_>,
    answers: &[Explained],
    namespace: &str,
) -> Vec<Problem> {
    let mut problems = unread(overview, namespace);
    // `unread` says if the lease API is down, and knows that sooner than the doctor's last check.
    let mut findings: Vec<_> = overview
        .findings
        .iter()
        .filter(|finding| finding.level >= Level::Warn && finding.topic != Topic::LeaseApi)
        .collect();
    findings.sort_by_key(|finding| finding.topic);
    problems.extend(findings.into_iter().map(finding_card));
    problems.extend(crawl_cards(&overview.summaries.sites));
    problems.extend(unserved(overview).iter().map(|group| group.card(answers)));
    problems.extend(cooldown_cards(overview));
    let scalers = &overview.snapshot.scalers.objects;
    problems.extend(scalers.iter().flat_map(scaler_cards));
    problems.sort_by_key(|problem| Reverse(problem.level));
    problems
}

/// Returns the cards for resources that cannot be read. If a whole server is down, or all is
/// forbidden, there is one card for that.
fn unread(overview: &Overview<'_>, namespace: &str) -> Vec<Problem> {
    let kubernetes = overview.snapshot.kubernetes_parts();
    let lease_api = overview.snapshot.lease_parts();
    if let Some(cause) = outage_message(&kubernetes) {
        let problem = Problem::new(Level::Fail, "The cluster cannot be read", cause);
        let remedy = Remedy::run(
            "Check your connection and your login",
            "kubectl get proxypools",
        );
        return vec![problem.remedy(remedy)];
    }
    let mut all = kubernetes.iter().chain(&lease_api);
    if all.all(|(_, access)| matches!(access, Access::Forbidden { .. })) {
        let title = format!("You may read nothing in namespace {namespace}");
        let problem = Problem::new(Level::Fail, title, "So nothing was checked.");
        let remedy = "Start the dashboard with -n and a namespace in which you have a role, such as view or crawl-leaser";
        return vec![problem.remedy(remedy)];
    }
    let mut problems = Vec::new();
    let mut of_working_servers = kubernetes.to_vec();
    match outage_message(&lease_api) {
        Some(cause) => problems.push(lease_api_outage(cause, &overview.findings)),
        None => of_working_servers.extend(lease_api),
    }
    for (resource, access) in of_working_servers {
        if let Access::Unavailable { message } = access {
            let title = format!("The {resource} cannot be read");
            let remedy = Remedy::run(
                "If this lasts, try it yourself",
                format!("kubectl get {resource} -A"),
            );
            problems.push(Problem::new(Level::Warn, title, message.clone()).remedy(remedy));
        }
    }
    problems
}

/// Returns the error of a server that is down, which means that some of its resources are
/// unavailable and none was read. A forbidden resource shows nothing, because kube-apiserver refuses
/// it without asking the server.
fn outage_message(resources: &[(&str, &Access)]) -> Option<String> {
    if resources.iter().any(|(_, access)| access.is_read()) {
        return None;
    }
    resources.iter().find_map(|(_, access)| match access {
        Access::Unavailable { message } => Some(message.clone()),
        Access::Read { .. } | Access::Forbidden { .. } => None,
    })
}

/// The card for an outage of lease-apiserver. If the doctor has noticed it too, its finding says
/// more than the `cause`, which is the error of a request.
fn lease_api_outage(cause: String, findings: &[Finding]) -> Problem {
    let title = "The lease API is unavailable, so crawlers get no new leases".to_owned();
    let failure = findings
        .iter()
        .find(|finding| finding.topic == Topic::LeaseApi && finding.level == Level::Fail);
    match failure {
        Some(finding) => Problem {
            title,
            ..finding_card(finding)
        },
        None => Problem::new(Level::Fail, title, cause)
            .remedy("Check that lease-apiserver runs, and look at its logs"),
    }
}

/// The card for a finding of the doctor. It links to the proxies that the finding concerns.
fn finding_card(finding: &Finding) -> Problem {
    let filter = match finding.affected.as_slice() {
        [] => None,
        [only] if only.pool.is_some() || only.proxy.is_some() => Some(only.to_string()),
        _ => Some(String::new()),
    };
    let mut title = finding.subject.clone();
    if let Some(first) = title.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    Problem {
        remedy: finding.remedy.clone(),
        view: filter.map(|filter| ("proxies", filter)),
        ..Problem::new(finding.level, title, &finding.message)
    }
}

/// Returns a card for each crawl in trouble, with the verdict of `why`. `crawls` must be sorted by
/// level and state.
fn crawl_cards(crawls: &[SiteSummary]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for alike in crawls.chunk_by(|a, b| (a.state, a.level) == (b.state, b.level)) {
        let first = &alike[0];
        let level = match first.level {
            Severity::Ok | Severity::Idle => continue,
            Severity::Warn => Level::Warn,
            Severity::Fail => Level::Fail,
        };
        if alike.len() > MAX_SITES_ALIKE {
            let title = format!("{} crawls: {}", alike.len(), first.title);
            let cause = format!("This is one of them: {}", first.verdict);
            problems.push(Problem::new(level, title, cause).view("sites", first.title));
            continue;
        }
        for crawl in alike {
            let title = format!("{}: {}", crawl.site, crawl.title);
            let mut problem = Problem::new(level, title, &crawl.verdict);
            let pool = sites::group_of(crawl).filter(|group| group.pool.is_some());
            let through = pool
                .map(|pool| format!(", pool {pool}"))
                .unwrap_or_default();
            problem.crawler = Some(format!("namespace {}{through}", crawl.namespace));
            problem.remedy = crawl.command.as_ref().map(|it| Remedy::run("Run", it));
            problems.push(problem.view("sites", &crawl.site));
        }
    }
    for problem in &mut problems {
        problem.is_verdict = true;
    }
    problems
}

/// Leases that wait for a proxy or were denied one: those of a pool, or else a group of waiting
/// leases whose pool the user cannot see.
pub(super) struct Unserved<'a> {
    pub(super) why: &'a Question,
    leases: i32,
    /// The reason for which most of them were denied, if it still applies.
    denial: Option<Reason>,
}

/// The number of leases that lack a proxy of the pool. A crawl that has exits keeps a spare lease
/// waiting for as long as it could be faster, which is no shortage.
fn lacking_leases(demand: &LeaseDemandStatus) -> i32 {
    let scaling = demand.for_scaling;
    let unsuited = demand.need_own_exit.unwrap_or(0) + demand.fit_no_proxy.unwrap_or(0);
    scaling.waiting + scaling.denied + scaling.denied_in_cooldown + unsuited
        - demand.spare.unwrap_or(0)
}

/// The reason for which more than half of the lacking leases were denied. A denial counts for up to
/// five minutes, so this is `None` if the pool no longer shows any sign of that reason.
fn main_denial(demand: &LeaseDemandStatus, has_cooldowns: bool) -> Option<Reason> {
    let reasons = demand.denial_reasons.iter();
    let (name, leases) = reasons.max_by_key(|(_, leases)| **leases)?;
    let reason = Reason::named(name)?;
    let still_applies = match reason.shortage() {
        Shortage::Mismatch => true,
        Shortage::Cooldown => has_cooldowns,
        Shortage::Unusable => !demand.not_leasable.is_empty(),
        Shortage::InUse if reason == Reason::AtCapacity => demand.active >= demand.capacity,
        Shortage::InUse => demand.active > 0,
    };
    (still_applies && *leases > lacking_leases(demand) / 2).then_some(reason)
}

/// Returns the leases without a proxy, the largest group first. It leaves out those of a crawl that
/// has failed, because the card of that crawl says why.
pub(super) fn unserved<'a>(overview: &'a Overview<'_>) -> Vec<Unserved<'a>> {
    let mut groups = Vec::new();
    let mut counted = BTreeSet::new();
    let pairs = overview.pools_at_sites.iter();
    let with_cooldowns: BTreeSet<_> = pairs
        .filter(|pair| pair.in_cooldown > 0)
        .map(|pair| &pair.group)
        .collect();
    for pool in &overview.pools {
        if let Some(demand) = &pool.demand {
            counted.insert(pool.scope());
            groups.push(Unserved {
                why: &pool.why,
                leases: lacking_leases(demand),
                denial: main_denial(demand, with_cooldowns.contains(&pool.scope())),
            });
        }
    }
    for waiters in &overview.waiters {
        if !counted.contains(&waiters.why.group()) {
            groups.push(Unserved {
                why: &waiters.why,
                leases: waiters.leases,
                denial: None,
            });
        }
    }
    let failed = failed_crawls(overview);
    groups.retain(|group| {
        let site = group.why.site.as_deref().map(domain_of);
        group.leases > 0 && !site.is_some_and(|site| failed.contains(&(group.why.group(), site)))
    });
    groups.sort_by_key(|group| Reverse(group.leases));
    groups
}

impl Unserved<'_> {
    fn card(&self, answers: &[Explained]) -> Problem {
        let group = self.why.group();
        let wanted = match &group.pool {
            Some(_) => format!("of {}", group.describe()),
            None => format!("in namespace {}", group.namespace),
        };
        let title = format!("No proxy {wanted} for {}", count(self.leases, "lease"));
        let answer = answers.iter().find(|answer| answer.question == *self.why);
        let mut problem = match (answer, self.denial) {
            (Some(answer), _) => Problem::new(Level::Warn, title, &answer.reasons),
            (None, Some(reason)) => {
                let cause = format!(
                    "Most were denied for {}: {}.",
                    reason.name(),
                    reason.meaning()
                );
                Problem::new(Level::Warn, title, cause).remedy(denial_remedy(reason, &group, None))
            },
            (None, None) => Problem::new(Level::Warn, title, "They wait, or were denied in the last five minutes.")
                .remedy("Ask \"Why no proxy?\" with their namespace, selector and site. The role view is not enough for that"),
        };
        problem.why = Some(self.why.clone());
        problem
    }
}

/// The pool and the site of each crawl that has failed.
fn failed_crawls<'a>(overview: &'a Overview<'_>) -> BTreeSet<(Scope, &'a str)> {
    let crawls = overview.summaries.sites.iter();
    crawls
        .filter(|crawl| crawl.level == Severity::Fail)
        .filter_map(|crawl| Some((sites::group_of(crawl)?, crawl.site.as_str())))
        .collect()
}

/// Returns a card for each site for which most of a pool is in cooldown, unless a crawl has a card
/// for that. The crawl may have ended, or belong to a namespace that the user cannot read.
fn cooldown_cards(overview: &Overview<'_>) -> Vec<Problem> {
    let failed = failed_crawls(overview);
    let mut problems = Vec::new();
    for pair in &overview.pools_at_sites {
        let site = pair.site.as_str();
        if pair.in_cooldown > pair.exits / 2 && !failed.contains(&(pair.group.clone(), site)) {
            let title = format!("{site}: most exits are in cooldown");
            let problem = Problem::new(Level::Warn, title, pair.describe_cooldowns());
            let remedy = denial_remedy(Reason::InCooldown, &pair.group, Some(site));
            problems.push(problem.remedy(remedy).view("sites", site));
        }
    }
    problems
}

/// Returns a card for each condition to which `autoscaler why` draws attention.
fn scaler_cards(scaler: &AutoScaler) -> Vec<Problem> {
    let (namespace, name) = key(scaler);
    let mut problems = Vec::new();
    for condition in scaler.status.iter().flat_map(|status| &status.conditions) {
        // This is only advice about a window that the user has chosen, and may stay for good.
        if condition.reason == REASON_WINDOW_TOO_SHORT {
            continue;
        }
        let Some((cause, advice)) = describe_problem(condition) else {
            continue;
        };
        let remedy = if let Some(advice) = advice {
            Remedy::from(advice)
        } else {
            let command = format!("kubectl px autoscaler why {name} -n {namespace}");
            Remedy::run("See how it decides", command)
        };
        let title = format!("AutoScaler {namespace}/{name} cannot follow the load");
        let problem = Problem::new(Level::Warn, title, cause).remedy(remedy);
        problems.push(problem.view("scalers", format!("{namespace}/{name}")));
    }
    problems
}
