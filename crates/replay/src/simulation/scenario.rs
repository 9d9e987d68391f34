//! A [`Scenario`] has the conditions that are the same for all autoscalers of a comparison: the
//! recorded load, the workload, and the delay of the metrics.

use jiff::SignedDuration;
use scaling::forecast::ForecastSettings;

use super::autoscaler::Autoscaler;
use super::delay::MetricDelay;
use super::score::Score;
use super::simulate::{Simulation, Workload};
use super::trace::Trace;

/// The range of the factor for the targets that [`Scenario::at_cost`] searches.
const LOWEST_TARGET_FACTOR: f64 = 0.05;
const HIGHEST_TARGET_FACTOR: f64 = 4.0;
/// The number of replays that [`Scenario::at_cost`] runs.
const BISECTION_STEPS: u32 = 14;

/// A recorded load, the workload that serves it, and the delayed values of the metrics that an autoscaler gets to see.
#[derive(Debug)]
pub struct Scenario<'a> {
    pub(super) trace: &'a Trace,
    workload: &'a Workload,
    /// What the autoscaler sees of the load at each poll.
    pub(super) answers: Trace,
    delay: MetricDelay,
    /// The shortest window for scaling down that a search may try. A gap in the data could outlast
    /// a shorter one, and remove replicas.
    pub(super) shortest_window: SignedDuration,
}

impl<'a> Scenario<'a> {
    /// Computes the answers of the metrics once, for all replays.
    pub fn new(trace: &'a Trace, workload: &'a Workload, delay: MetricDelay) -> Self {
        Self {
            trace,
            workload,
            answers: delay.observe(trace, workload.poll_interval),
            delay,
            shortest_window: SignedDuration::ZERO,
        }
        .with_shortest_window(delay.rate_window)
    }

    /// Keeps a search from trying a window for scaling down that is shorter than this, or than the window of `rate()`.
    pub fn with_shortest_window(mut self, window: SignedDuration) -> Self {
        // Rounds up, because a manifest has whole seconds.
        let seconds = window
            .as_secs()
            .saturating_add((window.subsec_nanos() > 0).into());
        self.shortest_window = self.shortest_window.max(SignedDuration::from_secs(seconds));
        self
    }

    /// How far a forecast has to look ahead: from the load that an answer describes until a new replica is ready. None
    /// if an AutoScaler with this poll interval cannot have a forecast.
    pub(super) fn look_ahead(&self) -> Option<SignedDuration> {
        // On average, an answer describes the load of half a window ago, or of half a scrape interval ago.
        let delay = self.delay.rate_window.max(self.delay.scrape_interval) / 2;
        let seconds = self.workload.ready_after.saturating_add(delay).as_secs();
        let time = SignedDuration::from_secs(seconds);
        (self.workload.poll_interval <= ForecastSettings::LONGEST_POLL_INTERVAL)
            .then(|| time.clamp(ForecastSettings::SHORTEST, ForecastSettings::LONGEST))
    }

    /// Starts a replay.
    pub fn simulate<A: Autoscaler>(&self, autoscaler: A) -> Simulation<'_, A> {
        Simulation::with_answers(autoscaler, self.trace, &self.answers, self.workload)
    }

    /// Replays an autoscaler whose targets are changed until it costs `replica_hours`. More replicas always miss
    /// less, so two autoscalers can be compared only at the same cost. `build` gets the factor for the targets.
    pub fn at_cost<A: Autoscaler>(&self, replica_hours: f64, build: impl Fn(f64) -> A) -> Score {
        let distance = |score: &Score| (score.replica_hours - replica_hours).abs();
        // A bisection of the factor.
        let mut low = LOWEST_TARGET_FACTOR;
        let mut high = HIGHEST_TARGET_FACTOR;
        let mut factor = 1.0;
        let mut closest: Option<Score> = None;
        for _ in 0..BISECTION_STEPS {
            let score = self.simulate(build(factor)).run();
            if closest.is_none_or(|closest| distance(&score) < distance(&closest)) {
                closest = Some(score);
            }
            // A lower target needs more replicas.
            if score.replica_hours > replica_hours {
                low = factor;
            } else {
                high = factor;
            }
            factor = f64::midpoint(low, high);
        }
        closest.unwrap_or_default()
    }
}
