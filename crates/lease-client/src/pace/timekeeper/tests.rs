//! Tests of the timekeeper, which decides when a request may start through one exit and what is reported to the server.
//!
//! A *turn* is the permission to start one request. The *outlook* says when the next turns come. A refusal *pauses* the
//! exit. An *unconfirmed* success is one that is not known to be a good page.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::*;

/// The cases that the Python client runs too. Their times are milliseconds.
const CASES: &str = include_str!("../../../../../testing/pace-cases.json");

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Takes the counts for a report at this time, while no other exit has worked.
fn take_counts(keeper: &mut Timekeeper, now: Duration) -> PaceReport {
    let (counts, _) = keeper.take_report(now, Duration::ZERO);
    counts
}

/// Builds the 429 that a step describes.
fn refusal_of(step: &Value) -> RateRefusal {
    let retry_after = serde_json::from_value(step["retryAfter"].clone()).unwrap();
    let mut refusal = if step["observed"] == true {
        RateRefusal::observed(Some(429), retry_after)
    } else {
        RateRefusal::new(Some(429), retry_after)
    };
    refusal.may_move = true;
    refusal
}

/// The state of one shared case while it runs.
#[derive(Default)]
struct Case {
    keeper: Timekeeper,
    /// The turn of each request, by the name that the case gives the request.
    turns: HashMap<Value, Turn>,
    /// The refusal in the last report.
    reported: Option<RateRefusal>,
}

impl Case {
    /// Carries a step out, and returns its results under the keys with which a step states its expectations.
    fn step(&mut self, step: &Value) -> Value {
        let keeper = &mut self.keeper;
        let now = ms(step["at"].as_u64().unwrap());
        let mut found = json!({});
        if let Some(name) = step.get("start") {
            let turn = keeper.start(now);
            self.turns.insert(name.clone(), turn);
        } else if let Some(name) = step.get("succeed") {
            keeper.record_success(self.turns[name], now);
        } else if let Some(name) = step.get("refuse") {
            let is_new = keeper.record_refusal(self.turns[name], refusal_of(step), now);
            found["isNew"] = is_new.into();
        } else if let Some(pace) = step.get("adopt") {
            keeper.adopt(serde_json::from_value(pace.clone()).unwrap(), now);
        } else if let Some(delay) = step["failFor"].as_u64() {
            keeper.record_failed_report(self.reported, now + ms(delay));
        } else if let Some(expected) = step["report"].as_object() {
            let (counts, refusal) = keeper.take_report(now, Duration::ZERO);
            let mut report = json!(counts);
            report["refused"] = refusal.is_some().into();
            report["mayMove"] = counts.may_move.into();
            // Only the fields that the step names are compared.
            found["report"] = expected
                .keys()
                .map(|key| (key, report[key].clone()))
                .collect();
            self.reported = refusal;
        } else {
            assert_eq!(step["wait"], true);
            keeper.begin_wait(now);
            keeper.end_wait();
        }
        // At the rate 0 there is no next turn.
        let next_start = keeper.next_start().max(now);
        found["turn"] = json!((next_start < ENDLESS).then_some(next_start.as_millis()));
        found["reportDue"] = json!(keeper.report_time().map(|time| time.as_millis()));
        found
    }
}

#[test]
fn time_is_kept_as_in_the_cases_of_all_clients() {
    for case in serde_json::from_str::<Vec<Value>>(CASES).unwrap() {
        let mut running = Case::default();
        for step in case["steps"].as_array().unwrap() {
            let found = running.step(step);
            for key in ["isNew", "report", "turn", "reportDue"] {
                if let Some(expected) = step.get(key) {
                    assert_eq!(&found[key], expected, "{}: {step}", case["name"]);
                }
            }
        }
    }
}

#[test]
fn the_outlook_counts_waiting_requests_and_knows_a_rate_of_zero() {
    let mut keeper = Timekeeper::new(ms(0));
    assert_eq!(keeper.outlook(ms(0)), None);
    let mut pace = Pace::default();
    for rate in [0.0, 1e-300] {
        pace.requests_per_second = Some(Rate(rate));
        keeper.adopt(Some(pace.clone()), ms(0));
        assert!(keeper.outlook(ms(0)).unwrap().stopped_until >= ENDLESS);
    }
    pace.requests_per_second = Some(Rate(1.0));
    keeper.adopt(Some(pace), ms(0));
    keeper.begin_wait(ms(100));
    keeper.begin_wait(ms(300));
    // A further request comes after the two that wait, each of which takes up one second.
    let now = ms(300);
    assert_eq!(keeper.outlook(now).unwrap().next_turn, now + 2 * ms(1000));
}

/// A success of another exit shows a ban only if it is so late that its request cannot have been on its way before.
#[test]
fn another_exit_is_a_witness_only_if_its_request_began_after_the_refusal() {
    for (other_success_at, is_evidence) in [(2000, false), (12_000, true)] {
        let mut keeper = Timekeeper::new(ms(0));
        let refusal = RateRefusal::observed(Some(403), None);
        keeper.record_refusal(Turn::default(), refusal, ms(1000));
        let (counts, _) = keeper.take_report(ms(15_000), ms(other_success_at));
        let evidence = counts.evidence.unwrap();
        assert!(evidence.unexplained);
        assert_eq!(evidence.other_exit_worked, is_evidence);
    }
}

/// A report that covers 0 milliseconds tells the server to learn no rate from it. That also holds for later reports.
#[test]
fn an_exit_with_uncounted_requests_reports_no_measurement() {
    let mut keeper = Timekeeper::new(ms(0));
    keeper.start(ms(0));
    keeper.record_uncounted_requests();
    for now in [5000, 9000] {
        let counts = take_counts(&mut keeper, ms(now));
        assert_eq!(counts.milliseconds, 0);
    }
}

#[test]
fn a_503_is_a_refusal_for_rate_only_with_retry_after() {
    assert!(RateRefusal::of_response(429, None).is_some());
    assert!(RateRefusal::of_response(503, Some(1)).is_some());
    assert!(RateRefusal::of_response(503, None).is_none());
    assert!(RateRefusal::of_response(403, Some(1)).is_none());
    // The API accepts no more than a day.
    let endless = RateRefusal::new(None, Some(u32::MAX));
    assert_eq!(endless.retry_after_seconds, Some(86_400));
}

/// The first tunnel after a pause counts as a success. So each refusal is the first of its streak, and pauses the exit for
/// only one second.
#[test]
fn tunnels_count_as_use_and_their_pauses_do_not_grow() {
    let mut keeper = Timekeeper::new(ms(0));
    for second in 0..5 {
        let now = ms(1000 * second);
        assert_eq!(keeper.next_start(), now);
        let turn = keeper.start(now);
        keeper.record_tunnel(turn, now);
        let is_new = keeper.record_refusal(turn, RateRefusal::default(), now);
        assert!(is_new);
    }
    let first = take_counts(&mut keeper, ms(5000));
    assert_eq!(first.tunnels, Some(5));
    let next = take_counts(&mut keeper, ms(6000));
    assert_eq!(next.tunnels, Some(0));
}

#[test]
fn a_tunnel_that_ends_a_pause_is_an_unconfirmed_success() {
    let mut keeper = Timekeeper::new(ms(0));
    keeper.record_refusal(Turn::default(), RateRefusal::default(), ms(0));
    let turn = keeper.start(ms(1000));
    let ends_refusals = keeper.record_tunnel(turn, ms(1000));
    assert!(ends_refusals);
    let report = take_counts(&mut keeper, ms(1000));
    assert_eq!(report.successes, 1);
    assert!(report.unconfirmed);

    // One good page confirms the whole report.
    keeper.record_success(turn, ms(2000));
    keeper.record_unconfirmed_success(turn, ms(2000));
    let report = take_counts(&mut keeper, ms(2000));
    assert_eq!(report.successes, 2);
    assert!(!report.unconfirmed);

    keeper.record_unconfirmed_success(turn, ms(3000));
    let report = take_counts(&mut keeper, ms(3000));
    assert!(report.unconfirmed);
}
