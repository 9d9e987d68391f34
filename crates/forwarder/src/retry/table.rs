//! The table of the rule for failures: what a failed attempt can show, and what follows from it.
//!
//! `Retries::examine` chooses the first finding that applies, in the order below.
//!
//! A *page* is one URL with all attempts at it, and a *streak* is a run of failures without a success in between. A
//! *strike* is a failure that may be due to the page or to its exit. A *control request* asks the same exit for the front
//! page. A *comparison* sends one request through several exits, and a *cut* is a request without a response.
//! A *flaky* host has recently refused good pages.

/// Whose fault a failed attempt is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Proxy,
    Host,
    Exit,
    Page,
    /// The attempt is a strike. It belongs to the exit if the page comes later.
    Unknown,
}

/// What a failed attempt shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// A comparison has found a better exit, so the crawl moves and the page begins anew. moves.rs has that rule.
    WorseExit,
    /// The site's certificate is not accepted for the first time, so a proxy may have replaced it. Neither this finding nor
    /// the next one counts as a failure of the host.
    DoubtfulCertificate,
    /// The site's certificate is not accepted for the second time.
    BadCertificate,
    /// The proxy is unreachable or says 402, 407 or 429. Or it opens no tunnel to a host that has worked, or cuts a
    /// control request too while most exits have no cuts.
    BrokenProxy,

    // The site refuses the exit. That is shown by a refused control request, by a 429 at a page's first attempt, or by a
    // further refusal of an exit that is already blamed. At a gateway, only the control request counts. A 429
    // does not count behind a redirect, or if it asks for a pause of over two minutes.
    /// The exit has a fixed address.
    RefusedExit,
    /// It is a gateway, whose next connection has another address.
    RefusedAddress,
    /// It is a gateway at which a session or a login keeps its address.
    RefusedKeptAddress,

    // Nothing can tell the exit from the page. Either no tunnel to the host opens, or it has a streak of at least two
    // failures and has served no page, or its control requests prove nothing.
    /// It has never worked, an exit that opened no tunnel to it has since served another host, and retries are left.
    UnreachableHost,
    /// It answers 429 or a 503 that is worth a wait, or has worked before and has now tripped its circuit breaker.
    BusyHost,
    /// It answers 403, the page has not had this address before, and fewer than 64 attempts have failed.
    SearchForExit,
    /// The page has retries left, or the host has been failing for less than its 15 seconds to start.
    StartingHost,
    /// The page has no retries left, and the host has had its time to start.
    DeadHost,

    // The failure is a strike. strikes.rs says how many of them a page gets.
    /// It is the last strike, but also the only one, because the request must not be repeated.
    OnlyStrike,
    /// It is the last strike, and other pages or a control request have worked meanwhile.
    BadPage,
    /// A gateway's address is refused, and the host is flaky. Up to 64 of these strikes use no retry.
    BadLuck,
    /// The page gets a 429, or a 503 with `Retry-After`, and it has failed before or keeps its exit.
    ToldToWait,
    /// The page has had a strike before.
    FurtherStrike,
    /// It is the first strike, another page has proved bad with this status, and the crawl has parallel requests.
    LikeBadPage,
    FirstStrike,
}

/// When the next attempt begins. The pause that a site asks for counts up to two minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Never,
    AtOnce,
    /// After one second. Meanwhile the exit serves other pages, which saves a control request.
    AfterOneSecond,
    /// After one to three seconds.
    AfterRandomPause,
    /// At once after the first two failures, and then after 1, 2, 4, 8 and 16 seconds.
    AfterBackoff,
    /// As [`Self::AfterBackoff`], or after `Retry-After` if that is longer.
    AfterBackoffOrAsAsked,
    /// At once after the first failure, and then after 1, 2, 4, 8 and 16 seconds, or after `Retry-After`.
    AfterHostBackoff,
    /// As [`Self::AfterHostBackoff`], but no later than the end of the host's time to start.
    WithinStart,
    /// After the longest of a random pause, 1, 2, 4, 8 and 16 seconds from the second strike on, and `Retry-After`.
    AfterLongPause,
}

/// What follows from a finding.
pub(super) struct Row {
    pub(super) owner: Owner,
    pub(super) retry: Retry,
    /// Whether the server hears of the refusal, so that the exit pauses.
    pub(super) pauses_exit: bool,
}

impl Finding {
    pub(super) fn row(self) -> Row {
        #[expect(clippy::match_same_arms, reason = "each finding has its own row")]
        let (owner, retry) = match self {
            Self::WorseExit => (Owner::Exit, Retry::AtOnce),
            Self::DoubtfulCertificate => (Owner::Unknown, Retry::AtOnce),
            Self::BadCertificate => (Owner::Page, Retry::Never),
            Self::BrokenProxy => (Owner::Proxy, Retry::AfterBackoff),
            Self::RefusedExit => (Owner::Exit, Retry::AtOnce),
            Self::RefusedAddress => (Owner::Exit, Retry::AtOnce),
            Self::RefusedKeptAddress => (Owner::Exit, Retry::AfterBackoffOrAsAsked),
            Self::UnreachableHost => (Owner::Host, Retry::AtOnce),
            Self::BusyHost => (Owner::Host, Retry::AfterHostBackoff),
            Self::SearchForExit => (Owner::Host, Retry::AtOnce),
            Self::StartingHost => (Owner::Host, Retry::WithinStart),
            Self::DeadHost => (Owner::Host, Retry::Never),
            Self::OnlyStrike => (Owner::Unknown, Retry::Never),
            Self::BadPage => (Owner::Page, Retry::Never),
            Self::BadLuck => (Owner::Unknown, Retry::AtOnce),
            Self::ToldToWait => (Owner::Unknown, Retry::AfterLongPause),
            Self::FurtherStrike => (Owner::Unknown, Retry::AfterRandomPause),
            Self::LikeBadPage => (Owner::Unknown, Retry::AfterOneSecond),
            Self::FirstStrike => (Owner::Unknown, Retry::AtOnce),
        };
        Row {
            owner,
            retry,
            pauses_exit: self == Self::RefusedExit,
        }
    }
}

/// What denies a page the retry that its row would give it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// The client will not send the request again.
    NoRepeat,
    HostIsDown,
    /// The page has used both its number of retries and its time.
    TimeIsUp,
    /// The page has had its attempts in this fallback pool.
    FallbackAttempts,
}

/// Why a lease takes another exit. moves.rs has the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveCause {
    BrokenProxy,
    BetterExit,
    NoOtherLease,
    NothingToLose,
    DoubtfulExit,
}

/// What happens after a failed attempt. It is final, and the caller only carries it out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decision {
    /// What the attempt has shown, or `None` for a challenge that the program gets at once.
    pub(super) finding: Option<Finding>,
    pub(super) limit: Option<Limit>,
    pub(crate) owner: Owner,
    /// Seconds until the next attempt, or `None` if the page is given up.
    pub(crate) delay: Option<f64>,
    /// Whether the refusal is reported, so that the exit pauses.
    pub(crate) pauses_exit: bool,
    pub(super) move_cause: Option<MoveCause>,
    /// Whether the page tries the fallback pools before its next attempt, or before it is given up.
    pub(crate) falls_back: bool,
    /// Whether the next attempt repeats only the hop of a redirect, through the exit that got the redirect.
    pub(crate) repeats_hop: bool,
}

impl Decision {
    /// Whether the lease takes another exit, without a cooldown.
    pub(crate) fn leaves_exit(self) -> bool {
        self.move_cause.is_some()
    }
}
