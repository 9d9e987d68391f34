//! Replays of typical load. The files in `tests/goldens/` show every change of the replicas or of its reasons;
//! `UPDATE_GOLDEN=1` writes them. The assertions state what must hold, whatever the files say.

use std::fmt::Write as _;
use std::path::Path;

use jiff::SignedDuration;
use scaling::{Memory, MetricFailure};

use super::policy;
use crate::simulation::{Engine, Point, Simulation, Trace, Workload};

/// The replicas after one decision.
struct Step {
    second: i64,
    replicas: u32,
}

/// All decisions of a replay.
struct History {
    steps: Vec<Step>,
}

impl History {
    /// The replicas at this second.
    fn at(&self, second: i64) -> u32 {
        let index = self.steps.partition_point(|step| step.second <= second);
        self.steps[index - 1].replicas
    }

    /// When the replicas were first reduced.
    fn first_decrease(&self) -> Option<i64> {
        let mut pairs = self.steps.windows(2);
        let decrease = pairs.find(|pair| pair[1].replicas < pair[0].replicas);
        decrease.map(|pair| pair[1].second)
    }

    #[track_caller]
    fn assert_always(&self, replicas: u32) {
        for step in &self.steps {
            assert_eq!(step.replicas, replicas, "after {} s", step.second);
        }
    }
}

/// Replays `load`, a function of the second, with a decision every 15 s, and compares the changes with the golden file `name`.
/// `event` runs before each decision, and may change the engine, for example to simulate a restart.
fn replay(
    name: &str,
    seconds: i64,
    load: impl Fn(i64) -> Result<f64, MetricFailure>,
    mut event: impl FnMut(i64, &mut Engine),
) -> History {
    let points = (0..=seconds).step_by(15).map(|second| Point {
        at: SignedDuration::from_secs(second),
        value: load(second),
    });
    let trace = Trace {
        metrics: vec![points.collect()],
    };
    let policy = policy();
    let workload = Workload::of(&policy, SignedDuration::from_secs(30));
    let mut simulation = Simulation::new(Engine::new(policy), &trace, &workload);
    let mut steps = Vec::new();
    let mut text = String::new();
    let mut last = None;
    for second in (0..seconds).step_by(15) {
        event(second, &mut simulation.autoscaler);
        let interval = simulation.step().unwrap();
        let decision = simulation.autoscaler.decision.as_ref().unwrap();
        let reasons: Vec<_> = decision
            .reasons()
            .map(|reason| reason.to_string())
            .collect();
        let shown = Some((interval.replicas, reasons.join(" ")));
        if shown != last {
            let line = format!(
                "{second:>6} s   load needs {:>5.1}   {:>2} replicas   {}",
                interval.needed,
                interval.replicas,
                reasons.join(" ")
            );
            writeln!(text, "{}", line.trim_end()).unwrap();
            last = shown;
        }
        steps.push(Step {
            second,
            replicas: interval.replicas,
        });
    }
    compare(name, &text);
    History { steps }
}

/// Asserts that the golden file `name` has this text.
fn compare(name: &str, text: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/goldens");
    let path = folder.join(name).with_extension("txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        text == expected,
        "{} differs; UPDATE_GOLDEN=1 writes it. Now:\n{text}",
        path.display()
    );
}

fn no_event(_: i64, _: &mut Engine) {}

#[test]
fn flat_load_changes_nothing() {
    let history = replay("flat", 3600, |_| Ok(500.0), no_event);
    history.assert_always(5);
}

#[test]
fn a_step_is_followed_up_at_once_and_down_after_the_window() {
    let load = |second| {
        Ok(if (600..1800).contains(&second) {
            1000.0
        } else {
            200.0
        })
    };
    let history = replay("step", 3600, load, no_event);
    // The first step adds at most 4 replicas to the 2, and the next one reaches the 10 that the load needs.
    assert_eq!([history.at(600), history.at(615)], [6, 10]);
    // The last high value is at 1785 s. It counts for five minutes, and at most a twelfth longer.
    let first = history.first_decrease().unwrap();
    assert!((2085..=2115).contains(&first), "{first}");
    assert_eq!(history.at(3599), 2);
}

#[test]
fn a_short_spike_keeps_its_replicas_for_the_window() {
    let load = |second| {
        Ok(if (600..660).contains(&second) {
            1500.0
        } else {
            300.0
        })
    };
    let history = replay("spike", 3600, load, no_event);
    // The last high value is at 645 s, and the window lasts for 300 s.
    assert_eq!(history.at(945), 15);
    assert!(history.first_decrease().unwrap() >= 945);
}

#[test]
fn a_ramp_is_followed_without_delay() {
    let load = |second: i64| Ok(200.0 + f64::from(i32::try_from(second).unwrap()) / 2.0);
    let history = replay("ramp", 3600, load, no_event);
    for Step { second, replicas } in &history.steps {
        let needed = load(*second).unwrap() / 100.0;
        assert!(
            f64::from(*replicas) >= needed,
            "{second} s: {replicas} of {needed}"
        );
    }
}

#[test]
fn a_day_is_followed_without_changes_of_direction() {
    let load = |second: i64| {
        let part_of_day = f64::from(i32::try_from(second).unwrap()) / 86_400.0;
        Ok(1000.0 - 700.0 * (part_of_day * std::f64::consts::TAU).cos())
    };
    let history = replay("daily", 86_400, load, no_event);
    let highest = history.steps.iter().map(|step| step.replicas).max();
    assert_eq!(highest, Some(17));
    let first = history.first_decrease().unwrap();
    let after: Vec<_> = history
        .steps
        .iter()
        .skip_while(|step| step.second < first)
        .map(|step| step.replicas)
        .collect();
    assert!(after.is_sorted_by(|a, b| a >= b), "{after:?}");
}

#[test]
fn load_that_oscillates_within_the_tolerance_changes_nothing() {
    let load = |second| Ok(if second % 120 < 60 { 1000.0 } else { 950.0 });
    let history = replay("saw_within_tolerance", 3600, load, no_event);
    history.assert_always(10);
}

#[test]
fn load_that_oscillates_beyond_the_tolerance_is_kept_up_by_the_window() {
    let load = |second| Ok(if second % 120 < 60 { 1000.0 } else { 890.0 });
    let history = replay("saw_beyond_tolerance", 3600, load, no_event);
    history.assert_always(10);
}

#[test]
fn an_outage_of_the_metrics_at_peak_removes_nothing() {
    let load = |second| match second {
        1200..1800 => Err(MetricFailure::TimedOut),
        ..600 => Ok(400.0),
        600..1200 => Ok(1600.0),
        _ => Ok(300.0),
    };
    let history = replay("outage_at_peak", 3600, load, no_event);
    assert_eq!(history.at(1795), 16);
    // The load is low when the metrics return, but a full window must say so.
    assert_eq!(history.first_decrease(), Some(2100));
}

#[test]
fn a_burst_of_nan_changes_nothing() {
    let load = |second| {
        Ok(if (600..690).contains(&second) {
            f64::NAN
        } else {
            900.0
        })
    };
    let history = replay("nan_burst", 1800, load, no_event);
    history.assert_always(9);
}

/// The default window for scaling down.
const WINDOW_SECONDS: i64 = 300;
/// The time of an event such as a restart. It lies within the window that begins at 900 s, when the load of [`falling`] drops.
const EVENT_SECOND: i64 = 1080;

/// A load that is high until 900 s, then low. Without an event, the first decrease is at the end of the window.
fn falling(second: i64) -> f64 {
    if second < 900 { 1000.0 } else { 200.0 }
}

fn decrease_without_event() -> i64 {
    let history = replay("fall", 2400, |second| Ok(falling(second)), no_event);
    history.first_decrease().unwrap()
}

#[test]
fn a_policy_that_changes_within_the_window_starts_the_window_again() {
    let history = replay(
        "policy_changed",
        2400,
        |second| Ok(falling(second)),
        |second, engine| {
            if second == EVENT_SECOND {
                engine.policy.revision = 2;
                engine.policy.max_replicas = 18;
            }
        },
    );
    assert_eq!(
        history.first_decrease(),
        Some(EVENT_SECOND + WINDOW_SECONDS)
    );
}

#[test]
fn a_process_that_was_killed_within_the_window_starts_the_window_again() {
    let history = replay(
        "killed",
        2400,
        |second| Ok(falling(second)),
        |second, engine| {
            if second == EVENT_SECOND {
                engine.memory = Memory::default();
                engine.clock_id = 2;
            }
        },
    );
    assert_eq!(
        history.first_decrease(),
        Some(EVENT_SECOND + WINDOW_SECONDS)
    );
}

#[test]
fn a_process_that_was_stopped_within_the_window_hands_over() {
    let history = replay(
        "stopped",
        2400,
        |second| Ok(falling(second)),
        |second, engine| {
            if second == EVENT_SECOND {
                engine.clock_id = 2;
            }
        },
    );
    assert_eq!(history.first_decrease(), Some(decrease_without_event()));
}

#[test]
fn a_step_of_the_wall_clock_changes_nothing() {
    let history = replay(
        "clock_step",
        2400,
        |second| Ok(falling(second)),
        |second, engine| {
            if second == EVENT_SECOND {
                engine.started += SignedDuration::from_hours(5);
            }
        },
    );
    assert_eq!(history.first_decrease(), Some(decrease_without_event()));
}

#[test]
fn a_target_that_was_replaced_starts_the_window_again() {
    let history = replay(
        "new_uid",
        2400,
        |second| Ok(falling(second)),
        |second, engine| {
            if second == EVENT_SECOND {
                engine.target_uid = "another".to_owned();
            }
        },
    );
    assert_eq!(
        history.first_decrease(),
        Some(EVENT_SECOND + WINDOW_SECONDS)
    );
}
