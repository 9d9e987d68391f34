//! Tests how a series of probes changes the verdict, which says whether a proxy is healthy, and why.
//!
//! `ProbeHistory::record` returns whether the verdict has changed, and most assertions here are about that.

use crawl_api::conditions::REASON_PROBE_SUCCEEDED;

use super::*;
use crate::health::geo::ExitLocation;

/// Three failures make a proxy unhealthy, and one success makes it healthy.
const DEFAULTS: Thresholds = Thresholds {
    failures: 3,
    successes: 1,
    first_success_timeout: Duration::from_mins(10),
    start_period: Duration::ZERO,
    updates_latency: true,
};
const TWO_IN_A_ROW: Thresholds = Thresholds {
    failures: 2,
    successes: 2,
    first_success_timeout: Duration::from_mins(10),
    start_period: Duration::ZERO,
    updates_latency: true,
};

fn at(seconds: i64) -> ProbeTime {
    ProbeTime {
        wall: Timestamp::from_second(seconds).unwrap(),
        monotonic: Duration::from_secs(u64::try_from(seconds).unwrap()),
    }
}

fn success(milliseconds: u64) -> ProbeOutcome {
    ProbeOutcome::Succeeded {
        success: ProbeSuccess {
            exit_ip: None,
            location: ExitLocation::default(),
            reason: REASON_PROBE_SUCCEEDED,
            message: String::new(),
        },
        latency: Duration::from_millis(milliseconds),
    }
}

fn success_with(change: impl FnOnce(&mut ProbeSuccess)) -> ProbeOutcome {
    let mut outcome = success(10);
    if let ProbeOutcome::Succeeded { success, .. } = &mut outcome {
        change(success);
    }
    outcome
}

fn success_with_exit(ip: &str) -> ProbeOutcome {
    success_with(|success| success.exit_ip = Some(ip.parse().unwrap()))
}

fn new_history() -> ProbeHistory {
    ProbeHistory::new(Timestamp::UNIX_EPOCH)
}

/// Records one probe every ten seconds: `+` succeeded, `r` connection refused, `a` credentials rejected,
/// `t` target failed. Returns one character for each: `.` if the verdict did not change, otherwise `H`
/// for healthy, `R` and `A` for unhealthy with the reason of `r` or `a`, `?` for undecided.
fn record_all(history: &mut ProbeHistory, thresholds: Thresholds, probes: &str) -> String {
    let mut changes = String::new();
    for (index, probe) in (0..).zip(probes.chars()) {
        let outcome = match probe {
            '+' => success(10),
            'r' => ProbeOutcome::Failed(ProbeFailure::ConnectionRefused),
            'a' => ProbeOutcome::Failed(ProbeFailure::ProxyAuth(None)),
            't' => ProbeOutcome::TargetFailed(ProbeFailure::UnexpectedStatus(
                http::StatusCode::SERVICE_UNAVAILABLE.into(),
            )),
            other => panic!("{other}"),
        };
        let changed = history.record(&outcome, None, thresholds, at(10 * index));
        let verdict = history.verdict();
        changes.push(match (changed, verdict.healthy, verdict.reason.as_str()) {
            (false, ..) => '.',
            (true, None, "ProbePending") => '?',
            (true, Some(true), _) => 'H',
            (true, Some(false), "ConnectionRefused") => 'R',
            (true, Some(false), "ProxyAuthFailed") => 'A',
            other => panic!("{other:?}"),
        });
    }
    changes
}

#[test]
fn the_verdict_changes_when_a_threshold_is_reached() {
    for (thresholds, probes, changes) in [
        // By default, one success is enough.
        (DEFAULTS, "++++", "H..."),
        // Three failures in a row, not two.
        (DEFAULTS, "+rr+rr+rrr", "H........R"),
        // Without a verdict as many are needed. The message shows each new reason.
        (DEFAULTS, "ra+", "??H"),
        (DEFAULTS, "rrr", "?.R"),
        (DEFAULTS, "rr+", "?.H"),
        // One success makes it healthy again.
        (DEFAULTS, "rrr+", "?.RH"),
        // Failures that alternate with successes never reach the threshold.
        (DEFAULTS, "+r+r+r+r+", "H........"),
        (TWO_IN_A_ROW, "+r+r+r+r", ".?......"),
        (TWO_IN_A_ROW, "++r+rr+r++", ".H...R...H"),
        // While the proxy is unhealthy, another reason replaces the first after three failures.
        (DEFAULTS, "rrraara", "?.R...."),
        (DEFAULTS, "rrraaa", "?.R..A"),
        (DEFAULTS, "rrraaaarrr", "?.R..A...R"),
        // Failures with different reasons count together; the last one is shown.
        (DEFAULTS, "rra", "?.A"),
    ] {
        assert_eq!(
            record_all(&mut new_history(), thresholds, probes),
            changes,
            "{probes}"
        );
    }
}

#[test]
fn a_verdict_from_before_a_restart_stays_until_a_threshold_is_reached() {
    let mut healthy = new_history();
    record_all(&mut healthy, DEFAULTS, "+");
    let mut restarted = ProbeHistory::starting_from(healthy.verdict().clone());
    assert_eq!(record_all(&mut restarted, DEFAULTS, "rr+rrr"), ".....R");
}

#[test]
fn reset_counters_keeps_the_verdict() {
    let mut history = new_history();
    assert_eq!(record_all(&mut history, DEFAULTS, "+rr"), "H..");
    history.reset_counters();
    assert_eq!(history.verdict().healthy, Some(true));
    assert_eq!(record_all(&mut history, DEFAULTS, "rrr"), "..R");
}

#[test]
fn the_message_of_an_undecided_proxy_has_the_last_failure() {
    let mut history = new_history();
    assert_eq!(record_all(&mut history, DEFAULTS, "r"), "?");
    assert_eq!(
        history.verdict().message,
        "waiting for probe results; the last probe failed: nothing listens on the proxy's port"
    );
    assert_eq!(history.verdict().healthy, None);
}

#[test]
fn after_a_change_of_the_health_check_the_next_success_updates_the_message() {
    let success_of = |url: &str| success_with(|success| success.message = url.into());
    let mut history = new_history();
    assert!(history.record(&success_of("a"), None, DEFAULTS, at(0)));
    assert!(
        !history.record(&success_of("b"), None, DEFAULTS, at(1)),
        "two URLs alternate"
    );
    history.reset_counters();
    assert!(history.record(&success_of("b"), None, DEFAULTS, at(2)));
    assert_eq!(history.verdict().message, "b");
    assert!(!history.record(&success_of("a"), None, DEFAULTS, at(3)));
}

#[test]
fn the_time_of_a_change_is_the_end_of_the_last_probe_that_was_needed() {
    let mut history = new_history();
    record_all(&mut history, DEFAULTS, "++rrrr");
    let verdict = history.verdict();
    // Probes are ten seconds apart, so the third failure is at second 40.
    assert_eq!(verdict.since, at(40).wall);
    assert_eq!(verdict.last_probe, Some(at(40).wall));
}

#[test]
fn a_new_exit_ip_changes_the_verdict_and_a_missing_one_does_not() {
    let mut history = new_history();
    assert!(history.record(&success_with_exit("192.0.2.1"), None, DEFAULTS, at(0)));
    assert!(!history.record(&success_with_exit("192.0.2.1"), None, DEFAULTS, at(1)));
    assert!(!history.record(&success(10), None, DEFAULTS, at(2)));
    assert_eq!(history.verdict().exit_ip.as_deref(), Some("192.0.2.1"));
    assert!(history.record(&success_with_exit("192.0.2.2"), None, DEFAULTS, at(3)));
    assert_eq!(history.verdict().exit_ip.as_deref(), Some("192.0.2.2"));
    assert_eq!(history.verdict().since, at(0).wall);
    record_all(&mut history, DEFAULTS, "rrr+");
    assert_eq!(history.verdict().exit_ip.as_deref(), Some("192.0.2.2"));
}

#[test]
fn the_latency_is_updated_after_a_minute_if_it_changed_much() {
    // Each row has the first latency and the later one, in milliseconds.
    for (first, then, is_updated) in [
        // Much is more than 20 ms and more than half.
        (10, 29, false),
        (10, 31, true),
        (100, 149, false),
        (100, 151, true),
        (100, 49, true),
        (100, 51, false),
        (400, 590, false),
    ] {
        let mut history = new_history();
        assert!(history.record(&success(first), None, DEFAULTS, at(0)));
        let mut changes = 0;
        // Long enough for the average to reach the new value.
        for second in 1..40 {
            let has_changed = history.record(&success(then), None, DEFAULTS, at(second));
            if has_changed {
                changes += 1;
            }
        }
        assert_eq!(changes, 0, "not within a minute: {first} to {then}");
        assert_eq!(
            history.record(&success(then), None, DEFAULTS, at(61)),
            is_updated,
            "{first} to {then}"
        );
        assert!(!history.record(&success(then), None, DEFAULTS, at(62)));
    }
}

#[test]
fn after_a_restart_the_latency_is_not_updated_for_a_minute() {
    let mut before = new_history();
    before.record(&success(100), None, DEFAULTS, at(0));
    let mut history = ProbeHistory::starting_from(before.verdict().clone());
    for second in 0..60 {
        assert!(!history.record(&success(400), None, DEFAULTS, at(second)));
    }
    assert!(history.record(&success(400), None, DEFAULTS, at(61)));
}

#[test]
fn one_slow_probe_does_not_update_the_latency() {
    let mut history = new_history();
    history.record(&success(100), None, DEFAULTS, at(0));
    assert!(!history.record(&success(250), None, DEFAULTS, at(100)));
    assert!(!history.record(&success(100), None, DEFAULTS, at(130)));
    assert_eq!(history.verdict().latency, Some(Duration::from_millis(100)));
}

#[test]
fn fewer_failures_than_the_threshold_change_nothing() {
    let mut history = new_history();
    assert_eq!(record_all(&mut history, DEFAULTS, "+r+rr+"), "H.....");
    assert_eq!(history.verdict().healthy, Some(true));
}

#[test]
fn at_least_five_seconds_pass_between_two_changes() {
    let eager = Thresholds {
        failures: 1,
        ..DEFAULTS
    };
    let fails = ProbeOutcome::Failed(ProbeFailure::ConnectionRefused);
    let mut history = new_history();
    assert!(history.record(&success(10), None, eager, at(0)));
    for second in 1..5 {
        assert!(!history.record(&fails, None, eager, at(second)), "{second}");
    }
    assert!(history.record(&fails, None, eager, at(5)));
    assert!(!history.record(&success(10), None, eager, at(6)));
    assert_eq!(history.verdict().healthy, Some(false));
}

#[test]
fn more_than_five_changes_in_ten_minutes_are_flapping() {
    let mut history = new_history();
    assert_eq!(
        record_all(&mut history, DEFAULTS, "+rrr+rrr+rrr+"),
        "H..RH..RH..RH"
    );
    assert!(history.verdict().flapping, "six changes");
    let mut other = new_history();
    record_all(&mut other, DEFAULTS, "+rrr+rrr+rrr");
    assert!(!other.verdict().flapping, "five changes");
    // The first of the six changes was at second 30.
    let success = success(10);
    assert!(!history.record(&success, None, DEFAULTS, at(629)));
    assert!(history.record(&success, None, DEFAULTS, at(630)));
    assert!(!history.verdict().flapping);
}

#[test]
fn without_a_success_the_reason_becomes_probe_never_succeeded_after_the_timeout() {
    let fails = ProbeOutcome::Failed(ProbeFailure::ConnectionRefused);
    let refused = ProbeOutcome::Failed(ProbeFailure::ProxyAuth(None));
    let mut history = new_history();
    for second in [0, 30, 60] {
        history.record(&fails, None, DEFAULTS, at(second));
    }
    assert_eq!(history.verdict().reason, "ConnectionRefused");
    let mut restarted = ProbeHistory::starting_from(history.verdict().clone());
    for second in [599, 600, 630] {
        history.record(&fails, None, DEFAULTS, at(second));
        restarted.record(&fails, None, DEFAULTS, at(second + 60));
    }
    assert_eq!(history.verdict().reason, "ProbeNeverSucceeded");
    assert_eq!(
        history.verdict().message,
        "no probe has succeeded in 600 seconds; the last one failed with ConnectionRefused: \
         nothing listens on the proxy's port"
    );
    assert_eq!(restarted.verdict().reason, "ProbeNeverSucceeded");
    assert!(
        !history.record(&fails, None, DEFAULTS, at(660)),
        "nothing new"
    );
    // Another machine would not help against rejected credentials, so they keep their reason.
    for second in [690, 720, 750] {
        history.record(&refused, None, DEFAULTS, at(second));
    }
    assert_eq!(history.verdict().reason, "ProxyAuthFailed");
    // After a success, failures keep their reason too.
    let mut worked = new_history();
    worked.record(&success(10), None, DEFAULTS, at(0));
    for second in [700, 730, 760] {
        worked.record(&fails, None, DEFAULTS, at(second));
    }
    assert_eq!(worked.verdict().reason, "ConnectionRefused");
}

#[test]
fn a_failed_target_does_not_make_the_proxy_unhealthy() {
    let mut history = new_history();
    assert_eq!(
        record_all(&mut history, DEFAULTS, "tt+ttttrrtr"),
        "?.H.......R"
    );
    let mut undecided = new_history();
    record_all(&mut undecided, DEFAULTS, "ttttt");
    assert_eq!(undecided.verdict().healthy, None);
    let message = &undecided.verdict().message;
    assert!(
        message.contains("target fails without the proxy too"),
        "{message}"
    );
}

#[test]
fn a_failure_that_clients_contradict_keeps_the_proxy_healthy_until_a_probe_fails_without_reports() {
    let contradicted = |failure| ProbeOutcome::ContradictedByClients {
        failure,
        url: Url::parse("https://target.example/").unwrap(),
    };
    let timed_out = contradicted(ProbeFailure::TimedOut);
    let mut history = new_history();
    assert_eq!(record_all(&mut history, DEFAULTS, "+rr"), "H..");
    assert!(history.turns_unhealthy_next(DEFAULTS, at(30)));
    assert!(history.record(&timed_out, None, DEFAULTS, at(30)));
    assert_eq!(history.verdict().healthy, Some(true));
    assert_eq!(history.verdict().since, at(0).wall);
    let message = &history.verdict().message;
    assert!(message.contains("probes of https://target.example/ fail"));
    let refused = contradicted(ProbeFailure::ConnectionRefused);
    for (second, outcome) in [(40, &timed_out), (50, &refused), (60, &timed_out)] {
        assert!(!history.record(outcome, None, DEFAULTS, at(second)));
    }
    let mut without_reports = history.clone();
    let failed = ProbeOutcome::Failed(ProbeFailure::TimedOut);
    assert!(without_reports.record(&failed, None, DEFAULTS, at(70)));
    assert_eq!(without_reports.verdict().healthy, Some(false));
    assert_eq!(without_reports.verdict().reason, "ProbeTimedOut");

    assert!(history.record(&success(10), None, DEFAULTS, at(70)));
    assert_eq!(history.verdict().reason, REASON_PROBE_SUCCEEDED);
    assert!(!history.turns_unhealthy_next(DEFAULTS, at(80)));
}

#[test]
fn only_an_unhealthy_proxy_has_a_correlated_failure() {
    let correlated = || {
        Some(CorrelatedFailure {
            reason: "DirectProbeFailed".into(),
            message: String::new(),
        })
    };
    let mut history = new_history();
    record_all(&mut history, DEFAULTS, "+rr");
    assert!(!history.set_correlated_failure(correlated()));
    record_all(&mut history, DEFAULTS, "rr");
    assert!(history.set_correlated_failure(correlated()));
    assert!(!history.set_correlated_failure(correlated()), "unchanged");
    history.record(&success(10), None, DEFAULTS, at(100));
    assert_eq!(history.verdict().correlated_failure, None);
}

/// The thresholds of a proxy whose machine has ten minutes to boot.
const NEW_INSTANCE: Thresholds = Thresholds {
    start_period: Duration::from_mins(10),
    ..DEFAULTS
};

#[test]
fn a_new_instance_is_starting_until_its_first_success() {
    for (probes, changes) in [
        ("rrrrrrrr+rrr", "?.......H..R"),
        // No boot explains rejected credentials, but the failures before them do not count.
        ("rrrra+", "?...?H"),
        ("rrrraaa", "?...?.A"),
    ] {
        assert_eq!(
            record_all(&mut new_history(), NEW_INSTANCE, probes),
            changes
        );
    }
}

#[test]
fn a_restart_neither_ends_nor_extends_the_start_period() {
    let fails = ProbeOutcome::Failed(ProbeFailure::ConnectTimeout);
    let mut history = new_history();
    record_all(&mut history, NEW_INSTANCE, "rrrr");
    let mut history = ProbeHistory::starting_from(history.verdict().clone());
    for second in 300..600 {
        history.record(&fails, None, NEW_INSTANCE, at(second));
        assert_eq!(history.verdict().healthy, None);
    }
    history.record(&fails, None, NEW_INSTANCE, at(600));
    assert_eq!(history.verdict().healthy, Some(false));
    assert_eq!(history.verdict().reason, "ProbeNeverSucceeded");
}

#[test]
fn a_failure_names_the_url_of_the_present_health_check() {
    let fails = ProbeOutcome::Failed(ProbeFailure::UnexpectedStatus(
        http::StatusCode::FORBIDDEN.into(),
    ));
    let [a, b] = ["https://a.example/", "https://b.example/"].map(|url| Url::parse(url).unwrap());
    let mut history = new_history();
    for second in 0..3 {
        history.record(&fails, Some(&a), DEFAULTS, at(second));
        let message = &history.verdict().message;
        assert!(
            message.contains("https://a.example/; healthCheck.probeUrl"),
            "{message}"
        );
    }
    history.reset_counters();
    assert!(history.record(&fails, Some(&b), DEFAULTS, at(3)));
    assert!(history.verdict().message.contains(b.as_str()));
    assert!(
        !history.record(&fails, Some(&a), DEFAULTS, at(4)),
        "two URLs alternate"
    );
}
