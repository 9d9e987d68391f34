//! Computes the figures of a crawl from its [`Evidence`]: speeds, shares, proxies and limits. With
//! the state, the verdict and the facts, they make up the [`SiteSummary`].
//!
//! A *limit* is either a ceiling that a user has set, or a rate limit that the server has learned.

use crawl_api::pace::{Rate, RateLimit};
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
            selector: activity.selector.clone(),
            is_seen_by_owner: self.is_seen_by_owner(),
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
            limited_by: activity.limited_by,
            limit: self.describe_limit(),
            exits: self.exits(state),
            leases: activity.leases,
            cost_today: self.cost.map(Money::to_f64),
            facts: self.facts(state),
        }
    }

    /// Describes the limit that is reached, or else the one that the crawl would reach first.
    fn describe_limit(&self) -> Option<String> {
        let all_limits = [
            RateLimit::Ceiling,
            RateLimit::CeilingPerExit,
            RateLimit::SiteTotal,
            RateLimit::SitePerExit,
        ];
        let in_total = |(limit, rate): (RateLimit, f64)| match self.activity.working_proxies {
            _ if !limit.yields_to_more_exits() => rate,
            0 => f64::MAX,
            proxies => rate * f64::from(proxies),
        };
        let with_rate = |limit| Some((limit, self.rate_of(limit)?));
        let existing = all_limits.into_iter().filter_map(with_rate);
        let lowest = existing.min_by(|a, b| in_total(*a).total_cmp(&in_total(*b)));
        let (limit, rate) = self.activity.limited_by.and_then(with_rate).or(lowest)?;
        let scope = if limit.yields_to_more_exits() {
            "for each proxy"
        } else {
            "in total"
        };
        Some(format!("{rate}/s {scope}"))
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

    pub(super) fn is_seen_by_owner(&self) -> bool {
        self.read_in == self.activity.pool_namespace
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

    /// The requests a second that a limit allows, if it exists. A learned rate is rounded.
    pub(super) fn rate_of(&self, limit: RateLimit) -> Option<f64> {
        let Rate(rate) = self.activity.limits.of(limit)?;
        let is_ceiling = matches!(limit, RateLimit::Ceiling | RateLimit::CeilingPerExit);
        Some(if is_ceiling { rate } else { short(rate) })
    }
}
