//! Puts the [`State`] of a crawl into words: one sentence with a remedy, the *verdict*, and the
//! command that helps next. It decides no state. Each function expects the one that `state.rs` has
//! derived from the same [`Evidence`].

use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_report::ReportedFailure;
use crawl_api::pace::RateLimit;
use crawl_api::text::single_line;
use runtime_kit::plural::count;
use runtime_kit::shell;

use super::facts::is_on_trial;
use super::state::{MANY_FAILED_PERCENT, QUIET_SECONDS};
use super::{Evidence, State, UNKNOWN_SECONDS, in_brackets};
use crate::finding::Scope;
use crate::numbers::short;

impl Evidence<'_> {
    /// The verdict for a state. It must be a single sentence, also where it quotes other advice.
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
                let block = explain_block(self.block_page().map_or("", String::as_str));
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
                "The crawl of {site} holds leases but has reported no page yet, so if that lasts, check that its crawler runs and does more than use the proxy's URL."
            ),
            State::Healthy => self.explain_health(),
            State::Unknown => format!(
                "The speed of the crawl of {site} is unknown, so ask as a user who may list the proxyusages of its namespace, or the poolusages of its pool's."
            ),
            State::Idle => {
                let pool = activity.pool.as_ref();
                let pool = pool.map(|pool| format!(" through pool {pool}"));
                format!(
                    "No crawler of namespace {namespace} has reported a request to {site}{} in the last minute.",
                    pool.unwrap_or_default()
                )
            },
        };
        single_line(&sentence)
    }

    /// The command that helps next.
    pub(super) fn command(&self, state: State) -> Option<String> {
        let activity = &self.activity;
        if matches!(state, State::BudgetSpent | State::OnFallback) {
            let namespace = shell::word(self.read_in);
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
        let is_about_exits = matches!(
            state,
            State::MostlyBanned | State::ManyErrors | State::ManyRefusals
        );
        if is_about_exits && self.is_seen_by_owner() {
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
        if let Some(name) = self.block_page() {
            return format!("{start} with {}", explain_block(name));
        }
        // A 429 is a rate limit, and no ban.
        let mut ban_answers = activity.refused_with.clone();
        ban_answers.retain(|answer| answer != "429");
        let bans = in_brackets(&ban_answers);
        format!("{start}{bans}, so crawl it more gently or use other proxies.")
    }

    /// The verdict of a healthy crawl, which still points out a long silence, error pages, bans and refusals.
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
            _ if activity.banned_proxies > 0 => format!(
                "The crawl of {site} goes on, but the site has banned {} of {}, so crawl it more gently if further bans follow.",
                activity.banned_proxies,
                count(activity.proxies, "proxy")
            ),
            _ if self.percent(activity.refusals_per_second) > Some(MANY_FAILED_PERCENT) => format!(
                "{site} has refused some of the few requests so far{}, so wait two minutes to learn whether that is a rate limit or a ban.",
                in_brackets(&activity.refused_with)
            ),
            _ => format!("The crawl of {site} is healthy, so there is nothing to do."),
        }
    }

    /// Says why leases wait. The reason is empty or `NoCandidates` if there is no proxy at all, and
    /// any other name that we do not know comes from a newer server.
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

    /// Names the ceiling or the site's rate limit that the crawl has reached, and what would help.
    fn explain_limit(&self, state: State) -> String {
        let activity = &self.activity;
        let site = &activity.site;
        let limit = activity.limited_by.unwrap_or(RateLimit::SiteTotal);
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
