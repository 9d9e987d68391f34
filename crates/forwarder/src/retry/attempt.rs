//! Describes one request for the *rule for failures*, which decides what has caused a failure and whether to retry.
//!
//! A *page* is one URL with all attempts at it. A *streak* is a run of failures without a success in between. A *control
//! request* asks the same exit for the front page, and a *control CONNECT* asks its proxy for a tunnel to
//! the target of its health check. A *comparison* sends one request without the login through the crawl's exit and through
//! others. Times are seconds of a monotonic clock.

/// The number of retries that a page gets, unless the user has chosen another one.
pub(crate) const DEFAULT_RETRIES: u32 = 5;
/// The seconds for which a page gets retries that do not count towards that number.
pub(crate) const RETRY_DEADLINE: f64 = 300.0;
/// The longest gap between two attempts that counts as time, in seconds. The rest is a wait for a lease or a budget.
const LONGEST_GAP: f64 = 20.0;
/// The longest pause of an exit after a refusal, in seconds.
pub(super) const MAX_PAUSE: f64 = crawl_api::pace::MAX_PAUSE.as_secs_f64();
/// The length of a streak of failures that is worth a control request, or another exit.
pub(crate) const SUSPECT_STREAK: u32 = 3;
/// The seconds that a crawl with a login waits for a proxy that may only be restarting.
pub(crate) const PATIENCE: f64 = 15.0;
/// These statuses say nothing against an exit: the page is missing, or the program has asked to get them itself.
const ORDINARY_ERRORS: [u16; 4] = [403, 404, 410, 429];
/// The time of something that has not happened.
pub(super) const NEVER: f64 = f64::NEG_INFINITY;

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Ok,
    /// The proxy is unreachable, has said 402, 407 or 429, or has failed the control CONNECT too.
    ProxyError,
    /// Any other failed CONNECT.
    NoTunnel,
    /// A cut connection or a timeout.
    NoResponse,
    ServerError,
    Forbidden,
    RateLimited,
    /// A 503 with `Retry-After`, which may be a rate limit or an outage.
    Busy,
}

/// What a crawl that keeps its exit would lose with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tie {
    /// It has nothing to lose, because it cannot have logged in. A session counts as such until it has had a response, or a
    /// connection that was not announced to `/turn`.
    #[default]
    Loose,
    /// It is a session that may have logged in, and the site may have tied that login to the exit.
    MayHaveLoggedIn,
    /// It is a session with the policy `Required`, which never moves.
    Required,
}

/// Whether a retry can get another lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OtherLeases {
    #[default]
    Available,
    AllTried,
    /// Under a limit for all exits together, the crawl has only one lease.
    None,
}

/// The failures of any kind since a lease last got a page through its present exit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ExitStreak {
    pub(super) failures: u32,
    /// When the first of them began.
    since: f64,
    /// The exit is not compared with another one before this time.
    next_comparison: f64,
}

impl Default for ExitStreak {
    fn default() -> Self {
        Self {
            failures: 0,
            since: f64::INFINITY,
            next_comparison: NEVER,
        }
    }
}

impl ExitStreak {
    pub(crate) fn add(&mut self, started: f64) {
        self.failures += 1;
        self.since = self.since.min(started);
    }

    /// Records a comparison of the exit with others. The next one follows when the streak has lasted twice as long.
    pub(crate) fn note_comparison(&mut self, now: f64) {
        self.next_comparison = now + PATIENCE.max(now - self.since);
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failures >= SUSPECT_STREAK
    }

    /// Whether a comparison is due, because the streak has lasted for `patience` seconds and there was no recent one.
    pub(crate) fn is_due(&self, now: f64, patience: f64) -> bool {
        self.is_failing() && now >= self.next_comparison.max(self.since + patience)
    }
}

/// One request, and what the client knows when it has ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Attempt {
    pub(crate) exit: String,
    pub(crate) kind: Kind,
    pub(crate) started: f64,
    pub(crate) ended: f64,
    pub(crate) status: Option<u16>,
    /// The seconds in `Retry-After`, or 0.
    pub(crate) retry_after: f64,
    /// Whether the response is a known block page. Its kind is `Forbidden`.
    pub(crate) is_block: bool,
    /// Whether only a browser can pass that block page.
    pub(crate) is_challenge: bool,
    /// Whether the client has not accepted the site's certificate. Its kind is `NoResponse`.
    pub(crate) is_bad_certificate: bool,
    /// Whether the request follows a redirect, which may have been the refusal of another exit.
    pub(crate) was_redirected: bool,
    /// If the request follows a redirect and has got a response, this is the exit that got the redirect.
    pub(crate) redirected_exit: Option<String>,
    /// Whether this is a control request that was redirected like the page.
    pub(crate) is_redirected_too: bool,
    /// Whether each request may come from another address, so that the exit cannot pause.
    pub(crate) is_gateway: bool,
    /// Whether the lease has a session.
    pub(crate) has_session: bool,
    /// Whether the lease belongs to a crawl that may have logged in.
    pub(crate) has_login: bool,
    pub(crate) tie: Tie,
    pub(crate) other_leases: OtherLeases,
    /// Whether the client can send control requests.
    pub(crate) can_send_control: bool,
    /// Whether a comparison has found a better exit.
    pub(crate) has_better_exit: bool,
    /// The streak of failures of its exit, including this attempt.
    pub(crate) streak: ExitStreak,
    /// Whether the exit is pausing by now.
    pub(crate) is_pausing: bool,
    /// Whether the server has learned a rate for the host.
    pub(crate) has_rate: bool,
    /// Whether the server knows that the host has served some crawl, on whatever port.
    pub(crate) host_has_worked: bool,
    /// Whether the client has a page for a control request.
    pub(crate) has_control_page: bool,
    /// Whether the lease has a fallback pool.
    pub(crate) has_fallback: bool,
    /// Whether the request is safe to send again, and the user allows retries.
    pub(crate) may_repeat: bool,
    /// Whether its method is not idempotent.
    pub(crate) is_post: bool,
    pub(crate) is_robots_txt: bool,
    /// Whether a program waits for this call, and has not said for how long.
    pub(crate) is_impatient: bool,
    /// Whether an exit has served another host since it has failed this page.
    pub(crate) exit_serves_others: bool,
    /// How many hosts the crawler has given up in the last five minutes without a page.
    pub(crate) dead_hosts: u32,
    /// A random number from 0 to 1.
    pub(crate) jitter: f64,
}

impl Attempt {
    pub(super) fn has_response(&self) -> bool {
        !matches!(
            self.kind,
            Kind::ProxyError | Kind::NoTunnel | Kind::NoResponse
        )
    }

    pub(super) fn is_refusal(&self) -> bool {
        self.kind == Kind::Forbidden || self.asks_to_wait()
    }

    pub(super) fn asks_to_wait(&self) -> bool {
        matches!(self.kind, Kind::RateLimited | Kind::Busy)
    }

    /// Whether the crawl has a reason to stay on its exit.
    pub(crate) fn keeps_exit(&self) -> bool {
        self.has_session || self.has_login
    }

    /// Whether the program gets a status, such as 451, that may be the site's way to refuse an exit.
    pub(crate) fn is_error_page(&self) -> bool {
        let is_odd = |status| (400..500).contains(&status) && !ORDINARY_ERRORS.contains(&status);
        self.kind == Kind::Ok && self.status.is_some_and(is_odd)
    }

    /// Whether no retry will take the crawl to another exit.
    pub(super) fn needs_same_exit(&self) -> bool {
        self.keeps_exit() || self.is_error_page() || !self.may_repeat
    }

    /// Whether the program gets this challenge at once. It may answer it, and the site then accepts only this address.
    pub(crate) fn returns_challenge(&self) -> bool {
        self.is_challenge && self.keeps_exit()
    }

    /// Returns the seconds that the site has asked to wait, up to [`MAX_PAUSE`].
    pub(super) fn asked_pause(&self) -> f64 {
        self.retry_after.min(MAX_PAUSE)
    }
}

/// The time for which a streak of failures has lasted, without waits for a lease or a budget.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    pub(super) seconds: f64,
    last_failure: Option<f64>,
    asked_pause: f64,
}

impl Stopwatch {
    /// Adds the time since the last failure, but no more than the attempt itself, [`LONGEST_GAP`] and the pause that the
    /// site has asked for.
    pub(super) fn add(&mut self, attempt: &Attempt) {
        let last = self.last_failure.unwrap_or(attempt.started);
        let longest = attempt.ended - attempt.started + LONGEST_GAP + self.asked_pause;
        self.seconds += (attempt.ended - last).max(0.0).min(longest);
        self.last_failure = Some(last.max(attempt.ended));
        self.asked_pause = attempt.asked_pause();
    }
}
