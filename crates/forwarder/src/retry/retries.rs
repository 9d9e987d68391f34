//! Finds the owner of a page's failed attempt, and decides whether and when the page is retried.

use std::collections::HashSet;

use super::attempt::{Attempt, DEFAULT_RETRIES, Kind, MAX_PAUSE, RETRY_DEADLINE, Stopwatch};
use super::backoff::{LeaseBackoff, backoff};
use super::host::{BREAKER_FAILURES, Host, IN_A_ROW, MEMORY};

/// In a crawl with dead hosts, an attempt that gets no response for so many seconds counts twice.
const SLOW_SECONDS: f64 = 5.0;
/// The strikes of a page: usually, once another page has proved forbidden with the same status, and after its first 429.
const STRIKES: u32 = 3;
const FORBIDDEN_STRIKES: u32 = 2;
pub(crate) const RATE_LIMITED_STRIKES: u32 = 11;
/// All requests to a site wait for its robots.txt, so that gets fewer: after a 403, and after its first 429.
const ROBOTS_TXT_STRIKES: u32 = 2;
const ROBOTS_TXT_RATE_LIMITED_STRIKES: u32 = 3;
/// At most so many strikes of a page are forgiven because good pages have failed in the same way.
const MAX_FORGIVEN: u32 = 10;
/// Through a gateway, a strike is free while `min(refused_share, MAX_REFUSED_SHARE) ** strikes > BAD_LUCK`.
const BAD_LUCK: f64 = 1e-4;
const MAX_REFUSED_SHARE: f64 = 0.9;
/// Through a gateway, so many failures in a row are worth a control request.
const GATEWAY_IN_A_ROW: u32 = 16;
/// A crawl with many leases may have got only banned exits. So while a new host has failed this often in a row, a lease
/// leaves an exit at its first refusals, and the circuit breaker opens only after many exits have been tried.
const SEARCH_FAILURES: std::ops::Range<u32> = 17..257;
/// The retries of a redirect's hop before its chain starts again at the first URL.
const HOP_RETRIES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Proxy,
    Host,
    Exit,
    Page,
    /// The attempt is a strike. It belongs to the exit if the page comes later.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Decision {
    pub(crate) owner: Owner,
    /// Seconds until the next attempt, or `None` if the page is given up.
    pub(crate) delay: Option<f64>,
    /// Whether the refusal is reported, so that the exit pauses.
    pub(crate) pauses_exit: bool,
    /// Whether the lease takes another exit, without a cooldown.
    pub(crate) leaves_exit: bool,
    /// Whether the page tries the fallback pools before its next attempt, or before it is given up.
    pub(crate) falls_back: bool,
    /// Whether the next attempt repeats only the hop of a redirect, through the exit that got the redirect.
    pub(crate) repeats_hop: bool,
}

impl Decision {
    fn new(owner: Owner, delay: Option<f64>) -> Self {
        Self {
            owner,
            delay,
            pauses_exit: false,
            leaves_exit: false,
            falls_back: false,
            repeats_hop: false,
        }
    }
}

/// The failed attempts at one page.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    limit: u32,
    used: u32,
    pub(crate) is_robots_txt: bool,
    /// Whether the request follows a redirect, which may have been the refusal of another exit.
    pub(crate) was_redirected: bool,
    /// Whether the request may get more attempts than `limit` at a host that has never worked.
    pub(crate) is_idempotent: bool,
    time: Stopwatch,
    failures: u32,
    /// Its failures that were not certainly the proxy's, and their exits.
    tries: u32,
    exits: HashSet<String>,
    /// Before [`Self::succeed`], the caller removes those that a redirect explains.
    pub(crate) strikes: Vec<Attempt>,
    /// So many of the first strikes no longer count, because a control request has failed since, or they were those of a hop.
    cleared: usize,
    hop_repeats: u32,
    has_fallen_back: bool,
    /// Whether its last failure was a known block page.
    was_blocked: bool,
}

fn count<T>(items: impl IntoIterator<Item = T>) -> u32 {
    items.into_iter().map(|_| 1).sum()
}

impl Retries {
    /// `limit` is the user's number of retries, and `used` those that another process has spent.
    pub(crate) fn new(limit: u32, used: u32, is_robots_txt: bool) -> Self {
        Self {
            limit,
            used,
            is_robots_txt,
            is_idempotent: true,
            ..Self::default()
        }
    }

    pub(crate) fn tries(&self) -> u32 {
        self.tries
    }

    /// The hop that was retried has led to another redirect, whose hop gets its own retries.
    pub(crate) fn begin_next_hop(&mut self) {
        self.hop_repeats = 0;
    }

    /// If that CONNECT fails too, the kind of the attempt is [`Kind::ProxyError`].
    pub(crate) fn needs_control_connect(host: &Host, attempt: &Attempt) -> bool {
        let may_be_host = host.streak.failures >= IN_A_ROW || !host.has_worked;
        attempt.kind == Kind::NoTunnel && may_be_host && !host.is_down()
    }

    /// Whether to request a page that has worked before through the same exit, before [`Self::fail`].
    pub(crate) fn needs_control(&self, host: &Host, attempt: &Attempt) -> bool {
        if matches!(attempt.kind, Kind::ProxyError | Kind::NoTunnel)
            || self.is_robots_txt
            || attempt.returns_challenge()
        {
            return false;
        }
        if !attempt.has_control_page || host.is_down() || self.blames_exit_at_once(host, attempt) {
            return false;
        }
        if self.is_last_strike(host, attempt) {
            return !self.is_confirmed(host, attempt);
        }
        if attempt.is_gateway && !attempt.keeps_exit() {
            // Forbidden pages alone must not open the circuit breaker, nor be its only probes.
            return host.streak.failures >= GATEWAY_IN_A_ROW;
        }
        let exit = host.exit(&attempt.exit);
        exit.failures + 1 >= IN_A_ROW || exit.blamed_at > exit.worked_from
    }

    /// The page has come. Returns its strikes that are now reported against their exits.
    pub(crate) fn succeed(
        &self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
    ) -> Vec<&Attempt> {
        host.record(attempt, self.tries);
        host.has_served_page |= !self.is_robots_txt;
        host.longest_search = host.longest_search.max(count(self.strikes.iter()));
        lease.reset();
        let (now, mut blamed) = (attempt.ended, Vec::new());
        for strike in &self.strikes {
            let was_outage = strike.ended < host.recovered_at;
            if !(was_outage || self.is_robots_txt) && host.refuses(strike, now) {
                host.blame(strike, now);
                blamed.push(strike);
            }
        }
        blamed.retain(|strike| !strike.is_gateway);
        blamed
    }

    /// Decides about a failed attempt. If that is the proxy's, it also starts the backoff of the lease.
    pub(crate) fn fail(
        &mut self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Decision {
        if attempt.returns_challenge() {
            // The host does not count it, or its circuit breaker would hold back the program's answer.
            lease.reset();
            return Decision::new(Owner::Unknown, None);
        }
        let is_exit_refused = self.is_exit_refused(host, attempt, control);
        let is_confirmed = self.is_confirmed(host, attempt) || control.is_some();
        let is_last_strike = self.is_last_strike(host, attempt);
        self.record(host, lease, attempt, control);
        let mut decision = match attempt.kind {
            Kind::ProxyError => self.proxy_fails(host, lease, attempt),
            Kind::NoTunnel if host.has_worked && !host.is_open() => {
                self.proxy_fails(host, lease, attempt)
            },
            Kind::NoTunnel => self.host_fails(host, attempt),
            _ if is_exit_refused => self.exit_fails(host, lease, attempt, control),
            Kind::Ok
            | Kind::NoResponse
            | Kind::ServerError
            | Kind::Forbidden
            | Kind::RateLimited
            | Kind::Busy => self.strike(host, attempt, is_last_strike, is_confirmed),
        };
        if host.is_open() {
            host.plan_probe(attempt, decision.pauses_exit);
        }
        if host.is_open() && attempt.kind != Kind::ProxyError {
            (decision.owner, decision.delay) =
                (Owner::Host, decision.delay.filter(|_| !host.is_down()));
        }
        if self.is_out_of_time(host, attempt, decision.owner) || !attempt.may_repeat {
            decision.delay = None;
        }
        decision.leaves_exit |= self.needs_other_address(host, attempt, decision);
        self.exits.insert(attempt.exit.clone());
        decision.falls_back = self.falls_back(host, attempt, decision);
        if decision.falls_back {
            return decision;
        }
        self.retry_hop(attempt, control, decision)
    }

    /// The first URL may work only once, or carry out an action. So a hop gets retries of its own, which are no strikes.
    fn retry_hop(
        &mut self,
        attempt: &Attempt,
        control: Option<&Attempt>,
        decision: Decision,
    ) -> Decision {
        let (Some(redirected_exit), Some(delay)) = (&attempt.redirected_exit, decision.delay)
        else {
            return decision;
        };
        if attempt.retry_after > MAX_PAUSE || control.is_some_and(|it| it.is_redirected_too) {
            self.hop_repeats = HOP_RETRIES; // The redirect itself is the refusal.
            return decision;
        }
        // A session would only meet this block again, and a control request will show whether the redirect is at fault.
        let may_be_page = decision.owner == Owner::Unknown
            && attempt.has_control_page
            && self.hop_repeats < HOP_RETRIES;
        if attempt.is_block && attempt.has_session && may_be_page {
            return Decision {
                repeats_hop: true,
                ..decision
            };
        }
        let retries = if attempt.kind == Kind::Forbidden {
            u32::from(attempt.has_session || attempt.exit != *redirected_exit)
        } else if decision.pauses_exit {
            return Decision {
                repeats_hop: true,
                ..decision
            };
        } else {
            HOP_RETRIES.min(self.limit)
        };
        if self.hop_repeats >= retries {
            return decision;
        }
        self.hop_repeats += 1;
        self.cleared = self.strikes.len();
        let delay = delay
            .max(backoff(self.hop_repeats + 2))
            .max(attempt.asked_pause());
        Decision {
            delay: Some(delay),
            repeats_hop: true,
            ..decision
        }
    }

    /// The page has had its attempts in the fallback pools.
    pub(crate) fn end_fallback(&mut self, host: &mut Host, now: f64, has_come: bool) {
        self.has_fallen_back = true;
        host.blocked_fallbacks += u32::from(self.was_blocked);
        if has_come {
            (host.rescued_at, host.blocked_fallbacks) = (now, 0);
        } else if host.streak.failures > 0 {
            host.streak.fallback_failures += 1;
            host.streak.next_fallback = now + backoff(host.streak.fallback_failures + 2);
        }
    }

    fn record(
        &mut self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) {
        self.failures += 1;
        self.was_blocked = attempt.is_block;
        self.time.add(attempt);
        if attempt.kind != Kind::ProxyError {
            host.record(attempt, self.tries);
            let is_slow =
                attempt.status.is_none() && attempt.ended > attempt.started + SLOW_SECONDS;
            self.tries += if is_slow && attempt.dead_hosts > 0 {
                2
            } else {
                1
            };
        }
        if let Some(control) = control {
            host.record(control, 1);
        }
        if !matches!(
            attempt.kind,
            Kind::ProxyError | Kind::NoTunnel | Kind::NoResponse
        ) {
            lease.reset();
        }
    }

    /// After the deadline, every failure counts as a retry.
    fn is_out_of_time(&self, host: &Host, attempt: &Attempt, owner: Owner) -> bool {
        let is_patient = owner == Owner::Unknown || attempt.kind == Kind::RateLimited;
        self.failures > self.limit
            && self.time.seconds
                >= if is_patient {
                    RETRY_DEADLINE
                } else {
                    host.patience
                }
    }
}

/// Decides what follows when the proxy or the host is at fault.
impl Retries {
    fn proxy_fails(&self, host: &Host, lease: &mut LeaseBackoff, attempt: &Attempt) -> Decision {
        let others_work = host.worked_from > lease.failed_at;
        lease.fail(attempt.ended);
        let leaves_exit = if attempt.has_session {
            others_work && attempt.ended >= lease.failing_since + MAX_PAUSE
        } else {
            lease.failures >= IN_A_ROW && !attempt.has_login
        };
        Decision {
            leaves_exit,
            ..Decision::new(Owner::Proxy, Some(backoff(self.failures)))
        }
    }

    /// No page has worked that could show whether the exit or the page is at fault.
    fn host_fails(&self, host: &Host, attempt: &Attempt) -> Decision {
        let streak = &host.streak;
        let delay = backoff(self.tries + 1).max(if self.tries > 1 {
            attempt.asked_pause()
        } else {
            0.0
        });
        // A user who has lowered the retries wants no more attempts than that, except after a 429.
        let gets_more = self.limit >= DEFAULT_RETRIES && self.is_idempotent && !self.is_robots_txt;
        if attempt.asks_to_wait()
            || (host.is_open() && host.has_worked)
            || (gets_more && streak.is_busy)
        {
            return Decision::new(Owner::Host, Some(delay));
        }
        let is_new_address = attempt.is_gateway || !self.exits.contains(&attempt.exit);
        let may_search = !host.has_served()
            && streak.failures.saturating_mul(1 + attempt.dead_hosts) < BREAKER_FAILURES;
        if gets_more && may_search && is_new_address && attempt.kind == Kind::Forbidden {
            return Decision::new(Owner::Host, Some(0.0));
        }
        let time_left = (host.start_seconds() - streak.time.seconds).max(0.0);
        if self.used + self.tries > self.limit && !(gets_more && time_left > 0.0) {
            return Decision::new(Owner::Host, None);
        }
        Decision::new(Owner::Host, Some(delay.min(time_left)))
    }
}

/// The exit.
impl Retries {
    fn is_exit_refused(&self, host: &Host, attempt: &Attempt, control: Option<&Attempt>) -> bool {
        control.map_or_else(
            || self.blames_exit_at_once(host, attempt),
            |it| it.kind != Kind::Ok,
        )
    }

    fn blames_exit_at_once(&self, host: &Host, attempt: &Attempt) -> bool {
        if attempt.is_pausing {
            return true;
        }
        if self.tries > 0 || self.was_redirected || attempt.is_gateway {
            return false; // A retry may be the fault of the page.
        }
        if attempt.kind == Kind::RateLimited {
            return attempt.retry_after <= MAX_PAUSE; // One page may ask everybody to wait for an hour.
        }
        let exit = host.exit(&attempt.exit);
        exit.blamed_at > exit.worked_from && host.forbidden_status.is_none()
    }

    fn exit_fails(
        &mut self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Decision {
        if control.is_some_and(|it| matches!(it.kind, Kind::ProxyError | Kind::NoTunnel)) {
            return self.proxy_fails(host, lease, attempt);
        }
        if control.is_some() {
            self.cleared = self.strikes.len();
        }
        if !host.refuses(control.unwrap_or(attempt), attempt.ended) {
            return self.proxy_fails(host, lease, attempt);
        }
        host.blame(attempt, attempt.ended);
        if attempt.is_gateway {
            let delay = backoff(self.failures).max(attempt.asked_pause());
            return Decision::new(
                Owner::Exit,
                Some(if attempt.keeps_exit() { delay } else { 0.0 }),
            );
        }
        Decision {
            pauses_exit: true,
            ..Decision::new(Owner::Exit, Some(0.0))
        }
    }

    /// Whether the lease leaves an exit for which no pause and no other lease will find a better one.
    fn needs_other_address(&self, host: &Host, attempt: &Attempt, decision: Decision) -> bool {
        if self.is_robots_txt || !matches!(attempt.kind, Kind::Forbidden | Kind::RateLimited) {
            return false;
        }
        let is_untried =
            host.exit(&attempt.exit).failures < IN_A_ROW && attempt.kind == Kind::Forbidden;
        if is_untried
            && SEARCH_FAILURES.contains(&host.streak.failures)
            && !(host.has_served() || attempt.keeps_exit())
        {
            return true;
        }
        let may_search =
            self.tries == 1 || (attempt.has_session && host.streak.failures <= DEFAULT_RETRIES);
        if !attempt.has_control_page && may_search && attempt.kind == Kind::Forbidden {
            return attempt.has_session || (decision.delay.is_none() && !host.is_open());
        }
        if !attempt.is_gateway || host.exit(&attempt.exit).failures < IN_A_ROW || attempt.has_login
        {
            return false;
        }
        decision.owner == Owner::Exit || !attempt.has_session
    }
}

/// The page, and its fallback pools.
impl Retries {
    fn strike(
        &mut self,
        host: &mut Host,
        attempt: &Attempt,
        is_last: bool,
        is_confirmed: bool,
    ) -> Decision {
        self.strikes.push(attempt.clone());
        let is_robots_txt_refused = self.is_robots_txt && attempt.is_refusal();
        if !(attempt.has_control_page || is_confirmed || is_robots_txt_refused)
            && host.streak.failures > 1
        {
            return self.host_fails(host, attempt);
        }
        let misses_control = attempt.has_control_page && !(is_confirmed || self.is_robots_txt);
        if !is_last || misses_control {
            return Decision::new(Owner::Unknown, Some(self.delay_after_strike(host, attempt)));
        }
        if self.strikes.len() == 1 {
            return Decision::new(Owner::Unknown, None);
        }
        if is_confirmed {
            host.forbidden_status = attempt.status;
        }
        Decision::new(Owner::Page, None)
    }

    fn uncleared_strikes(&self) -> impl Iterator<Item = &Attempt> {
        self.strikes.iter().skip(self.cleared)
    }

    fn counted_strikes(&self, host: &Host) -> Vec<&Attempt> {
        let mut strikes: Vec<_> = self
            .uncleared_strikes()
            .filter(|it| it.ended > host.recovered_at)
            .collect();
        if count(&strikes) < self.limit + MAX_FORGIVEN {
            strikes.retain(|it| !host.forgives(it));
        }
        strikes
    }

    fn used_retries(&self, host: &Host) -> u32 {
        self.used
            + count(
                self.counted_strikes(host)
                    .iter()
                    .filter(|it| !it.asks_to_wait()),
            )
    }

    fn is_last_strike(&self, host: &Host, attempt: &Attempt) -> bool {
        if !attempt.may_repeat {
            return true;
        }
        let free_strikes = self.free_strikes(host, attempt);
        if attempt.asks_to_wait() {
            let most = if self.is_robots_txt {
                ROBOTS_TXT_RATE_LIMITED_STRIKES
            } else {
                RATE_LIMITED_STRIKES
            };
            return f64::from(count(self.uncleared_strikes()) + 1)
                >= f64::from(most) + free_strikes;
        }
        if f64::from(self.used_retries(host)) >= f64::from(self.limit) + free_strikes {
            return true;
        }
        let same = count(
            self.counted_strikes(host)
                .iter()
                .filter(|it| it.status == attempt.status),
        ) + 1;
        if self.is_robots_txt {
            return attempt.kind == Kind::Forbidden && same >= ROBOTS_TXT_STRIKES;
        }
        // Errors without a response and captchas come and go.
        if attempt.status.unwrap_or(0) < 400 || attempt.has_rate || host.is_flaky(attempt.ended) {
            return false;
        }
        if attempt.status == host.forbidden_status {
            return same >= FORBIDDEN_STRIKES;
        }
        same >= STRIKES && !attempt.is_gateway
    }

    /// Returns how many refusals use no retry, because the page may just have met banned addresses of a gateway.
    fn free_strikes(&self, host: &Host, attempt: &Attempt) -> f64 {
        if !(attempt.is_gateway && host.is_flaky(attempt.ended)) {
            return 0.0;
        }
        // Kept connections hide how many new ones are refused, but a long search for a good address shows it.
        let of_new_addresses = 1.0 - 2.0 / f64::from(host.longest_search + 1);
        let share = host.refused_share.max(of_new_addresses);
        let share = share.clamp(BAD_LUCK, MAX_REFUSED_SHARE);
        let refusals = count(
            self.uncleared_strikes()
                .chain([attempt])
                .filter(|it| it.is_refusal()),
        );
        f64::from(refusals).min(BAD_LUCK.log(share).floor())
    }

    /// Whether other pages have served as the control: the exit of the last strike has worked since.
    fn is_confirmed(&self, host: &Host, attempt: &Attempt) -> bool {
        let Some(last) = self.counted_strikes(host).pop() else {
            return false;
        };
        if attempt.is_gateway {
            return host.worked_from > last.ended;
        }
        let exit = host.exit(&attempt.exit);
        let is_working = exit.worked_from > exit.blamed_at && exit.failures + 1 < IN_A_ROW;
        is_working && host.exit(&last.exit).worked_from > last.ended
    }

    fn delay_after_strike(&self, host: &Host, attempt: &Attempt) -> f64 {
        let (now, strikes) = (attempt.ended, count(self.uncleared_strikes()));
        if attempt.is_gateway && attempt.is_refusal() && !attempt.keeps_exit() && host.is_flaky(now)
        {
            return 0.0;
        }
        if attempt.asks_to_wait() && (self.tries > 1 || attempt.keeps_exit()) {
            return (1.0 + 2.0 * attempt.jitter)
                .max(backoff(strikes + 1))
                .max(attempt.asked_pause());
        }
        if strikes > 1 {
            return 1.0 + 2.0 * attempt.jitter;
        }
        // Meanwhile the exit serves other pages, which saves a control request.
        let is_forbidden = attempt.status.is_some() && attempt.status == host.forbidden_status;
        f64::from(is_forbidden && now < host.parallel_at + MEMORY)
    }

    fn falls_back(&self, host: &mut Host, attempt: &Attempt, decision: Decision) -> bool {
        let now = attempt.ended;
        if !(attempt.has_fallback && attempt.may_repeat) {
            return false;
        }
        if decision.delay.is_some() {
            let is_due = matches!(decision.owner, Owner::Host | Owner::Exit)
                && host.seems_closed()
                && !self.has_fallen_back;
            return is_due && host.take_fallback_probe(now);
        }
        if decision.owner != Owner::Host {
            return !attempt.has_session && (!attempt.is_block || host.take_block_probe(now));
        }
        if self.has_fallen_back && !(host.has_worked || host.is_rescued(now)) {
            return false;
        }
        host.streak.fallback_failures < IN_A_ROW || host.take_fallback_probe(now)
    }
}
