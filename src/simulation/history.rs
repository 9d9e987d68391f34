//! Draws the input of one run of the simulation. Such a *history* is a pool, and the events that
//! happen to it: edits by its owner, failures of the cloud, leases, and kills of the operator. A
//! seed decides all of it. Some histories are also written by hand.
//!
//! A *place* is a zone with a machine type, and has a stock and a quota of its own. The name of a
//! zone stands for that zone with the default type.

use std::time::Duration;

use crawl_api::proxy::DeletionPolicy;
use mock_cloud::faults::FailWith;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::cloud::StopCause;
use super::kubernetes::{Kind, Propagation};

pub(super) const ZONES: [&str; 3] = ["a", "b", "c"];
/// All places of the pool. The Proxy without a pool runs in [`DEFAULT_ZONE`].
pub(super) const PLACES: [&str; 4] = ["a", "b", "c", LARGE_PLACE];
/// The zone that the mock provider chooses if a Proxy names none.
pub(super) const DEFAULT_ZONE: &str = "local-a";
/// The only place with another machine type. It is [`ZONE_OF_LARGE_PLACE`] with [`LARGE_TYPE`].
const LARGE_PLACE: &str = "a/large";
const ZONE_OF_LARGE_PLACE: &str = "a";
const LARGE_TYPE: &str = "large";
pub(super) const DEFAULT_TYPE: &str = "small";
/// The provider of the zones a and b.
pub(super) const FIRST_CLOUD: &str = "local";
/// The provider of [`ZONE_OF_SECOND_CLOUD`].
pub(super) const SECOND_CLOUD: &str = "other";
pub(super) const ZONE_OF_SECOND_CLOUD: &str = "c";
/// The Secret with the cloud-init of all proxies.
pub(super) const CLOUD_INIT: &str = "cloud-init";
/// A Secret with the same cloud-init. It exists once the pool has named it.
pub(super) const COPY_OF_CLOUD_INIT: &str = "same-cloud-init";
/// The operator refuses to connect to a private address that a user names. So with these URLs, its
/// direct probes, which use no proxy, open no socket.
pub(super) const PROBE_URL: &str = "http://127.0.0.1/";
pub(super) const DEAD_PROBE_URL: &str = "http://127.0.0.1/down";
/// The Secret with the password of a pool that generates none.
pub(super) const LOGIN: &str = "login";
/// A time that is longer than any history.
const FOR_EVER: Duration = Duration::from_hours(24);

#[derive(Clone, Debug)]
pub(super) struct History {
    pub seed: u64,
    pub setup: Setup,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(super) struct Setup {
    /// The spec of the pool.
    pub pool: Value,
    /// The policy of a further Proxy that belongs to no pool, if there is one.
    pub single: Option<DeletionPolicy>,
    pub boot_time: Duration,
    /// Like Compute Engine, the cloud accepts a create for which it has no room, and lets its operation fail.
    pub refuses_late: bool,
}

impl Setup {
    pub(super) fn use_spot(&mut self) {
        self.pool["template"]["spec"]["placement"] = json!({"spot": true});
        for placement in self.pool["placements"].as_array_mut().unwrap() {
            placement["spot"] = true.into();
        }
    }

    pub(super) fn allow_two_networks(&mut self) {
        self.pool["template"]["spec"]["auth"]["allowedCIDRs"] =
            json!(["192.0.2.0/24", "198.51.100.0/24"]);
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// The time since the step before.
    pub after: Duration,
    pub event: Event,
}

/// Chooses the member that an event happens to. The number is an index into the members that exist
/// at that time, modulo their count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pick(pub usize);

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Edit(Edit),
    ChangeCloudInit {
        works: bool,
    },
    /// The owner writes the first cloud-init into its Secret again.
    RestoreCloudInit,
    /// The owner's editor changes only the line ends of the cloud-init, and its last blank lines.
    ReformatCloudInit,
    ChangePassword,
    Pause(Pick),
    UnpauseAll,
    Drain(Pick),
    UndrainAll,
    /// The owner drains a member, and takes its machine down.
    Maintain(Pick, StopCause),
    /// The owner gives a working Proxy a health check that no machine passes.
    SpoilCheck(Pick, CheckFault),
    RepairChecks,
    /// The owner drains a member and lowers `replicas`, as the manual says for retiring a machine.
    Retire(Pick),
    Delete(Pick, DeletionPolicy, Propagation),
    /// The owner writes a Proxy with PUT, without the finalizer and the annotations of the Proxy controller.
    Put(Pick),
    DeletePool(Propagation),
    /// The zone gets a quota, which allows this number of machines beyond the present ones.
    ZoneQuota(&'static str, usize),
    /// The whole account gets a quota, which allows this number of machines beyond the present ones.
    AccountQuota(usize),
    SellOut(&'static str),
    /// Every create in the zone fails in this way.
    Fail(&'static str, FailWith),
    /// All quotas end, and no create fails any more.
    Restock,
    /// The new machines of this place, or with `None` of all places, have this fault from now on.
    SpoilBoots(Option<&'static str>, BootFault),
    /// New machines work everywhere again. Those that have a fault keep it.
    RepairBoots,
    /// The owner runs `kubectl px resume`.
    Resume,
    /// The API of the second cloud answers every call with an error for the given time. Its machines keep running.
    Outage(Duration),
    Preempt(Pick),
    /// The machine of a member keeps running, but no longer answers as a proxy.
    Break(Pick),
    /// A schedule stops all machines.
    StopAll,
    /// All machines that were shut down or have broken down work again, at their old addresses.
    StartAll,
    /// The operator gets the credentials of another account, which shows none of the present
    /// machines, or gets the old ones back.
    SwitchAccount,
    NextCreate(CreateFault),
    /// A crawler leases a proxy for this time.
    Lease(Pick, Duration),
    /// For three minutes, the operator's watch of the given kind delivers each change late by the given duration.
    Lag(Kind, Duration),
    /// The operator is killed after this number of further writes, and stays down for this time.
    Kill {
        after_writes: u32,
        down_for: Duration,
    },
}

/// A change of the pool's spec.
#[derive(Clone, Copy, Debug)]
pub(super) enum Edit {
    Scale(i32),
    RemoveReplicas,
    /// Reverses `allowedCIDRs`, which replaces no member.
    SwapNetworks,
    /// Names the other one of two Secrets with the same cloud-init, which replaces no member.
    SwapSecret,
    /// Raises the port in the template, so that all members have to be replaced.
    NextPort,
    /// Changes a label in the template, which replaces no member.
    Relabel,
    /// Removes the zone's placement, or adds it if the pool has none.
    TogglePlacement(&'static str),
    TogglePause(&'static str),
    /// Sets the price of a place, in cents per hour.
    Price(&'static str, u64),
    /// Sets `limits.replicas` to `replicas` plus the given number.
    LimitReplicas(i32),
    /// Sets `limits.pricePerHour` to what the members cost now, plus the given number of cents.
    LimitPrice(i64),
    LimitCreates(u32),
    RemoveLimits,
    /// Adds an entry to `replaceRequests`, which asks the pool to replace members.
    Request(Selection),
    /// The owner writes the pool with PUT, and the manifest has no requests.
    CancelRequests,
}

/// Which members a request replaces.
#[derive(Clone, Copy, Debug)]
pub(super) enum Selection {
    All,
    Zone(&'static str),
    Member(Pick),
    /// The request has `proxy` instead of `proxies`.
    Mistyped(Pick),
}

/// Why a working machine fails its health check.
#[derive(Clone, Copy, Debug)]
pub(super) enum CheckFault {
    WrongExitIp,
    /// The probe's URL is down. It is private, so the operator cannot find that out.
    DeadUrl,
}

/// What goes wrong with one create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CreateFault {
    LostReply,
    Hang,
    SlowBoot(Duration),
    NeverServes,
    /// The machine gets the address of one that was deleted.
    OldAddress,
}

/// What goes wrong with all new machines of a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BootFault {
    /// The cloud stops the machine while it boots.
    Stops,
    /// The cloud deletes the machine while it boots, and its operation shows no error.
    Vanishes,
    /// The machine runs, but no probe passes.
    NeverServes,
}

impl History {
    pub(super) fn draw(seed: u64) -> Self {
        let mut dice = Dice {
            rng: StdRng::seed_from_u64(seed),
        };
        let mut setup = dice.setup();
        let mut steps = Vec::new();
        // Most pools are complete before anything happens to them.
        let mut after = dice.seconds(&[0, 10, 150, 150, 150]);
        // Half of the pools are in use from then on.
        if dice.percent(50) {
            let event = Event::Lease(dice.pick(), FOR_EVER);
            steps.push(Step { after, event });
            after = Duration::ZERO;
        }
        for _ in 0..dice.rng.random_range(2..=9) {
            let event = dice.event();
            steps.push(Step { after, event });
            after = dice.seconds(&[0, 0, 0, 1, 5, 20, 20, 60, 60, 180, 420]);
        }
        // A third of the histories have machines that fail to boot. These draws come last, so that they change no other.
        let has_failed_boots = seed % 3 == 1;
        if has_failed_boots {
            dice.add_failed_boots(&mut steps);
        }
        // Half of the histories have events that must cost no address.
        if seed % 2 == 1 {
            dice.add_false_alarms(&mut setup, &mut steps);
            // No pause limits the spot machines that a cloud stops while they boot.
            if !has_failed_boots && dice.percent(30) {
                setup.use_spot();
            }
        }
        Self { seed, setup, steps }
    }

    /// A pool with the default settings that prefers these zones in their order. Each event has its minutes since the one before.
    pub(super) fn of_plain_pool(replicas: usize, zones: &[&str], events: &[(u64, Event)]) -> Self {
        let pool = json!({
            "replicas": replicas,
            "placements": zones.iter().map(|zone| placement(zone, 1)).collect::<Vec<_>>(),
            "template": {"spec": proxy_spec(json!({"generate": true}))},
        });
        let setup = Setup {
            pool,
            single: None,
            boot_time: Duration::from_secs(20),
            refuses_late: false,
        };
        let step = |&(minutes, event): &(u64, Event)| Step {
            after: Duration::from_mins(minutes),
            event,
        };
        Self {
            seed: 0,
            setup,
            steps: events.iter().map(step).collect(),
        }
    }

    /// A pool of twelve members in three zones, of which one is sold out from the start.
    pub(super) fn of_twelve_with_a_sold_out_zone(refuses_late: bool) -> Self {
        let pool = json!({
            "replicas": 12,
            "placementPolicy": "Spread",
            "placements": ZONES.map(|zone| placement(zone, 1)),
            "template": {"spec": proxy_spec(json!({"generate": true}))},
        });
        let setup = Setup {
            pool,
            single: None,
            boot_time: Duration::from_secs(20),
            refuses_late,
        };
        let steps = vec![Step {
            after: Duration::ZERO,
            event: Event::SellOut("a"),
        }];
        Self {
            seed: 0,
            setup,
            steps,
        }
    }

    /// For three hours, a crawl needs five machines every 20 minutes. Its AutoScaler removes them after 12 minutes.
    pub(super) fn of_a_crawl_three_times_an_hour(use_paid_time: bool) -> Self {
        let pool = json!({
            "replicas": 0,
            "usePaidTime": use_paid_time,
            "placements": [placement("a", 1)],
            "template": {"spec": proxy_spec(json!({"generate": true}))},
        });
        let setup = Setup {
            pool,
            single: None,
            boot_time: Duration::from_secs(20),
            refuses_late: false,
        };
        let step = |minutes, event| Step {
            after: Duration::from_mins(minutes),
            event,
        };
        let mut crawl = vec![step(8, Event::Edit(Edit::Scale(5)))];
        let leases = (0..5).map(|member| Event::Lease(Pick(member), Duration::from_mins(5)));
        crawl.extend(leases.map(|lease| step(1, lease)));
        crawl.push(step(7, Event::Edit(Edit::Scale(0))));
        Self {
            seed: 0,
            setup,
            steps: crawl.repeat(9),
        }
    }

    /// The same history without one event. The other events keep their times.
    pub(super) fn without_step(&self, index: usize) -> Self {
        let mut shorter = self.clone();
        let removed = shorter.steps.remove(index);
        if let Some(next) = shorter.steps.get_mut(index) {
            next.after += removed.after;
        }
        shorter
    }
}

pub(super) fn proxy_spec(auth: Value) -> Value {
    let mut spec = json!({
        "provider": FIRST_CLOUD,
        "cloudInit": {"secretRef": {"name": CLOUD_INIT}},
        "healthCheck": {"probeUrl": PROBE_URL},
    });
    spec["auth"] = auth;
    spec
}

pub(super) fn provider_of(zone: &str) -> &'static str {
    if zone == ZONE_OF_SECOND_CLOUD {
        SECOND_CLOUD
    } else {
        FIRST_CLOUD
    }
}

/// The name of the place with this zone and machine type.
pub(super) fn place<'a>(zone: &'a str, machine_type: Option<&str>) -> &'a str {
    match (zone, machine_type) {
        (_, None | Some(DEFAULT_TYPE)) => zone,
        (ZONE_OF_LARGE_PLACE, Some(LARGE_TYPE)) => LARGE_PLACE,
        (_, Some(other)) => panic!("no placement has asked for {other} in zone {zone}"),
    }
}

/// An entry of a pool's `placements` for this place.
pub(super) fn placement(place: &str, cents: u64) -> Value {
    let mut placement =
        json!({"provider": provider_of(place), "zone": place, "pricePerHour": price_text(cents)});
    if place == LARGE_PLACE {
        placement["zone"] = ZONE_OF_LARGE_PLACE.into();
        placement["machineType"] = LARGE_TYPE.into();
    }
    placement
}

pub(super) fn price_text(cents: u64) -> String {
    format!("{}.{:02}", cents / 100, cents % 100)
}

/// Draws the parts of a history. Another order of draws would give each seed another history.
///
/// A choice that a list has several times is more likely. In a `match` on a number below 100, the
/// length of each range is its chance in per cent.
struct Dice {
    rng: StdRng,
}

impl Dice {
    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).unwrap().clone()
    }

    fn seconds(&mut self, choices: &[u64]) -> Duration {
        Duration::from_secs(self.one_of(choices))
    }

    /// Returns `true` with this chance in per cent.
    fn percent(&mut self, chance: u32) -> bool {
        self.rng.random_ratio(chance, 100)
    }

    fn pick(&mut self) -> Pick {
        // There are few choices, so that two events often happen to the same member.
        Pick(self.one_of(&[0, 0, 0, 1, 2, 5]))
    }

    fn zone(&mut self) -> &'static str {
        self.one_of(&["a", "a", "b", "b", "c"])
    }

    fn place(&mut self) -> &'static str {
        self.one_of(&["a", "a", "b", "b", "c", LARGE_PLACE])
    }

    fn propagation(&mut self) -> Propagation {
        self.one_of(&[Propagation::Background, Propagation::Foreground])
    }

    fn policy(&mut self) -> DeletionPolicy {
        self.one_of(&[DeletionPolicy::Delete, DeletionPolicy::Abandon])
    }

    fn setup(&mut self) -> Setup {
        let mut pool = json!({
            "replicas": self.one_of(&[1, 2, 3, 3, 4, 4, 6, 6, 12]),
            "strategy": self.strategy(),
        });
        let mut auth = json!({"generate": true});
        match self.rng.random_range(0..100) {
            0..8 => auth["rotateSeconds"] = self.one_of(&[300, 300, 900]).into(),
            8..14 => pool["maxAgeSeconds"] = self.one_of(&[600, 1200]).into(),
            14..40 => auth = json!({"secretRef": {"name": LOGIN}}),
            _ => {},
        }
        pool["template"] = json!({"spec": proxy_spec(auth)});
        pool["template"]["spec"]["drainTimeoutSeconds"] = self.one_of(&[60, 300, 900]).into();
        let is_spread = self.percent(60);
        if is_spread {
            pool["placementPolicy"] = "Spread".into();
        }
        let zones = self.one_of(&[1, 2, 2, 3, 3]);
        let mut places = ZONES[..zones].to_vec();
        if self.percent(30) {
            places.insert(self.one_of(&[0, 1, 1]), LARGE_PLACE);
        }
        pool["placements"] = places
            .iter()
            .map(|place| self.placement(place, is_spread))
            .collect();
        if self.percent(15) {
            pool["surplusTimeoutSeconds"] = 300.into();
        }
        let uses_paid_time = self.percent(35);
        if !uses_paid_time {
            pool["usePaidTime"] = false.into();
        }
        let has_single = self.percent(15);
        let single = if has_single {
            Some(self.policy())
        } else {
            None
        };
        Setup {
            pool,
            single,
            boot_time: self.seconds(&[3, 8, 20]),
            refuses_late: self.percent(30),
        }
    }

    fn strategy(&mut self) -> Value {
        let mut strategy = self.one_of(&[
            json!({}),
            json!({}),
            json!({"maxSurge": 1, "maxUnavailable": 0}),
            json!({"maxSurge": 2, "maxUnavailable": 1}),
            json!({"maxSurge": 0, "maxUnavailable": 1}),
            json!({"maxSurge": "100%", "maxUnavailable": "50%"}),
        ]);
        strategy["minReadySeconds"] = self.one_of(&[0, 0, 30]).into();
        strategy
    }

    fn placement(&mut self, place: &str, is_spread: bool) -> Value {
        let mut placement = placement(place, self.one_of(&[1, 1, 3, 5]));
        if is_spread && self.percent(15) {
            placement["weight"] = 2.into();
        }
        placement
    }

    fn event(&mut self) -> Event {
        match self.rng.random_range(0..100) {
            0..38 => Event::Edit(self.edit()),
            38..44 => Event::ChangeCloudInit {
                works: self.percent(70),
            },
            44..46 => Event::RestoreCloudInit,
            46..48 => Event::ChangePassword,
            48..52 => Event::Pause(self.pick()),
            52..54 => Event::UnpauseAll,
            54..55 => Event::Drain(self.pick()),
            55..57 => Event::Retire(self.pick()),
            57..60 => Event::Delete(self.pick(), self.policy(), self.propagation()),
            60..63 => Event::Put(self.pick()),
            63..65 => Event::DeletePool(self.propagation()),
            65..67 => Event::ZoneQuota(self.place(), self.one_of(&[0, 1])),
            67..69 => Event::AccountQuota(self.one_of(&[0, 1])),
            69..72 => Event::SellOut(self.place()),
            72..74 => Event::Fail(
                self.place(),
                self.one_of(&[FailWith::Forbidden, FailWith::Invalid, FailWith::Transient]),
            ),
            74..76 => Event::Restock,
            76..79 => Event::Preempt(self.pick()),
            79..81 => Event::Break(self.pick()),
            81..85 => Event::NextCreate(self.create_fault()),
            85..87 => Event::Outage(self.seconds(&[30, 600])),
            87..93 => Event::Lease(self.pick(), self.seconds(&[45, 400, 100_000])),
            93..96 => Event::Lag(
                self.one_of(&[Kind::Pool, Kind::Proxy, Kind::Secret]),
                self.seconds(&[2, 20]),
            ),
            _ => Event::Kill {
                after_writes: self.rng.random_range(0..12),
                down_for: self.seconds(&[1, 15, 120]),
            },
        }
    }

    /// Spoils the boots of one or two places, or of all. Half of these faults are there from the start.
    fn add_failed_boots(&mut self, steps: &mut Vec<Step>) {
        for _ in 0..self.one_of(&[1, 1, 2]) {
            let place = self.percent(75).then(|| self.place());
            let fault = self.one_of(&[
                BootFault::Stops,
                BootFault::Vanishes,
                BootFault::NeverServes,
                BootFault::NeverServes,
            ]);
            let index = if self.percent(50) {
                0
            } else {
                self.rng.random_range(0..steps.len())
            };
            let event = Event::SpoilBoots(place, fault);
            let after = Duration::ZERO;
            steps.insert(index, Step { after, event });
        }
        // These events come late enough to meet a pool that has noticed the fault.
        for _ in 0..self.one_of(&[0, 1, 2]) {
            let other = self.event();
            let event = self.one_of(&[Event::Resume, Event::RepairBoots, other, other]);
            let after = self.seconds(&[60, 615, 640, 1300]);
            steps.push(Step { after, event });
        }
    }

    /// Inserts events that give no reason to replace a machine, or only after some time. Most are
    /// undone later, possibly after other events.
    fn add_false_alarms(&mut self, setup: &mut Setup, steps: &mut Vec<Step>) {
        setup.allow_two_networks();
        let replicas = i32::try_from(setup.pool["replicas"].as_i64().unwrap()).unwrap();
        for _ in 0..self.one_of(&[1, 2, 3]) {
            let (event, remedies) = self.false_alarm(replicas);
            let mut index = self.rng.random_range(0..=steps.len());
            let after = self.seconds(&[0, 20, 150, 150]);
            steps.insert(index, Step { after, event });
            for event in remedies {
                if self.percent(75) {
                    index = (index + self.one_of(&[1, 1, 2])).min(steps.len());
                    let after = self.seconds(&[20, 120, 280, 500, 900]);
                    steps.insert(index, Step { after, event });
                }
            }
        }
    }

    /// An event, and those that undo it.
    fn false_alarm(&mut self, replicas: i32) -> (Event, Vec<Event>) {
        match self.rng.random_range(0..100) {
            0..15 => (Event::StopAll, vec![Event::StartAll]),
            15..25 => (Event::Break(self.pick()), vec![Event::StartAll]),
            25..40 => {
                let cause = self.one_of(&[StopCause::Shutdown, StopCause::Breakdown]);
                let remedies = vec![Event::StartAll, Event::UndrainAll];
                (Event::Maintain(self.pick(), cause), remedies)
            },
            40..55 => {
                let fault = self.one_of(&[CheckFault::WrongExitIp, CheckFault::DeadUrl]);
                let spoil = Event::SpoilCheck(self.pick(), fault);
                (spoil, vec![Event::RepairChecks])
            },
            55..70 => {
                let peak = Edit::Scale(replicas + self.one_of(&[1, 2, 4]));
                (Event::Edit(peak), vec![Event::Edit(Edit::Scale(replicas))])
            },
            70..77 => (Event::ReformatCloudInit, Vec::new()),
            77..84 => (Event::Edit(Edit::SwapNetworks), Vec::new()),
            84..92 => (Event::Edit(Edit::SwapSecret), Vec::new()),
            _ => (Event::Edit(Edit::RemoveReplicas), Vec::new()),
        }
    }

    fn edit(&mut self) -> Edit {
        match self.rng.random_range(0..100) {
            0..18 => Edit::Scale(self.one_of(&[0, 1, 2, 3, 4, 6, 8, 12])),
            18..32 => Edit::NextPort,
            32..34 => Edit::Relabel,
            34..42 => Edit::TogglePlacement(self.place()),
            42..47 => Edit::TogglePause(self.place()),
            47..50 => Edit::Price(self.place(), self.one_of(&[1, 2, 4])),
            50..57 => Edit::LimitReplicas(self.one_of(&[-1, 0, 1])),
            57..68 => Edit::LimitPrice(self.one_of(&[-2, 0, 1, 2, 2, 6])),
            68..70 => Edit::LimitCreates(self.one_of(&[8, 15])),
            70..73 => Edit::RemoveLimits,
            73..97 => Edit::Request(self.selection()),
            _ => Edit::CancelRequests,
        }
    }

    fn selection(&mut self) -> Selection {
        match self.rng.random_range(0..10) {
            0..5 => Selection::All,
            5..7 => Selection::Zone(self.zone()),
            7..9 => Selection::Member(self.pick()),
            _ => Selection::Mistyped(self.pick()),
        }
    }

    fn create_fault(&mut self) -> CreateFault {
        let slow = CreateFault::SlowBoot(self.seconds(&[200, 100_000]));
        self.one_of(&[
            CreateFault::LostReply,
            CreateFault::Hang,
            slow,
            CreateFault::NeverServes,
            CreateFault::OldAddress,
        ])
    }
}
