//! A card for each pool that a site refuses, so that its crawlers use a fallback pool.

use crawl_api::site::{self, ClosedPool, ProxySite};
use jiff::Timestamp;

use super::leases::Question;
use super::problems::{Problem, first_few};
use super::{count, key};
use crate::doctor::{Level, Remedy};
use crate::site_limits::describe_closing;

pub(super) fn problems(sites: &[ProxySite], now: Timestamp) -> Vec<Problem> {
    let statuses = sites
        .iter()
        .filter_map(|site| Some((site, site.status.as_ref()?)));
    let closed = statuses.flat_map(|(site, status)| {
        // After a crawl has ended, no lease comes for the trial, and the pool stays closed at no cost.
        let pools = status.closed_pools.iter().filter(move |pool| {
            status.leases > 0
                || pool
                    .next_trial_time
                    .as_ref()
                    .is_some_and(|time| time.0 > now)
        });
        pools.map(move |pool| (site, pool))
    });
    first_few(
        closed,
        |(site, pool)| problem(site, pool),
        |more| {
            let title = format!("Sites refuse a pool in {}", count(more, "more case"));
            let problem = Problem::new(Level::Warn, title, "Their crawlers use fallback pools.");
            problem.view("rates", "")
        },
    )
}

fn problem(site: &ProxySite, pool: &ClosedPool) -> Problem {
    let (namespace, name) = key(site);
    let domain = site::domain_of(&name);
    let title = format!(
        "{domain} refuses pool {}/{}, so its crawlers use a fallback pool",
        pool.namespace, pool.name
    );
    let remedy = Remedy::run(
        "Wait, because the pool opens by itself when a trial succeeds. See what the site costs meanwhile",
        format!("kubectl px top --since 1d --by site,pool -n {namespace}"),
    );
    let mut question = Question::about(&namespace, Some(&pool.name), Some(&domain));
    if let Some(asked) = &mut question.spec.pool_ref {
        asked.namespace = Some(pool.namespace.clone());
    }
    let problem = Problem::new(Level::Warn, title, describe_closing(site, pool));
    problem
        .remedy(remedy)
        .view("rates", format!("{namespace}/{name}"))
        .why(question)
}
