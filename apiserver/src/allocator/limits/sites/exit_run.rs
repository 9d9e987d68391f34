//! What one exit has sent to a site since its last pause. Times are seconds of the monotonic clock.

use std::time::Duration;

use crawl_api::pace::pause_after;

/// An exit whose holders have sent nothing for this long counts as rested.
const IDLE_SECONDS: f64 = 10.0;

/// A number of successes and the time in which they came.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stretch {
    pub(super) successes: f64,
    pub(super) seconds: f64,
}

impl Stretch {
    pub(super) fn rate(self) -> f64 {
        self.rate_beyond(0.0)
    }

    /// The rate that this stretch proves, if the site accepts `burst` requests beyond its rate.
    pub(super) fn rate_beyond(self, burst: f64) -> f64 {
        (self.successes - burst) / self.seconds.max(0.001)
    }

    pub(super) fn plus(self, successes: f64, seconds: f64) -> Self {
        Self {
            successes: self.successes + successes,
            seconds: self.seconds + seconds,
        }
    }
}

#[derive(Debug)]
pub(super) struct ExitRun {
    start: f64,
    successes: f64,
    /// Whether the run began when a pause ended, so that the exit had used up its burst.
    pub(super) began_after_pause: bool,
    pub(super) last_report: f64,
    pub(super) pause: Option<Pause>,
}

/// The refusals of an exit since its last success.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    pub(super) began: f64,
    pub(super) ends: f64,
    pub(super) refusals: u32,
    /// The run that the first of them ended.
    pub(super) run: Stretch,
    /// Whether that run was at the rate of all exits, or faster without being a trial.
    pub(super) tells_of_rate: bool,
    /// Whether the first request of a new exit was refused while other exits worked.
    pub(super) met_new_exit: bool,
}

impl Pause {
    pub(super) fn seconds(self) -> f64 {
        self.ends - self.began
    }

    /// The time from the end of one pause to the end of the next. The site has accepted this rate, whether it counts
    /// with a bucket or with a window.
    pub(super) fn cycle(self) -> Stretch {
        self.run.plus(0.0, self.seconds())
    }
}

impl ExitRun {
    pub(super) fn new(start: f64) -> Self {
        Self {
            start,
            successes: 0.0,
            began_after_pause: false,
            last_report: start,
            pause: None,
        }
    }

    pub(super) fn stretch(&self, now: f64) -> Stretch {
        Stretch::default().plus(self.successes, now - self.start)
    }

    pub(super) fn is_paused(&self, now: f64) -> bool {
        self.pause.is_some_and(|pause| now < pause.ends)
    }

    /// Adds the successes of a report that covers the last `seconds`. Returns the pause that they have ended.
    pub(super) fn add(
        &mut self,
        successes: f64,
        seconds: f64,
        is_idle: bool,
        now: f64,
    ) -> Option<Pause> {
        let has_gap = now - seconds > self.last_report.max(self.start) + IDLE_SECONDS;
        self.last_report = now;
        if self.is_paused(now) {
            return None;
        }
        if has_gap || (is_idle && seconds >= IDLE_SECONDS / 2.0) {
            self.start = if has_gap { now - seconds } else { now };
            self.successes = 0.0;
            self.began_after_pause = false;
        }
        self.successes += successes;
        self.pause.take_if(|_| successes > 0.0)
    }

    /// Pauses the exit. A refusal during a pause was in flight when it began, and can only lengthen it.
    pub(super) fn refuse(&mut self, retry_after: Option<Duration>, now: f64) -> &mut Pause {
        let (run, is_new) = (self.stretch(now), !self.is_paused(now));
        let pause = self.pause.get_or_insert(Pause {
            began: now,
            ends: now,
            refusals: 0,
            run,
            tells_of_rate: true,
            met_new_exit: false,
        });
        pause.refusals += u32::from(is_new);
        let length = if is_new {
            pause_after(pause.refusals, retry_after)
        } else {
            retry_after.unwrap_or_default()
        };
        pause.ends = pause.ends.max(now + length.as_secs_f64());
        (self.start, self.successes, self.began_after_pause) = (pause.ends, 0.0, true);
        pause
    }
}
