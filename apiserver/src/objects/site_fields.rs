//! Converts between a `ProxySite` and what the allocator knows of its site.
//!
//! The allocator's times are seconds of the monotonic clock. A *closed* pool is one that the site keeps refusing, so
//! that leases use a fallback pool.

use crawl_api::conditions::api_time;
use crawl_api::lease_report::ReportedFailure;
use crawl_api::pace::{OTHER_HOSTS, Rate};
use crawl_api::site::{
    self, ClosedPool, HostStatus, LearnedFor, ProxySite, ProxySiteSpec, ProxySiteStatus,
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use runtime_kit::Clock;

use crate::allocator::host_records::LastFailure;
use crate::allocator::pool_info::{Closure, PoolKey};
use crate::allocator::sites::{HostState, Learned, SiteKey, SiteLimits, SiteState};

/// The label of the objects that the server itself has created. It deletes them when it forgets the learned rate, unless
/// they have a spec.
const LABEL_LEARNED: &str = "crawl.example.com/learned";

pub fn key(object: &ProxySite) -> SiteKey {
    SiteKey {
        namespace: object.namespace().unwrap_or_default().into(),
        domain: site::domain_of(&object.name_any()).into(),
    }
}

/// The limits in the spec. An object that is being deleted has none, even if finalizers keep it.
pub fn limits(object: &ProxySite) -> SiteLimits {
    if object.metadata.deletion_timestamp.is_some() {
        return SiteLimits::default();
    }
    let spec = &object.spec;
    SiteLimits {
        ceiling: spec.max_requests_per_second.map(|rate| rate.0),
        ceiling_per_exit: spec.max_requests_per_second_per_exit.map(|rate| rate.0),
        share_timeout: spec.share_timeout_seconds.map(f64::from),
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

/// Whether the server has created the object and no user has added anything, so that the server may delete it.
pub fn is_only_learned(object: &ProxySite) -> bool {
    object.spec == ProxySiteSpec::default()
        && object.labels().contains_key(LABEL_LEARNED)
        && object.finalizers().is_empty()
}

/// Reads the state of a site from its stored status, so that it outlasts a restart.
pub fn state(object: &ProxySite, clock: &dyn Clock) -> SiteState {
    let status = object.status.clone().unwrap_or_default();
    let mut hosts = status.hosts;
    // Version 0.3.0 has stored one rate for all hosts.
    if let Some(learning) = status.learning.filter(|_| hosts.is_empty()) {
        let all = HostStatus {
            name: String::from(OTHER_HOSTS),
            learning,
            learned_requests_per_second: status.learned_requests_per_second,
            learned_for: status.learned_for,
            last_refusal_time: status.last_refusal_time,
            ..HostStatus::default()
        };
        hosts.push(all);
    }
    let closed_pools = status
        .closed_pools
        .into_iter()
        .filter_map(|closed| read_closed_pool(closed, clock));
    SiteState {
        closed_pools: closed_pools.collect(),
        hosts: hosts.iter().map(|host| host_state(host, clock)).collect(),
        refused_share: status.refused_percent / 100.0,
        successes: status.successes.try_into().unwrap_or_default(),
        refusals: status.refusals.try_into().unwrap_or_default(),
        ..SiteState::default()
    }
}

fn read_closed_pool(closed: ClosedPool, clock: &dyn Clock) -> Option<(PoolKey, Closure)> {
    let closure = Closure {
        cause: closed.cause,
        since: to_seconds(&closed.since?, clock),
        next_trial: to_seconds(&closed.next_trial_time?, clock),
    };
    let pool = PoolKey {
        namespace: closed.namespace.into(),
        name: closed.name.into(),
    };
    Some((pool, closure))
}

/// Converts a time of the API to seconds of the monotonic clock.
fn to_seconds(time: &Time, clock: &dyn Clock) -> f64 {
    clock.elapsed().as_secs_f64() - clock.now().duration_since(time.0).as_secs_f64()
}

/// Converts seconds of the monotonic clock to a time of the API.
fn to_time(seconds: f64, clock: &dyn Clock) -> Option<Time> {
    let ago = SignedDuration::try_from_secs_f64(clock.elapsed().as_secs_f64() - seconds);
    clock.now().checked_sub(ago.ok()?).ok().map(api_time)
}

fn host_state(host: &HostStatus, clock: &dyn Clock) -> HostState {
    let now = clock.elapsed().as_secs_f64();
    let seconds = |time: &Time| to_seconds(time, clock);
    let changed_at = host.last_change_time.as_ref().map(seconds);
    HostState {
        name: host.name.as_str().into(),
        learned: Learned {
            rate: host.learned_requests_per_second.map(|rate| rate.0),
            is_total: host.learned_for == Some(LearnedFor::AllExits),
            burst: host.learning.burst,
            pause_seconds: host.learning.pause_seconds,
            random_share: host.learning.random_refusal_percent / 100.0,
        },
        last_change: changed_at.zip(host.last_change_cause),
        last_refusal: host.last_refusal_time.as_ref().map_or(now, seconds),
        ..HostState::default()
    }
}

fn host_status(host: &HostState, clock: &dyn Clock) -> HostStatus {
    let time = |seconds| to_time(seconds, clock);
    let learned = host.learned;
    let mut status = HostStatus {
        name: String::from(&*host.name),
        ..HostStatus::default()
    };
    status.learning.burst = rounded(learned.burst);
    status.learning.pause_seconds = rounded(learned.pause_seconds);
    status.learning.random_refusal_percent = rounded(learned.random_share * 100.0);
    status.learned_requests_per_second = learned.rate.map(|rate| Rate(rounded(rate)));
    status.learned_for = learned.rate.map(|_| {
        if learned.is_total {
            LearnedFor::AllExits
        } else {
            LearnedFor::EachExit
        }
    });
    status.last_change_time = host.last_change.and_then(|(at, _)| time(at));
    status.last_change_cause = host.last_change.map(|(_, cause)| cause);
    status.last_refusal_time = time(host.last_refusal);
    status.refuses_all_exits_since = host.closed_since.and_then(time);
    status.refuses_all_exits_until = host.closed_until.and_then(time);
    status
}

pub(crate) fn reported_failure(last: &LastFailure, clock: &dyn Clock) -> ReportedFailure {
    ReportedFailure {
        host: last.failure.host.clone(),
        answer: last.failure.answer.clone(),
        block: last.failure.block.clone(),
        time: to_time(last.at, clock),
    }
}

/// The status that shows the state of a site.
pub fn status(state: &SiteState, clock: &dyn Clock) -> ProxySiteStatus {
    let mut status = ProxySiteStatus {
        hosts: state
            .hosts
            .iter()
            .map(|it| host_status(it, clock))
            .collect(),
        ..ProxySiteStatus::default()
    };
    for (pool, closure) in &state.closed_pools {
        let closed = ClosedPool {
            namespace: pool.namespace.to_string(),
            name: pool.name.to_string(),
            cause: closure.cause,
            since: to_time(closure.since, clock),
            next_trial_time: to_time(closure.next_trial, clock),
        };
        status.closed_pools.push(closed);
    }
    status.failing_hosts = state
        .failing_hosts
        .iter()
        .map(|it| reported_failure(it, clock))
        .collect();
    if let Some(busiest) = status.hosts.first() {
        status.learning = Some(busiest.learning.clone());
        status.learned_requests_per_second = busiest.learned_requests_per_second;
        status.learned_for = busiest.learned_for;
    }
    let refusals = status.hosts.iter().map(|it| it.last_refusal_time.clone());
    status.last_refusal_time = refusals.max().flatten();
    status.requests_per_second = Rate(rounded(state.present_rate));
    status.refused_percent = (state.refused_share * 1000.0).round() / 10.0;
    status.limited_by = state.limited_by;
    status.leases = state.leases.try_into().unwrap_or(i32::MAX);
    status.unpaced_leases = state.unpaced_leases.try_into().unwrap_or(i32::MAX);
    status.successes = state.successes.try_into().unwrap_or(i64::MAX);
    status.refusals = state.refusals.try_into().unwrap_or(i64::MAX);
    status
}

/// Rounds to three significant digits, so that the output of `kubectl get` is easy to read. Tiny numbers become 0.
fn rounded(number: f64) -> f64 {
    if number < 0.0005 {
        return 0.0;
    }
    format!("{number:.2e}").parse().unwrap_or(number)
}
