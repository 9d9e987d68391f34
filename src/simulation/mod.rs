//! Runs a pool through random *histories*, which are sequences of edits and failures, in virtual
//! time. It checks the *promises* of `docs/contributing/pool-promises.md`, such as that a pool never
//! deletes a paused machine. A broken promise is a *breach*, and the test then prints the *story*,
//! a log of what has happened.
//!
//! The controllers of pools and proxies, the health engine and the orphan collector are the real ones, and so is
//! the mock cloud. Kubernetes, the leases and the results of probes are imitated. `make test-fleet SEEDS=0-999` runs a range of
//! seeds.
//!
//! | module | has |
//! |---|---|
//! | [`history`] | what a seed draws: a pool, and the events that happen to it |
//! | [`events`] | what each event does |
//! | [`world`] | everything around the operator, on one clock |
//! | [`kubernetes`], [`api_server`] | the objects with their garbage collector, and the requests for them |
//! | [`cloud`] | the machines, and the faults of the cloud |
//! | [`operator`] | the real controllers, and the queue that starts their reconciliations |
//! | [`process`] | the lag of the operator's watches, and its kills |
//! | [`promises`] | the checks. They read the specs and the machines, and do not trust the pool's status. |

#![expect(
    clippy::unwrap_in_result,
    reason = "a mistake of the simulation must fail the test, and not pass for a refusal or a missing value"
)]

mod addresses_tests;
mod api_server;
mod cloud;
mod events;
mod failed_boots_tests;
mod history;
mod kubernetes;
mod operator;
mod process;
mod promises;
mod world;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::cloud::Machine;
use self::history::{BootFault, Edit, Event, History, Pick, Selection};
use self::promises::{Breach, Promise, Verdict};
use self::world::World;

/// How often the deadlines and the status are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the owner leaves a pool alone whose new machines keep failing.
const OWNERS_PATIENCE: Duration = Duration::from_mins(100);
/// The seeds that `make test` runs.
const QUICK_SEEDS: RangeInclusive<u64> = 0..=5;

/// What has happened in a history.
struct HistoryResult {
    breach: Option<Breach>,
    story: String,
    /// When the history was over.
    end: Duration,
    /// All machines that were bought, the oldest first.
    machines: Vec<Machine>,
    /// What a cloud would bill that charges for each hour that has begun.
    started_hours: u64,
}

/// Runs one history with the real operator in a new world.
fn run(history: &History) -> HistoryResult {
    runtime_kit::random::seed_this_thread(history.seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let world = Arc::new(Mutex::new(World::new(&history.setup)));
        tokio::select! {
            biased;
            () = play(&world, history) => {},
            () = Box::pin(operator::keep_running(&world)) => {},
        }
        let mut world = world.lock();
        let machines = world.cloud.machines.iter();
        HistoryResult {
            started_hours: machines.map(|it| it.started_hours(world.now())).sum(),
            breach: world.judge.breach.take(),
            story: world.whole_story(),
            end: world.now(),
            machines: std::mem::take(&mut world.cloud.machines),
        }
    })
}

/// Lets the events happen, and goes on until the pool has settled or a promise is broken.
async fn play(world: &Mutex<World>, history: &History) {
    for step in &history.steps {
        let mut left = step.after;
        while !left.is_zero() {
            let pause = left.min(CHECK_INTERVAL);
            tokio::time::sleep(pause).await;
            left = left.saturating_sub(pause);
            let verdict = promises::check_progress(&mut world.lock());
            if verdict == Verdict::Broken {
                return;
            }
        }
        events::apply(&mut world.lock(), step.event);
    }
    world.lock().judge.is_history_over = true;
    let has_boot_fault = may_ruin_new_machines(&world.lock());
    let patience = if has_boot_fault {
        OWNERS_PATIENCE
    } else {
        Duration::MAX
    };
    if watch(world, patience).await == Verdict::Broken {
        return;
    }
    // No excuse lasts for ever: at last, the owner does what the manual says about failing machines.
    if has_boot_fault || has_failing_member(&world.lock()) {
        events::apply(&mut world.lock(), Event::RepairBoots);
        events::apply(&mut world.lock(), Event::RepairChecks);
        events::apply(&mut world.lock(), Event::Resume);
        watch(world, Duration::MAX).await;
    }
}

/// Checks the promises until there is a verdict, or for the given time at most.
async fn watch(world: &Mutex<World>, longest: Duration) -> Verdict {
    let mut left = longest;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        left = left.saturating_sub(CHECK_INTERVAL);
        let verdict = promises::check_progress(&mut world.lock());
        if verdict != Verdict::Open || left.is_zero() {
            return verdict;
        }
    }
}

/// Whether a zone or a health check keeps new machines from passing a probe.
fn may_ruin_new_machines(world: &World) -> bool {
    let mut checks = world.members().map(|it| &it.spec.health_check);
    world.cloud.zones.values().any(|it| it.boot_fault.is_some()) || checks.any(cloud::is_spoilt)
}

fn has_failing_member(world: &World) -> bool {
    world.members().any(|it| !world.has_serving_machine(it))
}

/// Leaves out every event that is not needed to break this promise.
fn shorten(mut history: History, promise: Promise) -> History {
    for index in (0..history.steps.len()).rev() {
        let shorter = history.without_step(index);
        let breach = run(&shorter).breach;
        if breach.is_some_and(|it| it.promise == promise) {
            history = shorter;
        }
    }
    history
}

/// Runs the seeds on all cores, and returns the breach of each seed that has one.
fn find_breaches(seeds: RangeInclusive<u64>) -> BTreeMap<u64, Breach> {
    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().next();
    let breaches = Mutex::new(BTreeMap::new());
    let work = || {
        while let Some(seed) = next_seed() {
            if let Some(breach) = run(&History::draw(seed)).breach {
                println!("seed {seed}: {breach}");
                breaches.lock().insert(seed, breach);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            scope.spawn(work);
        }
    });
    breaches.into_inner()
}

/// Reads `FLEET_SEEDS`, which is a seed or a range such as `0-999`.
fn chosen_seeds() -> RangeInclusive<u64> {
    let Some(text) = std::env::var_os("FLEET_SEEDS") else {
        return QUICK_SEEDS;
    };
    let text = text.to_string_lossy();
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => first..=last,
        _ => panic!("SEEDS is {text:?}: write a seed, or a range such as 0-999"),
    }
}

#[test]
fn random_histories_break_no_promise() {
    assert_promises_are_kept(&chosen_seeds());
}

#[test]
#[ignore = "group: slow"]
fn a_hundred_further_histories_keep_the_promises() {
    assert_promises_are_kept(&(100..=199));
}

/// In the first history the owner takes an update back, and in the second a lost machine is rebuilt during one.
#[test]
#[ignore = "group: slow"]
fn a_member_that_stops_being_outdated_breaks_no_promise() {
    for seed in [51_224, 52_644] {
        assert_promises_are_kept(&(seed..=seed));
    }
}

/// In this history, the pool deletes each member before its stopped machine is gone.
#[test]
#[ignore = "group: slow"]
fn a_stopped_machine_slows_creates_down_although_its_member_is_deleted() {
    assert_promises_are_kept(&(90_082..=90_082));
}

/// In this history, a member waits in a zone that is sold out, while the others have stopped machines earlier.
#[test]
#[ignore = "group: slow"]
fn a_resume_lets_a_pool_try_the_placements_that_it_has_avoided() {
    assert_promises_are_kept(&(92_494..=92_494));
}

#[test]
#[ignore = "group: slow"]
fn a_resume_just_before_a_restart_still_replaces_machines_that_never_served() {
    assert_promises_are_kept(&(95_278..=95_278));
}

/// In this history, one member loses its machine while the pool keeps four that are paid for.
#[test]
#[ignore = "group: slow"]
fn a_pool_takes_back_only_one_surplus_member_for_one_that_fails() {
    assert_promises_are_kept(&(141_111..=141_111));
}

/// In this history, a machine was stopped for five minutes, and the request for its successor gets no response.
#[test]
#[ignore = "group: slow"]
fn one_error_after_an_outage_does_not_exhaust_a_placement() {
    assert_promises_are_kept(&(143_527..=143_527));
}

/// In this history, the owner names another Secret with the same text while a new member waits for its machine.
#[test]
#[ignore = "group: slow"]
fn a_harmless_edit_keeps_a_machine_that_is_bought_after_it() {
    assert_promises_are_kept(&(143_773..=143_773));
}

/// Whether a machine was deleted before one that is older.
fn has_overtaken(outcome: &HistoryResult, newer: usize) -> bool {
    let (older, rest) = outcome.machines.split_at(newer);
    older.iter().any(|it| rest[0].deleted < it.deleted)
}

#[test]
#[ignore = "group: slow"]
fn a_reason_that_was_taken_back_makes_a_member_no_more_urgent() {
    let events = [
        (3, Event::Lease(Pick(0), Duration::from_hours(1))),
        (0, Event::Pause(Pick(0))),
        (0, Event::ChangeCloudInit { works: true }),
        (5, Event::Edit(Edit::Request(Selection::All))),
        (0, Event::RestoreCloudInit),
        (0, Event::UnpauseAll),
    ];
    let outcome = run_without_breach(&History::of_plain_pool(2, &["a"], &events));
    // Both members are due since the request, so the idle successor goes before the leased one.
    assert!(has_overtaken(&outcome, 2), "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn an_edit_counts_from_the_oldest_successor_that_is_left() {
    let lease = |member| Event::Lease(Pick(member), Duration::from_hours(2));
    let events = [
        (3, lease(0)),
        (0, lease(1)),
        (0, Event::SpoilBoots(Some("a"), BootFault::NeverServes)),
        (0, Event::Edit(Edit::NextPort)),
        // The first successor has just failed in a, and the second one serves in b.
        (11, Event::ChangeCloudInit { works: true }),
    ];
    let outcome = run_without_breach(&History::of_plain_pool(2, &["a", "b"], &events));
    assert!(has_overtaken(&outcome, 3), "{}", outcome.story);
}

fn assert_promises_are_kept(seeds: &RangeInclusive<u64>) {
    let breaches = find_breaches(seeds.clone());
    let Some((seed, breach)) = breaches.first_key_value() else {
        println!("The histories of the seeds {seeds:?} break no promise.");
        return;
    };
    let shortest = shorten(History::draw(*seed), breach.promise);
    panic!(
        "{} histories break a promise. This is that of seed {seed}, without the events that do not matter:\n\n{}",
        breaches.len(),
        run(&shortest).story
    );
}

#[test]
fn a_seed_repeats_its_history_exactly() {
    let history = History::draw(*chosen_seeds().start());
    let first_run = run(&history);
    let second_run = run(&history);
    assert_eq!(first_run.story, second_run.story);
}

/// Runs a history that must break no promise.
fn run_without_breach(history: &History) -> HistoryResult {
    let outcome = run(history);
    assert!(outcome.breach.is_none(), "{}", outcome.story);
    outcome
}

/// Runs a history that must break no promise, and returns when its pool was first complete.
fn time_until_complete(history: &History) -> Duration {
    let outcome = run_without_breach(history);
    let mut lines = outcome.story.lines();
    let line = lines.find(|it| it.contains("AllMembersReady")).unwrap();
    world::time_of_line(line)
}

#[test]
#[ignore = "group: slow"]
fn a_sold_out_zone_delays_a_pool_of_twelve_by_less_than_two_minutes() {
    for refuses_late in [false, true] {
        let sold_out = History::of_twelve_with_a_sold_out_zone(refuses_late);
        let usual = time_until_complete(&sold_out.without_step(0));
        let delayed = time_until_complete(&sold_out);
        println!("The pool is complete after {delayed:?} instead of {usual:?} of virtual time.");
        assert!(delayed < usual + Duration::from_mins(2));
    }
}

#[test]
#[ignore = "group: slow"]
fn a_crawl_three_times_an_hour_costs_no_more_than_permanent_machines() {
    let billed_hours = |use_paid_time| {
        run_without_breach(&History::of_a_crawl_three_times_an_hour(use_paid_time)).started_hours
    };
    // Nine crawls buy five machines each, and five permanent machines would run for three hours.
    assert_eq!(billed_hours(false), 9 * 5);
    assert_eq!(billed_hours(true), 5 * 3);
}
