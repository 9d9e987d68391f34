//! Corrects the summary of a crawl with the findings of a `LeaseReview`. This module sends no
//! requests.
//!
//! The summary rests on the site's *activity*, which is what crawlers have reported in the last
//! minute for all its hosts. A review is about one host and one pool or selector.

use crawl_api::activity::SiteActivity;
use crawl_api::lease::denial::Reason;
use crawl_api::lease_review::LeaseReviewStatus;

use crate::summary::{Evidence, SiteSummary, UNKNOWN_SECONDS};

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
/// hosts, so the review's findings replace it where they are more exact.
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
    // Pages of the site's other hosts must not hide that this host has served none. And a host that
    // has worked must not look as if it never had, only because its crawl has ended.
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
