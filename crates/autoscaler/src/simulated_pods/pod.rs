//! A simulated pod with a request counter, and the `rate()` that a server would compute from the scrapes of that counter.
//!
//! The rates follow `extrapolatedRate` of Prometheus 2.42 and `rollupDerivFast` of VictoriaMetrics 1.79. All times are in seconds.

use std::collections::VecDeque;

use super::{Server, Setup};

pub(super) struct Pod {
    pub(super) ready_at: u32,
    /// The offset of its scrapes, so that pods are not all scraped in the same tick.
    pub(super) phase: u32,
    pub(super) is_removed: bool,
    pub(super) requests: f64,
    pub(super) samples: VecDeque<Scrape>,
}

/// The value of a pod's request counter at one time.
#[derive(Clone, Copy)]
pub(super) struct Scrape {
    pub(super) time: f64,
    pub(super) requests: f64,
}

impl Pod {
    /// What the server's `rate()` gives for this pod, for the range that ends at `end`.
    pub(super) fn rate(&self, setup: Setup, end: f64) -> Option<f64> {
        let start = end - f64::from(setup.range);
        match setup.server {
            Server::Prometheus | Server::RemoteWrite => {
                self.prometheus_rate(start, end, setup.server.newest_sample(end))
            },
            Server::VictoriaMetrics => self.victoria_rate(start, end, setup.scrape_interval),
        }
    }

    /// The samples after `from`, up to and including `to`.
    fn samples_within(&self, from: f64, to: f64) -> impl DoubleEndedIterator<Item = Scrape> {
        self.samples
            .iter()
            .copied()
            .filter(move |scrape| from < scrape.time && scrape.time <= to)
    }

    fn victoria_rate(&self, start: f64, end: f64, scrape_interval: u32) -> Option<f64> {
        // VictoriaMetrics also uses the last sample before the range, if that is at most about one scrape interval older.
        let earliest = start - f64::from(scrape_interval) * 1.125;
        let previous = self.samples_within(earliest, start).next_back();
        let first = previous.or_else(|| self.samples_within(start, end).next())?;
        let Some(last) = self.samples_within(start, end).next_back() else {
            return Some(0.0);
        };
        let sampled = last.time - first.time;
        if sampled <= 0.0 {
            return None;
        }
        Some((last.requests - first.requests) / sampled)
    }

    /// Samples after the time `newest` have not arrived yet.
    fn prometheus_rate(&self, start: f64, end: f64, newest: f64) -> Option<f64> {
        let first = self.samples_within(start, newest).next()?;
        let last = self.samples_within(start, newest).next_back()?;
        let steps: f64 = self
            .samples_within(start, newest)
            .skip(1)
            .map(|_| 1.0)
            .sum();
        if steps <= 0.0 {
            // A rate needs two samples.
            return None;
        }
        let sampled = last.time - first.time;
        let increase = last.requests - first.requests;
        let step = sampled / steps;
        // Prometheus extrapolates to an end of the range if that is about one step away, and else by half a step.
        let extend = |time: f64| if time < step * 1.1 { time } else { step / 2.0 };
        // The extrapolation stops where the counter would have been zero. Without an increase, the quotient is infinite or NaN,
        // and `min` ignores it.
        let to_start = (first.time - start).min(sampled * first.requests / increase);
        let extrapolated = sampled + extend(to_start) + extend(end - last.time);
        Some(increase * extrapolated / sampled / (end - start))
    }
}
