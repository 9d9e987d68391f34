//! A row for each `ProxySite`, and the problem that leases escape its ceiling.

use crawl_api::site::{self, ProxySite};
use serde::Serialize;

use super::problems::{Problem, first_few};
use super::{count, key};
use crate::doctor::Level;
use crate::summary::escaped_ceiling;

/// What the filter of the table of sites needs to know about a `ProxySite`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RateRow {
    namespace: String,
    name: String,
    site: String,
    escapes_ceiling: bool,
}

pub(super) fn row(site: &ProxySite) -> RateRow {
    let (namespace, name) = key(site);
    RateRow {
        site: site::domain_of(&name),
        namespace,
        name,
        escapes_ceiling: escaped_ceiling(site).is_some(),
    }
}

/// The ceilings that some leases escape.
pub(super) fn problems(sites: &[ProxySite]) -> Vec<Problem> {
    let escaped = sites.iter().filter_map(|site| {
        let finding = escaped_ceiling(site)?;
        let (namespace, name) = key(site);
        let title = format!("Leases escape the ceiling of {}", site::domain_of(&name));
        Some(Problem::of_finding(title, finding).view("rates", format!("{namespace}/{name}")))
    });
    first_few(escaped, std::convert::identity, |more| {
        let title = format!("Leases escape the ceilings of {}", count(more, "more site"));
        let cause = "Their holders keep no pace.";
        let problem = Problem::new(Level::Warn, title, cause);
        let problem = problem.remedy("Upgrade their clients, or switch their pacing on");
        problem.view("rates", "unpaced")
    })
}
