//! Decides whether a lease leaves a failing exit. That is needed where neither a pause of the exit nor a retry through
//! another lease would take the crawl to a better exit.
//!
//! A crawl that keeps its exit moves on evidence: after a streak of failures, the same anonymous request fails through that exit
//! and works through another one. We call that test a comparison.
//!
//! A crawl *keeps its exit* if it has a session or may have logged in, and its `Tie` says what a move would cost it. A
//! *streak* is a run of failures without a success in between. An *error page* is a response with a status such as 451,
//! which the program gets although it may be a refusal.

use super::attempt::{Attempt, Kind, MAX_PAUSE, OtherLeases, PATIENCE, SUSPECT_STREAK, Tie};
use super::backoff::LeaseBackoff;
use super::host::Host;
use super::table::Owner;

/// While a host that has served nothing has a streak of this length, a lease leaves its exit at the first refusals. This
/// searches the pool for an exit that works, because all leases of the crawl may have got banned exits.
const SEARCH_FAILURES: std::ops::Range<u32> = 17..257;
/// The length of a streak of error pages that is worth a comparison. The clients warn of an unknown block at this length.
const ERROR_PAGE_STREAK: u32 = 5;

/// Whether the exit should be compared with others after this attempt.
pub(crate) fn needs_comparison(host: &Host, attempt: &Attempt) -> bool {
    is_stuck(host, attempt) && !may_skip_comparison(host, attempt)
}

/// Whether the same request has got further through another exit.
pub(crate) fn does_better(other: &Attempt, own: &Attempt) -> bool {
    if other.kind == Kind::Forbidden {
        return !own.has_response(); // Without its login, the request may well be forbidden.
    }
    if other.kind != Kind::Ok {
        return false;
    }
    own.kind != Kind::Ok || (own.is_error_page() && !other.is_error_page())
}

/// Whether the lease leaves a failing exit without a comparison, because it has little to lose.
pub(super) fn leaves_without_comparison(host: &Host, attempt: &Attempt) -> bool {
    let leaves_at_once =
        is_refused_before_login(attempt) && attempt.needs_same_exit() && !attempt.has_control_page;
    (is_stuck(host, attempt) || leaves_at_once) && may_skip_comparison(host, attempt)
}

/// Whether the lease leaves its exit because its proxy keeps failing. `lease` includes this failure.
pub(super) fn leaves_broken_proxy(attempt: &Attempt, lease: LeaseBackoff) -> bool {
    lease.failures >= SUSPECT_STREAK && !attempt.keeps_exit()
}

/// Whether the lease leaves its exit because another one is more likely to work. This is for a crawl that keeps no exit, so
/// that its pages are retried through other leases anyway.
pub(super) fn spare_lease_leaves(host: &Host, attempt: &Attempt) -> bool {
    if attempt.is_bad_certificate {
        // This proxy may replace certificates.
        return host.worked_from > host.exit(&attempt.exit).worked_from;
    }
    if host.exit(&attempt.exit).failures >= SUSPECT_STREAK {
        // A gateway cannot pause, so the server would never replace its address.
        return attempt.is_gateway && matches!(attempt.kind, Kind::Forbidden | Kind::RateLimited);
    }
    let is_searching = !host.has_served() && SEARCH_FAILURES.contains(&host.streak().failures);
    is_searching && attempt.kind == Kind::Forbidden
}

/// Whether the retry can reach another exit only if this lease moves.
pub(super) fn retry_lacks_exit(
    host: &Host,
    attempt: &Attempt,
    owner: Owner,
    delay: Option<f64>,
) -> bool {
    let Some(delay) = delay else {
        return false;
    };
    if attempt.kind != Kind::Forbidden {
        return false;
    }
    match attempt.other_leases {
        OtherLeases::Available => false,
        OtherLeases::AllTried => owner == Owner::Host && delay <= 0.0,
        OtherLeases::None => !host.has_served_page(),
    }
}

/// Whether the exit has failed for long enough, and nothing else will take the crawl away from it.
fn is_stuck(host: &Host, attempt: &Attempt) -> bool {
    if attempt.is_error_page() && attempt.streak.failures < ERROR_PAGE_STREAK {
        return false;
    }
    let must_stay = attempt.tie == Tie::Required || attempt.returns_challenge();
    let is_due = attempt
        .streak
        .is_due(attempt.ended, patience(host, attempt))
        || is_first_lost_form(attempt);
    !must_stay && attempt.needs_same_exit() && is_due
}

/// Whether the first failure on this exit is a block page, for a request that cannot be retried.
fn is_first_lost_form(attempt: &Attempt) -> bool {
    let is_lost = attempt.is_block && !attempt.may_repeat;
    is_lost && is_refused_before_login(attempt) && attempt.streak.failures == 1
}

/// Returns the seconds for which a lease stays on a failing exit, in case the failures pass by themselves. Unless the site
/// asks for a wait, staying is worth it only for a crawl that keeps its exit.
fn patience(host: &Host, attempt: &Attempt) -> f64 {
    if attempt.asks_to_wait() {
        return MAX_PAUSE;
    }
    if is_refused_before_login(attempt) || !attempt.keeps_exit() {
        return 0.0;
    }
    if !attempt.has_control_page {
        // No exit can be blamed then, so a page gets only the retries of a host that is starting.
        let can_wait = attempt.may_repeat && !attempt.is_error_page();
        let is_worth_it = can_wait && attempt.tie == Tie::MayHaveLoggedIn;
        return if is_worth_it { PATIENCE } else { 0.0 };
    }
    // Any response may be a rate limit, and the pauses of a fixed exit need `MAX_PAUSE` to tell that from a ban.
    let may_be_paused = attempt.has_response() && !attempt.is_gateway;
    let is_worth_it = may_be_paused && attempt.tie == Tie::MayHaveLoggedIn;
    let seconds = if is_worth_it { MAX_PAUSE } else { PATIENCE };
    seconds.min(host.breaker.patience)
}

/// Whether the site forbids a request of a crawl that cannot have logged in yet.
fn is_refused_before_login(attempt: &Attempt) -> bool {
    attempt.kind == Kind::Forbidden && attempt.tie == Tie::Loose
}

/// Whether a lease that is stuck may move without evidence that another exit is better.
fn may_skip_comparison(host: &Host, attempt: &Attempt) -> bool {
    if !attempt.keeps_exit() {
        // It has nothing to lose, but would go from exit to exit if its requests are wrong or the host is down.
        return !(attempt.is_error_page() || host.has_tripped_breaker());
    }
    let has_no_test = attempt.is_refusal() && !attempt.can_send_control;
    has_no_test && (attempt.tie == Tie::Loose || attempt.is_gateway)
}
