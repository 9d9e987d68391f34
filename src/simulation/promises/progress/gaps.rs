//! Finds the *gaps* of a simulated pool, which are the differences between it and its spec, such as
//! a missing member. For each gap it works out whether the pool has an [`Excuse`], such as a pause
//! or a limit. It only reads the present state, and the parent module measures how long gaps last.
//!
//! A member *serves* if it is ready and its machine works, is *due* if it has to be replaced, and
//! is *surplus* if the pool has shrunk. An *update* is the replacement of the due members. Two
//! things decide where a member can go: the pool's limits *allow* a placement, and the cloud has
//! *room* in it if it would sell a machine there that works.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::delays::{TIME_TO_GIVE_UP, count_machines_ever, failing_since};
use crate::simulation::cloud::{BOOT_TIMEOUT, BROKEN, Machine, is_spoilt};
use crate::simulation::history::CLOUD_INIT;
use crate::simulation::promises::{is_active, is_deleted, is_ready, paid_time, spec};
use crate::simulation::world::World;

/// The time from the order of a machine until the operator sees it run, which is when its boot begins to time out.
const TIME_TO_START: Duration = Duration::from_mins(1);

/// Why the pool cannot close a gap until somebody acts. It is a list of words, such as the names of
/// paused members, and the pool's status must have at least one of them.
pub(super) type Excuse = Vec<String>;

/// A difference between the pool and its spec.
pub(super) struct Gap {
    /// Its description, by which later checks recognise the same gap.
    pub what: String,
    pub excuse: Option<Excuse>,
}

/// A gap for each Proxy that is still being deleted.
pub(super) fn gaps_of_deletions(world: &World) -> Vec<Gap> {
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

/// The excuse that the status has to give with exactly this word.
fn excuse_with(word: &str) -> Excuse {
    vec![word.to_owned()]
}

/// Joins the excuses that apply. The status may name any of them.
fn any_of(excuses: impl IntoIterator<Item = Option<Excuse>>) -> Option<Excuse> {
    let applying = excuses.into_iter().flatten();
    applying.reduce(|all, next| [all, next].concat())
}

/// Finds the gaps of a pool that is not being deleted.
pub(super) struct GapFinder<'a> {
    world: &'a World,
    pool: &'a ProxyPool,
    /// All members, including those that are surplus or being deleted.
    members: Vec<&'a Arc<Proxy>>,
}

impl<'a> GapFinder<'a> {
    pub(super) fn new(world: &'a World, pool: &'a ProxyPool) -> Self {
        let members = world.members().collect();
        Self {
            world,
            pool,
            members,
        }
    }

    /// The members that count towards `replicas`.
    fn active(&self) -> impl Iterator<Item = &'a Arc<Proxy>> {
        self.members.iter().copied().filter(|it| is_active(it))
    }

    fn serves(&self, member: &Proxy) -> bool {
        is_ready(member) && self.world.has_serving_machine(member)
    }

    fn is_due(&self, member: &Proxy) -> bool {
        self.world.judge.of(member).due_since.is_some()
    }

    pub(super) fn gaps(&self) -> Vec<Gap> {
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
        self.gives_working_machine(spec::place_of(placement))
    }

    fn gives_working_machine(&self, place: &str) -> bool {
        let cloud = &self.world.cloud;
        cloud.refusal(place).is_none() && cloud.boot_fault(place).is_none()
    }

    /// The names of the members that do not serve. The status must have at least one of them.
    fn unready_names(&self) -> Vec<String> {
        let unready = self.active().filter(|it| !self.serves(it));
        unready.map(|it| it.name_any()).collect()
    }

    /// Whether each of several placements has had a machine since the last `kubectl px resume` that ran and never served.
    /// If some have no room for such a try, the others must have had two.
    fn has_tried_everywhere(&self) -> bool {
        let world = self.world;
        let failures = |placement: &PoolPlacement| {
            let machines = world.cloud.machines.iter();
            machines
                .filter(|it| it.place() == spec::place_of(placement))
                .filter(|it| it.created + TIME_TO_START + BOOT_TIMEOUT >= world.judge.last_resume)
                .filter(|it| it.fails_to_boot() && it.serves_until == Duration::MAX)
                .count()
        };
        let open: Vec<_> = spec::open_placements(self.pool).collect();
        let have_all_failed = open.iter().all(|it| failures(it) > 0);
        let is_none_left = open.iter().any(|it| failures(it) > 1)
            && open.iter().all(|it| failures(it) > 1 || !self.has_room(it));
        open.len() > 1 && (have_all_failed || is_none_left)
    }

    /// The pause that keeps the pool from creating members, if there is one.
    fn excuse_for_pause(&self) -> Option<Excuse> {
        if spec::open_placements(self.pool).next().is_none() {
            return Some(excuse_with("paused"));
        }
        if self.has_tried_everywhere() {
            return Some([excuse_with("px resume"), self.unready_names()].concat());
        }
        // A paused member whose deletion has begun cannot go, and the pool may wait for that.
        let is_held = self
            .members
            .iter()
            .any(|it| is_deleted(it) && it.spec.paused);
        is_held.then(|| paused_names(self.world))
    }

    /// Why the pool cannot create a member.
    fn excuse_for_missing_member(&self) -> Option<Excuse> {
        let allowed = self.allowed_placements(None);
        let is_limited =
            self.pool.spec.limits.is_some() && !allowed.iter().any(|it| self.has_room(it));
        // The status may name the limit, or a member that uses it up without serving.
        let limited = is_limited.then(|| [excuse_with("limits."), self.unready_names()].concat());
        any_of([self.excuse_for_pause(), limited])
    }

    /// Why the pool cannot replace its members.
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
        let limited = (is_limited || failing.is_some()).then(|| excuse_with("limits."));
        any_of([self.excuse_for_pause(), failing, limited])
    }

    /// Why a member does not serve, if the pool can do nothing about it.
    fn excuse_for_not_serving(&self, member: &Proxy) -> Option<Excuse> {
        let world = self.world;
        let has_spoilt_check = is_spoilt(&member.spec.health_check);
        let is_excused = if member.spec.paused || member.spec.drain || has_spoilt_check {
            true
        } else if let Some(machine) = world.machine_of(member) {
            let is_cloud_init_broken = world.secret_text(CLOUD_INIT, "cloud-init").contains(BROKEN);
            is_cloud_init_broken || self.may_keep_failing_machine(member, machine)
        } else {
            !self.has_room_anywhere(member)
        };
        (is_excused || self.has_tried_everywhere()).then(|| self.unready_names())
    }

    /// Whether the cloud would give this member a working machine, in its own place or in one that the limits allow.
    fn has_room_anywhere(&self, member: &Proxy) -> bool {
        self.gives_working_machine(spec::place_of_member(member)) || self.has_room_elsewhere(member)
    }

    fn has_room_elsewhere(&self, member: &Proxy) -> bool {
        let allowed = self.allowed_placements(Some(member));
        let is_other = |it: &&&PoolPlacement| spec::place_of(it) != spec::place_of_member(member);
        allowed.iter().filter(is_other).any(|it| self.has_room(it))
    }

    /// Whether a machine that does not serve may stay. One that has never served has no address to lose, so it has to make
    /// way for one in another placement. Otherwise it may wait for `kubectl px resume` if it does not fail alone.
    fn may_keep_failing_machine(&self, member: &Proxy, machine: &Machine) -> bool {
        let world = self.world;
        if !machine.has_served(world.now()) {
            if self.has_room_elsewhere(member) {
                return false;
            }
            if !self.has_room_anywhere(member) {
                return true;
            }
        }
        let fails = |it: &&&Arc<Proxy>| {
            let works = world.has_serving_machine(it) && !is_spoilt(&it.spec.health_check);
            !is_deleted(it) && count_machines_ever(world, it) > 0 && !works
        };
        let has_company = self.members.iter().filter(fails).count() > 1;
        let is_resumed =
            failing_since(machine, world.now()) + TIME_TO_GIVE_UP < world.judge.last_resume;
        has_company && !is_resumed
    }

    /// A member that has no machine, although a placement that has not failed lately has room for it.
    pub(super) fn waiting_beside_room(&self) -> Option<String> {
        let world = self.world;
        let is_untried = |it: &&PoolPlacement| self.has_room(it) && !spec::may_avoid(world, it);
        let mut waiting = self
            .active()
            .filter(|it| world.machine_of(it).is_none() && !it.spec.paused && !it.spec.drain);
        let member = waiting.find(|it| self.allowed_placements(Some(it)).iter().any(is_untried))?;
        Some(member.name_any())
    }
}
