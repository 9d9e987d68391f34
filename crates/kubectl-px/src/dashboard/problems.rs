//! Collects the problems that the dashboard shows as cards: APIs that cannot be read, the findings
//! of `kubectl px doctor` and `kubectl px autoscaler why`, bans, and pools with too few proxies.

use std::cmp::Reverse;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::{LEASES_SERVED, REASON_WINDOW_TOO_SHORT};
use serde::Serialize;

use super::causes::{self, Link};
use super::cluster::Snapshot;
use super::leases::{Question, Waiters};
use super::pools::PoolRow;
use super::sites::{self, SiteRow};
use super::source::Access;
use super::{count, crawls, key, rates, shortage};
use crate::autoscaler::why::describe_problem;
use crate::doctor::{check_fleet, check_leasing, unreadable_object};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};
use crate::summary::{SiteSummary, State};

/// The most groups of waiting leases that get a card. Each site has its own group, and the view Leases shows all of them.
const MAX_WAITING_GROUPS: usize = 3;

/// One card of the page: what is wrong, why, and what to do.
#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) level: Level,
    pub(super) title: String,
    pub(super) cause: String,
    /// The other problems that follow from this one.
    pub(super) effects: Vec<String>,
    pub(super) remedy: Option<Remedy>,
    /// How the problem relates to others, so that `causes` can merge them.
    #[serde(skip)]
    pub(super) link: Option<Link>,
    /// The view with the details, and the text for its filter.
    view: Option<(&'static str, String)>,
    /// What the card's button "Why no proxy?" asks.
    pub(super) why: Option<Question>,
    /// The state of the sites, if the problem comes from their summary. Then `cause` is a verdict, and includes the advice.
    pub(super) state: Option<State>,
}

/// The most cards for one kind of problem. A broad crawl can have the same problem with hundreds of
/// sites, and their cards must not hide other problems.
pub(super) const MAX_OF_ONE_KIND: usize = 3;

/// Returns a `card` for each of the first [`MAX_OF_ONE_KIND`] items. If there are more, `summary`
/// makes one further card from their number.
pub(super) fn first_few<T>(
    mut items: impl Iterator<Item = T>,
    card: impl FnMut(T) -> Problem,
    summary: impl FnOnce(usize) -> Problem,
) -> Vec<Problem> {
    let mut problems: Vec<_> = items.by_ref().take(MAX_OF_ONE_KIND).map(card).collect();
    let more = items.count();
    if more > 0 {
        problems.push(summary(more));
    }
    problems
}

impl Problem {
    pub(super) fn new(level: Level, title: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            level,
            title: title.into(),
            cause: cause.into(),
            effects: Vec::new(),
            remedy: None,
            link: None,
            view: None,
            why: None,
            state: None,
        }
    }

    pub(super) fn of_finding(title: impl Into<String>, finding: Finding) -> Self {
        Self {
            remedy: finding.remedy,
            ..Self::new(finding.level, title, finding.message)
        }
    }

    pub(super) fn remedy(mut self, remedy: impl Into<Remedy>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    pub(super) fn link(mut self, link: Link) -> Self {
        self.link = Some(link);
        self
    }

    pub(super) fn view(mut self, view: &'static str, filter: impl Into<String>) -> Self {
        self.view = Some((view, filter.into()));
        self
    }

    pub(super) fn why(mut self, question: Question) -> Self {
        self.why = Some(question);
        self
    }
}

/// Returns one card for each cause of a problem. Failures come before warnings.
pub(super) fn find(
    snapshot: &Snapshot,
    summaries: &[SiteSummary],
    pools: &[PoolRow],
    sites: &[SiteRow],
    waiters: &[Waiters],
) -> Vec<Problem> {
    let mut problems = unavailable(snapshot);
    problems.extend(doctor_problems(snapshot));
    problems.extend(crawls::problems(summaries, snapshot));
    problems.extend(sites::problems(sites, summaries, snapshot.now));
    for pool in pools {
        problems.extend(shortage::problems(pool, sites, &snapshot.scalers.access));
    }
    problems.extend(rates::problems(&snapshot.sites.objects));
    let groups = waiters
        .iter()
        .filter_map(|group| waiting_without_demand(group, pools));
    problems.extend(groups.take(MAX_WAITING_GROUPS));
    for scaler in &snapshot.scalers.objects {
        problems.extend(scaler_problems(scaler, pools));
    }
    problems.retain(|problem| problem.level >= Level::Warn);
    let mut problems = causes::merge(problems);
    problems.sort_by_key(|problem| Reverse(problem.level));
    problems
}

/// Returns the problems for resources that cannot be read. If a whole server is down, it gets one
/// card for all its resources.
fn unavailable(snapshot: &Snapshot) -> Vec<Problem> {
    let kubernetes = snapshot.kubernetes_parts();
    if let Some(cause) = outage_message(&kubernetes) {
        let problem = Problem::new(Level::Fail, "The cluster cannot be read", cause);
        let remedy = Remedy::run(
            "Check your connection and your login",
            "kubectl get proxypools",
        );
        return vec![problem.remedy(remedy)];
    }
    let mut problems = Vec::new();
    let mut of_working_servers = kubernetes.to_vec();
    let lease_api = snapshot.lease_parts();
    match outage_message(&lease_api) {
        Some(cause) => problems.push(lease_api_outage(cause, &snapshot.api_service)),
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
    let is_any_read = resources
        .iter()
        .any(|(_, access)| matches!(access, Access::Read { .. }));
    if is_any_read {
        return None;
    }
    resources.iter().find_map(|(_, access)| match access {
        Access::Unavailable { message } => Some(message.clone()),
        Access::Read { .. } | Access::Forbidden { .. } => None,
    })
}

/// The problem that lease-apiserver is down. If the check of its APIService has failed too, that
/// finding says more than the `cause`, which is the error of a request.
fn lease_api_outage(cause: String, api_service: &Finding) -> Problem {
    let title = "The lease API is unavailable, so crawlers get no new leases";
    if api_service.level == Level::Fail {
        return Problem::of_finding(title, api_service.clone());
    }
    Problem::new(Level::Fail, title, cause)
        .remedy("Check that lease-apiserver runs, and look at its logs")
}

/// Returns the problems that the checks of `kubectl px doctor` find. Checks that have passed are
/// among them, and [`find`] removes those by their level.
fn doctor_problems(snapshot: &Snapshot) -> Vec<Problem> {
    let Snapshot {
        pools,
        proxies,
        scalers,
        leader,
        ..
    } = snapshot;
    let mut problems = vec![Problem::of_finding(
        "The operator has no working leader",
        Finding::clone(leader),
    )];
    let unreadable = [&proxies.unreadable, &pools.unreadable, &scalers.unreadable];
    for message in unreadable.into_iter().flatten() {
        let finding = unreadable_object(message.clone());
        problems.push(Problem::of_finding("An object cannot be read", finding));
    }
    for finding in &snapshot.dry_runs.admission {
        problems.push(Problem::of_finding(
            "Admission refuses leases",
            finding.clone(),
        ));
    }

    let mut findings = check_fleet(&proxies.objects, &pools.objects);
    findings.extend(check_leasing(
        &snapshot.dry_runs.outcomes,
        &snapshot.endpoints.objects,
    ));
    // In the order of topics, causes come before their effects.
    findings.sort_by_key(|finding| finding.topic);
    problems.extend(findings.into_iter().map(fleet_problem));
    problems
}

/// Makes the card for a finding about proxies or pools. If it concerns only one of them, the card
/// links to that one.
fn fleet_problem(finding: Finding) -> Problem {
    let title = headline(&finding);
    let link = Link::of_finding(&finding);
    let filter = match finding.affected.as_slice() {
        [only] if only.pool.is_some() || only.proxy.is_some() => only.to_string(),
        _ => String::new(),
    };
    Problem::of_finding(title, finding)
        .link(link)
        .view("proxies", filter)
}

/// The sentences that say where no dry run has shown whether leases are granted.
pub(super) fn unchecked(snapshot: &Snapshot) -> Vec<String> {
    check_leasing(&snapshot.dry_runs.outcomes, &[])
        .into_iter()
        .filter(Finding::is_unchecked)
        .map(|finding| finding.message)
        .collect()
}

/// The title of the card for a finding.
fn headline(finding: &Finding) -> String {
    let subject = &finding.subject;
    let first = finding.affected.first();
    let group = first.filter(|first| first.proxy.is_none());
    let group_name = group.map(Scope::describe).unwrap_or_default();
    let title = match finding.topic {
        Topic::RejectedCredentials => {
            return format!(
                "The cloud of {subject} rejects the operator's credentials: they have expired or are wrong"
            );
        },
        Topic::Provider => return format!("The operator cannot manage the instances of {subject}"),
        Topic::Unleasable | Topic::NoLease | Topic::Cooldown if group.is_some() => {
            return format!("Crawlers get no lease from {group_name}");
        },
        Topic::MissingMembers => return format!("Not all members of {group_name} are ready"),
        Topic::Rollout => return format!("The rollout of {group_name} has stopped"),
        Topic::BanReplacement => {
            return format!("New addresses do not help {group_name} against a ban");
        },
        Topic::List => return format!("The list of {group_name} is not fully used"),
        Topic::MissingFallback => return format!("A fallback of {group_name} does not exist"),
        Topic::UnlimitedFallback => return format!("The fallback {group_name} has no budget"),
        Topic::BudgetSpent => return format!("The daily budget of {group_name} is spent"),
        Topic::AllowedNamespaces => {
            return format!("The allowedNamespaces of {group_name} are invalid");
        },
        Topic::Other if group.is_some() => return format!("Something is wrong with {group_name}"),
        Topic::Unleasable | Topic::NoLease | Topic::Cooldown => "Proxies cannot be leased",
        Topic::NotProvisioned => "Proxies have no instance or address",
        Topic::Unhealthy => "Proxies fail their health checks",
        Topic::Readiness if finding.level == Level::Fail => "No proxy is ready",
        Topic::Readiness => "Some proxies are not ready",
        Topic::Withheld | Topic::Postponed => "The operator holds back new instances",
        Topic::Correlated => "Many proxies fail for the same reason",
        Topic::PausedPool => "A pool is paused",
        Topic::OutdatedLogins => "Machines do not know which leases have ended",
        Topic::Open => "Proxies can be used without a password",
        Topic::Unchecked | Topic::Other => subject,
    };
    title.to_owned()
}

/// Returns a problem for waiting leases that no `LeaseDemand` counts, because they name no pool, or
/// one that the user cannot see.
fn waiting_without_demand(group: &Waiters, pools: &[PoolRow]) -> Option<Problem> {
    let Waiters { why, leases } = group;
    let mut counted = pools.iter().filter(|pool| pool.demand.is_some());
    if counted.any(|pool| why.pool() == Some((pool.namespace.as_str(), pool.name.as_str()))) {
        return None;
    }
    let title = format!(
        "No proxy for {} in namespace {}",
        count(*leases, "lease"),
        why.namespace
    );
    let cause = match why.pool() {
        Some((namespace, name)) => {
            format!("Crawlers wait for pool {namespace}/{name}, whose demand this page cannot see.")
        },
        None => "Crawlers wait for proxies without naming a pool.".to_owned(),
    };
    let problem = Problem::new(Level::Warn, title, cause)
        .remedy("Click \"Why no proxy?\" to see what keeps each proxy from these leases")
        .view("leases", "Pending")
        .why(why.clone());
    Some(problem)
}

/// Returns a problem for each condition of an AutoScaler that needs the user's attention.
fn scaler_problems(scaler: &AutoScaler, pools: &[PoolRow]) -> Vec<Problem> {
    let (namespace, name) = key(scaler);
    let has_demand = pools.iter().any(|pool| {
        pool.demand.is_some()
            && pool.namespace == namespace
            && pool.name == scaler.spec.target_ref.name
    });
    let mut problems = Vec::new();
    for condition in scaler.status.iter().flat_map(|status| &status.conditions) {
        // This is only advice about a window that the user has chosen, and may stay for good.
        if condition.reason == REASON_WINDOW_TOO_SHORT {
            continue;
        }
        // The pool's own card already says why its crawlers wait.
        if condition.type_ == LEASES_SERVED && has_demand {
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
