//! Finds the exits through which pages take several times as long as through the others. Times are seconds.
//!
//! A page is slow above max(3 × median, 2 × upper quartile, 0.5 s), where median and quartile are those of the crawl's
//! latest pages. An exit is slow if all of its pages are, or if it has wasted much time on requests without a response.
//!
//! The Python client has the same rule in `_pool/speed.py`.

use std::collections::VecDeque;

/// The number of the crawl's latest pages that an exit is compared with.
const COMPARED_PAGES: usize = 64;
/// The number of pages that a crawl must have had before any exit counts as slow.
const FEWEST_PAGES: usize = 16;
/// The multiple of the median that a slow page exceeds.
const TIMES_MEDIAN: f64 = 3.0;
/// The multiple of the upper quartile that a slow page exceeds. This allows for sites that have many large pages.
const TIMES_QUARTILE: f64 = 2.0;
/// The seconds that a slow page exceeds, however quick the others are.
const SHORTEST_SLOW_PAGE: f64 = 0.5;
/// An exit is slow if its requests without a response have together taken longer than `LOST_PAGES` slow pages, and longer
/// than `SHORTEST_LOSS` seconds.
const LOST_PAGES: f64 = 10.0;
const SHORTEST_LOSS: f64 = 30.0;

/// How long the latest pages of a crawl have taken.
#[derive(Default)]
pub(super) struct PageTimes {
    /// The seconds of each page, the latest first.
    latest: VecDeque<f64>,
}

/// How long the requests of a lease have taken on its present exit.
#[derive(Default)]
pub(super) struct StayTimes {
    pages: usize,
    fastest_page: Option<f64>,
    /// The total time of first attempts that got no response. Retries do not count, because their page may be what hangs.
    lost_seconds: f64,
    pub(super) is_slow: bool,
}

impl PageTimes {
    /// Records a page that has come, and judges its exit anew.
    pub(super) fn add_page(&mut self, stay: &mut StayTimes, seconds: f64) {
        stay.pages += 1;
        stay.fastest_page = Some(stay.fastest_page.map_or(seconds, |it| it.min(seconds)));
        stay.is_slow = self.is_slow(stay);
        self.latest.truncate(COMPARED_PAGES - 1);
        self.latest.push_front(seconds);
    }

    /// Records a request that has got no response, and judges its exit anew.
    pub(super) fn add_loss(&self, stay: &mut StayTimes, seconds: f64) {
        stay.lost_seconds += seconds;
        stay.is_slow = self.is_slow(stay);
    }

    fn is_slow(&self, stay: &StayTimes) -> bool {
        // One slow page may just be a large one, so even the fastest of several must be slow.
        let fastest = stay.fastest_page.filter(|_| stay.pages > 1).unwrap_or(0.0);
        // Most exits are below both minimums, which saves sorting the times.
        let may_be_slow = fastest > SHORTEST_SLOW_PAGE || stay.lost_seconds > SHORTEST_LOSS;
        if !may_be_slow || self.latest.len() < FEWEST_PAGES {
            return false;
        }
        let slow_page = self.slow_page_seconds();
        let large_loss = SHORTEST_LOSS.max(LOST_PAGES * slow_page);
        fastest > slow_page || stay.lost_seconds > large_loss
    }

    /// Returns the seconds above which a page is slow. At least one page must have come.
    fn slow_page_seconds(&self) -> f64 {
        let mut times = Vec::from(self.latest.clone());
        times.sort_by(f64::total_cmp);
        let median = times[times.len() / 2];
        let upper_quartile = times[times.len() * 3 / 4];
        (TIMES_MEDIAN * median)
            .max(TIMES_QUARTILE * upper_quartile)
            .max(SHORTEST_SLOW_PAGE)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn stays_are_judged_as_in_the_shared_cases() {
        let cases = include_str!("../../../../testing/speed-cases.json");
        for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
            let seconds = |field: &str| from_value::<Vec<f64>>(case[field].clone()).unwrap();
            let others: Vec<(usize, f64)> = from_value(case["others"].clone()).unwrap();
            let mut times = PageTimes::default();
            let mut stay = StayTimes::default();
            for (count, seconds) in others {
                for _ in 0..count {
                    times.add_page(&mut StayTimes::default(), seconds);
                }
            }
            for seconds in seconds("pages") {
                times.add_page(&mut stay, seconds);
            }
            for seconds in seconds("lost") {
                times.add_loss(&mut stay, seconds);
            }
            assert_eq!(case["slow"], stay.is_slow, "{case}");
        }
    }
}
