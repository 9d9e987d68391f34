//! Tests the forecast with made-up load: what it expects, when it switches itself off, and that it
//! only ever adds replicas.

use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use scaling::forecast::{Basis, Forecast, ForecastSettings, Forecaster};
use scaling::{
    Behavior, Measurement, Memory, MetricFailure, MetricPolicy, Now, Policy, Reading, Sample,
    Target, evaluate,
};

/// The minutes of a day. All times in this file are minutes.
const DAY: i32 = 1440;
const SETTINGS: ForecastSettings = ForecastSettings {
    look_ahead: SignedDuration::from_mins(5),
    error_margin: 1.0,
};

/// The time of a minute, counted from an arbitrary midnight.
fn time(minute: i32) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_mins(i64::from(20_000 * DAY + minute))
}

fn valid(load: f64) -> Sample {
    Measurement::Total(load).reading()
}

/// Shows a forecaster a value for each minute up to `last`.
fn learn(last: i32, load: impl Fn(i32) -> f64) -> (Forecaster, Forecast) {
    let mut forecaster = Forecaster::default();
    let mut forecast = Forecast::NoValue;
    for minute in 0..=last {
        forecast = forecaster.observe(&SETTINGS, valid(load(minute)), time(minute));
    }
    (forecaster, forecast)
}

/// The forecast at minute `last`, after learning the load until then.
fn forecast_at(last: i32, load: impl Fn(i32) -> f64) -> Forecast {
    let (_, forecast) = learn(last, load);
    forecast
}

/// Asserts that the forecast is on, expects `load` within 3 %, and is mostly based on `from`.
#[track_caller]
fn assert_expects(forecast: Forecast, load: f64, from: Basis) {
    let Forecast::On {
        expected, basis, ..
    } = forecast
    else {
        panic!("{forecast:?}");
    };
    assert!((expected / load - 1.0).abs() < 0.03, "{forecast:?}");
    assert_eq!(basis, from);
}

/// The load at a minute: 900 while a daily job runs from 9:00 to 10:00, and otherwise 300.
fn job(minute: i32) -> f64 {
    if minute % DAY / 60 == 9 { 900.0 } else { 300.0 }
}

#[test]
fn a_trend_is_continued() {
    // The load rises by 10 each minute up to 2000, and the forecast looks five minutes ahead.
    let (_, forecast) = learn(200, |minute| f64::from(minute * 10));
    assert_expects(forecast, 2050.0, Basis::Trend);
    assert!(forecast.above(2030.0).is_some(), "{forecast:?}");
}

#[test]
fn a_daily_job_is_expected_as_early_as_the_settings_say() {
    let nine = 3 * DAY + 9 * 60;
    assert_expects(forecast_at(nine - 5, job), 900.0, Basis::Daily);
    assert_eq!(forecast_at(nine - 6, job).above(330.0), None);
    // Also where there is no load in between.
    let from_zero = |minute| job(minute) - 300.0;
    assert_eq!(forecast_at(nine - 6, from_zero).above(0.0), None);
    assert!(forecast_at(nine - 5, from_zero).above(500.0).is_some());
}

#[test]
fn jobs_on_one_day_of_the_week_are_expected() {
    let load = |minute: i32| {
        // Jobs run in each odd hour of days 2, 9, 16 and so on. The test looks ahead to 7:00 on day 9.
        let is_job = minute / DAY % 7 == 2 && minute / 60 % 2 == 1;
        if is_job { 900.0 } else { 300.0 }
    };
    assert_expects(
        forecast_at(9 * DAY + 7 * 60 - 5, load),
        900.0,
        Basis::Weekly,
    );
}

#[test]
fn constant_load_gets_nothing_more() {
    assert_eq!(forecast_at(30, |_| 400.0), Forecast::Learning);
    let (_, forecast) = learn(2 * DAY, |minute| if minute == 9 { 800.0 } else { 400.0 });
    assert!(matches!(forecast, Forecast::On { .. }), "{forecast:?}");
    assert_eq!(forecast.above(400.0), None);
}

#[test]
fn it_is_off_while_it_is_wrong_and_comes_back() {
    // From minute 100 to 199, the load jumps to ten times its level in two minutes out of seven.
    let erratic = |minute: i32| match minute {
        100..200 if minute * minute % 7 == 1 => 3000.0,
        _ => 300.0,
    };
    let (_, forecast) = learn(205, erratic);
    assert!(
        matches!(forecast, Forecast::Inaccurate { .. }),
        "{forecast:?}"
    );
    assert_expects(forecast_at(600, erratic), 300.0, Basis::Trend);
}

#[test]
fn one_absurd_value_adds_nothing_afterwards() {
    for absurd in [1e6, 1e25, f64::MAX] {
        let (mut forecaster, _) = learn(100, |minute| if minute == 100 { absurd } else { 300.0 });
        for minute in 101..DAY {
            let forecast = forecaster.observe(&SETTINGS, valid(300.0), time(minute));
            assert_eq!(forecast.above(600.0), None, "{absurd} {minute}");
        }
    }
}

#[test]
fn failed_and_incomplete_samples_teach_nothing() {
    let (mut forecaster, _) = learn(100, job);
    let before = forecaster.clone();
    let incomplete = Reading {
        load: 5.0,
        may_decrease: false,
    };
    for sample in [Err(MetricFailure::TimedOut), Ok(incomplete)] {
        let forecast = forecaster.observe(&SETTINGS, sample, time(101));
        assert_eq!(forecast, Forecast::NoValue);
        assert_eq!(forecaster, before);
    }
}

#[test]
fn another_process_continues_from_a_small_record() {
    let nine = 8 * DAY + 9 * 60;
    let (forecaster, _) = learn(nine - 40, |minute| job(minute) * 1.001);
    let record = serde_json::to_string(&forecaster).unwrap();
    assert!(record.len() < 9 * 1024, "{}", record.len());
    let mut restored: Forecaster = serde_json::from_str(&record).unwrap();
    let forecast = restored.observe(&SETTINGS, valid(300.0), time(nine - 5));
    let expected = forecast.above(880.0);
    assert!(expected.is_some_and(|load| load < 920.0), "{forecast:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

    #[test]
    fn a_forecast_only_adds_and_respects_the_maximum(
        up_window in 0..60_i64,
        polls in prop::collection::vec((-200.0..3000.0, 0.0..3000.0, prop::bool::weighted(0.9)), 80),
    ) {
        let mut behavior = Behavior::default();
        behavior.up.stabilization = SignedDuration::from_secs(up_window);
        behavior.down.stabilization = SignedDuration::from_secs(30);
        let policy = Policy {
            revision: 1,
            min_replicas: 2,
            max_replicas: 20,
            poll_interval: SignedDuration::from_secs(15),
            metrics: vec![MetricPolicy { target_per_replica: 100.0, advisory: false, behavior }],
            on_failure: None,
            floor: None,
            converge: false,
            has_unchecked_metric: false,
            paused_direction: None,
            wake_from_zero: false,
        };
        let mut memory = Memory::default();
        let mut replicas = 5;
        // Each poll is evaluated with and without a forecast. A negative load is a failed metric.
        for (poll, (load, expected, may_decrease)) in (0..).zip(polls) {
            let monotonic = policy.poll_interval * poll;
            let now = Now { monotonic, clock_id: 1, wall: time(0) + monotonic };
            let samples = [valid(load).map(|reading| Reading { may_decrease, ..reading })];
            let forecasts = [Forecast::On { expected, with_margin: expected, error: 0.0, basis: Basis::Trend }];
            let target = Target { uid: "uid", replicas };
            let without = evaluate(&policy, target, &samples, &[], &mut memory.clone(), &now).desired;
            let with = evaluate(&policy, target, &samples, &forecasts, &mut memory, &now).desired;
            prop_assert!((without..=20).contains(&with), "{with} {without}");
            let has_complete_value = may_decrease && load >= 0.0;
            let may_add = has_complete_value && expected > load;
            prop_assert!(with == without || may_add);
            memory.record_write(&now, replicas, with);
            replicas = with;
        }
    }
}
