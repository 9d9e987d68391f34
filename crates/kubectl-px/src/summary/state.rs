//! Decides the [`State`] of a crawl. The input is the [`Evidence`] for one site, mainly its
//! *activity*, which is what crawlers have reported in the last minute.
//!
//! The logs of the Python client and the npm package have the same thresholds. All three pass
//! testing/health-cases.json.
//!
//! The server knows less than the crawler's log, because a reported failure does not say how many
//! exits were tried. So if a crawl has only bad pages left, one broken or banned proxy can briefly
//! cause `ProxiesFail` or `RefusesAll`.

use crawl_api::lease::denial::Reason;
use crawl_api::lease_report::ReportedFailure;
use crawl_api::pace::{OTHER_HOSTS, Rate, RateLimit};
use crawl_api::site::{ClosedPool, HostStatus};
use crawl_api::target;
use serde::Serialize;

use super::Evidence;
use super::facts::is_on_trial;

/// The share of failed requests above which a crawl has many errors or many refusals.
pub(super) const MANY_FAILED_PERCENT: f64 = 25.0;
/// The number of requests in a minute below which their shares say little.
const FEW_REQUESTS: f64 = 10.0;
/// The number of proxies that must get a block page before a running crawl expects it through all of them.
const BLOCKED_PROXIES: i32 = 3;
/// The time without a page after which a reported failure decides the state. Before that, the
/// failure may concern just one proxy or one host.
pub(super) const QUIET_SECONDS: u32 = 10 + REPORT_SECONDS;
/// The longest time that a crawler takes to report a page.
pub(super) const REPORT_SECONDS: u32 = 5;

/// How a crawl is going. The worst state comes first. The order matters: summaries are sorted by
/// it, and the position of a state decides its [`Severity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum State {
    ProxiesFail,
    BudgetSpent,
    NoProxy,
    HostDown,
    BlockPages,
    RefusesAll,
    MostlyBanned,
    /// The user has set `spec.blocked` in the site's `ProxySite`.
    SiteBlocked,
    /// The site refuses a pool, which is *closed* for it until a trial succeeds.
    OnFallback,
    ManyErrors,
    ManyRefusals,
    Mostly4xx,
    AtSiteLimit,
    AtCeiling,
    /// Most successes are HTTPS tunnels, whose responses nobody has seen.
    OnlyTunnels,
    Starting,
    Healthy,
    Unknown,
    Idle,
}

/// How much attention a crawl needs. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Fail,
    Warn,
    Ok,
    Idle,
}

impl State {
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::ProxiesFail => "Proxies fail",
            Self::BudgetSpent => "Budget spent",
            Self::NoProxy => "No proxy",
            Self::HostDown => "Host fails",
            Self::BlockPages => "Block pages",
            Self::RefusesAll => "Refuses every proxy",
            Self::MostlyBanned => "Mostly banned",
            Self::SiteBlocked => "Blocked by you",
            Self::OnFallback => "On a fallback pool",
            Self::ManyErrors => "Many errors",
            Self::ManyRefusals => "Many refusals",
            Self::Mostly4xx => "Mostly 4xx",
            Self::AtSiteLimit => "Rate limited",
            Self::AtCeiling => "At the ceiling",
            Self::OnlyTunnels => "Only tunnels",
            Self::Starting => "Starting",
            Self::Healthy => "Healthy",
            Self::Unknown => "Unknown",
            Self::Idle => "Idle",
        }
    }

    /// Each severity covers a run of neighbouring states, which ends with the one that is named.
    fn severity(self) -> Severity {
        if self <= Self::MostlyBanned {
            Severity::Fail
        } else if self <= Self::Mostly4xx {
            Severity::Warn
        } else if self <= Self::Healthy {
            Severity::Ok
        } else {
            Severity::Idle
        }
    }

    /// Whether requests fail through every proxy.
    pub(crate) fn gets_no_page(self) -> bool {
        matches!(
            self,
            Self::ProxiesFail | Self::HostDown | Self::BlockPages | Self::RefusesAll
        )
    }
}

impl Evidence<'_> {
    /// Returns the first state that applies. A cause is checked before its effects: leases also
    /// wait if the site has banned the proxies, so `NoProxy` comes after the failures and the bans.
    pub(super) fn state(&self) -> State {
        let activity = &self.activity;
        let wait_reason = activity.wait_reason.as_deref().and_then(Reason::named);
        let is_mostly_banned = activity.banned_proxies > activity.proxies / 2;
        let is_blocked_by_user = self
            .proxy_sites
            .iter()
            .any(|object| object.spec.blocked == Some(true));
        if is_blocked_by_user || wait_reason == Some(Reason::SiteBlocked) {
            State::SiteBlocked
        } else if wait_reason == Some(Reason::BudgetSpent) {
            State::BudgetSpent
        } else if wait_reason == Some(Reason::Unhealthy) {
            State::ProxiesFail
        } else if let Some(state) = self.failing_state() {
            state
        } else if is_mostly_banned {
            State::MostlyBanned
        } else if activity.wait_reason.is_some() {
            State::NoProxy
        } else if self.closed_pool().is_some() {
            State::OnFallback
        } else {
            self.running_state()
        }
    }

    /// How much attention this crawl needs. A site that the user has blocked deserves a warning
    /// only while a lease wants it.
    pub(super) fn severity(&self, state: State) -> Severity {
        if state == State::SiteBlocked && self.activity.wait_reason.is_none() {
            return Severity::Idle;
        }
        state.severity()
    }

    /// The state of a crawl whose requests all fail, or `None` for any other crawl.
    fn failing_state(&self) -> Option<State> {
        if let Some(state) = self.state_of_reported_failure() {
            return Some(state);
        }
        let refuses_all = self.refuses_every_exit();
        if self.block_page().is_some() && (refuses_all || self.has_tried_enough_in_vain()) {
            return Some(State::BlockPages);
        }
        refuses_all.then_some(State::RefusesAll)
    }

    /// The state that follows from the latest reported failure, of a proxy or of the host. It is
    /// `None` while pages still come.
    fn state_of_reported_failure(&self) -> Option<State> {
        let activity = &self.activity;
        let has_recent_page = activity
            .seconds_since_page
            .is_some_and(|seconds| seconds < QUIET_SECONDS);
        if has_recent_page {
            return None;
        }
        match (&activity.proxy_failure, &activity.host_failure) {
            (None, None) => None,
            (Some(_), None) => Some(State::ProxiesFail),
            (Some(of_proxy), Some(of_host)) if of_host.time < of_proxy.time => {
                Some(State::ProxiesFail)
            },
            (_, Some(of_host)) if of_host.block.is_some() => Some(State::BlockPages),
            (_, Some(of_host)) if is_refusal(of_host) => Some(State::RefusesAll),
            (_, Some(_)) => Some(State::HostDown),
        }
    }

    /// Whether the crawl gets no page, and has either ended or been refused through enough proxies
    /// to expect the same of the others.
    fn has_tried_enough_in_vain(&self) -> bool {
        let activity = &self.activity;
        let has_only_refusals =
            activity.pages_per_second.0 <= 0.0 && activity.refusals_per_second.0 > 0.0;
        let has_no_page = has_only_refusals || activity.seconds_since_page.is_none();
        let has_ended = activity.leases == 0;
        let refused_proxies = self.blocked_proxies.max(activity.banned_proxies);
        let enough_proxies = activity.proxies.clamp(1, BLOCKED_PROXIES);
        has_no_page && (has_ended || refused_proxies >= enough_proxies)
    }

    /// The state of a crawl that has proxies, and whose requests do not all fail.
    fn running_state(&self) -> State {
        let activity = &self.activity;
        let limited_state = self.limited_state();
        // At a site's rate limit, refusals are to be expected.
        let expects_refusals = limited_state == Some(State::AtSiteLimit);
        let has_many_refusals = self.has_speed && self.are_many(activity.refusals_per_second);
        let has_mostly_4xx =
            self.error_pages_percent() > Some(50.0) && !are_few(activity.pages_per_second);
        let has_requests = self.percent(activity.pages_per_second).is_some();
        let has_mostly_tunnels = activity.tunnels_per_second.0 > activity.pages_per_second.0 / 2.0;

        if self.are_many(activity.errors_per_second) {
            State::ManyErrors
        } else if has_many_refusals && !expects_refusals {
            State::ManyRefusals
        } else if has_mostly_4xx {
            State::Mostly4xx
        } else if let Some(state) = limited_state {
            state
        } else if !self.has_speed {
            State::Unknown
        } else if self.is_starting() {
            State::Starting
        } else if !has_requests {
            State::Idle
        } else if has_mostly_tunnels {
            State::OnlyTunnels
        } else {
            State::Healthy
        }
    }

    /// The state of a crawl that a ceiling or the site's rate limit holds back.
    fn limited_state(&self) -> Option<State> {
        let limit = self.activity.limited_by?;
        // More proxies are advised only for a host that has served a page.
        if limit.yields_to_more_exits() && self.activity.seconds_since_page.is_none() {
            return None;
        }
        if matches!(limit, RateLimit::Ceiling | RateLimit::CeilingPerExit) {
            Some(State::AtCeiling)
        } else {
            Some(State::AtSiteLimit)
        }
    }

    /// Whether the crawl has leases, but no page yet.
    fn is_starting(&self) -> bool {
        self.activity.leases > 0 && self.activity.seconds_since_page.is_none()
    }

    /// Whether the `failed` requests are a large share of all. A few of them count only if the
    /// crawl has stopped getting pages.
    fn are_many(&self, failed: Rate) -> bool {
        let is_large_share = self.percent(failed) > Some(MANY_FAILED_PERCENT);
        let has_stalled = self.activity.pages_per_second.0 <= 0.0 && !self.is_starting();
        is_large_share && (has_stalled || !are_few(failed))
    }

    /// Whether the busiest host refuses every exit. The status lists the busiest first. If the
    /// question is about one host, the entries that cannot concern it are skipped.
    fn refuses_every_exit(&self) -> bool {
        let is_relevant = |status: &&HostStatus| {
            status.name == OTHER_HOSTS
                || self
                    .host
                    .is_none_or(|host| target::may_concern(&status.name, host))
        };
        let Some(status) = self.own_status else {
            return self.activity.refuses_all_exits;
        };
        let busiest = status.hosts.iter().find(is_relevant);
        busiest.is_some_and(|host| host.refuses_all_exits_since.is_some())
    }

    /// The name of the block page that the crawl gets.
    pub(super) fn block_page(&self) -> Option<&String> {
        let of_failure = self
            .activity
            .host_failure
            .as_ref()
            .and_then(|failure| failure.block.as_ref());
        // Each of these answers is a status code, or else the name of a block page.
        let mut answers = self.activity.refused_with.iter();
        of_failure.or_else(|| answers.find(|answer| answer.parse::<u16>().is_err()))
    }

    /// The first pool that the site refuses. A pool that is due for a trial counts only while the
    /// crawl has leases. Once the crawl has ended, no lease makes that trial, so the pool would
    /// stay in the list.
    pub(super) fn closed_pool(&self) -> Option<&ClosedPool> {
        let mut pools = self.own_status?.closed_pools.iter();
        pools.find(|pool| self.activity.leases > 0 || !is_on_trial(pool, self.now))
    }
}

/// Whether this rate gives fewer than [`FEW_REQUESTS`] in a minute.
fn are_few(requests: Rate) -> bool {
    requests.0 * 60.0 < FEW_REQUESTS
}

/// Whether the site has answered with a status that is no server error.
fn is_refusal(failure: &ReportedFailure) -> bool {
    (failure.status()).is_some_and(|status| (200..500).contains(&status))
}
