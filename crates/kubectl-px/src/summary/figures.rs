//! Computes the figures of a crawl from its [`Evidence`]: speeds, shares, proxies and limits. With
//! the state, the verdict and the facts, they make up the [`SiteSummary`].
//!
//! A *limit* is either a ceiling that a user has set, or a rate limit that the server has learned.

use crawl_api::pace::{Rate, RateLimit};
use crawl_api::site::{LearnedFor, ProxySiteStatus};
use crawl_api::usage::Money;

use super::{Evidence, Exits, SiteSummary, State, percent};
use crate::numbers::{rounded, short};

impl Evidence<'_> {
    pub(crate) fn summary(&self) -> SiteSummary {
        let activity = &self.activity;
        let state = self.state();
        let speed = |rate: Rate| self.has_speed.then(|| rounded(rate.0));
        SiteSummary {
            namespace: self.namespace.to_owned(),
            site: activity.site.clone(),
            pool_namespace: Some(activity.pool_namespace.clone()).filter(|name| !name.is_empty()),
            pool: activity.pool.clone(),
            state,
            title: state.title(),
            level: self.severity(state),
            verdict: self.verdict(state),
            command: self.command(state),
            pages_per_second: speed(activity.pages_per_second),
            refusals_per_second: speed(activity.refusals_per_second),
            errors_per_second: speed(activity.errors_per_second),
            refused_percent: self.percent(activity.refusals_per_second),
            refused_with: activity.refused_with.clone(),
            error_pages_percent: self.error_pages_percent(),
            error_statuses: activity.error_statuses.clone(),
            limited_by: self.limited_by(),
            limit: self.describe_limit(),
            exits: self.exits(state),
            leases: activity.leases,
            cost_today: self.cost.map(Money::to_f64),
            facts: self.facts(state),
        }
    }

    /// Describes the limit that is reached, or else the first one that exists.
    fn describe_limit(&self) -> Option<String> {
        let all_limits = [
            RateLimit::Ceiling,
            RateLimit::CeilingPerExit,
            RateLimit::SiteTotal,
            RateLimit::SitePerExit,
        ];
        for limit in self.limited_by().into_iter().chain(all_limits) {
            if let Some(rate) = self.rate_of(limit) {
                let scope = if limit.yields_to_more_exits() {
                    "for each proxy"
                } else {
                    "in total"
                };
                return Some(format!("{rate}/s {scope}"));
            }
        }
        None
    }

    /// Counts the proxies of the crawl. Returns `None` if it has none, or if its host is down,
    /// because that tells nothing about the proxies.
    fn exits(&self, state: State) -> Option<Exits> {
        let activity = &self.activity;
        if activity.proxies <= 0 || state == State::HostDown {
            return None;
        }
        Some(Exits {
            total: activity.proxies,
            working: if state.gets_no_page() {
                0
            } else {
                activity.working_proxies
            },
            banned: activity.banned_proxies,
        })
    }

    fn statuses(&self) -> impl Iterator<Item = &ProxySiteStatus> {
        self.proxy_sites
            .iter()
            .filter_map(|object| object.status.as_ref())
    }

    /// The share of these requests among all. It is `None` without requests.
    pub(super) fn percent(&self, part: Rate) -> Option<f64> {
        let activity = &self.activity;
        let requests = activity.pages_per_second.0
            + activity.refusals_per_second.0
            + activity.errors_per_second.0;
        percent(part.0, requests)
    }

    pub(super) fn error_pages_percent(&self) -> Option<f64> {
        let pages = self.activity.pages_per_second.0;
        let error_pages = self.activity.error_pages_per_second.0.min(pages);
        percent(error_pages, pages).filter(|share| *share > 0.0)
    }

    /// The limit that holds the crawl back. If the two `ProxySite`s differ, a limit that more exits
    /// do not raise decides.
    pub(super) fn limited_by(&self) -> Option<RateLimit> {
        let limits = self.statuses().filter_map(|status| status.limited_by);
        limits.min_by_key(|limit| limit.yields_to_more_exits())
    }

    /// The requests a second that a limit allows, if it exists. Of two ceilings the lower one
    /// counts, and of two learned rates that of the crawl's own namespace.
    pub(super) fn rate_of(&self, limit: RateLimit) -> Option<f64> {
        let specs = self.proxy_sites.iter().map(|object| &object.spec);
        let lowest = |a: Rate, b: Rate| if b < a { b } else { a };
        if limit == RateLimit::Ceiling {
            specs
                .filter_map(|spec| spec.max_requests_per_second)
                .reduce(lowest)
                .map(|rate| rate.0)
        } else if limit == RateLimit::CeilingPerExit {
            specs
                .filter_map(|spec| spec.max_requests_per_second_per_exit)
                .reduce(lowest)
                .map(|rate| rate.0)
        } else {
            let is_total = limit == RateLimit::SiteTotal;
            self.statuses()
                .filter(|status| (status.learned_for == Some(LearnedFor::AllExits)) == is_total)
                .find_map(|status| status.learned_requests_per_second)
                .map(|rate| short(rate.0))
        }
    }
}
