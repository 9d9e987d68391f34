//! Checks what the simulated operator leaves undone: whether the pool reaches its spec in time, and
//! whether its status says why not. These checks run at regular intervals, and `step` is always the
//! time since the last one.
//!
//! A *gap* is a difference between the pool and its spec, such as a missing member. The pool has to
//! close it within a deadline, unless it has an [`Excuse`], such as a pause or a limit.
//!
//! A member *serves* if it is ready and its machine works, and is *due* if it has to be replaced.
//! The operator is *hindered* while it is down or its watches lag. A *history* is one run of the
//! simulation, and `world.judge` has what the checks remember.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::{
    Breach, LONGEST_LAG, NOTICE_TIME, Promise, is_active, is_deleted, is_ready, paid_time, report,
    require, spec,
};
use crate::simulation::cloud::BROKEN;
use crate::simulation::history::CLOUD_INIT;
use crate::simulation::kubernetes::Object;
use crate::simulation::world::World;

/// The time that a pool has to reach its spec. Each member adds [`TIME_PER_MEMBER`].
const TIME_PER_POOL: Duration = Duration::from_mins(20);
const TIME_PER_MEMBER: Duration = Duration::from_mins(6);
/// The time within which a member that gets no machine moves to a placement with room.
const TIME_TO_MOVE: Duration = Duration::from_mins(3);
/// The time within which the default timeouts replace a machine that never serves.
const TIME_TO_GIVE_UP: Duration = Duration::from_mins(18);
/// The longest pause before a Proxy's second bad machine is replaced.
const LONGEST_BACKOFF: Duration = Duration::from_mins(64);
/// The time within which the operator calls a cloud again after its outage.
const TIME_TO_CALL_AGAIN: Duration = Duration::from_mins(6);
/// The time without anything left to do after which a pool counts as settled.
const SETTLE_TIME: Duration = Duration::from_mins(5);
/// The time after the last event for which a pool is watched if its members keep falling due.
const ROLLING_TIME: Duration = Duration::from_mins(25);
/// How long a history with an abandoned machine goes on after its last event. By then the garbage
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

/// Why the pool cannot close a gap until somebody acts. It is a list of words, such as the names of
/// paused members, and the pool's status must have at least one of them.
type Excuse = Vec<String>;

/// A difference between the pool and its spec.
struct Gap {
    what: String,
    excuse: Option<Excuse>,
}

/// Runs all checks of this file, and returns the verdict on the history so far.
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

/// Advances the clocks and runs the checks. Returns whether the history is over.
fn run_checks(world: &mut World) -> Result<bool, Breach> {
    let now = world.now();
    let step = now.saturating_sub(world.judge.clocks.last_check);
    world.judge.clocks.last_check = now;
    spec::update_records(world);
    run_clocks_of_puts(world, step);
    let pool = world.live_pool();
    check_stored_passwords(world, step)?;
    let mut gaps = gaps_of_deletions(world);
    if let Some(pool) = &pool {
        gaps.extend(GapFinder::new(world, pool).gaps());
        check_placements(world, pool, step)?;
        check_completion(world, pool, step)?;
        check_overdue_passwords(world, pool, step)?;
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
        check_settled_pool(world, pool, &gaps)?;
    }
    require(
        time_since_last_event(world) < LONGEST_HISTORY,
        Promise::ReachesItsSpec,
        || "the pool never comes to rest".into(),
    )?;

    let never_settles = pool.is_some_and(|it| spec::keeps_rolling(&it));
    let is_done = if never_settles {
        has_rolled_long_enough(world)
    } else {
        is_settled
    };
    Ok(world.judge.is_history_over && is_done && !awaits_later_deletion(world))
}

fn time_since_last_event(world: &World) -> Duration {
    world.now().saturating_sub(world.judge.last_event)
}

/// Advances the time that the operator has had to restore each finalizer that a PUT has removed.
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

/// Whether a machine could still be deleted much later: an abandoned one by the garbage collector,
/// which would be a breach, or an idle one at the end of its paid hour.
fn awaits_later_deletion(world: &World) -> bool {
    let has_abandoned = world.judge.records.values().any(|it| it.is_abandoned);
    let may_collect = has_abandoned && time_since_last_event(world) < COLLECTOR_TIME;
    may_collect || paid_time::has_idle_member(world)
}

/// Checks that no gap without an excuse lasts too long.
fn check_deadlines(world: &mut World, gaps: &[Gap], step: Duration) -> Result<(), Breach> {
    let members = u32::try_from(world.members().count()).unwrap();
    let deadline = TIME_PER_POOL + TIME_PER_MEMBER * members;
    let earlier = std::mem::take(&mut world.judge.clocks.gaps);
    for Gap { what, .. } in gaps.iter().filter(|it| it.excuse.is_none()) {
        let time = earlier.get(what).copied().unwrap_or_default() + step;
        require(time <= deadline, Promise::ReachesItsSpec, || {
            format!("after {time:?} without an excuse, {what}")
        })?;
        world.judge.clocks.gaps.insert(what.clone(), time);
    }
    Ok(())
}

/// Whether the pool waits for something that ends by itself: a drain, a bad machine, an outage, or its limit on creates.
fn is_delayed(world: &World, pool: Option<&ProxyPool>) -> bool {
    let now = world.now();
    let is_draining =
        |proxy: &Arc<Proxy>| proxy.is_marked_for_drain() && world.leases_on(proxy) > 0;
    let outage_ends = world.cloud.outage_ends;
    let waits_for_proxy = world
        .proxies()
        .any(|it| is_draining(it) || may_recover(world, it));
    let waits_for_cloud = outage_ends.is_some_and(|end| now < end + TIME_TO_CALL_AGAIN);
    waits_for_proxy || waits_for_cloud || pool.is_some_and(|it| is_out_of_creates(world, it))
}

/// Whether a Proxy's machine does not serve, and the operator still has time to replace it.
fn may_recover(world: &World, proxy: &Proxy) -> bool {
    let now = world.now();
    let Some(machine) = world.machine_of(proxy) else {
        return false;
    };
    if machine.serves(now) {
        return false;
    }
    let backoff = if count_machines_ever(world, proxy) > 1 {
        LONGEST_BACKOFF
    } else {
        Duration::ZERO
    };
    let failing_since = if machine.serves_until <= now {
        machine.serves_until
    } else {
        machine.created
    };
    now < failing_since + TIME_TO_GIVE_UP + backoff
}

/// How many machines a Proxy has had, including its present one.
fn count_machines_ever(world: &World, proxy: &Proxy) -> usize {
    let uid = proxy.metadata.uid.as_deref();
    let machines = world.cloud.machines.iter();
    machines.filter(|it| Some(it.proxy_uid()) == uid).count()
}

/// Whether a member waits for a machine because `limits.createsPerHour` is used up.
fn is_out_of_creates(world: &World, pool: &ProxyPool) -> bool {
    let recent = world
        .cloud
        .machines
        .iter()
        .filter(|it| world.now() < it.created + Duration::from_mins(61));
    // One is added, because the operator also counts a create whose result it does not know.
    let is_used_up = spec::create_limit(pool).is_some_and(|limit| recent.count() + 1 >= limit);
    is_used_up
        && world
            .members()
            .any(|it| !is_deleted(it) && world.machine_of(it).is_none())
}

/// A gap for each Proxy that is still being deleted.
fn gaps_of_deletions(world: &World) -> Vec<Gap> {
    let gap = |proxy: &Arc<Proxy>| Gap {
        what: format!("{} is still being deleted", proxy.name_any()),
        excuse: proxy.spec.paused.then(|| paused_names(world)),
    };
    world
        .proxies()
        .filter(|it| is_deleted(it))
        .map(gap)
        .collect()
}

fn paused_names(world: &World) -> Vec<String> {
    let paused = world.members().filter(|it| it.spec.paused);
    paused.map(|it| it.name_any()).collect()
}

fn words(word: &str) -> Excuse {
    vec![word.to_owned()]
}

/// Finds the gaps of a pool that is not being deleted.
struct GapFinder<'a> {
    world: &'a World,
    pool: &'a ProxyPool,
    members: Vec<&'a Arc<Proxy>>,
}

impl<'a> GapFinder<'a> {
    fn new(world: &'a World, pool: &'a ProxyPool) -> Self {
        let members = world.members().collect();
        Self {
            world,
            pool,
            members,
        }
    }

    fn active(&self) -> impl Iterator<Item = &'a Arc<Proxy>> {
        self.members.iter().copied().filter(|it| is_active(it))
    }

    fn serves(&self, member: &Proxy) -> bool {
        is_ready(member) && self.world.has_serving_machine(member)
    }

    fn is_due(&self, member: &Proxy) -> bool {
        self.world.judge.of(member).due_since.is_some()
    }

    fn gaps(&self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        gaps.extend(self.gap_in_size());
        for member in self.members.iter().filter(|it| !is_deleted(it)) {
            gaps.extend(self.gap_of_member(member));
        }
        gaps
    }

    /// The gap if the pool has too few members, or too many without an update that explains it.
    fn gap_in_size(&self) -> Option<Gap> {
        let active = self.active().count();
        let replicas = spec::replicas(self.pool);
        let is_rolling = self.active().any(|it| self.is_due(it) && !it.spec.paused);
        if active < replicas {
            let mut excuse = self.excuse_for_missing_member();
            if excuse.is_none() && is_rolling {
                excuse = self.excuse_for_stalled_update();
            }
            let what = "members are missing".to_owned();
            return Some(Gap { what, excuse });
        }
        if active > replicas && !is_rolling {
            let are_all_paused = self.active().all(|it| it.spec.paused);
            let excuse = are_all_paused.then(|| paused_names(self.world));
            let what = "there are too many members".to_owned();
            return Some(Gap { what, excuse });
        }
        None
    }

    /// The gap if this member should be gone, or does not serve.
    fn gap_of_member(&self, member: &Proxy) -> Option<Gap> {
        let name = member.name_any();
        let pause = member.spec.paused.then(|| paused_names(self.world));
        if member.is_surplus() {
            Some(Gap {
                what: format!("{name} is surplus"),
                excuse: pause.or_else(|| self.excuse_for_surplus(member)),
            })
        } else if self.is_due(member) {
            Some(Gap {
                what: format!("{name} is not replaced"),
                excuse: pause.or_else(|| self.excuse_for_stalled_update()),
            })
        } else if self.serves(member) {
            None
        } else {
            Some(Gap {
                what: format!("{name} does not serve"),
                excuse: self.excuse_for_not_serving(member),
            })
        }
    }

    /// Why a surplus member stays: it has leases that no timeout ends, or it is paid for.
    fn excuse_for_surplus(&self, member: &Proxy) -> Option<Excuse> {
        let has_timeout = self.pool.spec.surplus_timeout_seconds.is_some();
        let waits_for_leases = self.world.leases_on(member) > 0 && !has_timeout;
        if !waits_for_leases && !paid_time::may_stay(self.world, member) {
            return None;
        }
        let surplus = self.members.iter().filter(|it| it.is_surplus());
        Some(surplus.map(|it| it.name_any()).collect())
    }

    /// The placements in which the limits allow one more member, if this one leaves.
    fn allowed_placements(&self, leaving: Option<&Proxy>) -> Vec<&'a PoolPlacement> {
        let mut others = self.members.clone();
        others.retain(|it| leaving.is_none_or(|leaving| it.uid() != leaving.uid()));
        let open = spec::open_placements(self.pool);
        open.filter(|it| spec::allowance(self.world, self.pool, &others, it) > 0)
            .collect()
    }

    fn has_room(&self, placement: &PoolPlacement) -> bool {
        self.world
            .cloud
            .refusal(spec::place_of(placement))
            .is_none()
    }

    /// The names of the members that do not serve. The status must have at least one of them.
    fn unready_names(&self) -> Vec<String> {
        let unready = self.active().filter(|it| !self.serves(it));
        unready.map(|it| it.name_any()).collect()
    }

    /// The pause that keeps the pool from creating members, if there is one.
    fn excuse_for_pause(&self) -> Option<Excuse> {
        if spec::open_placements(self.pool).next().is_none() {
            return Some(words("paused"));
        }
        let is_held = self
            .members
            .iter()
            .any(|it| is_deleted(it) && it.spec.paused);
        is_held.then(|| paused_names(self.world))
    }

    /// Why the pool cannot create a member.
    fn excuse_for_missing_member(&self) -> Option<Excuse> {
        if let Some(excuse) = self.excuse_for_pause() {
            return Some(excuse);
        }
        let allowed = self.allowed_placements(None);
        let is_limited =
            self.pool.spec.limits.is_some() && !allowed.iter().any(|it| self.has_room(it));
        is_limited.then(|| [words("limits."), self.unready_names()].concat())
    }

    /// Why the pool cannot replace its members. If there are several reasons, the status may name any of them.
    fn excuse_for_stalled_update(&self) -> Option<Excuse> {
        let mut unready = self
            .active()
            .filter(|it| !self.serves(it) && !it.spec.drain && !it.spec.paused);
        let failing = unready.find_map(|it| self.excuse_for_not_serving(it));
        let mut due = self
            .active()
            .filter(|it| self.is_due(it) && !it.spec.paused);
        let is_limited = spec::is_above_limits(self.world, self.pool)
            || due.any(|it| self.allowed_placements(Some(it)).is_empty());
        // A failing member counts against the limits, so the status may name a limit instead of that member.
        let limited = (is_limited || failing.is_some()).then(|| words("limits."));
        let excuses: Vec<Excuse> = [self.excuse_for_pause(), failing, limited]
            .into_iter()
            .flatten()
            .collect();
        if excuses.is_empty() {
            return None;
        }
        Some(excuses.concat())
    }

    /// Why a member does not serve, if the pool can do nothing about it.
    fn excuse_for_not_serving(&self, member: &Proxy) -> Option<Excuse> {
        let world = self.world;
        let is_excused = if member.spec.paused || member.spec.drain {
            true
        } else if world.machine_of(member).is_none() {
            !self.has_room_anywhere(member)
        } else {
            let is_cloud_init_broken = world.secret_text(CLOUD_INIT, "cloud-init").contains(BROKEN);
            self.have_too_many_failed() || is_cloud_init_broken
        };
        is_excused.then(|| self.unready_names())
    }

    /// Whether the cloud would give this member a machine, in its own place or in one that the limits allow.
    fn has_room_anywhere(&self, member: &Proxy) -> bool {
        let own_place = spec::place_of_member(member);
        if self.world.cloud.refusal(own_place).is_none() {
            return true;
        }
        let allowed = self.allowed_placements(Some(member));
        allowed.iter().any(|it| self.has_room(it))
    }

    /// Whether more than a fifth of the machines fail, and more than one. The operator then
    /// replaces none, because the cause is probably elsewhere.
    fn have_too_many_failed(&self) -> bool {
        let mut live: usize = 0;
        let mut failed: usize = 0;
        for member in self.members.iter().filter(|it| !is_deleted(it)) {
            live += 1;
            let has_had_machine = count_machines_ever(self.world, member) > 0;
            if has_had_machine && !self.world.has_serving_machine(member) {
                failed += 1;
            }
        }
        failed > (live / 5).max(1)
    }

    /// A member that has no machine, although a placement that has not failed lately has room for it.
    fn waiting_beside_room(&self) -> Option<String> {
        let world = self.world;
        let is_untried =
            |it: &&PoolPlacement| self.has_room(it) && !spec::has_refused_lately(world, it);
        let mut waiting = self
            .active()
            .filter(|it| world.machine_of(it).is_none() && !it.spec.paused && !it.spec.drain);
        let member = waiting.find(|it| self.allowed_placements(Some(it)).iter().any(is_untried))?;
        Some(member.name_any())
    }
}

/// Checks that a member without a machine soon moves to a placement that has room.
fn check_placements(world: &mut World, pool: &ProxyPool, step: Duration) -> Result<(), Breach> {
    let is_free = !world.process.is_hindered(world.now()) && !is_out_of_creates(world, pool);
    let waiting = GapFinder::new(world, pool).waiting_beside_room();
    let time = run_clock(
        &mut world.judge.clocks.waiting_beside_room,
        is_free && waiting.is_some(),
        step,
    );
    require(
        time <= TIME_TO_MOVE,
        Promise::NoPlacementHoldsBackAnother,
        || {
            format!(
                "{} has no machine, although a placement has room",
                waiting.unwrap()
            )
        },
    )
}

/// Checks that the status does not call an update complete while a member is outdated.
fn check_completion(world: &mut World, pool: &ProxyPool, step: Duration) -> Result<(), Breach> {
    let says_complete = pool
        .condition(c::PROGRESSING)
        .is_some_and(|it| it.reason == c::REASON_ROLLOUT_COMPLETE);
    let is_outdated = |it: &&Arc<Proxy>| {
        let record = world.judge.of(it);
        // A member that was paused while the update was deleting it keeps its machine.
        let was_replaced = record.is_removed_by_pool && record.due_since <= record.drain_began;
        let is_held = it.spec.paused && was_replaced && !it.is_surplus();
        record.due_since.is_some() && (!is_deleted(it) || is_held)
    };
    let outdated = world.members().find(is_outdated).map(|it| it.name_any());
    let is_false = says_complete && outdated.is_some() && !world.process.is_hindered(world.now());
    let time = run_clock(&mut world.judge.clocks.falsely_complete, is_false, step);
    require(time <= NOTICE_TIME, Promise::StatusIsTrue, || {
        format!(
            "the update is called complete, and {} is outdated",
            outdated.unwrap()
        )
    })
}

/// Checks that a condition reports a password that is too old, if no member comes or goes.
fn check_overdue_passwords(
    world: &mut World,
    pool: &ProxyPool,
    step: Duration,
) -> Result<(), Breach> {
    let is_old = |it: &&Arc<Proxy>| {
        is_active(it) && world.has_serving_machine(it) && spec::has_old_password(world, it)
    };
    let overdue = world.members().find(is_old).map(|it| it.name_any());
    let stands_still = world.now() > world.judge.last_member_change + SETTLE_TIME
        && !world.members().any(|it| is_deleted(it));
    let is_silent =
        pool.condition(c::PASSWORDS_ROTATED).is_none() && !world.process.is_hindered(world.now());
    let time = run_clock(
        &mut world.judge.clocks.silently_overdue,
        overdue.is_some() && stands_still && is_silent,
        step,
    );
    require(time <= SETTLE_TIME, Promise::StatusIsTrue, || {
        format!(
            "nothing says that the password of {} is overdue",
            overdue.unwrap()
        )
    })
}

/// Checks that some Secret has the password of each machine with leases. An operator that has
/// restarted during the machine's drain may have lost it.
fn check_stored_passwords(world: &mut World, step: Duration) -> Result<(), Breach> {
    let is_lost = |proxy: &&Arc<Proxy>| {
        let password = world.machine_of(proxy).unwrap().password().as_bytes();
        let secrets = world.kubernetes.all().filter_map(Object::as_secret);
        let mut values = secrets.flat_map(|it| it.data.iter().flatten());
        let has_restarted = world
            .judge
            .of(proxy)
            .drain_began
            .is_some_and(|began| world.process.started + LONGEST_LAG >= began);
        !has_restarted && values.all(|(_, value)| value.0 != password)
    };
    let lost = world
        .proxies()
        .filter(|it| world.leases_on(it) > 0)
        .find(is_lost)
        .map(|it| it.name_any());
    let is_missing = lost.is_some() && !world.process.is_hindered(world.now());
    let time = run_clock(&mut world.judge.clocks.without_password, is_missing, step);
    require(
        time <= NOTICE_TIME,
        Promise::PasswordsLastAsLongAsMachines,
        || format!("no Secret has the password of {} any more", lost.unwrap()),
    )
}

/// Checks a pool that has had nothing to do for [`SETTLE_TIME`].
fn check_settled_pool(world: &World, pool: &ProxyPool, gaps: &[Gap]) -> Result<(), Breach> {
    check_shown_excuses(pool, gaps)?;
    check_shown_requests(world, pool)?;
    check_shown_price(world, pool)?;
    if gaps.is_empty() {
        check_pool_at_rest(world, pool)?;
    }
    Ok(())
}

/// Checks that the status gives the excuse for each gap.
fn check_shown_excuses(pool: &ProxyPool, gaps: &[Gap]) -> Result<(), Breach> {
    let status = pool.status.as_ref().unwrap();
    let says = |word: &String| status.conditions.iter().any(|it| it.message.contains(word));
    for Gap { what, excuse } in gaps {
        require(
            excuse.iter().flatten().any(says),
            Promise::StatusIsTrue,
            || format!("{what}, and the status has none of the words {excuse:?}"),
        )?;
    }
    Ok(())
}

/// Checks that the status says how many members each request still has to replace.
fn check_shown_requests(world: &World, pool: &ProxyPool) -> Result<(), Breach> {
    let status = pool.status.as_ref().unwrap();
    for request in &pool.spec.replace_requests {
        let selected = world
            .members()
            .filter(|it| spec::is_selected(world, &request.token, it));
        let remaining = i32::try_from(selected.count()).unwrap();
        let shown = status
            .replace_requests
            .iter()
            .find(|it| it.token == request.token);
        require(
            shown.is_some_and(|it| it.remaining == remaining),
            Promise::StatusIsTrue,
            || {
                format!(
                    "{} has {remaining} members left, and the status has {shown:?}",
                    request.token
                )
            },
        )?;
    }
    Ok(())
}

/// Checks that the status says what the members cost.
fn check_shown_price(world: &World, pool: &ProxyPool) -> Result<(), Breach> {
    let status = pool.status.as_ref().unwrap();
    let cost = spec::cost(world, pool, world.members());
    let shown = status.price_per_hour.as_deref().map_or(0, spec::cents);
    require(
        cost.contains(&shown),
        Promise::MachinesKeepTheirPrice,
        || format!("the members cost {cost:?} cents, and the status says {shown}"),
    )
}

/// Checks that a pool without gaps has stopped writing, and has an even spread.
fn check_pool_at_rest(world: &World, pool: &ProxyPool) -> Result<(), Breach> {
    let is_quiet = world.judge.last_write + NOTICE_TIME < world.now();
    // The advice for an uneven spread changes once more, when the pool stops avoiding a placement.
    let may_avoid = spec::open_placements(pool).any(|it| spec::has_refused_lately(world, it));
    require(
        is_quiet || may_avoid || spec::keeps_rolling(pool),
        Promise::WritesNothingAtRest,
        || "the operator keeps writing".into(),
    )?;
    require(
        world.judge.may_be_uneven || !spec::is_uneven(world, pool),
        Promise::KeepsTheSpread,
        || "the spread is uneven, although every placement has had room".into(),
    )
}
