//! Explains what limits a crawl, for `kubectl px why` and the dashboard's view "Why no proxy?".
//!
//! It combines two sources. A `LeaseReview` says which proxies a lease could get now, and the
//! summary of the site says how its crawl is going. A *closed pool* is one that the site refuses,
//! so that new leases go to a fallback pool.

use std::collections::BTreeSet;

use crawl_api::activity::SiteActivity;
use crawl_api::conditions::HEALTHY;
use crawl_api::lease::ProxyLease;
use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::pace::RateLimit;
use crawl_api::proxy::Proxy;
use crawl_api::site::{self, ClosedPool, ProxySite};
use crawl_api::target;
use crawl_api::usage::ProxyUsage;
use jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;
use runtime_kit::plural::{count, count_with};
use runtime_kit::{Clock, SystemClock};
use serde::Serialize;

use crate::error::Error;
use crate::numbers::rounded;
use crate::session::Session;
use crate::summary::{
    Evidence, SiteSummary, Sources, State, UNKNOWN_SECONDS, describe_failing_proxies, is_on_trial,
    today_selector,
};

/// The remedy for proxies that are in cooldown only because a lease has just given them up for
/// another exit.
pub(crate) const JUST_REPLACED_REMEDY: &str = "This is no ban, and ends within ten seconds";

/// What limits a lease and its crawl.
#[derive(Debug, Default)]
pub(crate) struct SiteLimits {
    /// It is `None` if the lease has no target.
    pub(crate) summary: Option<SiteSummary>,
    /// Sentences about proxies, leases, and what could not be read.
    pub(crate) notes: Vec<String>,
    /// The proxies that the lease could get now.
    free: i32,
    /// Whether a proxy has a cooldown other than the short one after a lease has asked for another
    /// exit.
    has_real_cooldown: bool,
}

/// What is known about the limits of a site, in sentences.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Explanation {
    /// The name of the site, and its facts.
    pub(crate) sites: Vec<(String, Vec<String>)>,
    /// The verdict comes first.
    pub(crate) conclusions: Vec<String>,
}

impl SiteLimits {
    /// Reads the objects for a lease in the session's namespace. What cannot be read is explained, and is no error.
    pub(crate) async fn read(
        session: &Session,
        lease: &LeaseReviewSpec,
        review: &LeaseReviewStatus,
    ) -> Self {
        let mut limits = Self::new(review, None);
        limits.notes.extend(quote_unhealthy(session, review).await);
        let Some(Ok(host)) = lease.target.as_deref().map(target::host) else {
            if let Some(failure) = &review.proxy_failure {
                limits.notes.push(describe_failing_proxies(failure));
            }
            return limits;
        };
        let domain = target::domain_of(&host);
        let now = SystemClock::new().now();
        let pool_namespace = lease
            .pool_ref
            .as_ref()
            .and_then(|pool| pool.namespace.as_deref());
        let sites = Box::pin(read_sites(
            session,
            pool_namespace,
            domain,
            &mut limits.notes,
        ))
        .await;

        // Today's usage has the site's activity, which is what crawlers have reported in the last
        // minute.
        let today = ListParams::default().fields(&today_selector(now));
        let usage = session
            .list::<ProxyUsage>(&today)
            .await
            .map(|listing| listing.readable);
        let sources = Sources::new(usage.as_deref().unwrap_or_default(), &[], &sites, now);
        let mut evidence = sources.evidence(&session.namespace, domain, pool_namespace);
        if let Err(error) = &usage {
            // Without the usage, a site that shows no leases may still be crawled.
            if evidence.activity.leases <= 0 {
                evidence.has_speed = false;
            }
            let is_expected = error.is_resource_missing() || error.is_forbidden();
            if !is_expected {
                limits
                    .notes
                    .push(format!("Today's usage cannot be read: {error}"));
            }
        }
        let closed = evidence
            .own_status
            .map_or(&[][..], |status| &status.closed_pools);
        let summary = summarize_with_review(evidence, &host, review);
        // Single leases matter only under a ceiling, or in a closed pool.
        if summary.limited_by == Some(RateLimit::Ceiling) || !closed.is_empty() {
            let notes = Box::pin(read_lease_notes(session, domain, closed, now)).await;
            limits.notes.extend(notes);
        }
        limits.summary = Some(summary);
        limits
    }

    pub(crate) fn new(review: &LeaseReviewStatus, summary: Option<SiteSummary>) -> Self {
        let blocks = review.blocks.iter().map(|(name, proxies)| {
            let title = forwarder::describe_block(name).map_or("a block page", |(title, _)| title);
            let proxies = count_with(proxies, "proxy has", "proxies have");
            format!("In the last ten minutes, {proxies} got {title} ({name}).")
        });
        Self {
            summary,
            notes: blocks.collect(),
            free: review.free,
            has_real_cooldown: lasting_reasons(review)
                .any(|(reason, _)| reason == Reason::InCooldown.name()),
        }
    }

    pub(crate) fn explain(&self) -> Explanation {
        let mut explanation = Explanation::default();
        if let Some(summary) = &self.summary {
            if !summary.facts.is_empty() {
                let name = format!("{}/{}", summary.namespace, summary.site);
                explanation.sites.push((name, summary.facts.clone()));
            }
            explanation.conclusions.push(summary.verdict.clone());
        }
        explanation.conclusions.extend_from_slice(&self.notes);
        explanation
    }

    pub(crate) fn limited_by(&self) -> Option<RateLimit> {
        self.summary.as_ref()?.limited_by
    }

    /// The remedy that replaces [`Reason::remedy`] where that would be in vain, or would invite bans.
    pub(crate) fn remedy(&self, reason: Reason) -> Option<&'static str> {
        let is_cooldown = reason == Reason::InCooldown;
        if is_cooldown && !self.has_real_cooldown {
            return Some(JUST_REPLACED_REMEDY);
        }
        let is_in_use = reason.shortage() == Shortage::InUse && reason != Reason::QuotaExceeded;
        if (is_in_use || is_cooldown) && self.state().is_some_and(State::gets_no_page) {
            return Some("This is not the cause of the failures");
        }
        if is_in_use {
            return self.remedy_for_proxies_in_use(reason);
        }
        None
    }

    /// The remedy for proxies that other leases use, or `None` if more proxies are the right one.
    fn remedy_for_proxies_in_use(&self, reason: Reason) -> Option<&'static str> {
        if self.free > 0 {
            return Some("This needs no remedy while other proxies are free");
        }
        let has_limit_for_all_exits = self
            .limited_by()
            .is_some_and(|limit| !limit.yields_to_more_exits());
        if has_limit_for_all_exits {
            return Some("Wait for a lease to end. More proxies would not make this crawl faster");
        }
        if reason == Reason::AtTargetCapacity || self.state() == Some(State::Healthy) {
            return Some(
                "This is normal while a crawl runs, and further crawls share these proxies with it",
            );
        }
        if self.state() == Some(State::Starting) {
            return Some("This needs no remedy before the host has served a page");
        }
        None
    }

    fn state(&self) -> Option<State> {
        self.summary.as_ref().map(|summary| summary.state)
    }
}

/// Reads the `ProxySite`s that apply to a lease: that of its own namespace, and that of its pool's.
/// It adds a note for each one that cannot be read.
async fn read_sites(
    session: &Session,
    pool_namespace: Option<&str>,
    domain: &str,
    notes: &mut Vec<String>,
) -> Vec<ProxySite> {
    let name = site::name_of(domain);
    let mut namespaces = BTreeSet::from([session.namespace.as_str()]);
    namespaces.extend(pool_namespace);
    let mut sites = Vec::new();
    for namespace in namespaces {
        match session
            .in_namespace(namespace)
            .find::<ProxySite>(&name)
            .await
        {
            Ok(site) => sites.extend(site),
            Err(error) if error.is_resource_missing() => {},
            Err(error) => notes.push(describe_unreadable_site(namespace, &name, &error)),
        }
    }
    sites
}

/// Lists the leases that have a proxy, and returns the notes of [`describe_leases`].
async fn read_lease_notes(
    session: &Session,
    domain: &str,
    closed: &[ClosedPool],
    now: Timestamp,
) -> Vec<String> {
    let bound = ListParams::default().fields("status.phase=Bound");
    match session.list::<ProxyLease>(&bound).await {
        Ok(leases) => describe_leases(leases.readable, domain, closed, now),
        Err(error) => vec![format!("The leases of the site are unknown: {error}")],
    }
}

/// Returns each reason of the review with its number of proxies. It leaves out the proxies that a
/// lease has just given up for another exit, whose cooldown lasts only seconds.
pub(crate) fn lasting_reasons(review: &LeaseReviewStatus) -> impl Iterator<Item = (&str, i32)> {
    let replaced: i32 = review
        .proxies
        .iter()
        .map(|proxy| i32::from(proxy.just_replaced))
        .sum();
    review
        .reasons
        .iter()
        .map(move |counted| {
            let is_cooldown = counted.reason == Reason::InCooldown.name();
            let short_cooldowns = if is_cooldown { replaced } else { 0 };
            (counted.reason.as_str(), counted.proxies - short_cooldowns)
        })
        .filter(|(_, proxies)| *proxies > 0)
}

/// Summarises the crawl of a site for one of its hosts and one pool. The site's activity covers all
/// hosts and pools, so the review's findings replace it where they are more exact.
pub(crate) fn summarize_with_review<'a>(
    mut evidence: Evidence<'a>,
    host: &'a str,
    review: &LeaseReviewStatus,
) -> SiteSummary {
    evidence.host = Some(host);
    evidence.blocked_proxies = review.blocks.values().sum();
    take_failures_from(review, &mut evidence.activity);
    take_wait_reason_from(review, &mut evidence.activity);
    // If the site has leases for which we have no figures, its speed is unknown and not zero.
    let has_no_figures = evidence.activity.leases == 0 && evidence.activity.proxies == 0;
    if has_leases_for_site(review) && has_no_figures {
        evidence.has_speed = false;
    }
    evidence.summary()
}

/// Replaces what the activity says about failures and pages with what the review knows of its host.
fn take_failures_from(review: &LeaseReviewStatus, activity: &mut SiteActivity) {
    activity.proxy_failure.clone_from(&review.proxy_failure);
    activity.host_failure.clone_from(&review.host_failure);
    if activity.refused_with.is_empty() {
        activity.refused_with.extend(review.blocks.keys().cloned());
    }
    if review.host_failure.is_some() || review.host_has_worked == Some(false) {
        activity.seconds_since_page = None;
    } else if review.host_has_worked == Some(true) && activity.leases == 0 {
        activity.seconds_since_page.get_or_insert(UNKNOWN_SECONDS);
    }
}

/// Corrects the activity's reason why leases wait, so that it is about the reviewed proxies.
fn take_wait_reason_from(review: &LeaseReviewStatus, activity: &mut SiteActivity) {
    if review.free > 0 {
        // The leases that wait want another pool, or other proxies.
        activity.wait_reason = None;
        return;
    }
    // No proxy may be free just because the site's crawl uses them all, or has just changed exits.
    let has_changed_exits = review.proxies.iter().any(|proxy| proxy.just_replaced);
    let is_shortage_normal = has_leases_for_site(review) || has_changed_exits;
    if review.free == 0 && activity.leases == 0 && !is_shortage_normal {
        let main_reason = lasting_reasons(review).max_by_key(|(_, proxies)| *proxies);
        // The empty reason stands for a pool or a selector without any proxy.
        activity.wait_reason = Some(main_reason.map_or("", |(reason, _)| reason).to_owned());
    }
}

/// Whether the review shows that leases for its site exist, because they fill some proxy.
fn has_leases_for_site(review: &LeaseReviewStatus) -> bool {
    review
        .reasons
        .iter()
        .any(|counted| counted.reason == Reason::AtTargetCapacity.name())
}

/// Quotes the condition Healthy of the first unhealthy proxy, or says why it cannot be read. A
/// crawler often may not read Proxies.
async fn quote_unhealthy(session: &Session, review: &LeaseReviewStatus) -> Option<String> {
    let first = review
        .proxies
        .iter()
        .find(|proxy| proxy.reason.as_deref() == Some(Reason::Unhealthy.name()))?;
    let namespace = &first.proxy.namespace;
    let name = &first.proxy.name;
    let proxy: Proxy = match session.in_namespace(namespace).find(name).await {
        Ok(proxy) => proxy?,
        Err(error) if error.is_forbidden() => {
            return Some(format!(
                "You may not read Proxy {namespace}/{name}, so ask its owner why it is unhealthy."
            ));
        },
        Err(error) => return Some(format!("Proxy {namespace}/{name} cannot be read: {error}")),
    };
    let healthy = proxy.condition(HEALTHY)?;
    Some(format!(
        "Proxy {name} is unhealthy ({}): {}",
        healthy.reason, healthy.message
    ))
}

fn describe_unreadable_site(namespace: &str, name: &str, error: &Error) -> String {
    if error.is_forbidden() {
        format!(
            "You may not read ProxySites in namespace {namespace}. If {name} has a ceiling there, more exits may not help."
        )
    } else {
        format!("ProxySite {namespace}/{name} cannot be read: {error}")
    }
}

/// Returns notes about the leases of a site. They count the sessions that are left in a closed
/// pool, and name the lease with the largest share of a ceiling, because a dead crawler keeps its
/// share.
fn describe_leases(
    mut leases: Vec<ProxyLease>,
    domain: &str,
    closed: &[ClosedPool],
    now: Timestamp,
) -> Vec<String> {
    leases.retain(|lease| {
        lease
            .status
            .as_ref()
            .and_then(|status| status.target.as_deref())
            == Some(domain)
    });
    let mut notes: Vec<_> = closed
        .iter()
        .filter(|pool| !is_on_trial(pool, now))
        .filter_map(|pool| describe_sessions_in(pool, &leases))
        .collect();
    let largest = leases
        .iter()
        .filter_map(|lease| Some((lease.name_any(), lease.status.as_ref()?.share_of_ceiling?.0)))
        .filter(|(_, share)| *share > 0.0)
        .max_by(|(_, a), (_, b)| a.total_cmp(b));
    if let Some((name, share)) = largest {
        let rate = count(rounded(share), "request");
        notes.push(format!(
            "In this namespace, lease {name} has the largest share of the ceiling, {rate} a second. If its crawler is dead, delete it."
        ));
    }
    notes
}

fn describe_sessions_in(pool: &ClosedPool, leases: &[ProxyLease]) -> Option<String> {
    let sessions: BTreeSet<_> = leases
        .iter()
        .filter(|lease| {
            lease
                .status
                .as_ref()
                .and_then(|status| status.pool.as_ref())
                == Some(&pool.name)
        })
        .filter_map(|lease| lease.spec.session.as_ref())
        .collect();
    if sessions.is_empty() {
        return None;
    }
    let sessions = count_with(sessions.len(), "session is", "sessions are");
    Some(format!(
        "{sessions} still in the closed pool {}, because a session moves only when its own exit is refused.",
        pool.name
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_largest_share_and_the_sessions_in_a_closed_pool_are_named() {
        // The name, the site and the share of the ceiling of each lease. Each has a session of its
        // own.
        let leases = [
            ("waiting", "a.com", 0),
            ("small", "a.com", 1),
            ("dead", "a.com", 2),
            ("other", "b.com", 9),
        ];
        let leases = leases.map(|(name, target, share)| {
            let status =
                json!({"phase": "Bound", "target": target, "shareOfCeiling": share, "pool": "eu"});
            from_value(
                json!({"metadata": {"name": name}, "spec": {"session": name}, "status": status}),
            )
            .unwrap()
        });
        let closed = json!({"namespace": "n", "name": "eu", "cause": "Banned", "nextTrialTime": "2030-01-01T00:10:00Z"});
        let closed = [from_value(closed).unwrap()];
        let notes = describe_leases(leases.to_vec(), "a.com", &closed, Timestamp::UNIX_EPOCH);
        assert!(
            notes[0].starts_with("3 sessions are still in the closed pool eu"),
            "{notes:?}"
        );
        assert!(
            notes[1].contains("lease dead has the largest share of the ceiling, 2 requests"),
            "{notes:?}"
        );
        assert!(describe_leases(leases[..1].to_vec(), "a.com", &closed, Timestamp::MAX).is_empty());
    }
}
