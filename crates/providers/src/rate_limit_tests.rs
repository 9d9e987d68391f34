//! Tests the rate limits of a cloud account, and the share of them that each Proxy may use. A
//! *burst* is the number of calls that can be made without a pause, and an *appointment* is the time at
//! which a waiting Proxy may create its instance.

use std::collections::BTreeMap;
use std::error::Error as _;

use proptest::prelude::*;
use runtime_kit::{Classify, SteppedClock};

use super::appointments::MAX_WAIT_FOR_APPOINTMENT;
use super::*;

const HOUR: Duration = Duration::from_hours(1);

/// Limits with this number of calls per hour, of which a quarter may come in a burst.
fn limits(calls: u32) -> Limits {
    Limits {
        calls: Rate::new(calls, HOUR, u32::MAX),
        creates: None,
    }
}

fn account(limits: Limits) -> (RateLimiter, SteppedClock) {
    let clock = SteppedClock::default();
    let limiter = RateLimiter::new("test", limits, Arc::new(clock.clone()));
    (limiter, clock)
}

fn take(limiter: &RateLimiter, proxy: &str, priority: Priority) -> Result<(), Error> {
    limiter.take(priority, Some(proxy))
}

/// Why a call was refused.
fn cause(error: &Error) -> CallRefused {
    assert_eq!(error.class(), ErrorClass::RateLimited);
    *error.source().unwrap().downcast_ref().unwrap()
}

/// The most of these times that lie within any hour.
fn busiest_hour(times: &[Duration]) -> usize {
    let within = |from: Duration| {
        let until = from + HOUR;
        let inside = times.iter().filter(|at| **at >= from && **at < until);
        inside.count()
    };
    times.iter().map(|at| within(*at)).max().unwrap_or_default()
}

/// Checks that neither the account nor a single Proxy exceeds its limit. Each step is a call: the
/// number of its Proxy, the milliseconds since the last one, and whether it has high priority.
fn check_shares(calls: u32, steps: &[(u8, u16, bool)]) {
    let (limiter, clock) = account(limits(calls));
    let mut all = Vec::new();
    let mut by_proxy: BTreeMap<u8, Vec<Duration>> = BTreeMap::new();
    for (proxy, milliseconds, is_urgent) in steps {
        clock.advance(Duration::from_millis((*milliseconds).into()));
        let now = clock.elapsed();
        let priority = if *is_urgent {
            Priority::High
        } else {
            Priority::Low
        };
        match take(&limiter, &proxy.to_string(), priority) {
            Ok(()) => {
                all.push(now);
                by_proxy.entry(*proxy).or_default().push(now);
            },
            Err(error) => {
                assert!(matches!(
                    cause(&error),
                    CallRefused::AccountLimit { .. } | CallRefused::ProxyLimit { .. }
                ));
                assert!(error.retry_after().is_some_and(|wait| !wait.is_zero()));
            },
        }
    }
    let most = usize::try_from(calls).unwrap();
    assert!(busiest_hour(&all) <= most);
    for (proxy, times) in by_proxy {
        assert!(busiest_hour(&times) <= most / 10, "proxy {proxy}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_hour_exceeds_the_limit_of_the_account_or_the_tenth_of_a_proxy(
        calls in 40_u32..400,
        steps in prop::collection::vec((0_u8..30, 0_u16..20_000, any::<bool>()), 0..1_500),
    ) {
        check_shares(calls, &steps);
    }

    /// One Proxy calls all the time; the others use half of the limit, at random.
    #[test]
    fn a_proxy_that_calls_all_the_time_leaves_calls_for_the_others(
        order in prop::collection::vec(0_u8..20, 300),
    ) {
        let (limiter, clock) = account(limits(3_600));
        for other in order {
            for _ in 0..20 {
                clock.advance(Duration::from_millis(100));
                match take(&limiter, "hog", Priority::High) {
                    Ok(()) => {},
                    Err(error) => assert!(matches!(cause(&error), CallRefused::ProxyLimit { .. })),
                }
            }
            prop_assert!(take(&limiter, &other.to_string(), Priority::Low).is_ok());
        }
    }
}

#[test]
fn the_last_calls_are_kept_for_high_priority() {
    let (limiter, clock) = account(limits(3_600));
    let mut polls = 0;
    let refused = loop {
        match take(&limiter, &format!("poll-{polls}"), Priority::Low) {
            Ok(()) => polls += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(
        cause(&refused),
        CallRefused::AccountLimit { count: 3_600, .. }
    ));
    assert!(take(&limiter, "delete", Priority::High).is_ok());
    assert_eq!(
        limiter.calls_left(),
        Some(179),
        "a fifth of the burst of 900 is kept, and one of them is used"
    );
    // There is a call again at the time that the error gave.
    clock.advance(refused.retry_after().unwrap() + Duration::from_secs(2));
    assert!(take(&limiter, "later", Priority::Low).is_ok());
}

#[test]
fn refused_proxies_get_different_retry_times() {
    let (limiter, _clock) = account(limits(3_600));
    let mut waits = Vec::new();
    for proxy in 0..1_000 {
        if let Err(error) = take(&limiter, &proxy.to_string(), Priority::Low) {
            waits.push(error.retry_after().unwrap());
        }
    }
    // Low priority may use 720 calls of the burst of 900, so the other Proxies are refused.
    assert!(waits.len() > 200);
    for pair in waits.windows(2) {
        assert!(pair[1] >= pair[0] + Duration::from_secs(1), "{pair:?}");
    }
}

#[test]
fn set_remaining_can_only_lower_the_remaining_calls() {
    let (limiter, clock) = account(limits(3_600));
    // The burst is a quarter of the 3,600 calls.
    assert_eq!(limiter.calls_left(), Some(900));
    limiter.set_remaining(7);
    assert_eq!(limiter.calls_left(), Some(7));
    limiter.set_remaining(3_000);
    assert_eq!(limiter.calls_left(), Some(7));
    limiter.set_remaining(0);
    let refused = take(&limiter, "a", Priority::High).unwrap_err();
    clock.advance(refused.retry_after().unwrap());
    assert!(take(&limiter, "a", Priority::High).is_ok());
}

#[test]
fn no_minute_exceeds_the_limit_of_creates() {
    let (limiter, clock) = account(Limits {
        calls: None,
        creates: Rate::new(60, Duration::from_mins(1), u32::MAX),
    });
    let mut created = 0_u32;
    let refused = loop {
        match limiter.take_create(None) {
            Ok(()) => created += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(
        cause(&refused),
        CallRefused::CreateLimit {
            count: 60,
            seconds: 60
        }
    ));
    for _ in 0..59 {
        clock.advance(Duration::from_secs(1));
        let taken = limiter.take_create(None);
        if taken.is_ok() {
            created += 1;
        }
    }
    assert!((50..=60).contains(&created), "{created}");
}

#[test]
fn an_account_without_limits_refuses_nothing() {
    let (limiter, _clock) = account(Limits::default());
    for _ in 0..10_000 {
        limiter.take(Priority::Low, None).unwrap();
        limiter.take_create(None).unwrap();
    }
    assert_eq!(limiter.calls_left(), None);
}

#[test]
fn proxies_without_recent_calls_are_removed() {
    let (limiter, clock) = account(limits(1_000_000));
    for proxy in 0..5_000 {
        clock.advance(Duration::from_secs(1));
        assert!(take(&limiter, &proxy.to_string(), Priority::Low).is_ok());
    }
    assert!(limiter.0.usage.lock().proxies.len() <= MAX_PROXIES);
}

#[test]
fn the_lower_limit_of_each_kind_counts() {
    let rate = |count| Rate::new(count, HOUR, u32::MAX);
    let limits = |calls, creates| Limits {
        calls: rate(calls),
        creates: rate(creates),
    };
    assert_eq!(limits(100, 400).min(limits(200, 300)), limits(100, 300));
    // A count below `Rate::MIN_COUNT` means no limit.
    assert_eq!(limits(100, 19).min(limits(0, 300)), limits(100, 300));
}

/// Otherwise a user who changes a Proxy again and again could delay all others.
#[test]
fn a_proxy_that_retries_too_early_keeps_its_retry_time_and_delays_no_other() {
    let (limiter, _clock) = account(limits(3_600));
    limiter.set_remaining(0);
    let first = take(&limiter, "hasty", Priority::High)
        .unwrap_err()
        .retry_after();
    for _ in 0..1_000 {
        let again = take(&limiter, "hasty", Priority::High).unwrap_err();
        assert_eq!(again.retry_after(), first);
    }
    let other = take(&limiter, "other", Priority::High).unwrap_err();
    assert!(
        other.retry_after() < Some(Duration::from_secs(10)),
        "{other:?}"
    );
}

#[test]
fn high_priority_does_not_wait_behind_low_priority() {
    let (limiter, _clock) = account(limits(3_600));
    limiter.set_remaining(0);
    for poll in 0..1_000 {
        assert!(take(&limiter, &format!("poll-{poll}"), Priority::Low).is_err());
    }
    let urgent = take(&limiter, "delete", Priority::High).unwrap_err();
    assert!(
        urgent.retry_after() < Some(Duration::from_secs(10)),
        "{urgent:?}"
    );
}

/// The pause is limited, because a cloud or a gateway may send any value in `Retry-After`.
#[test]
fn a_pause_lasts_an_hour_at_most() {
    let (limiter, _clock) = account(limits(3_600));
    limiter.pause(Duration::MAX);
    assert_eq!(limiter.paused_for(), HOUR);
}

/// The share of a Proxy may be smaller than the number of zones. A list then reads all zones, and
/// the next one waits longer.
#[test]
fn a_list_of_many_zones_is_finished_and_its_calls_count() {
    const ZONES: u32 = 40;
    let (limiter, clock) = account(limits(1_000));
    let mut times = Vec::new();
    while clock.elapsed() < HOUR {
        match take(&limiter, "a", Priority::Low) {
            Ok(()) => {
                limiter.add(Some("a"), ZONES - 1);
                times.push(clock.elapsed());
                clock.advance(Duration::from_secs(1));
            },
            Err(error) => clock.advance(error.retry_after().unwrap()),
        }
    }
    // The Proxy's tenth of 1,000 calls pays for two and a half lists, and a list that has begun is
    // finished.
    assert_eq!(times.len(), 3, "{times:?}");
}

/// This happens if a Proxy is deleted while its poll has to wait.
#[test]
fn a_proxy_does_not_keep_its_low_priority_retry_time_for_a_call_of_high_priority() {
    let (limiter, _clock) = account(limits(3_600));
    limiter.set_remaining(0);
    for proxy in 0..1_000 {
        assert!(take(&limiter, &format!("proxy-{proxy}"), Priority::Low).is_err());
    }
    let delete = take(&limiter, "proxy-999", Priority::High).unwrap_err();
    assert!(
        delete.retry_after() < Some(Duration::from_secs(10)),
        "{delete:?}"
    );
}

/// The account regains its calls slowly, and a read takes each one. The create and the delete after
/// that read must still be allowed, or no Proxy would ever get to write.
#[test]
fn a_proxy_that_could_read_can_also_write() {
    let (limiter, clock) = account(limits(100));
    // This uses up all calls of the account.
    while limiter.take(Priority::High, None).is_ok() {}
    let mut written = 0;
    for _ in 0..10 {
        clock.advance(Duration::from_mins(1));
        for proxy in ["a", "b"] {
            let read = limiter.take(Priority::High, Some(proxy));
            if read.is_ok() {
                limiter.take_create(Some(proxy)).unwrap();
                limiter.take_delete(proxy).unwrap();
                written += 1;
            }
        }
    }
    assert!(written > 0);
}

/// 5,000 Proxies queue for creates. Each gets a later appointment than the one before, keeps it if it asks
/// again, and waits at most `MAX_WAIT_FOR_APPOINTMENT`. Once the account is idle, the queue starts anew, so a
/// later Proxy does not wait behind appointments that nobody uses.
#[test]
fn each_proxy_has_its_own_appointment_to_create_and_unused_appointments_are_given_out_again() {
    let (limiter, clock) = account(Limits {
        calls: Rate::new(3_600, HOUR, u32::MAX),
        creates: Rate::new(60, Duration::from_mins(1), u32::MAX),
    });
    let has_searched = false;
    let wait = |proxy: &str| {
        limiter
            .check_appointment(proxy, has_searched)
            .err()?
            .retry_after()
    };
    let use_up_creates = || {
        while wait("first").is_none() {
            limiter.take_create(None).unwrap();
        }
    };
    use_up_creates();
    let waits: Vec<_> = (0..5_000).map(|n| wait(&n.to_string()).unwrap()).collect();
    assert!(waits[..100].windows(2).all(|pair| pair[0] < pair[1]));
    assert_eq!(wait("7"), Some(waits[7]));
    assert_eq!(waits.last(), Some(&MAX_WAIT_FOR_APPOINTMENT));
    // None of the waiting Proxies comes back for its appointment, as if all were deleted.
    clock.advance(MAX_WAIT_FOR_APPOINTMENT);
    use_up_creates();
    assert!(wait("later").unwrap() < Duration::from_secs(10));
}
