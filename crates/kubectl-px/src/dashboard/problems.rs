//! What is wrong, in words: the findings of `kubectl px doctor` and `kubectl px autoscaler why`, bans, and shortages.

use std::cmp::Reverse;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::{LEASES_SERVED, METRICS_CHECKED};
use crawl_api::conditions as c;
use serde::Serialize;

use super::cluster::Snapshot;
use super::leases::{Question, Waiters};
use super::pools::PoolRow;
use super::rates::{self, RateRow};
use super::sites::{self, SiteRow};
use super::source::Access;
use super::{count, key, shortage};
use crate::autoscaler::why::describe_problem;
use crate::doctor::{Finding, Level, check_fleet, unreadable_object};

/// There is a group for each site. The view Leases has all.
const MAX_WAITING_GROUPS: usize = 3;

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    level: Level,
    title: String,
    cause: String,
    remedy: Option<String>,
    /// The view with the details, and the text for its filter.
    view: Option<(&'static str, String)>,
    why: Option<Question>,
}

impl Problem {
    pub(super) fn new(level: Level, title: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            level,
            title: title.into(),
            cause: cause.into(),
            remedy: None,
            view: None,
            why: None,
        }
    }

    pub(super) fn of_finding(title: impl Into<String>, finding: Finding) -> Self {
        Self {
            remedy: finding.remedy,
            ..Self::new(finding.level, title, finding.message)
        }
    }

    pub(super) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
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

/// Failures come before warnings, and causes before what follows from them.
pub(super) fn find(
    snapshot: &Snapshot,
    pools: &[PoolRow],
    sites: &[SiteRow],
    rates: &[RateRow],
    waiters: &[Waiters],
) -> Vec<Problem> {
    let mut problems = unavailable(snapshot);
    problems.extend(of_doctor(snapshot));
    problems.extend(sites::problems(sites, snapshot.now));
    for pool in pools {
        problems.extend(shortage::problems(pool, sites, &snapshot.scalers.access));
        problems.extend(shortage::at_site_limit(pool, rates));
    }
    problems.extend(rates::problems(&snapshot.sites.objects));
    let groups = waiters.iter().filter_map(|group| uncounted(group, pools));
    problems.extend(groups.take(MAX_WAITING_GROUPS));
    for scaler in &snapshot.scalers.objects {
        problems.extend(of_scaler(scaler, pools));
    }
    problems.retain(|problem| problem.level >= Level::Warn);
    problems.sort_by_key(|problem| Reverse(problem.level));
    problems
}

fn unavailable(snapshot: &Snapshot) -> Vec<Problem> {
    let (own, leases) = (snapshot.own_parts(), snapshot.lease_parts());
    let message = |access: &Access| match access {
        Access::Unavailable { message } => Some(message.clone()),
        Access::Read { .. } | Access::Forbidden { .. } | Access::NotServed => None,
    };
    // Forbidden parts say nothing about a server: kube-apiserver refuses them without asking it.
    let outage = |parts: &[(&str, &Access)]| {
        let is_read = parts
            .iter()
            .any(|(_, access)| matches!(access, Access::Read { .. }));
        parts
            .iter()
            .find_map(|(_, access)| message(access))
            .filter(|_| !is_read)
    };
    if let Some(cause) = outage(&own) {
        let problem = Problem::new(Level::Fail, "The cluster cannot be read", cause);
        return vec![
            problem.remedy("Check your connection and your login: kubectl get proxypools"),
        ];
    }
    let mut problems = Vec::new();
    let mut single = own.to_vec();
    let title = "The lease API is unavailable, so crawlers get no new leases";
    match outage(&leases) {
        Some(_) if snapshot.api_service.level == Level::Fail => {
            problems.push(Problem::of_finding(
                title,
                Finding::clone(&snapshot.api_service),
            ));
        },
        Some(cause) => {
            let problem = Problem::new(Level::Fail, title, cause);
            problems.push(problem.remedy("Check that lease-apiserver runs, and look at its logs"));
        },
        None => single.extend(leases),
    }
    problems.extend(single.into_iter().filter_map(|(resource, access)| {
        let title = format!("The {resource} cannot be read");
        Some(Problem::new(Level::Warn, title, message(access)?))
    }));
    problems
}

fn of_doctor(snapshot: &Snapshot) -> Vec<Problem> {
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
    problems.extend(unreadable.into_iter().flatten().map(|message| {
        Problem::of_finding(
            "An object cannot be read",
            unreadable_object(message.clone()),
        )
    }));
    problems.extend(
        check_fleet(&proxies.objects, &pools.objects)
            .into_iter()
            .map(|finding| {
                let title = headline(&finding);
                Problem::of_finding(title, finding).view("proxies", "")
            }),
    );
    problems
}

/// Doctor begins its messages with the reason.
fn headline(finding: &Finding) -> String {
    let begins = |text: &str| finding.message.starts_with(text);
    let subject = finding.subject.as_str();
    if subject.starts_with("provider ") {
        return if begins(c::REASON_CREDENTIALS_REJECTED) {
            format!(
                "The cloud of {subject} rejects the operator's credentials: they have expired or are wrong"
            )
        } else {
            format!("The operator cannot manage the instances of {subject}")
        };
    }
    let title = match subject {
        "proxies" if begins("unhealthy") => "Proxies fail their health checks",
        "proxies" if begins("not provisioned") => "Proxies have no instance or address",
        "proxies" => "No proxy is ready",
        "pools" => "Pools do not have the members that they should",
        "lists" => "Pools do not use their whole list of proxies",
        "withheld" => "The operator holds back new instances",
        "correlated" => "Many proxies fail for the same reason",
        "paused" => "A pool is paused",
        other => other,
    };
    title.to_owned()
}

/// Leases that wait and are in no demand: they name no pool, or one that the user cannot see.
fn uncounted(group: &Waiters, pools: &[PoolRow]) -> Option<Problem> {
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
    let problem = Problem::new(Level::Warn, title, cause);
    Some(problem.view("leases", "Pending").why(why.clone()))
}

fn of_scaler(scaler: &AutoScaler, pools: &[PoolRow]) -> Vec<Problem> {
    let (namespace, name) = key(scaler);
    let has_demand = pools.iter().any(|pool| {
        pool.demand.is_some()
            && pool.namespace == namespace
            && pool.name == scaler.spec.target_ref.name
    });
    let conditions = scaler.status.iter().flat_map(|status| &status.conditions);
    // MetricsChecked is advice that may stay for good. The pool's own problem says why its crawlers wait.
    let conditions = conditions.filter(|condition| {
        condition.type_ != METRICS_CHECKED && !(has_demand && condition.type_ == LEASES_SERVED)
    });
    let problems = conditions.filter_map(describe_problem).map(|text| {
        let title = format!("AutoScaler {namespace}/{name} cannot follow the load");
        let problem = match text.rsplit_once("\n-> ") {
            Some((cause, remedy)) => Problem::new(Level::Warn, title, cause).remedy(remedy),
            None => Problem::new(Level::Warn, title, text.as_str()),
        };
        problem.view("scalers", format!("{namespace}/{name}"))
    });
    problems.collect()
}
