//! Runs the periodic checks of what the simulated operator leaves undone, and decides when a
//! *history*, which is one run of the simulation, is over. `step` is always the time since the last
//! check, and `world.judge` has what the checks remember.
//!
//! [`gaps`] finds the *gaps*, which are differences between the pool and its spec. The pool has to
//! close each within a deadline, unless it has an *excuse*, such as a pause or a limit. No time
//! counts while the operator is *hindered*, because it is down or its watches lag, nor during the
//! waits of [`delays`]. [`transient`] has shorter deadlines for some wrong states, and [`settled`]
//! checks the status once the pool has nothing left to do.

mod delays;
mod gaps;
mod settled;
mod transient;

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::pool::ProxyPool;

use self::delays::is_delayed;
use self::gaps::{Gap, GapFinder, gaps_of_deletions};
use super::{Breach, LONGEST_LAG, Promise, paid_time, records, report, require, spec};
use crate::simulation::world::World;

/// The time that a pool has to reach its spec. Each member adds [`TIME_PER_MEMBER`].
const TIME_PER_POOL: Duration = Duration::from_mins(20);
const TIME_PER_MEMBER: Duration = Duration::from_mins(6);
/// The time without anything left to do after which a pool counts as settled.
const SETTLE_TIME: Duration = Duration::from_mins(5);
/// The time after the last event for which a pool is watched if its members keep falling due.
const ROLLING_TIME: Duration = Duration::from_mins(25);
/// How long a history with an abandoned machine goes on after its last event. By then the orphan
/// collector has run while every machine was old enough to be deleted as an orphan.
const COLLECTOR_TIME: Duration = Duration::from_mins(32);
/// The time after the last event by which a pool must have settled.
const LONGEST_HISTORY: Duration = Duration::from_hours(12);

/// Whether a history has kept the promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::simulation) enum Verdict {
    /// No promise is broken so far, and the history goes on.
    Open,
    /// The history has ended, and all promises were kept.
    Kept,
    Broken,
}

/// Stopwatches for the states that must not last too long. Each event resets all of them.
#[derive(Default)]
pub(super) struct Clocks {
    last_check: Duration,
    /// How long each gap has lasted without an excuse, by its description. Time does not count
    /// while the operator is hindered, or while [`is_delayed`] is true.
    gaps: BTreeMap<String, Duration>,
    /// A member has no machine, although a placement has room.
    waiting_beside_room: Duration,
    /// The status calls an update complete, although a member is outdated.
    falsely_complete: Duration,
    /// A password is too old, and the status does not say so.
    silently_overdue: Duration,
    /// No Secret has the password of a machine with leases.
    without_password: Duration,
    /// Every gap has an excuse, none is new, and the pool waits for nothing.
    nothing_to_do: Duration,
    /// How many gaps the last check has found.
    gap_count: usize,
}

impl Clocks {
    pub(super) fn restart(&mut self, now: Duration) {
        *self = Self {
            last_check: now,
            ..Self::default()
        };
    }
}

/// Adds `step` to a clock if its state `lasts`, and otherwise resets it. Returns the clock's time.
fn run_clock(clock: &mut Duration, lasts: bool, step: Duration) -> Duration {
    *clock = if lasts { *clock + step } else { Duration::ZERO };
    *clock
}

/// Runs all periodic checks, and returns the verdict on the history so far. It is also `Broken` if
/// the check of a write has failed since the last call.
pub(in crate::simulation) fn check_progress(world: &mut World) -> Verdict {
    let result = run_checks(world);
    let is_over = result.as_ref().is_ok_and(|is_over| *is_over);
    report(world, result.map(drop));
    if world.judge.breach.is_some() {
        Verdict::Broken
    } else if is_over {
        Verdict::Kept
    } else {
        Verdict::Open
    }
}

/// Advances the clocks and runs the checks, up to the first breach. Returns whether the history is
/// over.
fn run_checks(world: &mut World) -> Result<bool, Breach> {
    let now = world.now();
    let step = now.saturating_sub(world.judge.clocks.last_check);
    world.judge.clocks.last_check = now;
    // This comes first, because the checks read from the records which members are due.
    records::update(world);
    run_clocks_of_puts(world, step);
    let pool = world.live_pool();
    transient::check_stored_passwords(world, step)?;
    let mut gaps = gaps_of_deletions(world);
    if let Some(pool) = &pool {
        gaps.extend(GapFinder::new(world, pool).gaps());
        transient::check_placements(world, pool, step)?;
        transient::check_completion(world, pool, step)?;
        transient::check_overdue_passwords(world, pool, step)?;
        paid_time::check_idle_hours(world)?;
    }
    let has_to_wait = world.process.is_hindered(now) || is_delayed(world, pool.as_deref());
    let counted_time = if has_to_wait { Duration::ZERO } else { step };
    check_deadlines(world, &gaps, counted_time)?;

    let idle_for = run_idle_clock(&mut world.judge.clocks, &gaps, has_to_wait, step);
    // The pool now and then replaces a member that gets no machine with one in another placement,
    // and the status needs a moment to name the new member.
    let is_settled = idle_for >= SETTLE_TIME && now > world.judge.last_member_change + LONGEST_LAG;
    if is_settled && let Some(pool) = &pool {
        settled::check_settled_pool(world, pool, &gaps)?;
    }
    require(
        time_since_last_event(world) < LONGEST_HISTORY,
        Promise::ReachesItsSpec,
        || "the pool never comes to rest".into(),
    )?;

    Ok(may_end(world, pool.as_deref(), is_settled))
}

/// Whether all events have happened, and nothing is left to watch. It needs the times of the gaps,
/// so [`check_deadlines`] has to run before it.
fn may_end(world: &World, pool: Option<&ProxyPool>, is_settled: bool) -> bool {
    let never_settles = pool.is_some_and(spec::keeps_rolling);
    let is_done = if never_settles {
        has_rolled_long_enough(world)
    } else {
        is_settled
    };
    world.judge.is_history_over && is_done && !awaits_later_deletion(world)
}

fn time_since_last_event(world: &World) -> Duration {
    world.now().saturating_sub(world.judge.last_event)
}

/// Advances the time that the operator has had to restore each finalizer that a PUT has removed.
/// No check reads it, but the events do: they delete no Proxy that may still lack its finalizer.
fn run_clocks_of_puts(world: &mut World, step: Duration) {
    let is_hindered = world.process.is_hindered(world.now());
    for record in world.judge.records.values_mut() {
        if let Some(time) = &mut record.time_since_put {
            run_clock(time, !is_hindered, step);
        }
    }
}

/// Advances the time for which the pool has had nothing to do, and returns it.
fn run_idle_clock(
    clocks: &mut Clocks,
    gaps: &[Gap],
    has_to_wait: bool,
    step: Duration,
) -> Duration {
    let has_new_gap = gaps.len() > clocks.gap_count;
    clocks.gap_count = gaps.len();
    let are_all_excused = gaps.iter().all(|it| it.excuse.is_some());
    let has_nothing_to_do = !has_to_wait && !has_new_gap && are_all_excused;
    run_clock(&mut clocks.nothing_to_do, has_nothing_to_do, step)
}

/// Whether a pool whose members keep falling due has been watched for long enough, and has no old gap.
fn has_rolled_long_enough(world: &World) -> bool {
    let mut gap_times = world.judge.clocks.gaps.values();
    time_since_last_event(world) >= ROLLING_TIME && gap_times.all(|time| *time < TIME_PER_POOL)
}

/// Whether a machine could still be deleted much later: an abandoned one by the orphan collector,
/// which would be a breach, or an idle one at the end of its paid hour.
fn awaits_later_deletion(world: &World) -> bool {
    let has_abandoned = world.judge.records.values().any(|it| it.is_abandoned);
    let may_collect = has_abandoned && time_since_last_event(world) < COLLECTOR_TIME;
    may_collect || paid_time::has_idle_member(world)
}

/// Adds `counted_time` to each gap without an excuse, and checks that none has lasted too long. A
/// gap that has closed or found an excuse is forgotten, so its time starts at zero if it returns.
fn check_deadlines(world: &mut World, gaps: &[Gap], counted_time: Duration) -> Result<(), Breach> {
    let members = u32::try_from(world.members().count()).unwrap();
    let deadline = TIME_PER_POOL + TIME_PER_MEMBER * members;
    let earlier = std::mem::take(&mut world.judge.clocks.gaps);
    for Gap { what, .. } in gaps.iter().filter(|it| it.excuse.is_none()) {
        let time = earlier.get(what).copied().unwrap_or_default() + counted_time;
        require(time <= deadline, Promise::ReachesItsSpec, || {
            format!("after {time:?} without an excuse, {what}")
        })?;
        world.judge.clocks.gaps.insert(what.clone(), time);
    }
    Ok(())
}
