//! Decides which page a control request asks for, and what its answer proves.
//!
//! A *control request* tests an exit without any login. It never repeats a request of the program,
//! which might advance a cursor. So it asks for the front page, although that can mislead: a cache
//! may serve it to banned exits, many APIs refuse it to everybody, and a ban may cover only a part
//! of the site. If a page depends on such an answer, a path that does not exist gives a second
//! opinion. A crawl that cannot retry through other exits finally tests the section of its page.

use super::attempt::{Attempt, Kind, MAX_PAUSE, NEVER, PATIENCE};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ControlPage {
    Front,
    /// A random path. Any answer that is no failure, usually a 404, counts as served.
    Missing,
    /// The path of the page that has failed, with the method OPTIONS, which does not fetch it.
    Section,
}

/// What is known about anonymous access to the control page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Unknown,
    /// It has never been served, and a page has waited long because of that.
    Doubtful,
    /// That page was given up, but the next one has come, so the control page seems to be refused
    /// to everybody.
    Closed,
    Served,
}

/// What follows from the answer for the missing page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opinion {
    /// It adds nothing, so the answer for the front page stands.
    Agrees,
    /// It is forbidden. That overrules the front page only if another exit is served.
    NeedsOtherExit,
    Overrules,
}

/// Makes a test ever rarer while it finds nothing.
#[derive(Debug)]
pub(crate) struct Pause {
    pub(super) until: f64,
    seconds: f64,
}

impl Pause {
    const NONE: Self = Self {
        until: NEVER,
        seconds: PATIENCE,
    };

    pub(crate) fn begin(&mut self, now: f64) {
        self.until = now + self.seconds;
        self.seconds = (2.0 * self.seconds).min(MAX_PAUSE);
    }
}

/// What the control requests to one host have shown.
#[derive(Debug)]
pub(crate) struct Controls {
    page: ControlPage,
    access: Access,
    /// The ways in which the front page has failed.
    front_failures: Vec<Kind>,
    opinion_pause: Pause,
    pub(crate) section_pause: Pause,
}

impl Controls {
    pub(super) fn new() -> Self {
        Self {
            page: ControlPage::Front,
            access: Access::Unknown,
            front_failures: Vec::new(),
            opinion_pause: Pause::NONE,
            section_pause: Pause::NONE,
        }
    }

    pub(crate) fn page(&self) -> ControlPage {
        self.page
    }

    pub(super) fn was_served(&self) -> bool {
        self.access == Access::Served
    }

    /// Records the answer for [`Self::page`].
    pub(crate) fn note(&mut self, control: &Attempt) {
        if control.kind == Kind::Ok {
            self.access = Access::Served;
        } else if !self.front_failures.contains(&control.kind) {
            self.front_failures.push(control.kind);
        }
    }

    /// Whether a served control page shows that the exit was not the cause of this failure.
    pub(crate) fn clears_exit(&self, attempt: &Attempt) -> bool {
        self.page == ControlPage::Missing || self.front_failures.contains(&attempt.kind)
    }

    /// Whether the control request may have failed only because its page does so for everybody.
    pub(crate) fn proves_nothing(&self, attempt: &Attempt, control: &Attempt) -> bool {
        if self.was_served() || !control.has_response() {
            return false;
        }
        let is_closed = self.access == Access::Closed && control.kind == Kind::Forbidden;
        control.kind != attempt.kind || is_closed
    }

    /// Records that a page has been retried for long, because its control requests fail too.
    pub(super) fn note_long_wait(&mut self) {
        if self.access == Access::Unknown {
            self.access = Access::Doubtful;
        }
    }

    /// Records that the page that has waited has come, so that its control requests were right, or
    /// that the crawl goes on without it.
    pub(super) fn note_page(&mut self, has_waited_long: bool) {
        if matches!(self.access, Access::Doubtful | Access::Closed) {
            self.access = if has_waited_long {
                Access::Unknown
            } else {
                Access::Closed
            };
        }
    }

    pub(super) fn may_ask_missing_page(&self, now: f64) -> bool {
        self.page == ControlPage::Front && now >= self.opinion_pause.until
    }

    /// Compares the two answers through the exit of the attempt. Each failure postpones the next
    /// such test.
    pub(crate) fn weigh(
        &mut self,
        attempt: &Attempt,
        front: &Attempt,
        missing: &Attempt,
    ) -> Opinion {
        if missing.kind == Kind::Ok {
            return if front.kind == Kind::Ok {
                Opinion::Agrees
            } else {
                Opinion::Overrules
            };
        }
        self.opinion_pause.begin(missing.ended);
        if missing.kind != attempt.kind || missing.kind == front.kind {
            Opinion::Agrees
        } else if missing.kind == Kind::Forbidden {
            Opinion::NeedsOtherExit
        } else {
            Opinion::Overrules
        }
    }

    pub(crate) fn use_missing_page(&mut self, was_served: bool) {
        self.page = ControlPage::Missing;
        self.access = if was_served {
            Access::Served
        } else {
            Access::Unknown
        };
    }
}
