//! The rate of each site that has a `ProxySite`: its limits in words, and its traffic over time.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};

use crawl_api::pace::RateLimit;
use crawl_api::site::{self, ProxySite};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use serde::Serialize;

use super::history::MAX_SAMPLES;
use super::problems::{Problem, first_few};
use super::{count, key};
use crate::doctor::Level;
use crate::site_limits::{self, rounded};

/// An open page causes a list every few seconds, which would fill the history too soon.
const MIN_INTERVAL: SignedDuration = SignedDuration::from_secs(5);

/// The server writes the counters only every 2 to 10 seconds, so a shorter average would jump up and down.
const AVERAGE_OVER: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RateRow {
    pub(super) namespace: String,
    name: String,
    uid: String,
    pub(super) site: String,
    blocked: bool,
    pub(super) limited_by: Option<RateLimit>,
    escapes_ceiling: bool,
    has_leases: bool,
    verdict: String,
    facts: Vec<String>,
}

/// The sites that are crawled now come first. The order does not depend on numbers, so rows keep their place.
pub(super) fn rows(sites: &[ProxySite]) -> Vec<RateRow> {
    let rows = sites.iter().map(|site| {
        let (namespace, name) = key(site);
        RateRow {
            site: site::domain_of(&name),
            namespace,
            name,
            uid: site.uid().unwrap_or_default(),
            blocked: site_limits::is_blocked(site),
            limited_by: site_limits::limit([site]),
            escapes_ceiling: site_limits::escaped_ceiling(site).is_some(),
            has_leases: site.status.as_ref().is_some_and(|status| status.leases > 0),
            verdict: site_limits::verdict(site),
            facts: site_limits::facts(site),
        }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|row| Reverse((row.has_leases, row.blocked)));
    rows
}

/// The ceilings that some leases escape.
pub(super) fn problems(sites: &[ProxySite]) -> Vec<Problem> {
    let escaped = sites.iter().filter_map(|site| {
        let finding = site_limits::escaped_ceiling(site)?;
        let (namespace, name) = key(site);
        let title = format!("Leases escape the ceiling of {}", site::domain_of(&name));
        Some(Problem::of_finding(title, finding).view("rates", format!("{namespace}/{name}")))
    });
    first_few(escaped, std::convert::identity, |more| {
        let title = format!("Leases escape the ceilings of {}", count(more, "more site"));
        let cause = "Their holders keep no pace.";
        let problem = Problem::new(Level::Warn, title, cause);
        let problem = problem.remedy("Upgrade their clients, or switch their pacing on");
        problem.view("rates", "unpaced")
    })
}

/// The counters of requests at one time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Reading {
    pub(super) time: Timestamp,
    pub(super) rate: f64,
    pub(super) successes: i64,
    pub(super) refusals: i64,
}

/// Requests a second, from `time` until the next sample.
#[derive(Debug, Serialize)]
pub(super) struct Sample {
    time: Timestamp,
    rate: f64,
    successes: f64,
    refusals: f64,
}

/// What the dashboard has seen, by the UID of the `ProxySite`.
#[derive(Debug, Default)]
pub(super) struct RateHistory(HashMap<String, Readings>);

impl RateHistory {
    /// Forgets the sites that are not among these.
    pub(super) fn record(&mut self, sites: &[ProxySite], time: Timestamp) {
        let mut before = std::mem::take(&mut self.0);
        for site in sites {
            let uid = site.uid().unwrap_or_default();
            let mut readings = before.remove(&uid).unwrap_or_default();
            let status = site.status.clone().unwrap_or_default();
            let reading = Reading {
                time,
                rate: status.requests_per_second.0,
                successes: status.successes,
                refusals: status.refusals,
            };
            readings.add(reading);
            self.0.insert(uid, readings);
        }
    }

    pub(super) fn samples(&self, uid: &str) -> Vec<Sample> {
        self.0.get(uid).map(Readings::samples).unwrap_or_default()
    }
}

/// Counters over time.
#[derive(Debug, Default)]
pub(super) struct Readings(VecDeque<Reading>);

impl Readings {
    /// The oldest comes first. There is none before the second reading.
    pub(super) fn samples(&self) -> Vec<Sample> {
        let readings: Vec<_> = self.0.iter().collect();
        let pairs = readings.iter().zip(readings.iter().skip(1));
        let samples = pairs.map(|(start, end)| {
            let earliest = start.time.min(end.time - AVERAGE_OVER);
            let base = readings[readings.partition_point(|reading| reading.time < earliest)];
            let seconds = end.time.duration_since(base.time).as_secs_f64();
            // A counter falls if the store is restored from a backup.
            let per_second = |growth: i64| {
                rounded(f64::from(u32::try_from(growth).unwrap_or_default()) / seconds)
            };
            Sample {
                time: start.time,
                rate: rounded(end.rate),
                successes: per_second(end.successes.saturating_sub(base.successes)),
                refusals: per_second(end.refusals.saturating_sub(base.refusals)),
            }
        });
        samples.collect()
    }

    /// Of a time without changes, only the first and the last reading are kept.
    pub(super) fn add(&mut self, reading: Reading) {
        let (readings, time) = (&mut self.0, reading.time);
        let is_recent = |last: &Reading| time.duration_since(last.time) < MIN_INTERVAL;
        if readings.back().is_some_and(is_recent) {
            return;
        }
        let last_two = readings.iter().rev().take(2);
        let unchanged = last_two.filter(|last| Reading { time, ..**last } == reading);
        if unchanged.count() == 2 {
            readings.pop_back();
        }
        readings.push_back(reading);
        if readings.len() > MAX_SAMPLES {
            readings.pop_front();
        }
    }
}
