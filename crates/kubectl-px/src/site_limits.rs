//! Explains what limits a crawl, for `kubectl px why` and the dashboard's view "Why no proxy?".
//!
//! It combines two sources. A `LeaseReview` says which proxies a lease could get now, and the
//! summary of the site says how its crawl is going. A *closed pool* is one that the site refuses,
//! so that new leases go to a fallback pool.
//!
//! This file reads the objects, and chooses the remedies that depend on both sources. [`review`]
//! merges the two into one summary, and [`lease_notes`] points out single leases.

mod lease_notes;
mod review;

use crawl_api::conditions::HEALTHY;
use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::pace::RateLimit;
use crawl_api::proxy::Proxy;
use crawl_api::target;
use runtime_kit::plural::count_with;
use runtime_kit::{Clock, SystemClock};

use self::lease_notes::read_lease_notes;
pub(crate) use self::review::{lasting_reasons, summarize_with_review};
use crate::session::Session;
use crate::summary::{Crawl, Objects, SiteSummary, Sources, State, describe_failing_proxies};

/// The remedy for proxies that are in cooldown only because a lease has just given them up for
/// another exit.
pub(crate) const JUST_REPLACED_REMEDY: &str = "This is no ban, and ends within ten seconds";

/// What limits a lease and its crawl.
#[derive(Debug, Default)]
pub(crate) struct SiteLimits {
    /// The crawls of the site through the reviewed proxies, the worst first. There are none if the lease has no target.
    pub(crate) summaries: Vec<SiteSummary>,
    /// Sentences about proxies, leases, and what could not be read.
    pub(crate) notes: Vec<String>,
    /// The proxies that the lease could get now.
    free: i32,
    /// Whether a proxy has a cooldown other than the short one after a lease has asked for another
    /// exit.
    has_real_cooldown: bool,
}

impl SiteLimits {
    /// Reads the objects for a lease in the session's namespace. `with_others` adds the crawls of
    /// other namespaces through the same pool. What cannot be read is explained, and is no error.
    pub(crate) async fn read(
        session: &Session,
        lease: &LeaseReviewSpec,
        review: &LeaseReviewStatus,
        with_others: bool,
    ) -> Self {
        let mut limits = Self::new(review, Vec::new());
        limits.notes.extend(quote_unhealthy(session, review).await);
        // Without a site there is no crawl to summarise, so the notes are all that can be said.
        let Some(Ok(host)) = lease.target.as_deref().map(target::host) else {
            if let Some(failure) = &review.proxy_failure {
                limits.notes.push(describe_failing_proxies(failure));
            }
            return limits;
        };
        let domain = target::domain_of(&host);
        let now = SystemClock::new().now();
        let namespace = session.namespace.as_str();
        let pool = lease.pool_ref.as_ref();
        let owner = pool
            .and_then(|pool| pool.namespace.as_deref())
            .unwrap_or(namespace);
        let read = Objects::read(session, Some(namespace), Some(owner), Some(domain), now);
        let (objects, is_read) = match Box::pin(read).await {
            Ok(objects) => (objects, true),
            Err(error) => {
                let note = format!("Today's usage cannot be read: {error}");
                limits.notes.push(note);
                (Objects::default(), false)
            },
        };
        let sources = Sources::new(&objects.leased, &objects.owned, &objects.sites, now);
        let own = Crawl {
            namespace,
            site: domain.to_owned(),
            pool_namespace: owner,
            pool: review
                .fallback_pool
                .as_deref()
                .or_else(|| pool.map(|pool| &*pool.name)),
        };
        let is_asked_for = |crawl: &&Crawl<'_>| {
            let is_in_pool =
                pool.is_none_or(|pool| [own.pool, Some(&pool.name)].contains(&crawl.pool));
            (with_others || crawl.namespace == namespace)
                && (crawl.site == domain && crawl.pool_namespace == owner && is_in_pool)
        };
        let mut crawls: Vec<_> = sources.present_crawls().filter(is_asked_for).collect();
        if crawls.is_empty() {
            crawls.push(&own);
        }
        let mut closed = &[][..];
        for crawl in crawls {
            let mut evidence = sources.evidence(crawl);
            evidence.has_speed &= is_read;
            // The review knows only what the crawlers of its own namespace have reported.
            limits.summaries.push(if crawl.namespace == namespace {
                closed = evidence.own_status.map_or(closed, |it| &it.closed_pools);
                summarize_with_review(evidence, &host, review)
            } else {
                evidence.summary()
            });
        }
        limits.summaries.sort_by_key(|it| (it.level, it.state));
        // Single leases matter only under a ceiling, or in a closed pool.
        if limits.limited_by() == Some(RateLimit::Ceiling) || !closed.is_empty() {
            let notes = Box::pin(read_lease_notes(session, domain, closed, now)).await;
            limits.notes.extend(notes);
        }
        limits
    }

    /// Takes from the review what needs no further request. The notes begin with its block pages.
    pub(crate) fn new(review: &LeaseReviewStatus, summaries: Vec<SiteSummary>) -> Self {
        let blocks = review.blocks.iter().map(|(name, proxies)| {
            let title = forwarder::describe_block(name).map_or("a block page", |(title, _)| title);
            let proxies = count_with(proxies, "proxy has", "proxies have");
            format!("In the last ten minutes, {proxies} got {title} ({name}).")
        });
        Self {
            summaries,
            notes: blocks.collect(),
            free: review.free,
            has_real_cooldown: lasting_reasons(review)
                .any(|(reason, _)| reason == Reason::InCooldown.name()),
        }
    }

    pub(crate) fn limited_by(&self) -> Option<RateLimit> {
        self.summaries.first()?.limited_by
    }

    /// The remedy that replaces [`Reason::remedy`] where that would be in vain, or would invite bans.
    pub(crate) fn remedy(&self, reason: Reason) -> Option<&'static str> {
        let is_cooldown = reason == Reason::InCooldown;
        if is_cooldown && !self.has_real_cooldown {
            return Some(JUST_REPLACED_REMEDY);
        }
        let is_in_use = reason.shortage() == Shortage::InUse && reason != Reason::QuotaExceeded;
        if (is_in_use || is_cooldown) && self.state().is_some_and(State::gets_no_page) {
            let has_selector = self.summaries.iter().any(|it| it.selector.is_some());
            if is_cooldown && has_selector {
                return Some("Wait, or widen the selector, because other proxies may still work");
            }
            return Some("This is not the cause of the failures");
        }
        if is_in_use {
            return self.remedy_for_proxies_in_use(reason);
        }
        None
    }

    /// The remedy for proxies that other leases use, or `None` if more proxies are the right one.
    fn remedy_for_proxies_in_use(&self, reason: Reason) -> Option<&'static str> {
        // The free proxies may lie outside the selector of the crawl.
        if self.free > 0 && self.summaries.iter().all(|it| it.selector.is_none()) {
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
        self.summaries.first().map(|summary| summary.state)
    }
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

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::{from_value, json};

    use super::lease_notes::describe_leases;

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
        // A share of 0 is not named, and at the end of time the pool is on trial again.
        assert!(describe_leases(leases[..1].to_vec(), "a.com", &closed, Timestamp::MAX).is_empty());
    }
}
