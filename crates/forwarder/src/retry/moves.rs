//! Decides whether a lease leaves an exit for which neither a pause nor another lease would find a better one.

use super::attempt::{Attempt, DEFAULT_RETRIES, IN_A_ROW, Kind, MAX_PAUSE, OtherLeases, Tie};
use super::backoff::LeaseBackoff;
use super::host::Host;
use super::table::Owner;

/// A crawl with many leases may have got only banned exits. So while the consecutive failures of a new host are in this
/// range, a lease leaves an exit at its first refusals.
const SEARCH_FAILURES: std::ops::Range<u32> = 17..257;

/// `earlier` does not include this failure.
pub(super) fn leaves_broken_proxy(host: &Host, attempt: &Attempt, earlier: LeaseBackoff) -> bool {
    if attempt.has_login || attempt.tie == Tie::Required {
        return false;
    }
    if !attempt.has_session {
        return earlier.failures + 1 >= IN_A_ROW;
    }
    let others_work = host.worked_from > earlier.failed_at;
    others_work && attempt.ended >= earlier.failing_since + MAX_PAUSE
}

pub(super) fn session_leaves(
    host: &Host,
    attempt: &Attempt,
    owner: Owner,
    is_first_try: bool,
) -> bool {
    let is_refused = owner == Owner::Exit && is_bad_address(host, attempt);
    match attempt.tie {
        Tie::Required => false,
        Tie::UntilBanned => is_refused && attempt.kind == Kind::Forbidden,
        Tie::Loose => {
            let may_search = is_first_try || host.streak().failures <= DEFAULT_RETRIES;
            is_refused || (may_search && is_forbidden_from_start(attempt))
        },
    }
}

/// This is for a lease without a session.
pub(super) fn crawl_leaves(host: &Host, attempt: &Attempt, is_only_try: bool) -> bool {
    if is_only_try && is_forbidden_from_start(attempt) && !host.is_open() {
        return true; // No retry will bring the crawl another exit.
    }
    if attempt.has_login {
        return false;
    }
    if attempt.is_bad_certificate {
        // This proxy may replace certificates.
        return host.worked_from > host.exit(&attempt.exit).worked_from;
    }
    let is_searching = !host.has_served() && SEARCH_FAILURES.contains(&host.streak().failures);
    let is_new_refusal =
        attempt.kind == Kind::Forbidden && host.exit(&attempt.exit).failures < IN_A_ROW;
    (is_searching && is_new_refusal) || is_bad_address(host, attempt)
}

/// Whether the retry can reach another exit only if this lease moves.
pub(super) fn retry_lacks_exit(
    host: &Host,
    attempt: &Attempt,
    owner: Owner,
    delay: Option<f64>,
) -> bool {
    let (Some(delay), Kind::Forbidden) = (delay, attempt.kind) else {
        return false;
    };
    match attempt.other_leases {
        OtherLeases::Available => false,
        OtherLeases::AllTried => owner == Owner::Host && delay <= 0.0,
        OtherLeases::None => !host.has_served_page(),
    }
}

fn is_forbidden_from_start(attempt: &Attempt) -> bool {
    attempt.kind == Kind::Forbidden && !attempt.has_control_page
}

/// A gateway cannot pause, so the server would never replace its address.
fn is_bad_address(host: &Host, attempt: &Attempt) -> bool {
    let is_refusal = matches!(attempt.kind, Kind::Forbidden | Kind::RateLimited);
    attempt.is_gateway && is_refusal && host.exit(&attempt.exit).failures >= IN_A_ROW
}
