//! A card for each host that answers every exit with a block page.

use crawl_api::site::ProxySite;

use super::problems::{Problem, first_few};
use super::{count, key};
use crate::doctor::Level;
use crate::site_failures::failing_host_verdict;

pub(super) fn problems(sites: &[ProxySite]) -> Vec<Problem> {
    let blocked = sites.iter().flat_map(|site| {
        let failures = site.status.iter().flat_map(|status| &status.failing_hosts);
        let failures = failures.filter(|failure| failure.block.is_some());
        failures.map(move |failure| {
            let (namespace, name) = key(site);
            let title = format!(
                "{} blocks the crawlers of namespace {namespace}",
                failure.host
            );
            let problem = Problem::new(Level::Warn, title, failing_host_verdict(failure));
            problem.view("rates", format!("{namespace}/{name}"))
        })
    });
    first_few(blocked, std::convert::identity, |more| {
        let title = format!("Crawlers are blocked by {}", count(more, "more host"));
        let problem = Problem::new(Level::Warn, title, "Every exit gets a block page there.");
        problem.view("rates", "")
    })
}
