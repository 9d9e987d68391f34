//! Tracks what one host has done with the requests of one exit. Times are seconds of the monotonic clock.
//!
//! An exit alternates between a *run* of successes and a *pause*, in which it sends nothing because it was refused. A
//! run and the wait after it form a *cycle*, from which the rate of the host is learned. A *burst* is the number of
//! requests that a host accepts at once from an exit that has been idle.

use std::time::Duration;

use crawl_api::pace::{MAX_PAUSE, pause_after};

/// The seconds without a request after which an exit begins a new run.
const IDLE_SECONDS: f64 = 10.0;
/// The idle seconds that begin a new run if leases rotate through the exits. It is longer, because the host may count
/// two visits of one exit in the same window of its rate limit.
const IDLE_SECONDS_IN_ROTATION: f64 = 70.0;
/// The most pauses in a row that still look like a rate limit. Most rate limits end within that time.
const PAUSES_OF_LIMIT: u32 = 4;
/// The seconds that a report may take to arrive. A report that begins more than that before a pause cannot end the pause.
const REPORT_SECONDS: f64 = 1.0;

/// A number of successes and the time in which they came.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Stretch {
    pub(super) successes: f64,
    pub(super) seconds: f64,
}

impl Stretch {
    pub(super) fn rate(self) -> f64 {
        self.successes / self.seconds.max(0.001)
    }

    pub(super) fn plus(self, successes: f64, seconds: f64) -> Self {
        Self {
            successes: self.successes + successes,
            seconds: self.seconds + seconds,
        }
    }
}

/// The successes of an exit since its last pause.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    began: f64,
    successes: f64,
    /// Whether it began with a refusal or the end of a pause, so that the exit had used up its burst.
    follows_refusal: bool,
}

/// The refusals of an exit since its last success.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    pub(super) began: f64,
    pub(super) ends: f64,
    pub(super) refusals: u32,
    /// When the host probably accepts requests again: at the time that it has named, or else at the end of the first
    /// pause or in the middle of a later one.
    reopens: f64,
    /// The run that the first refusal has ended.
    run: Run,
}

/// A run, and the wait after it until the host accepted requests again. The average rate over both is one that the
/// host accepts, whether its limiter is a token bucket or a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cycle {
    pub(super) run: Stretch,
    pub(super) refused_at: f64,
    pub(super) wait: f64,
    pub(super) follows_refusal: bool,
}

impl Cycle {
    /// The successes of the run, over the time of the run and the wait together.
    pub(super) fn whole(self) -> Stretch {
        self.run.plus(0.0, self.wait)
    }
}

impl Pause {
    /// Whether a report shows that the exit works again: it has successes, and they are not from before the pause.
    fn is_ended_by(self, sent: Stretch, now: f64) -> bool {
        let is_after_refusal = now - sent.seconds >= self.began - REPORT_SECONDS;
        sent.successes > 0.0 && now >= self.ends && is_after_refusal
    }

    /// Whether the refusals look like a rate limit: the exit has worked before, and has needed only a few pauses.
    pub(super) fn looks_like_limit(self) -> bool {
        self.run.successes > 0.0 && self.refusals <= PAUSES_OF_LIMIT
    }
}

impl Run {
    fn after_idle(began: f64) -> Self {
        Self {
            began,
            successes: 0.0,
            follows_refusal: false,
        }
    }

    fn after_refusal(began: f64) -> Self {
        Self {
            follows_refusal: true,
            ..Self::after_idle(began)
        }
    }

    fn cycle(self, refused_at: f64, wait: f64) -> Cycle {
        Cycle {
            run: Stretch::default().plus(self.successes, refused_at - self.began),
            refused_at,
            wait,
            follows_refusal: self.follows_refusal,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Working(Run),
    /// The exit was refused. It stays in this state after the end of the pause, until a request has worked.
    Refused(Pause),
}

#[derive(Debug)]
pub(super) struct Exit {
    state: State,
    pub(super) last_report: f64,
}

impl Exit {
    pub(super) fn new(began: f64) -> Self {
        Self {
            state: State::Working(Run::after_idle(began)),
            last_report: began,
        }
    }

    pub(super) fn pause(&self) -> Option<Pause> {
        match self.state {
            State::Working(_) => None,
            State::Refused(pause) => Some(pause),
        }
    }

    /// Adds the successes of a report. If they end a pause, it returns the completed cycle. `is_idle` says that the
    /// holder had nothing to send, and `rotates` that its lease rotates through the exits of a pool.
    pub(super) fn add(
        &mut self,
        sent: Stretch,
        is_idle: bool,
        rotates: bool,
        now: f64,
    ) -> Option<Cycle> {
        let gap = if rotates {
            IDLE_SECONDS_IN_ROTATION
        } else {
            IDLE_SECONDS
        };
        // The report covers the last `sent.seconds`. A gap lies between its start and the previous report.
        let has_gap = now - sent.seconds > self.last_report + gap;
        self.last_report = now;
        match &mut self.state {
            State::Working(run) => {
                // After a gap or a long idle report, the burst of the host has refilled, so a new run begins.
                if has_gap {
                    *run = Run::after_idle(now - sent.seconds);
                } else if is_idle && sent.seconds >= IDLE_SECONDS / 2.0 {
                    *run = Run::after_idle(now);
                }
                run.successes += sent.successes;
                None
            },
            State::Refused(pause) if pause.is_ended_by(sent, now) => {
                let cycle = pause.run.cycle(pause.began, pause.reopens - pause.began);
                // The exit has worked again. If it was idle for long after its pause, it has a burst again.
                let began = pause.ends.max(now - sent.seconds);
                self.state = State::Working(Run {
                    began,
                    successes: sent.successes,
                    follows_refusal: began < pause.ends + IDLE_SECONDS,
                });
                Some(cycle)
            },
            State::Refused(_) => None,
        }
    }

    /// Ends the run at a refusal after which the exit has worked without a pause, and returns it as a cycle without a
    /// wait. If the exit is in a pause already, nothing changes and the result is `None`.
    pub(super) fn pass(&mut self, now: f64) -> Option<Cycle> {
        let State::Working(run) = &mut self.state else {
            return None;
        };
        let ended = std::mem::replace(run, Run::after_refusal(now));
        Some(ended.cycle(now, 0.0))
    }

    /// Pauses the exit after a refusal. A refusal that arrives during a pause belongs to a request that was already on
    /// its way. It does not count again, but its `Retry-After` can lengthen the pause.
    pub(super) fn refuse(&mut self, retry_after: Duration, now: f64) -> Pause {
        // A first refusal starts from an empty pause that has just ended, so that it counts below.
        let mut pause = match self.state {
            State::Refused(pause) => pause,
            State::Working(run) => Pause {
                began: now,
                ends: now,
                refusals: 0,
                reopens: now,
                run,
            },
        };
        let retry_after = retry_after.min(MAX_PAUSE);
        if now >= pause.ends {
            pause.refusals += 1;
            let seconds = pause_after(pause.refusals, None).as_secs_f64();
            pause.ends = now + seconds;
            let until_reopening = if pause.refusals > 1 {
                seconds / 2.0
            } else {
                seconds
            };
            pause.reopens = now + until_reopening;
        }
        pause.ends = pause.ends.max(now + retry_after.as_secs_f64());
        pause.reopens = pause.reopens.max(now + retry_after.as_secs_f64());
        self.state = State::Refused(pause);
        pause
    }
}
