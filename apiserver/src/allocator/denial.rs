//! Why a lease is denied: the reason that excludes each proxy, and when to try again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::{ApiError, GroupResource};
use crawl_api::lease::{REASON_NO_PROXY_AVAILABLE, denial};
use http::StatusCode;
use parking_lot::MutexGuard;

use super::constraints::{Candidates, LeaseConstraints};
use super::fair_share::EarliestEnds;
use super::grants::WritePending;
use super::proxy_auth::ProxyAuth;
use super::proxy_info::ProxyId;
use super::session_choice::session_exclusion;
use super::shared_state::SharedState;
use super::state::State;
use super::tracked_proxy::TrackedProxy;

/// Seconds until the next attempt if it is unknown when a slot becomes free.
const DEFAULT_RETRY_SECONDS: u32 = 5;
/// After this many proxies, the lock is released for a moment.
const PROXIES_PER_LOCK: usize = 64;
/// If more leases must end before a slot is free, `free_at` is unknown.
const MAX_ENDS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denial {
    pub candidates: usize,
    /// Candidates by the reason that excludes them; adds up to `candidates`.
    pub counts: BTreeMap<&'static str, usize>,
    /// Monotonic time at which a slot becomes free if no lease is renewed, if known.
    pub free_at: Option<Duration>,
    /// Monotonic time at which a slot is likely to be free, because others release theirs earlier.
    pub expected_at: Option<Duration>,
    /// Why the credentials of a candidate cannot be read, and what to do.
    pub credentials_problem: Option<Arc<str>>,
}

/// Why one proxy cannot be leased.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exclusion {
    /// One of [`crawl_api::lease::denial`].
    pub reason: &'static str,
    /// Monotonic time at which the reason ends if no lease is renewed, if known.
    pub ends_at: Option<Duration>,
}

impl Exclusion {
    fn without_end(reason: &'static str) -> Self {
        Self {
            reason,
            ends_at: None,
        }
    }
}

/// When an exit IP has capacity for another lease for the target. The key has the exit IP, and the number of leases that
/// must end first.
type TargetFreeAt = HashMap<(Arc<str>, usize), Option<Duration>>;

impl Denial {
    /// At least 1.
    pub fn retry_seconds(&self, now: Duration) -> u32 {
        let Some(retry_at) = self.free_at.into_iter().chain(self.expected_at).min() else {
            return DEFAULT_RETRY_SECONDS;
        };
        let left = retry_at.saturating_sub(now);
        let rounded_up = left.as_secs() + u64::from(left.subsec_nanos() > 0);
        u32::try_from(rounded_up).unwrap_or(u32::MAX).max(1)
    }

    pub fn to_error(
        &self,
        resource: &GroupResource,
        lease: &str,
        constraints: &LeaseConstraints,
        now: Duration,
    ) -> ApiError {
        let candidates = &constraints.candidates;
        let retry = self.retry_seconds(now);
        let mut message = if self.candidates == 0 {
            format!("no proxy can be leased: there are no proxies {candidates}")
        } else {
            let counts: Vec<_> = self
                .counts
                .iter()
                .map(|(reason, count)| format!("{count} {reason}"))
                .collect();
            format!(
                "no proxy can be leased: of {} {candidates}, {}; try again in {retry} s",
                number_of_proxies(self.candidates),
                counts.join(", "),
            )
        };
        let remedies = self.counts.keys().filter_map(|reason| advice(reason));
        for remedy in remedies {
            message = format!("{message}. {remedy}");
        }
        if let Some(problem) = &self.credentials_problem {
            message = format!("{message}. {problem}");
        }
        let refusal = ApiError::new(StatusCode::CONFLICT, REASON_NO_PROXY_AVAILABLE, message)
            .regarding(resource, lease)
            .retry_after(retry);
        self.counts.iter().fold(refusal, |error, (reason, count)| {
            let text = format!("{}: {}", number_of_proxies(*count), describe_reason(reason));
            error.cause(reason, text, "")
        })
    }

    /// The reason that excludes most candidates.
    pub fn main_reason(&self) -> &'static str {
        let most = self.counts.iter().max_by_key(|(_, count)| **count);
        most.map_or("NoCandidates", |(reason, _)| reason)
    }
}

fn number_of_proxies(count: usize) -> String {
    let noun = if count == 1 { "proxy" } else { "proxies" };
    format!("{count} {noun}")
}

/// What helps against a reason.
fn advice(reason: &str) -> Option<&'static str> {
    match reason {
        denial::SESSION_EXIT_GONE => Some(
            "No proxy has the exit of the session any more: use sessionPolicy Preferred to get another one",
        ),
        denial::OTHER_EXIT => Some(
            "The session accepts only its own exit: use waitSeconds to wait for it, or sessionPolicy Preferred to get \
             another one meanwhile",
        ),
        denial::ROTATING_EXIT => Some(
            "A gateway with exit.mode Rotating cannot keep the exit of a session: use another pool, or no session",
        ),
        _ => None,
    }
}

pub fn describe_reason(reason: &str) -> &'static str {
    match reason {
        denial::AT_CAPACITY => "every slot is taken",
        denial::AT_TARGET_CAPACITY => "the exit IP has maxLeasesPerTarget leases for this target",
        denial::UNHEALTHY => "the last probes failed, or none has succeeded yet",
        denial::CREDENTIALS_UNAVAILABLE => "the Secret with the credentials cannot be used",
        denial::DRAINING => "being drained or deleted",
        denial::CORDONED => "cordoned",
        denial::UNLEASABLE => "maxLeases is 0",
        denial::SCHEME_MISMATCH => "none of the requested schemes",
        denial::TARGET_NOT_ALLOWED => "not allowed for this target",
        denial::IN_COOLDOWN => "the exit IP rests for this target, because of a ban or by request",
        denial::PACED => "this target has refused most exits, so exits are leased slowly for it",
        denial::ABOVE_FAIR_SHARE => {
            "your namespace has its share of the pool, or of its exits for the target, and the last free ones are kept for \
             others"
        },
        denial::RESERVED_FOR_WAITERS => "the free slots are reserved for leases that wait",
        denial::OTHER_EXIT => "not the exit of the session, which sessionPolicy Required wants",
        denial::SESSION_EXIT_GONE => "the exit of the session does not exist any more",
        denial::ROTATING_EXIT => "another exit for each connection, so no session can keep it",
        _ => "not available",
    }
}

/// Computes why no proxy is free. Fails as [`visit_candidates`].
pub(super) fn compute_denial(
    shared: &SharedState,
    constraints: &LeaseConstraints,
) -> Result<Denial, WritePending> {
    let now = shared.clock.elapsed();
    let recent = shared.recent_denials.lock().get(constraints, now);
    let mut denial = if let Some(denial) = recent {
        denial
    } else {
        let denial = count_reasons(shared, constraints, now)?;
        let mut recent = shared.recent_denials.lock();
        recent.add(constraints, &denial, now);
        denial
    };
    let mut state = shared.lock();
    if paced_until(&state, constraints, now).is_none() {
        denial.expected_at = expected_at(&mut state, constraints, &denial, now);
    }
    Ok(denial)
}

/// Everything but [`Denial::expected_at`].
fn count_reasons(
    shared: &SharedState,
    constraints: &LeaseConstraints,
    now: Duration,
) -> Result<Denial, WritePending> {
    let mut denial = Denial::default();
    visit_candidates(shared, constraints, |proxy, excluded| {
        // Without a reason, a slot has become free since the grant was tried.
        let Exclusion { reason, ends_at } = excluded.unwrap_or(Exclusion {
            reason: denial::AT_CAPACITY,
            ends_at: Some(now),
        });
        if reason == denial::CREDENTIALS_UNAVAILABLE && denial.credentials_problem.is_none() {
            let auth = proxy.info.as_ref().and_then(|info| info.auth.as_ref());
            denial.credentials_problem = auth.and_then(ProxyAuth::problem);
        }
        denial.candidates += 1;
        *denial.counts.entry(reason).or_default() += 1;
        denial.free_at = denial.free_at.into_iter().chain(ends_at).min();
    })?;
    let mut state = shared.lock();
    let missing_exits = state.proxies.missing_exits(constraints);
    if missing_exits > 1 {
        denial.free_at = None;
    }
    let missing_slots = missing_slots(&state, constraints);
    if missing_slots > 0 {
        let enough_free = nth_end_of_all(&mut state, &constraints.candidates, missing_slots);
        if enough_free.is_some_and(|end| end <= now) {
            return Err(WritePending);
        }
        if denial.counts.contains_key(denial::ABOVE_FAIR_SHARE) && missing_exits == 0 {
            denial.free_at = Some(paced_until(&state, constraints, now).unwrap_or(now));
        }
        let one_free = denial.free_at.zip(enough_free);
        denial.free_at = one_free.map(|(one, enough)| one.max(enough));
    }
    Ok(denial)
}

/// How many more slots of the pool must become free before the lease may take one.
fn missing_slots(state: &State, constraints: &LeaseConstraints) -> usize {
    match &constraints.candidates {
        Candidates::Pool(pool) => state.proxies.missing_slots(pool, &constraints.namespace),
        Candidates::Namespace(_) | Candidates::Labels { .. } => 0,
    }
}

/// When the next lease for the target may be granted; `None` if that is now.
fn paced_until(state: &State, constraints: &LeaseConstraints, now: Duration) -> Option<Duration> {
    let next = state.proxies.next_paced_grant(constraints);
    next.filter(|next| *next > now)
}

/// When `number` leases on these proxies will have ended.
fn nth_end_of_all(
    state: &mut MutexGuard<'_, State>,
    candidates: &Candidates,
    number: usize,
) -> Option<Duration> {
    if number > MAX_ENDS {
        return None;
    }
    let mut earliest = EarliestEnds::new(number);
    for chunk in state
        .proxies
        .candidates(candidates)
        .chunks(PROXIES_PER_LOCK)
    {
        for id in chunk {
            let ends = state.leases.on_proxy(*id, None);
            earliest.add(ends.map(|(_, end)| end));
        }
        MutexGuard::bump(state);
    }
    earliest.last()
}

/// When other leases have probably released enough slots.
fn expected_at(
    state: &mut State,
    constraints: &LeaseConstraints,
    denial: &Denial,
    now: Duration,
) -> Option<Duration> {
    let LeaseConstraints {
        candidates, target, ..
    } = constraints;
    let is_excluded_by = |reason| denial.counts.contains_key(reason);
    // The lease needs a slot of a certain exit.
    if is_excluded_by(denial::OTHER_EXIT) {
        return None;
    }
    let needs_slot = [
        denial::AT_CAPACITY,
        denial::RESERVED_FOR_WAITERS,
        denial::ABOVE_FAIR_SHARE,
    ];
    let missing_exits = state.proxies.missing_exits(constraints);
    let has_free_exit = is_excluded_by(denial::ABOVE_FAIR_SHARE);
    let target = if missing_exits > 1 || (missing_exits == 1 && has_free_exit) {
        target.as_ref()
    } else if needs_slot.into_iter().any(is_excluded_by) {
        None
    } else if is_excluded_by(denial::AT_TARGET_CAPACITY) {
        target.as_ref()
    } else {
        return None;
    };
    let waiting: usize = state.waiting.unserved(candidates).map(|(_, n)| n).sum();
    let earlier = waiting + missing_slots(state, constraints).saturating_sub(1);
    state.proxies.plan_retry(constraints, target, earlier, now)
}

/// Calls `visit` with each candidate and with what excludes it; `None` if it can be leased. Fails if a write is pending or
/// a lease is about to expire, because a slot may then be free in a moment. The caller tries again.
///
/// The time it takes does not depend on the number of leases.
pub(super) fn visit_candidates(
    shared: &SharedState,
    constraints: &LeaseConstraints,
    mut visit: impl FnMut(&TrackedProxy, Option<Exclusion>),
) -> Result<(), WritePending> {
    let now = shared.clock.elapsed();
    let mut target_free_at = TargetFreeAt::new();
    let mut state = shared.lock();
    let candidates = state.proxies.candidates(&constraints.candidates);
    let required = state.required_proxies(constraints);
    let paced_until = paced_until(&state, constraints, now);
    let missing_exits = state.proxies.missing_exits(constraints);
    for chunk in candidates.chunks(PROXIES_PER_LOCK) {
        state.proxies.inspected += chunk.len();
        for id in chunk {
            let Some(proxy) = state.proxies.get(*id) else {
                continue;
            };
            if proxy.needs_resync() {
                return Err(WritePending);
            }
            let excluded = session_exclusion(constraints, *id, proxy, required.as_deref())
                .map(Exclusion::without_end)
                .or_else(|| exclusion(&state, *id, proxy, constraints, now, &mut target_free_at))
                .or_else(|| {
                    let above_share = Exclusion::without_end(denial::ABOVE_FAIR_SHARE);
                    (missing_exits > 0).then_some(above_share)
                });
            let excluded = match paced_until {
                None => excluded,
                Some(next) => Some(paced(excluded, next)),
            };
            let end = excluded.as_ref().and_then(|excluded| excluded.ends_at);
            if end.is_some_and(|end| end <= now) && missing_exits <= 1 {
                return Err(WritePending);
            }
            visit(proxy, excluded);
        }
        MutexGuard::bump(&mut state);
    }
    Ok(())
}

/// Adds that no lease for the target is granted before `next`.
fn paced(excluded: Option<Exclusion>, next: Duration) -> Exclusion {
    excluded.map_or(
        Exclusion {
            reason: denial::PACED,
            ends_at: Some(next),
        },
        |excluded| Exclusion {
            ends_at: excluded.ends_at.map(|end| end.max(next)),
            ..excluded
        },
    )
}

/// The first reason that excludes a proxy; `None` if it can be leased.
fn exclusion(
    state: &State,
    id: ProxyId,
    proxy: &TrackedProxy,
    constraints: &LeaseConstraints,
    now: Duration,
    target_free_at: &mut TargetFreeAt,
) -> Option<Exclusion> {
    let without_end = |reason| Some(Exclusion::without_end(reason));
    let Some(info) = &proxy.info else {
        return without_end(denial::DRAINING);
    };
    if let Err(not_accepting) = info.accepting {
        return without_end(not_accepting.reason());
    }
    if !constraints.schemes.contains(info.scheme()) {
        return without_end(denial::SCHEME_MISMATCH);
    }
    let target = constraints.target.as_ref();
    if !info.allows_target(target.map(|target| &**target)) {
        return without_end(denial::TARGET_NOT_ALLOWED);
    }
    let slot_excess = excess(proxy.used_slots(), info.max_leases);
    let target_excess = target.map_or(0, |target| {
        let leases = state.proxies.target_leases(proxy, target);
        excess(leases, state.proxies.max_leases_per_target(proxy))
    });
    let rest_end = state.proxies.cooldown_end(proxy, constraints);
    let rest_end = rest_end.filter(|end| *end > now);
    let reason = if rest_end.is_some() {
        denial::IN_COOLDOWN
    } else if proxy.leases >= info.max_leases {
        denial::AT_CAPACITY
    } else if slot_excess > 0 {
        denial::RESERVED_FOR_WAITERS
    } else if target_excess > 0 {
        denial::AT_TARGET_CAPACITY
    } else if let Some(pool) = &info.pool
        && state.proxies.missing_slots(pool, &constraints.namespace) > 0
    {
        return without_end(denial::ABOVE_FAIR_SHARE);
    } else {
        return None;
    };
    let ends = state.leases.on_proxy(id, None).map(|(_, end)| end);
    let slot_free = nth_end(slot_excess, ends);
    let target_free = if target_excess == 0 {
        Some(Duration::ZERO)
    } else {
        let key = (Arc::clone(&proxy.exit), target_excess);
        *target_free_at.entry(key).or_insert_with(|| {
            let proxies = state.proxies.proxies_with_exit(&proxy.exit);
            let ends = proxies.flat_map(|id| state.leases.on_proxy(id, target).take(MAX_ENDS));
            let mut ends: Vec<_> = ends.map(|(_, end)| end).collect();
            ends.sort_unstable();
            nth_end(target_excess, ends.into_iter())
        })
    };
    let ends_at = slot_free
        .zip(target_free)
        .map(|(slot, target)| slot.max(target).max(rest_end.unwrap_or_default()));
    Some(Exclusion { reason, ends_at })
}

/// How many leases must end before there can be another one.
fn excess(leases: usize, max: usize) -> usize {
    (leases + 1).saturating_sub(max)
}

/// When `number` leases will have ended. `ends` is sorted.
fn nth_end(number: usize, mut ends: impl Iterator<Item = Duration>) -> Option<Duration> {
    match number {
        0 => Some(Duration::ZERO),
        1..=MAX_ENDS => ends.nth(number - 1),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_free_slot_is_found_without_reading_all_leases() {
        let end = |excess| {
            let mut reads = 0;
            let ends = (1..6_000).map(Duration::from_secs);
            let end = nth_end(excess, ends.inspect(|_| reads += 1));
            (end, reads)
        };
        assert_eq!(end(0), (Some(Duration::ZERO), 0));
        assert_eq!(end(1), (Some(Duration::from_secs(1)), 1));
        assert_eq!(end(3), (Some(Duration::from_secs(3)), 3));
        assert_eq!(end(5_000), (None, 0), "maxLeases was lowered by far");
    }
}
