//! The rule that tells a forbidden page from a refused exit, for clients that report every response. It does no I/O.
//!
//! A refusal that may be the fault of the page is a *strike*. A *control request*, for a page that has worked before, can
//! show that the exit is at fault instead. The server then finds out whether that is a rate limit, a ban or an outage.

use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;
use lease_client::ReportResult;

/// While the exits are at fault, a page is retried for this long.
pub(crate) const PATIENCE: Duration = Duration::from_mins(5);
/// A page is given up after so many strikes: usually, if they may be accidents, and if they are rate limits.
const STRIKES: u32 = 3;
const DOUBTFUL_STRIKES: u32 = 6;
const RATE_LIMITED_STRIKES: u32 = 12;
/// From its third attempt on, a page waits this long, so that a rate limit shows before the attempts run out.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// The delays of a page double up to this time, so that its rate limits outlast a minute.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// What a client reports about its turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Response {
    /// It is `None` if the client has not used the turn.
    pub(crate) result: Option<ReportResult>,
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<u32>,
    pub(crate) has_control_page: bool,
    pub(crate) is_last_attempt: bool,
    pub(crate) is_of_browser: bool,
}

pub(crate) fn result_of(status: u16) -> ReportResult {
    match status {
        403 => ReportResult::Banned,
        429 => ReportResult::RateLimited,
        500..600 => ReportResult::Error,
        _ => ReportResult::Ok,
    }
}

impl Response {
    pub(crate) fn is(self, result: ReportResult) -> bool {
        self.result == Some(result)
    }

    pub(crate) fn asked_pause(self) -> Duration {
        Duration::from_secs(self.retry_after.unwrap_or(0).into())
    }
}

/// What an exit had shown before it refused a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExitState {
    Working,
    /// Its last response was a refusal, too.
    Refused,
    /// It has paused, and has not worked since.
    AfterPause,
}

/// What follows from a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    BlameExit,
    Control,
    /// The exit is blamed if the page comes later.
    Undecided,
}

/// The refusals of one page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    strikes: u32,
    first_refusal: Option<Duration>,
    /// Whether the site is known to refuse good pages at times.
    pub(crate) is_site_fickle: bool,
}

impl Page {
    pub(crate) fn judge(&self, refusal: Response, exit: ExitState) -> Verdict {
        // One page may ask everybody to wait for an hour.
        let names_rate =
            refusal.is(ReportResult::RateLimited) && refusal.asked_pause() <= MAX_PAUSE;
        let is_decisive = refusal.is_last_attempt || self.strikes + 1 >= self.most_strikes(refusal);
        if self.first_refusal.is_none() && (names_rate || exit == ExitState::AfterPause) {
            Verdict::BlameExit
        } else if refusal.has_control_page && (is_decisive || exit != ExitState::Working) {
            Verdict::Control
        } else {
            Verdict::Undecided
        }
    }

    /// Counts a refusal. Returns the delay before the next attempt, or `None` if the page is given up.
    pub(crate) fn count(
        &mut self,
        refusal: Response,
        is_strike: bool,
        now: Duration,
    ) -> Option<Duration> {
        let has_patience = now < *self.first_refusal.get_or_insert(now) + PATIENCE;
        self.strikes += u32::from(is_strike);
        if refusal.is_last_attempt || !has_patience || self.strikes >= self.most_strikes(refusal) {
            return None;
        }
        let Some(doublings) = self.strikes.checked_sub(STRIKES - 1).filter(|_| is_strike) else {
            return Some(Duration::ZERO);
        };
        // Without control requests, only time can show that the page is not the cause.
        let grows = refusal.is(ReportResult::RateLimited) || !refusal.has_control_page;
        let doubled = (FIRST_DELAY * (1 << doublings)).min(MAX_DELAY);
        Some(if grows {
            doubled.max(refusal.asked_pause().min(MAX_PAUSE))
        } else {
            FIRST_DELAY
        })
    }

    /// The exits of so many strikes have paused since, so the page was probably not their cause.
    pub(crate) fn forgive(&mut self, strikes: usize) {
        self.strikes = self.strikes.saturating_sub(strikes.try_into().unwrap_or(0));
    }

    fn most_strikes(&self, refusal: Response) -> u32 {
        if refusal.is(ReportResult::RateLimited) {
            RATE_LIMITED_STRIKES
        } else if self.is_site_fickle
            || !refusal.has_control_page
            || refusal.is(ReportResult::Error)
        {
            DOUBTFUL_STRIKES
        } else {
            STRIKES
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u16, has_control_page: bool) -> Response {
        Response {
            result: Some(result_of(status)),
            has_control_page,
            ..Response::default()
        }
    }

    /// The numbers are those of docs/turns.md.
    #[test]
    fn a_page_that_working_exits_refuse_is_given_up() {
        for (status, has_control_page, attempts, seconds) in [
            (403, true, 3, 1),
            (503, true, 6, 4),
            (503, false, 6, 15),
            (429, true, 12, 75),
        ] {
            let (mut page, refusal) = (Page::default(), refusal(status, has_control_page));
            let delays: Vec<_> =
                std::iter::from_fn(|| page.count(refusal, true, Duration::ZERO)).collect();
            assert_eq!(
                (delays.len() + 1, delays.iter().sum::<Duration>().as_secs()),
                (attempts, seconds)
            );
        }
    }

    #[test]
    fn strikes_on_exits_that_pause_afterwards_use_up_no_attempts() {
        let mut page = Page::default();
        for _ in 0..20 {
            assert!(
                page.count(refusal(503, true), true, Duration::ZERO)
                    .is_some()
            );
            page.forgive(1);
        }
    }

    #[test]
    fn a_page_outlasts_refused_exits_for_five_minutes() {
        let mut page = Page::default();
        let gives_up = |second: &u64| {
            page.count(refusal(503, true), false, Duration::from_secs(*second))
                .is_none()
        };
        assert_eq!((0..1000).find(gives_up), Some(300));
    }

    #[test]
    fn a_page_that_always_answers_429_pauses_one_exit_at_most() {
        let (mut page, mut limited) = (Page::default(), refusal(429, true));
        assert_eq!(page.judge(limited, ExitState::Working), Verdict::BlameExit);
        page.count(limited, false, Duration::ZERO);
        assert_eq!(page.judge(limited, ExitState::Working), Verdict::Undecided);
        assert_eq!(page.judge(limited, ExitState::AfterPause), Verdict::Control);
        limited.retry_after = Some(3600);
        assert_eq!(
            Page::default().judge(limited, ExitState::Working),
            Verdict::Undecided
        );
    }
}
