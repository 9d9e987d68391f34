//! Builds the dashboard's row for each `ProxySite`, and warns if leases *escape* a site's ceiling,
//! which means that their holders do not throttle their requests.

use crawl_api::site::{self, ProxySite};
use serde::Serialize;

use super::problems::{Problem, first_few};
use super::{count, key};
use crate::finding::Level;
use crate::summary::escaped_ceiling;

/// The words by which the page's filter finds a site through its `ProxySite`.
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

/// Returns the problems for sites whose ceiling some leases escape.
pub(super) fn problems(sites: &[ProxySite]) -> Vec<Problem> {
    let escaped = sites.iter().filter_map(|site| {
        let finding = escaped_ceiling(site)?;
        let (namespace, name) = key(site);
        let title = format!("Leases escape the ceiling of {}", site::domain_of(&name));
        Some(Problem::of_finding(title, finding).view("sites", format!("{namespace}/{name}")))
    });
    first_few(escaped, std::convert::identity, |more| {
        let title = format!("Leases escape the ceilings of {}", count(more, "more site"));
        let cause = "Their holders keep no pace.";
        Problem::new(Level::Warn, title, cause)
            .remedy("Switch their pacing on, or use a client that keeps the pace")
            .view("sites", "unpaced")
    })
}
