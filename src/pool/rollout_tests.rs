//! Tests each rule of a pool's rolling update, or *rollout*, on a small model of a pool and its
//! cloud. `crate::simulation` has the tests with random histories.
//!
//! A *pass* is one reconciliation of the pool. `settle` runs passes while the cloud stands still,
//! and `tick` lets the cloud start and delete instances. A *surge* is the members that a rollout
//! may create beyond `replicas`.
//!
//! Every pass also runs `check`, which asserts the rules that hold for all rollouts.

use std::collections::BTreeMap;

use crawl_api::pool::{PoolLimits, PoolStrategy};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::lease_counts::LeaseCounts;
use super::limits::{self, Headroom};
use super::member::{Member, Outdated, Readiness};
use super::plan::{Action, DeletionReason, MIN_BATCH, plan};
use super::rollout::{Rollout, Step};
use super::state::PoolState;
use super::tests::known_leases;

/// The state of a simulated member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    /// It boots.
    Starting,
    /// The provider has no capacity for it.
    NoCapacity,
    /// It is Ready and available.
    Available,
    /// It has an instance and fails.
    Failing,
}

#[derive(Clone, Debug)]
struct SimulatedMember {
    id: usize,
    template: usize,
    health: Health,
    leases: i32,
}

#[derive(Clone, Copy)]
struct MaxSurge(i32);

#[derive(Clone, Copy)]
struct MaxUnavailable(i32);

/// A simulated pool and its provider.
#[derive(Clone, Debug)]
struct Simulation {
    replicas: usize,
    /// `strategy.maxSurge`.
    surge: i32,
    /// `strategy.maxUnavailable`.
    unavailable: i32,
    /// A number that identifies the present template.
    template: usize,
    /// Whether the members of the present template become available.
    works: bool,
    /// How many instances the provider allows.
    quota: usize,
    /// `limits.replicas`.
    limit: Option<u32>,
    members: Vec<SimulatedMember>,
    /// The IDs of the deleted members whose instances still exist.
    terminating: Vec<usize>,
    /// `status.deleteFirst`, which one pass leaves for the next.
    delete_first: bool,
    /// How many members the pool has ever created.
    created: usize,
}

impl Simulation {
    fn new(replicas: usize, surge: i32, unavailable: i32) -> Self {
        Self {
            replicas,
            surge,
            unavailable: if surge == 0 {
                unavailable.max(1)
            } else {
                unavailable
            },
            template: 0,
            works: true,
            quota: usize::MAX,
            limit: None,
            members: Vec::new(),
            terminating: Vec::new(),
            delete_first: false,
            created: 0,
        }
    }

    fn state(&self) -> PoolState {
        PoolState {
            replicas: self.replicas,
            members: self
                .members
                .iter()
                .map(|model| self.member(model))
                .collect(),
            surplus: Vec::new(),
            max_replicas_for_cooldowns: None,
            ownerless: Vec::new(),
            expected: 0,
            terminating: self.terminating.len(),
            paused_terminating: Vec::new(),
            outdated_paused_terminating: 0,
            requests: Vec::new(),
            template_provider: None,
            placements: Vec::new(),
            trials: None,
            spread: None,
            headroom: self.headroom(),
            unpriced: 0,
            price_per_hour: None,
            template_problem: None,
            has_max_age: false,
            strategy: PoolStrategy {
                max_surge: IntOrString::Int(self.surge),
                max_unavailable: IntOrString::Int(self.unavailable),
                min_ready_seconds: 0,
            },
            delete_first: self.delete_first,
            lease_counts: LeaseCounts::NotRead,
            list: None,
            next_change: None,
        }
    }

    fn headroom(&self) -> Headroom {
        let limits = PoolLimits {
            replicas: self.limit,
            ..PoolLimits::default()
        };
        let placed = vec![None; self.members.len() + self.terminating.len()];
        limits::compute_headroom(&limits, &[], &placed, 0)
    }

    fn member(&self, model: &SimulatedMember) -> Member {
        let SimulatedMember {
            id,
            template,
            health,
            leases: _,
        } = model;
        Member {
            name: format!("m{id:04}"),
            uid: id.to_string(),
            version: None,
            readiness: match health {
                Health::Starting | Health::NoCapacity => Readiness::NeverProvisioned,
                Health::Failing => Readiness::NotReady,
                Health::Available => Readiness::Ready,
            },
            available: *health == Health::Available,
            failure: (*health == Health::Failing).then(|| "ConnectionRefused: m".into()),
            outdated: (*template != self.template).then_some(Outdated::Template),
            due_since: None,
            has_old_password: false,
            obstacle: None,
            price: 0,
            paid_until: None,
            has_lost_finalizer: false,
            patch: None,
            has_outdated_status: false,
            created: Timestamp::from_second(i64::try_from(*id).unwrap()).unwrap(),
            machine_created: Timestamp::from_second(i64::try_from(*id).unwrap()).unwrap(),
            has_served: *health == Health::Available,
            keeps_served_machine: *health == Health::Available,
            provider: None,
            placement: None,
            outside: None,
            later_requests: Vec::new(),
            is_drained: false,
            is_paused: false,
            relocatable: *health == Health::NoCapacity,
            lacks_capacity: *health == Health::NoCapacity,
            stock_remedy: None,
            is_booting: *health == Health::Starting,
            failed_boot: None,
            end_cause: None,
            machine_cause: None,
            next_change: None,
        }
    }

    fn available(&self) -> usize {
        let is_available = |model: &&SimulatedMember| model.health == Health::Available;
        self.members.iter().filter(is_available).count()
    }

    fn leases(&self) -> BTreeMap<String, i32> {
        let of = |model: &SimulatedMember| (model.id.to_string(), model.leases);
        self.members.iter().map(of).collect()
    }

    /// Runs one pass. Returns whether it has changed anything.
    fn pass(&mut self) -> bool {
        let mut state = self.state();
        let mut action = plan(&state);
        if action == Action::CountLeases {
            state.lease_counts = known_leases(self.leases());
            action = plan(&state);
        }
        // Here leases end at once. surplus_tests.rs has members whose leases last.
        if let Action::MarkSurplus(members) = action {
            action = Action::Delete(DeletionReason::TooMany, members);
        }
        let rollout = Rollout::of(&state);
        self.delete_first = rollout.delete_first;
        self.check(&action, &rollout);
        match action {
            Action::Nothing => false,
            Action::Create(count, _) => {
                for _ in 0..count {
                    self.members.push(SimulatedMember {
                        id: self.created,
                        template: self.template,
                        health: Health::Starting,
                        leases: 0,
                    });
                    self.created += 1;
                }
                true
            },
            Action::Delete(_, gone) => {
                for member in gone {
                    let id: usize = member.uid.parse().unwrap();
                    self.members.retain(|model| model.id != id);
                    self.terminating.push(id);
                }
                true
            },
            other @ (Action::Patch(_)
            | Action::Adopt(_)
            | Action::WithdrawCauses(_)
            | Action::CountLeases
            | Action::AwaitLeases
            | Action::CreateListed(_)
            | Action::WriteSecrets(_)
            | Action::TryPasswords(_)
            | Action::MarkSurplus(_)
            | Action::Reuse(_)
            | Action::SetDeadlines(_)
            | Action::Unlist(_)
            | Action::Relist(_)) => {
                panic!("{other:?}")
            },
        }
    }

    /// Checks the rules that every action has to follow.
    fn check(&self, action: &Action, rollout: &Rollout) {
        let present = self.members.len();
        let surge = usize::try_from(self.surge).unwrap();
        match action {
            Action::Create(count, _) => {
                assert!(*count > 0);
                let after = present + count;
                assert!(
                    after <= self.replicas + surge,
                    "more than replicas and surge"
                );
                if rollout.delete_first {
                    let instances = after + self.terminating.len();
                    assert!(instances <= self.replicas, "more instances than replicas");
                } else if rollout.step != Step::Complete {
                    let instances = after + self.terminating.len();
                    assert!(
                        instances <= self.replicas + surge,
                        "more instances than replicas and surge"
                    );
                }
            },
            Action::Delete(reason, gone) => {
                assert!(!gone.is_empty());
                let available = gone.iter().filter(|member| member.available).count();
                if *reason == DeletionReason::Outdated {
                    assert!(gone.iter().all(|member| member.outdated.is_some()));
                    let max_unavailable = usize::try_from(self.unavailable).unwrap();
                    let max_unavailable = if rollout.delete_first {
                        max_unavailable.max(1)
                    } else {
                        max_unavailable
                    };
                    let floor = rollout.desired.saturating_sub(max_unavailable);
                    let left = self.available() - available;
                    assert!(
                        available == 0 || left >= floor,
                        "fewer available than allowed"
                    );
                } else {
                    assert_eq!(*reason, DeletionReason::TooMany);
                    assert!(present > self.replicas, "a scale-up deletes nothing");
                }
                self.check_order(*reason, gone);
            },
            Action::Nothing
            | Action::Patch(_)
            | Action::Adopt(_)
            | Action::WithdrawCauses(_)
            | Action::CountLeases
            | Action::AwaitLeases
            | Action::CreateListed(_)
            | Action::WriteSecrets(_)
            | Action::TryPasswords(_)
            | Action::MarkSurplus(_)
            | Action::Reuse(_)
            | Action::SetDeadlines(_)
            | Action::Unlist(_)
            | Action::Relist(_) => {},
        }
    }

    /// Checks that no member is deleted before a less useful one.
    fn check_order(&self, reason: DeletionReason, gone: &[Member]) {
        let leases = self.leases();
        let rank = |member: &Member| match member.readiness {
            Readiness::Ready => (member.readiness, leases[&member.uid]),
            // Leases of a member that does not work do not count.
            Readiness::NeverProvisioned | Readiness::Failed | Readiness::NotReady => {
                (member.readiness, 0)
            },
        };
        let most_useful_deleted = gone.iter().map(rank).max().unwrap();
        let stays = self
            .members
            .iter()
            .map(|model| self.member(model))
            .filter(|member| reason == DeletionReason::TooMany || member.outdated.is_some())
            .filter(|member| !gone.iter().any(|other| other.uid == member.uid));
        for member in stays {
            assert!(
                rank(&member) >= most_useful_deleted,
                "{} should have gone first",
                member.name
            );
        }
    }

    /// Runs passes until one changes nothing.
    fn settle(&mut self) {
        for _ in 0..200 {
            let has_changed = self.pass();
            if !has_changed {
                return;
            }
        }
        panic!("the passes do not end: {self:?}");
    }

    /// Advances the time: new instances boot if the provider allows it, and those of deleted
    /// members disappear.
    fn tick(&mut self) {
        self.terminating.clear();
        let running =
            |model: &&SimulatedMember| matches!(model.health, Health::Available | Health::Failing);
        let mut instances = self.members.iter().filter(running).count();
        for model in &mut self.members {
            let fails = model.template == self.template && !self.works;
            model.health = match model.health {
                Health::Starting | Health::NoCapacity if instances >= self.quota => {
                    Health::NoCapacity
                },
                Health::Starting | Health::NoCapacity => {
                    instances += 1;
                    if fails {
                        Health::Failing
                    } else {
                        Health::Available
                    }
                },
                Health::Failing if !fails => Health::Available,
                same @ (Health::Failing | Health::Available) => same,
            };
        }
    }

    /// A pool whose members are all available and up to date, with `maxSurge: 1` and
    /// `maxUnavailable: 0`.
    fn settled(replicas: usize) -> Self {
        Self::settled_with(replicas, MaxSurge(1), MaxUnavailable(0))
    }

    /// A pool with this strategy, whose members are all available and up to date.
    fn settled_with(
        replicas: usize,
        MaxSurge(surge): MaxSurge,
        MaxUnavailable(unavailable): MaxUnavailable,
    ) -> Self {
        let mut pool = Self::new(replicas, surge, unavailable);
        for _ in 0..=replicas.div_ceil(MIN_BATCH) {
            pool.settle();
            pool.tick();
        }
        assert_eq!(pool.available(), replicas);
        pool
    }

    /// Outdates all members, with a template number that none of them has.
    fn change_to_working_template(&mut self) {
        self.template = self.created + 1;
        self.works = true;
    }

    /// Outdates all members, with a template whose members get an instance and then fail.
    fn change_to_broken_template(&mut self) {
        self.template = self.created + 1;
        self.works = false;
    }

    fn step(&self) -> Step {
        Rollout::of(&self.state()).step
    }

    /// How many members have the present template.
    fn updated(&self) -> usize {
        let current = |model: &&SimulatedMember| model.template == self.template;
        self.members.iter().filter(current).count()
    }
}

/// Although the surge allows three new members, the rollout first tries the template with one.
#[test]
fn the_rollout_waits_until_the_first_new_member_is_available() {
    let mut pool = Simulation::settled_with(10, MaxSurge(3), MaxUnavailable(2));
    pool.change_to_working_template();
    pool.settle();
    assert_eq!(pool.updated(), 1);
    assert_eq!(pool.members.len(), 11);
    assert_eq!(pool.step(), Step::Wait);
    pool.tick();
    pool.settle();
    assert_eq!(pool.updated(), 3, "the whole surge");
}

#[test]
fn a_rollout_halts_when_the_new_member_fails_and_continues_with_a_corrected_template() {
    let mut pool = Simulation::settled_with(5, MaxSurge(2), MaxUnavailable(0));
    let good = pool.template;
    pool.change_to_broken_template();
    for _ in 0..5 {
        pool.settle();
        pool.tick();
    }
    assert_eq!(pool.updated(), 1);
    assert_eq!(pool.available(), 5);
    assert_eq!(pool.step(), Step::Halt);

    // With the old template again, the members that were not replaced are up to date.
    let mut back = pool.clone();
    back.template = good;
    back.works = true;
    back.settle();
    assert_eq!(back.updated(), 5);
    assert_eq!(back.members.len(), 5);
    assert_eq!(back.created, pool.created, "nothing is created for that");

    pool.change_to_working_template();
    for _ in 0..20 {
        pool.settle();
        pool.tick();
    }
    assert_eq!(pool.updated(), 5);
    assert_eq!(pool.members.len(), 5);
}

/// The quota has no room for a fourth instance. The pool gives up the refused member, and then
/// deletes each old member before it creates the successor. The two terminating members are the
/// refused one and the first old one.
#[test]
fn without_capacity_for_a_surge_members_are_deleted_first() {
    let mut pool = Simulation::settled(3);
    pool.quota = 3;
    pool.change_to_working_template();
    pool.settle();
    assert_eq!(pool.members.len(), 4, "the pool tries a surge");
    pool.tick();
    let has_changed = pool.pass();
    assert!(has_changed, "the member without capacity is deleted");
    assert!(pool.delete_first);
    assert_eq!(pool.members.len(), 3);
    assert_eq!(pool.available(), 3);
    pool.settle();
    assert_eq!(pool.members.len(), 2);
    assert_eq!(pool.available(), 2);
    assert_eq!(
        pool.terminating.len(),
        2,
        "the next create waits until the instance is gone"
    );
    let mut fewest = pool.available();
    for _ in 0..20 {
        pool.tick();
        pool.settle();
        fewest = fewest.min(pool.available());
    }
    assert_eq!(pool.updated(), 3);
    assert_eq!(pool.members.len(), 3);
    assert_eq!(fewest, 2, "one at a time");
    assert!(!pool.delete_first, "reset after the rollout");
}

/// A pool above its limit could not replace a deleted member, so all five stay. Exactly at the
/// limit it can, so one member goes, and its broken successor halts the rollout.
#[test]
fn a_rollout_in_a_pool_above_its_limit_deletes_nothing() {
    for limit in [0, 2] {
        let mut pool = Simulation::settled(5);
        pool.limit = Some(limit);
        pool.change_to_broken_template();
        for _ in 0..20 {
            pool.settle();
            pool.tick();
        }
        assert_eq!(pool.available(), 5);
        assert_eq!(pool.step(), Step::Wait);
    }
    // At the limit, it deletes first and waits for the first new member.
    let mut pool = Simulation::settled(5);
    pool.limit = Some(5);
    pool.change_to_broken_template();
    for _ in 0..20 {
        pool.settle();
        pool.tick();
    }
    assert_eq!(pool.available(), 4);
    assert_eq!(pool.step(), Step::Halt);
}

/// The pool wants ten members, and its quota allows nine instances. The first new member gets none
/// until a working old one is deleted, so the rollout must not wait for it. In the end all ten are
/// updated, and one still lacks an instance.
#[test]
fn an_old_member_is_deleted_if_the_first_new_one_has_no_capacity() {
    let mut pool = Simulation::settled_with(10, MaxSurge(1), MaxUnavailable(2));
    pool.quota = 9;
    pool.members[0].health = Health::NoCapacity;
    pool.change_to_working_template();
    let mut fewest = pool.available();
    for _ in 0..40 {
        pool.settle();
        fewest = fewest.min(pool.available());
        pool.tick();
    }
    assert_eq!(pool.updated(), 10);
    assert_eq!(pool.available(), 9);
    assert_eq!(fewest, 8, "maxUnavailable is 2");
}

#[test]
fn idle_members_are_deleted_before_leased_ones() {
    let mut pool = Simulation::settled(3);
    pool.members[0].leases = 2;
    pool.members[1].leases = 1;
    pool.change_to_working_template();
    let mut gone = Vec::new();
    for _ in 0..10 {
        pool.settle();
        gone.extend(pool.terminating.iter().copied());
        pool.tick();
    }
    // These are the IDs of the members with no lease, with one lease and with two.
    assert_eq!(gone, [2, 1, 0]);
}

/// After the first replacement, three members and a terminating one fill `replicas + maxSurge`. So
/// the second successor is created only when `tick` has removed the old instance.
#[test]
fn terminating_members_count_against_the_surge() {
    let mut pool = Simulation::settled(3);
    pool.change_to_working_template();
    pool.settle();
    pool.tick();
    pool.settle();
    assert_eq!(pool.members.len(), 3);
    assert_eq!(pool.terminating.len(), 1);
    pool.settle();
    assert_eq!(
        pool.updated(),
        1,
        "the next create waits until the instance is gone"
    );
    pool.tick();
    pool.settle();
    assert_eq!(pool.updated(), 2);
}

/// The first successor is made available by hand. One old member may then go, and it is the failing
/// one with the ID 2, although others are older.
#[test]
fn outdated_members_that_do_not_work_are_deleted_first() {
    let mut pool = Simulation::settled(4);
    pool.members[2].health = Health::Failing;
    pool.change_to_working_template();
    pool.settle();
    pool.members.last_mut().unwrap().health = Health::Available;
    pool.settle();
    assert_eq!(pool.terminating, [2]);
}
