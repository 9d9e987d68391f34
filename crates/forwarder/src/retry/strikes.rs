//! A strike is a failure that may be due to the page or to its exit. This module says how many of them a page gets.
//!
//! A *page* is one URL with all attempts at it. It is *bad* if it fails through exits that serve other pages. A *hop*
//! is a request that follows a redirect.

use super::attempt::Attempt;
use super::host::Host;

/// The number of strikes with the same status that show a bad page.
const STRIKES: u32 = 3;
/// The number of strikes that show a bad page, once another page has proved bad with that status.
const BAD_STATUS_STRIKES: u32 = 2;
/// The strikes of a page that is told to wait. They use none of its retries.
const RATE_LIMITED_STRIKES: u32 = 11;
/// The most strikes that are forgiven because their exits have since refused good pages too.
const MAX_FORGIVEN: u32 = 10;
/// A *free* strike uses none of a page's retries. Through a gateway with banned addresses, a page gets up to `SEARCH_FACTOR`
/// times as many free strikes as any page has needed so far, but at most `MAX_FREE_STRIKES`.
const SEARCH_FACTOR: u32 = 4;
const MAX_FREE_STRIKES: u32 = 64;

/// Returns the number of items, as a `u32`.
pub(super) fn count<T>(items: impl IntoIterator<Item = T>) -> u32 {
    items.into_iter().map(|_| 1).sum()
}

/// The strikes of one page.
#[derive(Debug, Default)]
pub(crate) struct Strikes {
    /// The user's number of retries.
    limit: u32,
    /// The retries that another process has spent on this page.
    used: u32,
    all: Vec<Attempt>,
    /// The strikes since the last [`Self::pardon`]. A page is pardoned when its exit proves to be at fault, and when a hop
    /// gets a retry that does not count.
    recent: Vec<Attempt>,
}

impl Strikes {
    pub(super) fn new(limit: u32, used: u32) -> Self {
        Self {
            limit,
            used,
            ..Self::default()
        }
    }

    pub(crate) fn all(&self) -> &[Attempt] {
        &self.all
    }

    pub(super) fn count_recent(&self) -> u32 {
        count(&self.recent)
    }

    pub(super) fn add(&mut self, attempt: &Attempt) {
        self.all.push(attempt.clone());
        self.recent.push(attempt.clone());
    }

    /// Stops counting the strikes so far against the page.
    pub(super) fn pardon(&mut self) {
        self.recent.clear();
    }

    /// Removes a strike, so that its exit is not blamed. This is for a page that has loaded, if a redirect explains the strike.
    pub(crate) fn withdraw(&mut self, strike: &Attempt) {
        self.all.retain(|it| it != strike);
    }

    /// Whether the page would be given up if this attempt were a strike.
    pub(super) fn would_be_last(&self, host: &Host, attempt: &Attempt) -> bool {
        if !attempt.may_repeat {
            return true;
        }
        let free = self.count_free_strikes(host, attempt);
        if attempt.asks_to_wait() {
            return self.count_recent() + 1 >= RATE_LIMITED_STRIKES + free;
        }
        let used_retries = self.used + count(self.counted(host).filter(|it| !it.asks_to_wait()));
        if used_retries >= self.limit + free {
            return true;
        }
        let with_same_status =
            count(self.counted(host).filter(|it| it.status == attempt.status)) + 1;
        self.enough_with_status(host, attempt)
            .is_some_and(|enough| with_same_status >= enough)
    }

    /// Whether the exit of the last strike has served other pages since, which makes a control request unnecessary.
    pub(super) fn have_others_worked(&self, host: &Host, attempt: &Attempt) -> bool {
        let Some(last) = self.counted(host).last() else {
            return false;
        };
        if attempt.is_gateway {
            return host.worked_from > last.ended;
        }
        let exit = host.exit(&attempt.exit);
        if exit.needs_control() || !exit.has_worked() {
            return false;
        }
        host.exit(&last.exit).worked_from > last.ended
    }

    /// Returns the recent strikes that count against the page. Up to [`MAX_FORGIVEN`] do not, if their exits have been
    /// blamed since.
    fn counted(&self, host: &Host) -> impl Iterator<Item = &Attempt> {
        let forgives_none = self.count_recent() >= self.limit + MAX_FORGIVEN;
        self.recent.iter().filter(move |it| {
            forgives_none || it.is_gateway || it.ended > host.exit(&it.exit).blamed_at
        })
    }

    /// Returns how many refusals use no retry, because the page may just have met banned addresses of a gateway.
    fn count_free_strikes(&self, host: &Host, attempt: &Attempt) -> u32 {
        if !(attempt.is_gateway && host.is_flaky(attempt.ended)) {
            return 0;
        }
        let strikes = self.recent.iter().chain([attempt]);
        let most = (SEARCH_FACTOR * host.longest_search).min(MAX_FREE_STRIKES);
        count(strikes.filter(|it| it.is_refusal())).min(most)
    }

    /// Returns how many strikes with this status show a bad page, or `None` if the page gets all its retries.
    fn enough_with_status(&self, host: &Host, attempt: &Attempt) -> Option<u32> {
        if attempt.status? < 400 {
            return None; // Errors without a response and captchas come and go.
        }
        if attempt.has_rate || host.is_flaky(attempt.ended) {
            return None;
        }
        if attempt.status == host.bad_status {
            return Some(BAD_STATUS_STRIKES);
        }
        // If only the front page could speak against this page, its next exit may be the first
        // that is not banned. A crawl that keeps its exit asks for a missing page instead.
        let can_tell = (attempt.keeps_exit() && attempt.is_refusal())
            || host.controls.clears_exit(attempt)
            || self.have_others_worked(host, attempt);
        (can_tell && !attempt.is_gateway).then_some(STRIKES)
    }
}
