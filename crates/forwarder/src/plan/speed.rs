//! Finds the exits through which pages take several times as long as through the others. Times are seconds.
//!
//! The Python client has the same rule in `_pool/speed.py`.

use std::collections::VecDeque;

/// An exit is compared with so many of the crawl's latest pages, once there are enough of them.
const COMPARED_PAGES: usize = 64;
const FEWEST_PAGES: usize = 16;
/// A page is slow if it takes so many times the median, so many times the upper quartile, and so many seconds. The quartile
/// allows for sites that have many large pages.
const TIMES_MEDIAN: f64 = 3.0;
const TIMES_QUARTILE: f64 = 2.0;
const SHORTEST_SLOW_PAGE: f64 = 0.5;
/// Requests without a response make a visit slow if they have taken as long as so many slow pages, and so many seconds.
const LOST_PAGES: f64 = 10.0;
const SHORTEST_LOSS: f64 = 30.0;

/// How long the latest pages of a crawl have taken.
#[derive(Default)]
pub(super) struct PageTimes(VecDeque<f64>);

/// What a lease has seen on its present exit.
#[derive(Default)]
pub(super) struct VisitTimes {
    pages: usize,
    fastest: Option<f64>,
    /// The time of first attempts that got no response. A retry may hang because of its page.
    lost: f64,
    pub(super) is_slow: bool,
}

impl PageTimes {
    pub(super) fn add_page(&mut self, visit: &mut VisitTimes, seconds: f64) {
        visit.pages += 1;
        visit.fastest = Some(visit.fastest.map_or(seconds, |it| it.min(seconds)));
        visit.is_slow = self.is_slow(visit);
        self.0.truncate(COMPARED_PAGES - 1);
        self.0.push_front(seconds);
    }

    pub(super) fn add_loss(&self, visit: &mut VisitTimes, seconds: f64) {
        visit.lost += seconds;
        visit.is_slow = self.is_slow(visit);
    }

    /// One slow page may just be a large one, so even the fastest of several must be slow.
    fn is_slow(&self, visit: &VisitTimes) -> bool {
        let fastest = visit.fastest.filter(|_| visit.pages > 1).unwrap_or(0.0);
        let may_be_slow = fastest > SHORTEST_SLOW_PAGE || visit.lost > SHORTEST_LOSS;
        if !may_be_slow || self.0.len() < FEWEST_PAGES {
            return false;
        }
        let mut times = Vec::from(self.0.clone());
        times.sort_by(f64::total_cmp);
        let quartile = |number: usize| times.get(times.len() * number / 4).copied().unwrap_or(0.0);
        let slow_page = (TIMES_MEDIAN * quartile(2))
            .max(TIMES_QUARTILE * quartile(3))
            .max(SHORTEST_SLOW_PAGE);
        fastest > slow_page || visit.lost > SHORTEST_LOSS.max(LOST_PAGES * slow_page)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn visits_are_judged_as_in_the_shared_cases() {
        let cases = include_str!("../../../../testing/speed-cases.json");
        for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
            let seconds = |field: &str| from_value::<Vec<f64>>(case[field].clone()).unwrap();
            let others: Vec<(usize, f64)> = from_value(case["others"].clone()).unwrap();
            let (mut times, mut visit) = (PageTimes::default(), VisitTimes::default());
            for (count, seconds) in others {
                for _ in 0..count {
                    times.add_page(&mut VisitTimes::default(), seconds);
                }
            }
            for seconds in seconds("pages") {
                times.add_page(&mut visit, seconds);
            }
            for seconds in seconds("lost") {
                times.add_loss(&mut visit, seconds);
            }
            assert_eq!(case["slow"], visit.is_slow, "{case}");
        }
    }
}
