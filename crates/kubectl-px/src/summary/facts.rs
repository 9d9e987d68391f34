//! Writes the *facts* of a site's summary, which are the sentences after its verdict: the ceilings
//! that somebody has set, and what the server has found out about hosts, rates and pools.
//!
//! A pool is *closed* for a site that refuses it, so that leases go to a fallback pool. It is *on
//! trial* while new leases test it again. A lease is *unpaced* if its holder does not throttle its
//! requests.

use crawl_api::lease_report::ReportedFailure;
use crawl_api::pace::{OTHER_HOSTS, Rate};
use crawl_api::site::{ClosedPool, HostStatus, LearnedFor, ProxySite};
use crawl_api::text::single_line;
use jiff::Timestamp;
use kube::ResourceExt;
use runtime_kit::plural::{count, count_with};

use super::{Evidence, State};
use crate::finding::{Finding, Level};
use crate::numbers::short;

impl Evidence<'_> {
    /// Returns the further sentences. They leave out the failure that the verdict for `state` already quotes.
    pub(super) fn facts(&self, state: State) -> Vec<String> {
        let mut facts = Vec::new();
        if let Some(selector) = &self.activity.selector {
            facts.push(format!(
                "The crawl selects {selector}, so only such proxies count and help."
            ));
        }
        if state != State::ProxiesFail
            && let Some(failure) = &self.activity.proxy_failure
        {
            facts.push(describe_failing_proxies(failure));
        }
        for object in &self.proxy_sites {
            let namespace = object.namespace().unwrap_or_default();
            if namespace == self.namespace {
                facts.extend(describe_ceilings(object));
                facts.extend(self.describe_status(object, state));
            } else {
                // From the ProxySite in the namespace of the pool, only the ceilings are shown.
                for ceiling in describe_ceilings(object) {
                    facts.push(format!(
                        "The ProxySite in namespace {namespace} applies too. {ceiling}"
                    ));
                }
            }
        }
        facts.iter().map(|fact| single_line(fact)).collect()
    }

    /// The sentences about what the server has recorded in the status of a `ProxySite`.
    fn describe_status(&self, site: &ProxySite, state: State) -> Vec<String> {
        let Some(status) = &site.status else {
            return Vec::new();
        };
        let mut facts = Vec::new();
        for failure in &status.failing_hosts {
            if !self.is_quoted_in_verdict(failure, state) {
                facts.push(format!(
                    "No proxy that was tried gets a page from {}. {}",
                    failure.host,
                    quote_answer(failure)
                ));
            }
        }
        for pool in &status.closed_pools {
            facts.push(describe_closing(pool, self.now));
        }
        let has_limit = status.learned_requests_per_second.is_some() || has_ceiling(site);
        if has_limit && let Some(phrase) = describe_unpaced(site) {
            facts.push(format!(
                "{phrase}. That is so for browsers, for other HTTPS tunnels through the forwarder, and with pacing off."
            ));
        }
        for host in &status.hosts {
            facts.extend(describe_learned_rate(host));
            facts.extend(describe_refusal_of_all_exits(host));
        }
        facts
    }

    /// Whether the verdict for `state` is already about the failure of this host.
    fn is_quoted_in_verdict(&self, failure: &ReportedFailure, state: State) -> bool {
        let Some(quoted) = &self.activity.host_failure else {
            return false;
        };
        let blames_host = state.gets_no_page() && state != State::ProxiesFail;
        blames_host && quoted.host == failure.host
    }
}

fn has_ceiling(site: &ProxySite) -> bool {
    !describe_ceilings(site).is_empty()
}

/// A sentence for each ceiling of the site.
fn describe_ceilings(site: &ProxySite) -> Vec<String> {
    let spec = &site.spec;
    let ceilings = [
        (spec.max_requests_per_second, "the whole fleet"),
        (spec.max_requests_per_second_per_exit, "each exit"),
    ];
    let sentence = |(rate, scope): (Option<Rate>, _)| {
        Some(format!(
            "The ceiling is {} a second for {scope}.",
            count(rate?.0, "request")
        ))
    };
    ceilings.into_iter().filter_map(sentence).collect()
}

pub(crate) fn describe_failing_proxies(failure: &ReportedFailure) -> String {
    format!(
        "A proxy fails for {}. {}",
        failure.host,
        quote_answer(failure)
    )
}

fn quote_answer(failure: &ReportedFailure) -> String {
    let time = failure
        .time
        .as_ref()
        .map(|time| format!(", at {},", time.0));
    format!(
        "The last answer{} was: {}",
        time.unwrap_or_default(),
        failure.answer
    )
}

/// Whether leases try a closed pool again.
pub(crate) fn is_on_trial(pool: &ClosedPool, now: Timestamp) -> bool {
    pool.next_trial_time
        .as_ref()
        .is_none_or(|time| time.0 <= now)
}

fn describe_closing(pool: &ClosedPool, now: Timestamp) -> String {
    let name = format!("Pool {}/{}", pool.namespace, pool.name);
    let cause = pool.cause.meaning();
    match &pool.next_trial_time {
        Some(time) if !is_on_trial(pool, now) => format!(
            "{name} is closed, because {cause}. From {} on, leases try the pool again.",
            time.0
        ),
        Some(_) | None => {
            format!("{name} is on trial, so new leases try it again. Earlier, {cause}.")
        },
    }
}

/// What the sentences call a host.
fn host_name(host: &HostStatus) -> &str {
    if host.name == OTHER_HOSTS {
        "any other host"
    } else {
        &host.name
    }
}

/// The sentence about a host's learned rate and its last change, if it has either.
fn describe_learned_rate(host: &HostStatus) -> Option<String> {
    let scope = match host.learned_for {
        Some(LearnedFor::AllExits) => "all exits together",
        Some(LearnedFor::EachExit) | None => "each exit",
    };
    let rate = host
        .learned_requests_per_second
        .map(|rate| format!("{} a second for {scope}", count(short(rate.0), "request")));
    let change = host
        .last_change_time
        .as_ref()
        .zip(host.last_change_cause)
        .map(|(time, cause)| {
            format!(
                " It last changed at {}, because {}.",
                time.0,
                cause.meaning()
            )
        });
    if rate.is_none() && change.is_none() {
        return None;
    }
    Some(format!(
        "The learned rate of {} is {}.{}",
        host_name(host),
        rate.as_deref().unwrap_or("unlimited"),
        change.unwrap_or_default()
    ))
}

/// The sentence that a host refuses every exit, if it does.
fn describe_refusal_of_all_exits(host: &HostStatus) -> Option<String> {
    let since = host.refuses_all_exits_since.as_ref()?.0;
    let name = host_name(host);
    let pause = match &host.refuses_all_exits_until {
        Some(until) => format!(", and has asked for no requests until {}", until.0),
        None => String::new(),
    };
    Some(format!("Since {since}, {name} refuses every exit{pause}."))
}

/// The phrase that counts the site's unpaced leases, if it has any.
fn describe_unpaced(site: &ProxySite) -> Option<String> {
    let status = site
        .status
        .as_ref()
        .filter(|status| status.unpaced_leases > 0)?;
    let leases = count_with(status.unpaced_leases, "lease keeps", "leases keep");
    let them = if status.unpaced_leases == 1 {
        "it"
    } else {
        "them"
    };
    Some(format!(
        "{leases} no pace, so no rate and no ceiling binds {them}"
    ))
}

/// Warns if the owner has set a ceiling, and some leases are not bound by it.
pub(crate) fn escaped_ceiling(site: &ProxySite) -> Option<Finding> {
    if !has_ceiling(site) {
        return None;
    }
    let phrase = describe_unpaced(site)?;
    let namespace = site.namespace().unwrap_or_default();
    let name = site.name_any();
    let message = format!("{namespace}/{name} has a ceiling, but {phrase}");
    let remedy = "these are browsers, or leases that lack spec.keepsPace. Switch the pacing of their clients on, or use ones that \
                  keep the pace. Clients of the forwarder must report each HTTPS response, see docs/reference/protocol.md";
    Some(Finding::new(Level::Warn, "sites", message).remedy(remedy))
}
