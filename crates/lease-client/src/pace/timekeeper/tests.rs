use super::*;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn pace(rate: f64) -> Pace {
    let mut pace = Pace::default();
    (pace.serial, pace.requests_per_second) = (7, Some(Rate(rate)));
    pace.report_after_milliseconds = 5000;
    pace
}

fn keeping(pace: Pace) -> Timekeeper {
    let mut keeper = Timekeeper::new(ms(1000));
    keeper.adopt(Some(pace), ms(1000));
    keeper
}

fn refusal(retry_after: Option<u32>) -> RateRefusal {
    RateRefusal::new(Some(429), retry_after)
}

#[test]
fn a_site_that_never_refuses_gets_no_wait_and_no_report() {
    let mut keeper = Timekeeper::new(ms(0));
    for now in 0..100 {
        assert!(keeper.next_start() <= ms(now));
        let turn = keeper.start(ms(now));
        keeper.record_success(turn);
    }
    assert_eq!(
        (keeper.report_time(), keeper.outlook(ms(100))),
        (None, None)
    );
}

#[test]
fn requests_are_spaced_from_their_actual_start_by_the_present_rate() {
    let mut keeper = keeping(pace(4.0));
    assert_eq!(keeper.next_start(), ms(0));
    keeper.start(ms(1000));
    assert_eq!(keeper.next_start(), ms(1250));
    keeper.start(ms(9000));
    assert_eq!(keeper.next_start(), ms(9250), "lost time is not made up");
    keeper.adopt(Some(pace(1.0)), ms(9100));
    assert_eq!(keeper.next_start(), ms(10_000));
    keeper.adopt(None, ms(9200));
    assert_eq!(keeper.next_start(), ms(9000));
}

#[test]
fn the_first_request_waits_under_a_ceiling_and_for_a_rate_of_zero() {
    let mut shared = pace(2.0);
    shared.under_ceiling = true;
    assert_eq!(keeping(shared).next_start(), ms(1500));
    for rate in [0.0, 1e-300] {
        let stopped = keeping(pace(rate));
        assert!(stopped.next_start() > ENDLESS);
        assert!(stopped.outlook(ms(1000)).unwrap().stopped_until > ENDLESS);
    }
}

#[test]
fn pauses_double_until_a_request_after_the_last_one_succeeds() {
    let mut keeper = Timekeeper::new(ms(0));
    let early = keeper.start(ms(0));
    let mut now = ms(0);
    for seconds in [1, 2, 4] {
        let turn = keeper.start(now);
        assert!(keeper.record_refusal(turn, refusal(None), now));
        keeper.record_success(early);
        now += Duration::from_secs(seconds);
        assert_eq!(keeper.next_start(), now);
    }
    let turn = keeper.start(now);
    keeper.record_success(turn);
    keeper.record_refusal(turn, refusal(None), now);
    assert_eq!(keeper.next_start(), now + ms(1000));
}

#[test]
fn requests_that_were_on_their_way_belong_to_one_refusal() {
    let mut keeper = Timekeeper::new(ms(0));
    let turn = keeper.start(ms(0));
    assert!(keeper.record_refusal(turn, refusal(None), ms(100)));
    assert_eq!(keeper.take_report(ms(100)).1, Some(refusal(None)));
    assert!(!keeper.record_refusal(turn, refusal(None), ms(200)));
    assert_eq!(keeper.next_start(), ms(1100));
    assert!(!keeper.record_refusal(turn, refusal(Some(5)), ms(300)));
    assert_eq!(
        (keeper.next_start(), keeper.report_time()),
        (ms(5300), None)
    );
    assert!(keeper.record_refusal(turn, refusal(Some(3600)), ms(400)));
    assert!(!keeper.record_refusal(turn, refusal(Some(3600)), ms(500)));
}

#[test]
fn the_server_only_lengthens_a_pause() {
    let mut keeper = Timekeeper::new(ms(0));
    keeper.record_refusal(Turn::default(), refusal(Some(10)), ms(0));
    for (milliseconds, end) in [(2000, 10_000), (20_000, 20_000), (0, 20_000)] {
        let mut pausing = pace(100.0);
        pausing.pause_milliseconds = milliseconds;
        keeper.adopt(Some(pausing), ms(0));
        assert_eq!(keeper.next_start(), ms(end));
    }
}

#[test]
fn the_first_report_covers_the_requests_since_the_last_idle_gap() {
    let mut keeper = Timekeeper::new(ms(0));
    for now in [500, 600, 20_000, 20_100, 20_200] {
        let turn = keeper.start(ms(now));
        keeper.record_success(turn);
    }
    keeper.record_refusal(Turn::default(), refusal(None), ms(20_400));
    assert_eq!(keeper.report_time(), Some(ms(20_400)));
    let (first, _) = keeper.take_report(ms(20_400));
    assert_eq!(
        (first.serial, first.successes, first.milliseconds),
        (None, 3, 400)
    );

    keeper.adopt(Some(pace(4.0)), ms(20_500));
    assert_eq!(keeper.report_time(), Some(ms(25_500)));
    let turn = keeper.start(ms(40_000));
    keeper.record_success(turn);
    let (next, refused) = keeper.take_report(ms(40_400));
    assert_eq!(
        (next.successes, next.milliseconds, refused),
        (1, 20_000, None)
    );
    assert_eq!(
        (next.serial, next.requests_per_second),
        (Some(7), Some(Rate(4.0)))
    );
}

#[test]
fn only_the_beginning_of_a_wait_is_reported_at_once() {
    let mut keeper = keeping(pace(1.0));
    keeper.begin_wait(ms(1100));
    assert_eq!(keeper.report_time(), Some(ms(1100)));
    assert!(keeper.take_report(ms(1100)).0.held_back);
    keeper.adopt(Some(pace(1.0)), ms(1200));
    keeper.begin_wait(ms(1300));
    assert_eq!(keeper.report_time(), Some(ms(6200)));
    assert_eq!(keeper.outlook(ms(1300)).unwrap().next_turn, ms(3300));
    keeper.end_wait();
    keeper.end_wait();
    let held_back = [6200, 11_200].map(|now| keeper.take_report(ms(now)).0.held_back);
    assert_eq!(held_back, [true, false]);
    keeper.begin_wait(ms(12_000));
    assert_eq!(keeper.report_time(), Some(ms(12_000)));
}

#[test]
fn after_a_failed_report_the_pace_stays_and_nothing_hastens_the_next_one() {
    let mut keeper = keeping(pace(1.0));
    let turn = keeper.start(ms(1000));
    keeper.record_success(turn);
    keeper.take_report(ms(1000));
    keeper.record_failed_report(ms(3000));
    keeper.begin_wait(ms(1100));
    assert_eq!(
        (keeper.next_start(), keeper.report_time()),
        (ms(2000), Some(ms(3000)))
    );
    assert_eq!(keeper.take_report(ms(3000)).0.successes, 0);
}

#[test]
fn an_exit_with_uncounted_requests_reports_no_measurement() {
    let mut keeper = Timekeeper::new(ms(0));
    keeper.start(ms(0));
    keeper.record_uncounted_requests();
    let covered = [5000, 9000].map(|now| keeper.take_report(ms(now)).0.milliseconds);
    assert_eq!(covered, [0, 0]);
}

#[test]
fn a_503_is_a_refusal_for_rate_only_with_retry_after() {
    let responses = [(429, None), (503, Some(1)), (503, None), (403, Some(1))];
    let found = responses.map(|(status, seconds)| RateRefusal::of_response(status, seconds));
    assert_eq!(
        found.map(|found| found.is_some()),
        [true, true, false, false]
    );
    assert_eq!(refusal(Some(u32::MAX)).retry_after_seconds, Some(86_400));
}
