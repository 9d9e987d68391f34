//! Histories that are written by hand, in which machines are sold and then do not work. They check the figures of
//! `docs/contributing/pool-promises.md`, and the promises about money. All times are virtual.

use std::time::Duration;

use crawl_api::proxy::DeletionPolicy;
use serde_json::json;

use super::cloud::{BOOT_TIMEOUT, Machine};
use super::history::{BootFault, CreateFault, Edit, Event, History, Pick, ZONES};
use super::world::time_of_line;
use super::{HistoryResult, run_without_breach, time_until_complete};

const BLOCK_ALL_PROBES: Event = Event::SpoilBoots(None, BootFault::NeverServes);
const RESTART: Event = Event::Kill {
    after_writes: 0,
    down_for: Duration::from_secs(15),
};
/// An event that changes nothing, so that a history lasts until its time.
const NOTHING: Event = Event::UnpauseAll;

/// The machines that were bought from the minute `from` until before the minute `until`.
fn bought(outcome: &HistoryResult, from: u64, until: u64) -> Vec<&Machine> {
    let period = Duration::from_mins(from)..Duration::from_mins(until);
    let machines = outcome.machines.iter();
    machines.filter(|it| period.contains(&it.created)).collect()
}

/// The places of these machines.
fn places(outcome: &HistoryResult, from: u64, until: u64) -> Vec<&str> {
    let machines = bought(outcome, from, until);
    machines.into_iter().map(Machine::place).collect()
}

#[test]
#[ignore = "group: slow"]
fn a_pool_completes_in_its_second_placement_if_the_first_ruins_every_machine() {
    for fault in [
        BootFault::Stops,
        BootFault::Vanishes,
        BootFault::NeverServes,
    ] {
        let events = [(0, Event::SpoilBoots(Some("a"), fault))];
        let time = time_until_complete(&History::of_plain_pool(3, &["a", "b"], &events));
        println!("With the fault {fault:?}, the pool is complete after {time:?} of virtual time.");
        assert!(time < BOOT_TIMEOUT + Duration::from_mins(10));
    }
}

#[test]
#[ignore = "group: slow"]
fn a_pool_slows_down_if_every_placement_stops_its_machines() {
    for zones in [&ZONES[..1], &ZONES[..2]] {
        let events = [
            (0, Event::SpoilBoots(None, BootFault::Stops)),
            (360, NOTHING),
        ];
        let outcome = run_without_breach(&History::of_plain_pool(3, zones, &events));
        let in_hour = |hour: u64| bought(&outcome, hour * 60, (hour + 1) * 60).len();
        let hours: Vec<_> = (0..6).map(in_hour).collect();
        println!("In the zones {zones:?}, the pool buys {hours:?} machines in its first hours.");
        assert!(hours[0] <= 15, "{}", outcome.story);
        assert!(hours[1..].iter().all(|it| *it <= 3), "{}", outcome.story);
        assert!(hours[4] + hours[5] > 0, "it has to keep trying");
    }
}

#[test]
#[ignore = "group: slow"]
fn a_proxy_without_a_pool_slows_down_too_until_it_is_resumed() {
    let events = [
        (0, Event::SpoilBoots(None, BootFault::Stops)),
        (90, Event::RepairBoots),
        (0, Event::Resume),
    ];
    let mut history = History::of_plain_pool(0, &["a"], &events);
    history.setup.single = Some(DeletionPolicy::Delete);
    let outcome = run_without_breach(&history);
    assert!(bought(&outcome, 0, 60).len() <= 5, "{}", outcome.story);
    assert_eq!(bought(&outcome, 90, 91).len(), 1, "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn blocked_probes_cost_one_machine_for_each_other_placement() {
    for replicas in [1, 50] {
        let events = [(0, BLOCK_ALL_PROBES), (120, NOTHING)];
        let outcome = run_without_breach(&History::of_plain_pool(replicas, &ZONES, &events));
        let mut expected = vec!["a"; replicas];
        expected.extend(["b", "c"]);
        assert_eq!(places(&outcome, 0, 120), expected, "{}", outcome.story);
    }
}

#[test]
#[ignore = "group: slow"]
fn a_pool_that_has_tried_every_placement_waits_for_a_resume_or_an_edit() {
    let edits = [
        Event::Resume,
        Event::Edit(Edit::Relabel),
        Event::Edit(Edit::NextPort),
        Event::ChangeCloudInit { works: true },
    ];
    for edit in edits {
        let events = [
            (0, BLOCK_ALL_PROBES),
            (30, RESTART),
            // An AutoScaler does this when leases wait.
            (10, Event::Edit(Edit::Scale(4))),
            (10, Event::RepairBoots),
            (30, edit),
        ];
        let outcome = run_without_breach(&History::of_plain_pool(3, &["a", "b"], &events));
        let story = &outcome.story;
        assert_eq!(places(&outcome, 0, 80), ["a", "a", "a", "b"], "{story}");
        let soon = Duration::from_mins(85);
        let serving = outcome.machines.iter().filter(|it| it.serves(soon));
        assert_eq!(serving.count(), 4, "{edit:?}: {story}");
    }
}

#[test]
#[ignore = "group: slow"]
fn a_restart_at_any_moment_of_the_trials_buys_no_further_machine() {
    for after_writes in 1..24 {
        let kill = Event::Kill {
            after_writes,
            down_for: Duration::from_secs(15),
        };
        let events = [(0, BLOCK_ALL_PROBES), (9, kill), (60, NOTHING)];
        let outcome = run_without_breach(&History::of_plain_pool(1, &ZONES, &events));
        assert_eq!(places(&outcome, 0, 69), ZONES, "{}", outcome.story);
    }
}

#[test]
#[ignore = "group: slow"]
fn one_bad_machine_stops_no_pool_whose_other_placement_is_sold_out() {
    let events = [
        (0, Event::SellOut("b")),
        (0, Event::NextCreate(CreateFault::NeverServes)),
    ];
    let time = time_until_complete(&History::of_plain_pool(1, &["a", "b"], &events));
    assert!(time < BOOT_TIMEOUT + Duration::from_mins(10));
}

#[test]
#[ignore = "group: slow"]
fn a_bad_template_costs_no_machine_to_make_room_in_another_placement() {
    let events = [
        (0, Event::Edit(Edit::TogglePause("a"))),
        (0, Event::Edit(Edit::Scale(3))),
        (3, Event::Edit(Edit::TogglePause("a"))),
        (0, Event::ZoneQuota("b", 0)),
        (0, Event::ChangeCloudInit { works: false }),
        (90, NOTHING),
    ];
    let outcome = run_without_breach(&History::of_plain_pool(0, &["a", "b"], &events));
    let story = &outcome.story;
    let end = Duration::from_mins(93);
    let serving = outcome.machines.iter().filter(|it| it.serves(end));
    assert_eq!(serving.count(), 3, "{story}");
    assert!(bought(&outcome, 3, 93).len() <= 3, "{story}");
    assert!(
        story.contains("eu has Progressing=False (RolloutHalted"),
        "{story}"
    );
}

#[test]
#[ignore = "group: slow"]
fn a_pool_that_has_stopped_still_replaces_a_machine_that_has_served() {
    let events = [
        (3, BLOCK_ALL_PROBES),
        (0, Event::Edit(Edit::NextPort)),
        // One of these two members is the old one, and the other has no machine that serves.
        (40, Event::Preempt(Pick(0))),
        (0, Event::Preempt(Pick(1))),
    ];
    let mut history = History::of_plain_pool(1, &["a", "b"], &events);
    history.setup.use_spot();
    let outcome = run_without_breach(&history);
    assert_eq!(places(&outcome, 3, 43), ["a", "b"], "{}", outcome.story);
    assert_eq!(bought(&outcome, 43, 46).len(), 1, "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn members_with_failed_boots_free_the_money_for_a_dearer_placement() {
    let events = [(0, Event::SpoilBoots(Some("a"), BootFault::NeverServes))];
    let mut history = History::of_plain_pool(4, &["a", "b"], &events);
    history.setup.pool["placements"][1]["pricePerHour"] = "0.02".into();
    history.setup.pool["limits"] = json!({"pricePerHour": "0.04"});
    let outcome = run_without_breach(&history);
    assert_eq!(places(&outcome, 5, 60), ["b", "b"], "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn a_member_that_waits_for_stock_is_no_reason_to_buy_failing_machines_again() {
    let events = [
        (0, Event::SpoilBoots(Some("a"), BootFault::NeverServes)),
        (0, Event::SellOut("b")),
        (180, NOTHING),
    ];
    let mut history = History::of_plain_pool(1, &["a", "b"], &events);
    history.setup.pool["placements"][1]["pricePerHour"] = "0.03".into();
    history.setup.pool["limits"] = json!({"pricePerHour": "0.05"});
    let outcome = run_without_breach(&history);
    assert_eq!(places(&outcome, 0, 180), ["a", "a"], "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn machines_that_have_worked_and_fail_together_stay_until_the_owner_resumes() {
    let events = [
        // A resume says nothing about later failures.
        (4, Event::Resume),
        (1, Event::Break(Pick(0))),
        (0, Event::Break(Pick(1))),
        (60, Event::Resume),
    ];
    let outcome = run_without_breach(&History::of_plain_pool(3, &["a", "b"], &events));
    let story = &outcome.story;
    assert!(bought(&outcome, 4, 65).is_empty(), "{story}");
    assert_eq!(places(&outcome, 65, 70), ["a", "a"], "{story}");
}

#[test]
#[ignore = "group: slow"]
fn a_paid_spare_replaces_a_member_that_has_lost_its_machine() {
    for stock in [NOTHING, Event::SellOut("a")] {
        // Of these two members, at least one is not surplus.
        for member in [Pick(0), Pick(1)] {
            let events = [
                (3, Event::Edit(Edit::Scale(2))),
                (0, stock),
                (5, Event::Preempt(member)),
            ];
            let mut history = History::of_plain_pool(3, &["a"], &events);
            history.setup.use_spot();
            let outcome = run_without_breach(&history);
            assert_eq!(outcome.machines.len(), 3, "{}", outcome.story);
            let later = Duration::from_mins(70);
            let serving = outcome.machines.iter().filter(|it| it.serves(later));
            assert_eq!(serving.count(), 2, "{}", outcome.story);
        }
    }
}

#[test]
#[ignore = "group: slow"]
fn a_restart_or_a_resume_costs_one_round_in_a_placement_that_stops_its_machines() {
    let events = [
        (0, Event::SellOut("a")),
        (0, Event::SpoilBoots(Some("b"), BootFault::Stops)),
        (1, Event::Edit(Edit::Scale(12))),
        // The members that wait in b buy machines at the restart, so the pool must not delete them then.
        (
            0,
            Event::Kill {
                after_writes: 7,
                down_for: Duration::from_mins(2),
            },
        ),
        // Now all members wait in b.
        (84, Event::RepairBoots),
        (0, Event::Resume),
    ];
    let mut history = History::of_plain_pool(6, &["a", "b"], &events);
    history.setup.pool["placementPolicy"] = "Spread".into();
    history.setup.pool["placements"][0]["weight"] = 2.into();
    let outcome = run_without_breach(&history);
    let story = &outcome.story;
    assert!(bought(&outcome, 3, 10).len() <= 12 + 1, "{story}");
    assert!(bought(&outcome, 10, 85).len() <= 3, "{story}");
    assert_eq!(bought(&outcome, 85, 200).len(), 12, "{story}");
}

#[test]
#[ignore = "group: slow"]
fn a_resume_that_mends_nothing_costs_one_round() {
    let events = [
        (0, Event::SpoilBoots(None, BootFault::Stops)),
        (5, Event::Resume),
        (9, NOTHING),
    ];
    let outcome = run_without_breach(&History::of_plain_pool(4, &["a"], &events));
    assert!(bought(&outcome, 5, 14).len() <= 4 + 1, "{}", outcome.story);
}

#[test]
#[ignore = "group: slow"]
fn a_new_pool_does_not_keep_exchanging_members_whose_creates_are_withheld() {
    let events = [
        (0, Event::SpoilBoots(None, BootFault::Vanishes)),
        (0, Event::AccountQuota(0)),
        (0, Event::Edit(Edit::LimitCreates(8))),
    ];
    let mut history = History::of_plain_pool(6, &ZONES, &events);
    history.steps[1].after = Duration::from_secs(10);
    let story = run_without_breach(&history).story;
    let creates = story.lines().filter(|it| it.contains("The pool creates"));
    let early = creates.filter(|it| time_of_line(it) < Duration::from_mins(1));
    // Each member may try each placement, and return to the first.
    assert!(early.count() <= 6 * 4, "{story}");
}

#[test]
#[ignore = "group: slow"]
fn a_restart_does_not_renew_creates_per_hour() {
    for after_writes in (0..30).step_by(2) {
        let kill = Event::Kill {
            after_writes,
            down_for: Duration::from_secs(30),
        };
        let events = [
            (0, Event::Edit(Edit::LimitCreates(2))),
            (1, Event::Edit(Edit::Scale(4))),
            (0, kill),
        ];
        let outcome = run_without_breach(&History::of_plain_pool(0, &["a"], &events));
        assert_eq!(bought(&outcome, 0, 60).len(), 2, "{}", outcome.story);
    }
}
