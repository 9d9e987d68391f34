//! Decides the state of a crawl, and says it in one sentence with a remedy, the *verdict*. The
//! input is the [`Evidence`] for one site, mainly its *activity*, which is what crawlers have
//! reported in the last minute.
//!
//! The logs of the Python client and the npm package have the same thresholds. All three pass
//! testing/health-cases.json.
//!
//! The server knows less than the crawler's log, because a reported failure does not say how many
//! exits were tried. So if a crawl has only bad pages left, one broken or banned proxy can briefly
//! cause `ProxiesFail` or `RefusesAll`.

use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_report::ReportedFailure;
use crawl_api::pace::{OTHER_HOSTS, Rate, RateLimit};
use crawl_api::site::{ClosedPool, HostStatus};
use crawl_api::target;
use crawl_api::text::single_line;
use runtime_kit::plural::count;
use runtime_kit::shell;
use serde::Serialize;

use super::facts::is_on_trial;
use super::{Evidence, UNKNOWN_SECONDS, in_brackets};
use crate::finding::Scope;
use crate::numbers::short;

/// The share of failed requests above which a crawl has many errors or many refusals.
const MANY_FAILED_PERCENT: f64 = 25.0;
/// The number of requests in a minute below which their shares say little.
const FEW_REQUESTS: f64 = 10.0;
/// The number of proxies that must get a block page before a running crawl expects it through all of them.
const BLOCKED_PROXIES: i32 = 3;
/// The time without a page after which a reported failure decides the state. Before that, the
/// failure may concern just one proxy or one host.
const QUIET_SECONDS: u32 = 10 + REPORT_SECONDS;
/// The longest time that a crawler takes to report a page.
pub(super) const REPORT_SECONDS: u32 = 5;

/// How a crawl is going. The worst state comes first.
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
            Self::AtCeiling => "At your ceiling",
            Self::OnlyTunnels => "Only tunnels",
            Self::Starting => "Starting",
            Self::Healthy => "Healthy",
            Self::Unknown => "Unknown",
            Self::Idle => "Idle",
        }
    }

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
    pub(super) fn state(&self) -> State {
        let activity = &self.activity;
        let wait_reason = activity.wait_reason.as_deref().and_then(Reason::named);
        let is_mostly_banned = activity.banned_proxies > activity.proxies / 2;
        let is_blocked = self
            .objects
            .iter()
            .any(|object| object.spec.blocked == Some(true));
        if is_blocked || wait_reason == Some(Reason::SiteBlocked) {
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

    /// The state of a crawl whose requests all fail.
    fn failing_state(&self) -> Option<State> {
        if let Some(state) = self.state_of_reported_failure() {
            return Some(state);
        }
        let refuses_all = self.refuses_every_exit();
        if self.block().is_some() && (refuses_all || self.has_tried_enough_in_vain()) {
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
        let limit = self.limited_by()?;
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

    /// Whether the busiest host refuses every exit.
    fn refuses_every_exit(&self) -> bool {
        let is_relevant = |status: &&HostStatus| {
            status.name == OTHER_HOSTS
                || self
                    .host
                    .is_none_or(|host| target::may_concern(&status.name, host))
        };
        let busiest = self
            .own_status
            .and_then(|status| status.hosts.iter().find(is_relevant));
        busiest.is_some_and(|host| host.refuses_all_exits_since.is_some())
    }

    /// The name of the block page that the crawl gets.
    fn block(&self) -> Option<&String> {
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
    fn closed_pool(&self) -> Option<&ClosedPool> {
        let mut pools = self.own_status?.closed_pools.iter();
        pools.find(|pool| self.activity.leases > 0 || !is_on_trial(pool, self.now))
    }

    /// The sentence for a state.
    pub(super) fn verdict(&self, state: State) -> String {
        let activity = &self.activity;
        let namespace = self.namespace;
        let site = &activity.site;
        let answers = in_brackets(&activity.refused_with);
        let host = activity
            .host_failure
            .as_ref()
            .map_or(site, |failure| &failure.host);
        let share = |rate| short(self.percent(rate).unwrap_or(0.0));
        let sentence = match state {
            State::ProxiesFail => match &activity.proxy_failure {
                Some(failure) => format!(
                    "The proxies that were tried for {site} fail{}, so if others fail too, check your balance and your password at the vendor.",
                    quote(failure)
                ),
                None => format!(
                    "No proxy for {site} is healthy, so wait if they are new, or else check your balance and your password at the vendor."
                ),
            },
            State::BudgetSpent => format!(
                "The crawl of {site} has spent its daily budget, so wait until midnight UTC or raise the pool's budgetPerDay."
            ),
            State::NoProxy => self.explain_wait(),
            State::HostDown => format!(
                "No proxy that was tried gets a page from {host}{}, so check the host's name, whether it is up, and whether another proxy reaches it.",
                activity
                    .host_failure
                    .as_ref()
                    .map(quote)
                    .unwrap_or_default()
            ),
            State::BlockPages => {
                let block = explain_block(self.block().map_or("", String::as_str));
                format!("{host} answers every proxy with {block}")
            },
            State::RefusesAll => format!(
                "{host} refuses every exit{}, so check whether it is down, needs a login or has closed itself to this kind of proxy.",
                activity.host_failure.as_ref().map_or(answers, quote)
            ),
            State::MostlyBanned => self.explain_bans(),
            State::SiteBlocked => format!(
                "A ProxySite blocks {site}, so no lease is granted until its spec.blocked is removed."
            ),
            State::OnFallback => self.explain_fallback(),
            State::ManyErrors => format!(
                "{}% of the requests to {site} end in an error, such as a timeout or status 500, so read in the crawler's log whether the proxies or the host fail.",
                share(activity.errors_per_second)
            ),
            State::ManyRefusals if activity.banned_proxies > 0 => format!(
                "{site} refuses {}% of the requests{answers} and has banned {} of {}, so crawl it more gently if further bans follow.",
                share(activity.refusals_per_second),
                activity.banned_proxies,
                count(activity.proxies, "proxy")
            ),
            State::ManyRefusals => format!(
                "{site} refuses {}% of the requests{answers}, so wait two minutes to learn whether that is a rate limit or a ban.",
                share(activity.refusals_per_second)
            ),
            State::Mostly4xx => format!(
                "Most pages of {site} have an error status{}, so check your URLs, headers and keys.",
                in_brackets(&activity.error_statuses)
            ),
            State::AtSiteLimit | State::AtCeiling => self.explain_limit(state),
            State::OnlyTunnels => format!(
                "The crawl of {site} uses HTTPS tunnels whose responses nobody sees, so let its client report them if you want bans to be noticed."
            ),
            State::Starting => format!(
                "The crawl of {site} holds leases but has reported no page yet, so if that lasts, check that its crawler runs and read its log."
            ),
            State::Healthy => self.explain_health(),
            State::Unknown => format!(
                "The speed of the crawl of {site} is unknown, because that needs lease-apiserver 0.5.0 and the permission to list proxyusages in the crawler's namespace."
            ),
            State::Idle => format!(
                "No crawler of namespace {namespace} has reported a request to {site} in the last minute."
            ),
        };
        single_line(&sentence)
    }

    /// The command that helps next.
    pub(super) fn command(&self, state: State) -> Option<String> {
        let activity = &self.activity;
        if matches!(state, State::BudgetSpent | State::OnFallback) {
            let namespace = shell::word(self.namespace);
            return Some(format!(
                "kubectl px top --since 1d --by site,pool -n {namespace}"
            ));
        }
        // The other commands have to name the pool.
        if activity.pool_namespace.is_empty() {
            return None;
        }
        let pool = Scope::group_of(&activity.pool_namespace, activity.pool.as_deref());
        // `px doctor` sees failing proxies only after their health checks fail, and then leases wait for a proxy.
        let leases_wait = activity.wait_reason.is_some();
        if matches!(state, State::ProxiesFail | State::NoProxy) && leases_wait {
            return Some(pool.doctor_command());
        }
        if matches!(
            state,
            State::MostlyBanned | State::ManyErrors | State::ManyRefusals
        ) {
            let top = pool.command("top")?;
            let site = shell::word(&activity.site);
            return Some(format!("{top} --site {site} --by exit"));
        }
        None
    }

    fn explain_bans(&self) -> String {
        let activity = &self.activity;
        let site = &activity.site;
        let proxies = count(activity.proxies, "proxy");
        let start = format!("{site} has banned {} of {proxies}", activity.banned_proxies);
        if let Some(name) = self.block() {
            return format!("{start} with {}", explain_block(name));
        }
        // A 429 is a rate limit, and no ban.
        let mut ban_answers = activity.refused_with.clone();
        ban_answers.retain(|answer| answer != "429");
        let bans = in_brackets(&ban_answers);
        format!("{start}{bans}, so crawl it more gently or use other proxies.")
    }

    fn explain_health(&self) -> String {
        let activity = &self.activity;
        let site = &activity.site;
        match (activity.seconds_since_page, self.error_pages_percent()) {
            (Some(seconds @ QUIET_SECONDS..), _) if seconds != UNKNOWN_SECONDS => format!(
                "The crawl of {site} went well but has reported no page for {seconds} seconds, so check that its crawler still runs."
            ),
            (_, Some(percent)) if percent > MANY_FAILED_PERCENT => format!(
                "{}% of the pages of {site} have an error status{}, so read in the crawler's log whether only some proxies get it.",
                short(percent),
                in_brackets(&activity.error_statuses)
            ),
            _ => format!("The crawl of {site} is healthy, so there is nothing to do."),
        }
    }

    fn explain_wait(&self) -> String {
        let site = &self.activity.site;
        let name = self.activity.wait_reason.as_deref().unwrap_or_default();
        let (cause, remedy) = match Reason::named(name) {
            Some(reason)
                if reason.shortage() == Shortage::InUse && reason != Reason::QuotaExceeded =>
            {
                (
                    "other leases use them all",
                    "add proxies, or wait for other crawls to end",
                )
            },
            Some(reason) => (
                reason.meaning(),
                reason.remedy().split(". ").next().unwrap_or_default(),
            ),
            None if matches!(name, "" | "NoCandidates") => (
                "its pool or selector has none",
                "find out why the pool is empty, or correct the labels",
            ),
            None => (name, "upgrade this plugin to learn the remedy"),
        };
        format!(
            "The crawl of {site} gets no proxy ({cause}): {}.",
            lower_first(remedy)
        )
    }

    fn explain_fallback(&self) -> String {
        let site = &self.activity.site;
        let pool = self.closed_pool().cloned().unwrap_or_default();
        let name = format!("pool {}/{}", pool.namespace, pool.name);
        if is_on_trial(&pool, self.now) {
            return format!(
                "{site} has refused {name}, which the crawl is testing again now, so wait for the result."
            );
        }
        format!(
            "{site} refuses {name}, so the crawl uses a fallback pool; watch its cost until a test opens the pool again."
        )
    }

    fn explain_limit(&self, state: State) -> String {
        let activity = &self.activity;
        let site = &activity.site;
        let limit = self.limited_by().unwrap_or(RateLimit::SiteTotal);
        let rate = self.rate_of(limit);
        let is_per_proxy = limit.yields_to_more_exits();
        let allowed = rate.unwrap_or(0.0) * f64::from(activity.working_proxies);
        // The crawl has room if it leaves proxies unused, and gets less than half of the allowed
        // rate.
        let has_room = activity.leases < activity.working_proxies
            && activity.pages_per_second.0 < allowed / 2.0;
        let is_ceiling = state == State::AtCeiling;
        let remedy = if is_per_proxy && has_room {
            "but the crawl leaves proxies unused, so raise its concurrency or its limit of leases"
        } else if is_per_proxy && is_ceiling {
            "so only more proxies or a higher ceiling make the crawl faster"
        } else if is_per_proxy {
            "so only more proxies make the crawl faster"
        } else if is_ceiling {
            "so only a higher ceiling makes the crawl faster; more proxies would not help"
        } else {
            "so more proxies would not help"
        };
        let scope = if is_per_proxy {
            "each proxy"
        } else {
            "all proxies together"
        };
        let to_rate = rate.map(|rate| format!(" to {} a second", count(rate, "request")));
        let prefix = if is_ceiling { "The ceiling for " } else { "" };
        format!(
            "{prefix}{site} limits {scope}{}, {remedy}.",
            to_rate.unwrap_or_default()
        )
    }
}

/// Whether this rate gives fewer than [`FEW_REQUESTS`] in a minute.
fn are_few(requests: Rate) -> bool {
    requests.0 * 60.0 < FEW_REQUESTS
}

/// Whether the site has answered with a status that is no server error. The Python client reports
/// that as `status 403`, and the forwarder as `the site answers 403`.
fn is_refusal(failure: &ReportedFailure) -> bool {
    let status = failure
        .answer
        .trim_start_matches("status ")
        .trim_start_matches("the site answers ")
        .get(..3)
        .and_then(|digits| digits.parse::<u16>().ok());
    status.is_some_and(|status| (200..500).contains(&status))
}

/// The title and the name of a block page, and what helps against it.
fn explain_block(name: &str) -> String {
    let unknown = (
        "a block page",
        "this plugin does not know whether other exits or a browser can help.",
    );
    let (title, advice) = forwarder::describe_block(name).unwrap_or(unknown);
    format!("{title} ({name}): {}", lower_first(advice))
}

fn quote(failure: &ReportedFailure) -> String {
    format!(" (\"{}\")", failure.answer)
}

fn lower_first(sentence: &str) -> String {
    let mut text = sentence.to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_lowercase();
    }
    text
}
