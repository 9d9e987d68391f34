//! Converts between a `ProxySite` and what the allocator knows of its site.

use std::time::Duration;

use crawl_api::conditions::api_time;
use crawl_api::pace::Rate;
use crawl_api::site::{self, LearnedFor, Learning, ProxySite, ProxySiteSpec, ProxySiteStatus};
use jiff::Timestamp;
use kube::ResourceExt;

use crate::allocator::sites::{Learned, SiteKey, SiteLimits, SiteState};

/// The server has created the objects with this label. It deletes them when it forgets the rate, unless they have a spec.
const LABEL_LEARNED: &str = "crawl.example.com/learned";

pub fn key(object: &ProxySite) -> SiteKey {
    SiteKey {
        namespace: object.namespace().unwrap_or_default().into(),
        domain: site::domain_of(&object.name_any()).into(),
    }
}

/// An object that is being deleted has no limits, even if finalizers keep it.
pub fn limits(object: &ProxySite) -> SiteLimits {
    if object.metadata.deletion_timestamp.is_some() {
        return SiteLimits::default();
    }
    let spec = &object.spec;
    SiteLimits {
        ceiling: spec.max_requests_per_second.map(|rate| rate.0),
        ceiling_per_exit: spec.max_requests_per_second_per_exit.map(|rate| rate.0),
        blocked: spec.blocked == Some(true),
    }
}

/// The object for a site that has refused requests, and that no owner has described.
pub fn learned_object(key: &SiteKey) -> ProxySite {
    let mut object = ProxySite::new(&site::name_of(&key.domain), ProxySiteSpec::default());
    object.metadata.namespace = Some(key.namespace.to_string());
    let labels = object.labels_mut();
    labels.insert(LABEL_LEARNED.to_owned(), "true".to_owned());
    object
}

pub fn is_only_learned(object: &ProxySite) -> bool {
    object.spec == ProxySiteSpec::default()
        && object.labels().contains_key(LABEL_LEARNED)
        && object.finalizers().is_empty()
}

/// What goes on after a restart.
pub fn state(object: &ProxySite, now: Timestamp) -> SiteState {
    let status = object.status.clone().unwrap_or_default();
    let since = |time: Timestamp| Duration::try_from(now.duration_since(time)).unwrap_or_default();
    SiteState {
        learned: status.learning.map(|learning| Learned {
            rate: status.learned_requests_per_second.map(|rate| rate.0),
            is_total: status.learned_for == Some(LearnedFor::AllExits),
            burst: learning.burst,
            pause_seconds: learning.pause_seconds,
            random_share: learning.random_refusal_percent / 100.0,
        }),
        last_refusal: status.last_refusal_time.map(|time| since(time.0)),
        refused_share: status.refused_percent / 100.0,
        successes: status.successes.try_into().unwrap_or_default(),
        refusals: status.refusals.try_into().unwrap_or_default(),
        ..SiteState::default()
    }
}

pub fn status(state: &SiteState, now: Timestamp) -> ProxySiteStatus {
    let mut status = ProxySiteStatus::default();
    if let Some(learned) = state.learned {
        let mut learning = Learning::default();
        learning.burst = rounded(learned.burst);
        learning.pause_seconds = rounded(learned.pause_seconds);
        learning.random_refusal_percent = rounded(learned.random_share * 100.0);
        status.learning = Some(learning);
        status.learned_requests_per_second = learned.rate.map(|rate| Rate(rounded(rate)));
        status.learned_for = learned.rate.map(|_| {
            if learned.is_total {
                LearnedFor::AllExits
            } else {
                LearnedFor::EachExit
            }
        });
    }
    let refused_at = state.last_refusal.and_then(|ago| now.checked_sub(ago).ok());
    status.last_refusal_time = refused_at.map(api_time);
    status.requests_per_second = Rate(rounded(state.present_rate));
    status.refused_percent = (state.refused_share * 1000.0).round() / 10.0;
    status.limited_by = state.limited_by;
    status.leases = state.leases.try_into().unwrap_or(i32::MAX);
    status.unpaced_leases = state.unpaced_leases.try_into().unwrap_or(i32::MAX);
    status.successes = state.successes.try_into().unwrap_or(i64::MAX);
    status.refusals = state.refusals.try_into().unwrap_or(i64::MAX);
    status
}

/// Rounds to three digits, so that `kubectl get` can be read.
fn rounded(number: f64) -> f64 {
    if number < 0.0005 {
        return 0.0;
    }
    format!("{number:.2e}").parse().unwrap_or(number)
}
