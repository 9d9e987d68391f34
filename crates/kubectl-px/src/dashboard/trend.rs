//! Records the pages and refusals a second over time, for each site and for all together. The
//! dashboard's charts need this, because the server keeps no such history.

use std::collections::{HashMap, VecDeque};

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use super::history::MAX_SAMPLES;
use super::sites::row_key;
use crate::numbers::rounded;
use crate::summary::Summaries;

/// The shortest time between two samples. An open dashboard polls more often, which would fill the history too soon.
const MIN_INTERVAL: SignedDuration = SignedDuration::from_secs(5);
/// The time for which the samples of a site are kept while its speed is unknown. A site may be
/// missing from a single list, as at midnight, and that must not end its history.
const FORGET_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// The requests a second in the minute before `time`.
#[derive(Debug, Serialize)]
pub(super) struct Sample {
    time: Timestamp,
    successes: f64,
    refusals: f64,
}

/// The oldest sample comes first.
type Samples = VecDeque<Sample>;

#[derive(Debug, Default)]
pub(super) struct Trend {
    pub(super) total: Samples,
    /// By the key of the site's row.
    pub(super) sites: HashMap<String, Samples>,
}

impl Trend {
    pub(super) fn record(&mut self, summaries: &Summaries, time: Timestamp) {
        let mut all_refusals = 0.0;
        for site in &summaries.sites {
            let samples = self.sites.entry(row_key(site)).or_default();
            let refusals = site.refusals_per_second.unwrap_or_default();
            all_refusals += refusals;
            add_sample(samples, time, site.pages_per_second, refusals);
        }
        let is_recent = |last: &Sample| time.duration_since(last.time) < FORGET_AFTER;
        self.sites
            .retain(|_, samples| samples.back().is_some_and(is_recent));
        let pages = summaries.total.pages_per_second;
        add_sample(&mut self.total, time, pages, all_refusals);
    }
}

/// Adds a sample, unless the speed is unknown or the last sample is too recent.
fn add_sample(samples: &mut Samples, time: Timestamp, pages: Option<f64>, refusals: f64) {
    let Some(pages) = pages else {
        return;
    };
    let is_recent = |last: &Sample| time.duration_since(last.time) < MIN_INTERVAL;
    if samples.back().is_some_and(is_recent) {
        return;
    }
    samples.push_back(Sample {
        time,
        successes: rounded(pages),
        refusals: rounded(refusals),
    });
    if samples.len() > MAX_SAMPLES {
        samples.pop_front();
    }
}
