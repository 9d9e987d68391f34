//! Finds out what a page's failed attempt shows, looks that up in the table, and returns the decision.
//!
//! A *page* is one URL with all attempts at it. What an attempt shows is its *finding*, and [`super::table`] has a *row*
//! for each, which says who is at fault (the `Owner`) and when to retry. A *strike* is a failure that may be due to the
//! page or to its exit. A *control request* tells the two apart: it asks the same exit for a page that has worked before. A
//! *streak* is a run of failures without a success in between, and a *hop* is a request that follows a redirect. Times are
//! seconds.

use std::collections::HashSet;

use super::attempt::{
    Attempt, DEFAULT_RETRIES, Kind, MAX_PAUSE, RETRY_DEADLINE, SUSPECT_STREAK, Stopwatch,
};
use super::backoff::{LeaseBackoff, backoff};
use super::breaker::BREAKER_FAILURES;
use super::hops::{Hops, Restart};
use super::host::Host;
use super::moves;
use super::strikes::{Strikes, count};
use super::table::{Decision, Finding, Limit, MoveCause, Owner, Retry, Row};

/// The seconds without a response after which an attempt counts twice, in a crawl with dead hosts.
const SLOW_SECONDS: f64 = 5.0;
/// The length of a streak through a gateway that causes a control request.
const GATEWAY_SUSPECT_STREAK: u32 = 16;

/// What the earlier attempts and the control request say about a failed attempt.
#[derive(Clone, Copy)]
struct Evidence {
    blames_exit: bool,
    /// Whether other pages or a control request have worked, which points to this page.
    others_work: bool,
    /// Whether the page would be given up if this attempt were a strike.
    is_last_strike: bool,
}

/// Where and when the page goes on.
#[derive(Default)]
struct Next {
    delay: Option<f64>,
    falls_back: bool,
    repeats_hop: bool,
}

/// The failed attempts at one page.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// The user's number of retries.
    limit: u32,
    /// The retries that another process has spent on this page.
    used: u32,
    time: Stopwatch,
    /// The number of all its failures.
    failures: u32,
    /// The number of its failures that were not certainly the proxy's.
    tries: u32,
    /// The exits that it has tried.
    exits: HashSet<String>,
    pub(crate) strikes: Strikes,
    hops: Hops,
    has_fallen_back: bool,
    has_had_bad_certificate: bool,
    /// Whether its last failure was a known block page.
    was_blocked: bool,
    /// Whether the page is robots.txt. Clients say this only when an attempt has failed.
    is_robots_txt: bool,
}

impl Retries {
    /// `limit` is the user's number of retries, and `used` those that another process has spent.
    pub(crate) fn new(limit: u32, used: u32) -> Self {
        Self {
            limit,
            used,
            strikes: Strikes::new(limit, used),
            hops: Hops::new(limit),
            ..Self::default()
        }
    }

    /// Records that the page has been loaded. Returns its strikes that are now reported against their exits.
    pub(crate) fn succeed(
        &self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
    ) -> Vec<&Attempt> {
        let is_robots_txt = self.is_robots_txt || attempt.is_robots_txt;
        let is_new_page = false;
        host.record(attempt, is_new_page);
        host.note_page(count(self.strikes.all()), is_robots_txt);
        lease.reset();
        if is_robots_txt {
            return Vec::new();
        }
        let now = attempt.ended;
        let mut blamed: Vec<_> = self
            .strikes
            .all()
            .iter()
            .filter(|it| it.ended >= host.recovered_at && host.has_caused(it, now))
            .collect();
        for strike in &blamed {
            host.blame(strike, now);
        }
        blamed.retain(|strike| !strike.is_gateway);
        blamed
    }

    /// Decides about a failed attempt, and updates the backoff of its lease.
    pub(crate) fn fail(
        &mut self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Decision {
        if attempt.has_response() || attempt.has_better_exit {
            lease.reset();
        }
        if attempt.returns_challenge() {
            // The program may answer the challenge through this exit. It does not count as a failure of the host, because
            // the host's circuit breaker could then hold back that answer.
            return Decision {
                finding: None,
                limit: None,
                owner: Owner::Unknown,
                delay: None,
                pauses_exit: false,
                move_cause: None,
                falls_back: false,
                repeats_hop: false,
            };
        }
        let finding = self.examine(host, attempt, control);
        let row = finding.row();
        host.breaker.plan_probe(attempt, row.pauses_exit);
        let is_outage = host.has_tripped_breaker() && attempt.kind != Kind::ProxyError;
        let owner = if is_outage { Owner::Host } else { row.owner };
        let limit = self.find_limit(host, attempt, owner);
        let delay = match limit {
            Some(_) => None,
            None => self.find_delay(host, attempt, row.retry),
        };
        let next = match delay {
            Some(delay) => self.plan_retry(host, attempt, control, &Row { owner, ..row }, delay),
            None => self.last_resort(host, attempt, owner),
        };
        let move_cause = if row.owner == Owner::Proxy {
            lease.fail(attempt.ended);
            moves::leaves_broken_proxy(attempt, *lease).then_some(MoveCause::BrokenProxy)
        } else {
            find_move_cause(host, attempt, owner, delay)
        };
        Decision {
            finding: Some(finding),
            limit,
            owner,
            delay: next.delay,
            pauses_exit: row.pauses_exit,
            move_cause,
            falls_back: next.falls_back,
            repeats_hop: next.repeats_hop,
        }
    }

    /// Records that the page has had its attempts in the fallback pools. `has_come` says whether it was loaded there.
    pub(crate) fn end_fallback(&mut self, host: &mut Host, now: f64, has_come: bool) {
        self.has_fallen_back = true;
        host.fallbacks
            .end_page(&host.breaker, now, has_come, self.was_blocked);
    }

    /// Gives the next hop its own retries, after the hop that was retried has led to another redirect.
    pub(crate) fn begin_next_hop(&mut self) {
        self.hops = Hops::new(self.limit);
    }

    pub(crate) fn tries(&self) -> u32 {
        self.tries
    }
}

/// The tests that come before [`Self::fail`].
impl Retries {
    /// Whether to test the proxy with a CONNECT to the target of its health check. If that fails too, the kind of the
    /// attempt is [`Kind::ProxyError`].
    pub(crate) fn needs_control_connect(host: &Host, attempt: &Attempt) -> bool {
        if attempt.kind != Kind::NoTunnel || host.is_down() || is_unreachable(host, attempt) {
            return false;
        }
        host.streak().failures >= SUSPECT_STREAK || !host.has_worked()
    }

    /// Whether to request a page that has worked before through the same exit.
    pub(crate) fn needs_control(&self, host: &Host, attempt: &Attempt) -> bool {
        let has_no_tunnel = matches!(attempt.kind, Kind::ProxyError | Kind::NoTunnel);
        let is_explained = has_no_tunnel || attempt.is_bad_certificate || attempt.has_better_exit;
        if is_explained || !attempt.has_control_page {
            return false;
        }
        if attempt.is_robots_txt || attempt.returns_challenge() || host.is_down() {
            return false;
        }
        let evidence = self.evidence(host, attempt, None);
        if evidence.blames_exit {
            return false;
        }
        if evidence.is_last_strike {
            return !evidence.others_work;
        }
        if attempt.is_gateway && !attempt.keeps_exit() {
            // Bad pages alone must not trip the circuit breaker, nor be its only probes.
            return host.streak().failures >= GATEWAY_SUSPECT_STREAK;
        }
        host.exit(&attempt.exit).needs_control()
    }
}

/// The finding.
impl Retries {
    /// Adds the attempt to the records of the page and of the host, and returns what it shows.
    fn examine(
        &mut self,
        host: &mut Host,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Finding {
        if attempt.has_better_exit {
            self.record(host, attempt, None);
            self.strikes.pardon();
            self.tries = 0;
            host.note_better_exit();
            return Finding::WorseExit;
        }
        if attempt.is_bad_certificate {
            let is_repeated = std::mem::replace(&mut self.has_had_bad_certificate, true);
            return if is_repeated {
                Finding::BadCertificate
            } else {
                Finding::DoubtfulCertificate
            };
        }
        let evidence = self.evidence(host, attempt, control);
        let is_new_exit = self.exits.insert(attempt.exit.clone());
        self.record(host, attempt, control);
        if attempt.kind == Kind::ProxyError {
            return Finding::BrokenProxy;
        }
        if attempt.kind == Kind::NoTunnel {
            let is_host_up = host.has_worked() && !host.has_tripped_breaker();
            return if is_host_up {
                Finding::BrokenProxy
            } else {
                self.examine_host(host, attempt, is_new_exit)
            };
        }
        if evidence.blames_exit {
            if control.is_some() && !attempt.is_gateway {
                self.strikes.pardon();
            }
            return examine_exit(host, attempt, control.unwrap_or(attempt));
        }
        self.strikes.add(attempt);
        let is_robots_txt_refused = attempt.is_robots_txt && attempt.is_refusal();
        let can_judge_page =
            attempt.has_control_page || evidence.others_work || is_robots_txt_refused;
        if !can_judge_page && host.streak().failures > 1 {
            return self.examine_host(host, attempt, is_new_exit);
        }
        self.examine_strike(host, attempt, evidence)
    }

    /// Returns what the records and the control request say about an attempt.
    fn evidence(&self, host: &Host, attempt: &Attempt, control: Option<&Attempt>) -> Evidence {
        let is_last_strike = self.strikes.would_be_last(host, attempt);
        match control {
            None => Evidence {
                blames_exit: self.blames_exit_at_once(host, attempt),
                others_work: self.strikes.have_others_worked(host, attempt),
                is_last_strike,
            },
            // This control request proves nothing, so the page counts as the cause only once it has had its retries.
            Some(control) if may_be_used_link(attempt, control) => Evidence {
                blames_exit: false,
                others_work: self.tries >= self.limit,
                is_last_strike,
            },
            Some(control) => Evidence {
                blames_exit: control.kind != Kind::Ok,
                others_work: control.kind == Kind::Ok,
                is_last_strike,
            },
        }
    }

    /// Whether the exit is at fault, without a control request to show it.
    fn blames_exit_at_once(&self, host: &Host, attempt: &Attempt) -> bool {
        if attempt.is_pausing {
            return true;
        }
        if self.tries > 0 || attempt.was_redirected || attempt.is_gateway {
            return false; // A retry may be the fault of the page.
        }
        if attempt.kind == Kind::RateLimited {
            return attempt.retry_after <= MAX_PAUSE; // One page may ask everybody to wait for an hour.
        }
        host.exit(&attempt.exit).is_blamed() && host.bad_status.is_none()
    }

    /// Counts a failure for the page and for the host.
    fn record(&mut self, host: &mut Host, attempt: &Attempt, control: Option<&Attempt>) {
        self.failures += 1;
        self.was_blocked = attempt.is_block;
        self.is_robots_txt = attempt.is_robots_txt;
        self.time.add(attempt);
        if attempt.kind != Kind::ProxyError {
            let is_new_page = self.tries == 0;
            host.record(attempt, is_new_page);
            let is_slow =
                attempt.status.is_none() && attempt.ended > attempt.started + SLOW_SECONDS;
            let counts_twice = is_slow && attempt.dead_hosts > 0;
            self.tries += if counts_twice { 2 } else { 1 };
        }
        if let Some(control) = control.filter(|it| !may_be_used_link(attempt, it)) {
            let is_new_page = false;
            host.record(control, is_new_page);
        }
    }

    /// Returns the finding if nothing can tell the exit from the page, so that the host is suspected.
    fn examine_host(&self, host: &Host, attempt: &Attempt, is_new_exit: bool) -> Finding {
        let has_retries = self.used + self.tries <= self.limit;
        if is_unreachable(host, attempt) {
            return if has_retries {
                Finding::UnreachableHost
            } else {
                Finding::DeadHost
            };
        }
        if attempt.asks_to_wait() || (host.has_tripped_breaker() && host.has_worked()) {
            return Finding::BusyHost;
        }
        // A user who has lowered the retries wants no more attempts than that.
        let may_exceed_retries =
            self.limit >= DEFAULT_RETRIES && !(attempt.is_post || attempt.is_robots_txt);
        if may_exceed_retries {
            if host.streak().is_busy() {
                return Finding::BusyHost;
            }
            let is_new_ban = attempt.kind == Kind::Forbidden && (is_new_exit || attempt.is_gateway);
            let failures = host.streak().failures;
            // Each dead host of the crawl shortens the search for an exit that this host accepts.
            let has_searched = failures.saturating_mul(1 + attempt.dead_hosts) >= BREAKER_FAILURES;
            if is_new_ban && !(has_searched || host.has_served()) {
                return Finding::SearchForExit;
            }
            if host.breaker.seconds_left_to_start() > 0.0 {
                return Finding::StartingHost;
            }
        }
        if has_retries {
            Finding::StartingHost
        } else {
            Finding::DeadHost
        }
    }

    /// Returns the finding for a strike.
    fn examine_strike(&self, host: &mut Host, attempt: &Attempt, evidence: Evidence) -> Finding {
        let misses_control =
            attempt.has_control_page && !(evidence.others_work || attempt.is_robots_txt);
        if evidence.is_last_strike && !misses_control {
            if self.strikes.all().len() == 1 {
                return Finding::OnlyStrike;
            }
            if evidence.others_work {
                host.note_bad_page(attempt.status);
            }
            return Finding::BadPage;
        }
        let gets_new_address = attempt.is_gateway && !attempt.keeps_exit();
        if gets_new_address && attempt.is_refusal() && host.is_flaky(attempt.ended) {
            return Finding::BadLuck;
        }
        if attempt.asks_to_wait() && (self.tries > 1 || attempt.keeps_exit()) {
            return Finding::ToldToWait;
        }
        if self.strikes.count_recent() > 1 {
            return Finding::FurtherStrike;
        }
        let has_bad_status = attempt.status.is_some() && attempt.status == host.bad_status;
        if has_bad_status && host.has_parallel_requests(attempt.ended) {
            return Finding::LikeBadPage;
        }
        Finding::FirstStrike
    }
}

/// Whether a host that has never worked gets no tunnel through an exit that serves other hosts.
fn is_unreachable(host: &Host, attempt: &Attempt) -> bool {
    attempt.kind == Kind::NoTunnel && attempt.exit_serves_others && !host.has_worked()
}

/// Whether the control request may have been forbidden only because its link works once. It then proves nothing, so the
/// page gets its retries.
fn may_be_used_link(attempt: &Attempt, control: &Attempt) -> bool {
    control.kind == Kind::Forbidden && attempt.kind != Kind::Forbidden
}

/// Returns the finding for a failure of the exit. `last` is the control request if there was one, and otherwise the
/// attempt.
fn examine_exit(host: &mut Host, attempt: &Attempt, last: &Attempt) -> Finding {
    if !host.has_caused(last, attempt.ended) {
        return Finding::BrokenProxy;
    }
    host.blame(attempt, attempt.ended);
    match (attempt.is_gateway, attempt.keeps_exit()) {
        (false, _) => Finding::RefusedExit,
        (true, false) => Finding::RefusedAddress,
        (true, true) => Finding::RefusedKeptAddress,
    }
}

/// The decision.
impl Retries {
    /// Returns what denies the page a retry, whatever its row of the table says.
    fn find_limit(&self, host: &Host, attempt: &Attempt, owner: Owner) -> Option<Limit> {
        if !attempt.may_repeat {
            return Some(Limit::NoRepeat);
        }
        if owner == Owner::Host && host.is_down() {
            return Some(Limit::HostIsDown);
        }
        let ignores_patience =
            owner == Owner::Unknown || attempt.kind == Kind::RateLimited || attempt.has_better_exit;
        let seconds = if ignores_patience {
            RETRY_DEADLINE
        } else {
            host.breaker.patience
        };
        let may_go_on = self.failures <= self.limit || self.time.seconds < seconds;
        (!may_go_on).then_some(Limit::TimeIsUp)
    }

    /// Returns the seconds until the next attempt, or `None` if there is none.
    fn find_delay(&self, host: &Host, attempt: &Attempt, retry: Retry) -> Option<f64> {
        let random_pause = 1.0 + 2.0 * attempt.jitter;
        let asked = attempt.asked_pause();
        // The backoff for a failing host heeds `Retry-After` only from the second try on.
        let heeded_pause = if self.tries > 1 { asked } else { 0.0 };
        let host_backoff = backoff(self.tries + 1).max(heeded_pause);
        Some(match retry {
            Retry::Never => return None,
            Retry::AtOnce => 0.0,
            Retry::AfterOneSecond => 1.0,
            Retry::AfterRandomPause => random_pause,
            Retry::AfterBackoff => backoff(self.failures),
            Retry::AfterBackoffOrAsAsked => backoff(self.failures).max(asked),
            Retry::AfterHostBackoff => host_backoff,
            Retry::WithinStart => host_backoff.min(host.breaker.seconds_left_to_start()),
            Retry::AfterLongPause => backoff(self.strikes.count_recent() + 1)
                .max(random_pause)
                .max(asked),
        })
    }

    /// Decides whether a retry goes to the fallback pools, repeats only the last hop, or begins at the first URL.
    fn plan_retry(
        &mut self,
        host: &mut Host,
        attempt: &Attempt,
        control: Option<&Attempt>,
        row: &Row,
        delay: f64,
    ) -> Next {
        let may_fall_back = attempt.has_fallback && !self.has_fallen_back;
        let falls_back = may_fall_back
            && host
                .fallbacks
                .admit_early(&host.breaker, row.owner, attempt.ended);
        if falls_back {
            return Next {
                delay: Some(delay),
                falls_back: true,
                repeats_hop: false,
            };
        }
        let restart = self.hops.choose(attempt, control, row);
        let delay = if restart == Restart::FreeHop {
            self.strikes.pardon();
            delay.max(self.hops.free_delay(attempt))
        } else {
            delay
        };
        Next {
            delay: Some(delay),
            falls_back: false,
            repeats_hop: restart != Restart::FirstUrl,
        }
    }

    /// Decides whether a page without an ordinary retry tries the fallback pools before it is given up.
    fn last_resort(&self, host: &mut Host, attempt: &Attempt, owner: Owner) -> Next {
        let may_fall_back =
            attempt.has_fallback && attempt.may_repeat && !attempt.is_bad_certificate;
        if !may_fall_back {
            return Next::default();
        }
        let falls_back =
            host.fallbacks
                .admit_last(&host.breaker, owner, attempt, self.has_fallen_back);
        Next {
            falls_back,
            ..Next::default()
        }
    }
}

/// Returns why the lease leaves its exit, or `None` if it stays.
fn find_move_cause(
    host: &Host,
    attempt: &Attempt,
    owner: Owner,
    delay: Option<f64>,
) -> Option<MoveCause> {
    if attempt.has_better_exit {
        return Some(MoveCause::BetterExit);
    }
    if moves::retry_lacks_exit(host, attempt, owner, delay) {
        return Some(MoveCause::NoOtherLease);
    }
    if attempt.is_robots_txt {
        return None;
    }
    if moves::leaves_without_comparison(host, attempt) {
        return Some(MoveCause::NothingToLose);
    }
    let leaves = !attempt.keeps_exit() && moves::spare_lease_leaves(host, attempt);
    leaves.then_some(MoveCause::DoubtfulExit)
}
