//! Tests of `replaceBanned`, with which a pool replaces the members that a site has banned.
//!
//! They play a pool, its members and the lease API in memory. A *pass* is one reconciliation of the
//! pool. The operator keeps nothing between passes, as if it restarted after each.
//!
//! Members are named m0, m1 and so on, in the order of their creation, and are ready at once. So in
//! a pool of one member, the name m3 means that there were three replacements.

use std::collections::BTreeMap;

use crawl_api::ban_replacement::{KeptFor, MemberBan, ReplaceBanned};
use crawl_api::conditions as c;
use crawl_api::names::{ANNOTATION_RESUME, ANNOTATION_SURPLUS_SINCE};
use crawl_api::pool::{PoolLimits, ProxyPool};
use crawl_api::proxy::{Phase, Proxy};
use kube::ResourceExt;

use super::expectations::Expectations;
use super::lease_counts::LeaseCounts;
use super::plan::{Action, plan};
use super::tests::{at, member, pool, provisioned, state_at};
use super::{banned, status};
use crate::lease_api_client::BanView;

const SHOP: &str = "shop.example";

/// A pool, its members, and what the lease API reports about their bans.
struct World {
    pool: ProxyPool,
    /// The members are named m0, m1 and so on.
    proxies: BTreeMap<String, Proxy>,
    bans: Vec<MemberBan>,
    /// The seconds that the cooldown after a first ban lasts.
    first_cooldown: Option<u32>,
    /// How many bans of other namespaces the lease API ignores. An older one does not report that.
    ignored: u32,
    api_is_down: bool,
    /// The present time, in seconds. Each pass advances it by one second.
    second: i64,
    /// How many members the pool has ever created.
    created: usize,
    /// The most members that existed at one time.
    peak: usize,
}

impl World {
    /// A settled pool with the defaults of `replaceBanned`: it replaces a member whose cooldown lasts longer than
    /// 300 seconds.
    fn new(replicas: i32) -> Self {
        let mut pool = pool(replicas);
        pool.spec.replace_banned = Some(ReplaceBanned::default());
        let mut world = Self {
            pool,
            proxies: BTreeMap::new(),
            bans: Vec::new(),
            first_cooldown: Some(600),
            ignored: 0,
            api_is_down: false,
            second: 0,
            created: 0,
            peak: 0,
        };
        world.settle();
        world
    }

    /// Adds a ban with ten minutes of cooldown left, which is enough for a replacement. It runs no pass, and the
    /// cooldown does not run down.
    fn ban(&mut self, member: &str, site: &str) -> &mut MemberBan {
        let ban = MemberBan {
            member: member.into(),
            site: Some(site.into()),
            seconds_left: 600,
            ..MemberBan::default()
        };
        self.bans.push(ban);
        self.bans.last_mut().unwrap()
    }

    /// Bans the newest member for [`SHOP`] after it has worked for a while, and lets the pool react.
    fn ban_newest(&mut self) {
        self.ban_newest_with(|_| {});
    }

    /// Like [`Self::ban_newest`], but `change` edits the ban before the pool sees it.
    fn ban_newest_with(&mut self, change: fn(&mut MemberBan)) {
        change(self.ban(&format!("m{}", self.created - 1), SHOP));
        self.settle();
    }

    /// Runs one pass, and returns whether the members or the pool's status have changed.
    fn pass(&mut self) -> bool {
        self.second += 1;
        let proxies: Vec<_> = self.proxies.values().cloned().collect();
        let now = at(self.second);
        let mut state = state_at(&self.pool, &proxies, &Expectations::default(), now, 0);
        state.lease_counts = LeaseCounts::NoLeaseApi;
        let view = if self.api_is_down {
            BanView::Unavailable("503".into())
        } else {
            BanView::Known {
                bans: self.bans.clone(),
                first_cooldown: self.first_cooldown,
                ignored: self.ignored,
            }
        };
        let bans = banned::plan_bans(&self.pool, &state.members, &view, now);
        if let Some(bans) = &bans {
            bans.mark(&mut state.members);
        }
        let has_acted = self.apply(plan(&state));
        let mut status = status::compute_status(&self.pool, &state, None, now);
        banned::set_status(&mut status, bans, now);
        let previous_status = self.pool.status.replace(status);
        has_acted || previous_status != self.pool.status
    }

    /// Carries out an action, and returns whether the members have changed.
    fn apply(&mut self, action: Action) -> bool {
        let before = self.proxies.clone();
        if let Action::Create(count, _) = action {
            for _ in 0..count {
                let name = format!("m{}", self.created);
                let proxy = provisioned(member(&name, self.second), Phase::Ready);
                self.proxies.insert(name, proxy);
                self.created += 1;
            }
        } else if let Action::Delete(_, members) = action {
            for member in members {
                self.proxies.remove(&member.name);
            }
        } else if let Action::MarkSurplus(members) = action {
            for member in members {
                let annotations = self
                    .proxies
                    .get_mut(&member.name)
                    .unwrap()
                    .annotations_mut();
                annotations.insert(ANNOTATION_SURPLUS_SINCE.into(), at(self.second).to_string());
            }
        } else {
            assert_eq!(action, Action::Nothing);
        }
        self.peak = self.peak.max(self.proxies.len());
        self.proxies != before
    }

    /// Runs passes until one changes nothing.
    fn settle(&mut self) {
        for _ in 0..200 {
            let has_changed = self.pass();
            if !has_changed {
                return;
            }
        }
        panic!("the passes do not end");
    }

    /// Runs passes until a member is created.
    fn begin_replacement(&mut self) {
        let before = self.created;
        for _ in 0..9 {
            self.pass();
            if self.created > before {
                return;
            }
        }
        panic!("no member is created");
    }

    fn names(&self) -> Vec<&str> {
        self.proxies.keys().map(String::as_str).collect()
    }

    /// Asserts that the condition `BanReplacement` has this reason, and this text in its message.
    #[track_caller]
    fn assert_says(&self, reason: &str, text: &str) {
        let condition = self.pool.condition(c::BAN_REPLACEMENT).unwrap();
        assert_eq!(condition.reason, reason, "{condition:?}");
        assert!(condition.message.contains(text), "{condition:?}");
    }

    /// Sets the annotation that `kubectl px resume` sets, and lets the pool react.
    fn resume(&mut self, time: &str) {
        let annotations = self.pool.annotations_mut();
        annotations.insert(ANNOTATION_RESUME.into(), time.into());
        self.settle();
    }
}

/// A first ban would last 120 seconds, and `minCooldownSeconds` is 300. So no first ban could replace a member.
#[test]
fn a_pool_says_when_the_first_cooldown_is_too_short_for_a_replacement() {
    let mut world = World::new(2);
    world.first_cooldown = Some(120);
    world.pass();
    world.assert_says(
        c::REASON_NO_BANNED_MEMBERS,
        "may last only 120 s, which is too short",
    );
}

#[test]
fn a_pool_says_how_many_bans_it_ignores_and_replaces_nothing_for_them() {
    let mut world = World::new(2);
    for (ignored, text) in [
        (1, ". 1 ban from another namespace is ignored"),
        (2, ". 2 bans from other namespaces are ignored"),
    ] {
        world.ignored = ignored;
        world.settle();
        world.assert_says(c::REASON_NO_BANNED_MEMBERS, text);
        world.assert_says(c::REASON_NO_BANNED_MEMBERS, "trustedNamespaces");
    }
    assert_eq!(world.names(), ["m0", "m1"]);
}

/// The first pass only stores the choice of m0, and a later one creates m2. A replacement that has begun goes on,
/// even though the cooldown is then almost over.
#[test]
fn a_banned_member_goes_after_its_successor_has_come() {
    let mut world = World::new(2);
    world.ban("m0", SHOP);
    world.pass();
    assert_eq!(world.names(), ["m0", "m1"], "the choice is stored first");
    world.assert_says(c::REASON_REPLACING_BANNED, "m0 is banned by shop.example");
    world.begin_replacement();
    assert_eq!(world.names(), ["m0", "m1", "m2"]);
    world.bans[0].seconds_left = 5;
    world.settle();
    assert_eq!(world.names(), ["m1", "m2"]);
    world.assert_says(c::REASON_NO_BANNED_MEMBERS, "");
}

#[test]
fn nothing_is_replaced_for_a_short_cooldown_or_without_the_field() {
    let mut world = World::new(1);
    // A cooldown has to last longer than `minCooldownSeconds`, which is 300 by default.
    world.ban_newest_with(|ban| ban.seconds_left = 300);
    world.pool.spec.replace_banned = None;
    world.ban_newest();
    assert_eq!(world.created, 1);
    assert_eq!(world.pool.condition(c::BAN_REPLACEMENT), None);
    assert_eq!(world.pool.status.unwrap().ban_replacement, None);
}

#[test]
fn a_member_stays_while_it_is_needed_or_its_site_is_blocked() {
    for (kept_for, text) in [
        (KeptFor::Session, "a session needs"),
        (KeptFor::OtherSite, "another site"),
        (KeptFor::SiteBlocked, "blocked"),
    ] {
        let mut world = World::new(1);
        world.ban("m0", SHOP).kept_for = Some(kept_for);
        world.settle();
        assert_eq!(world.created, 1);
        world.assert_says(c::REASON_BANNED_MEMBERS_KEPT, text);
        world.bans[0].kept_for = None;
        world.settle();
        assert_eq!(world.names(), ["m1"]);
    }
}

/// A session needs m0 after its successor m2 was created, so the pool keeps both. When m1 is banned too, m2
/// replaces that one, and no fourth machine is bought.
#[test]
fn a_member_that_is_needed_again_waits_and_its_successor_is_bought_once() {
    let mut world = World::new(2);
    world.ban("m0", SHOP);
    world.begin_replacement();
    world.bans[0].kept_for = Some(KeptFor::Session);
    world.settle();
    assert_eq!(world.names(), ["m0", "m1", "m2"]);
    world.ban("m1", SHOP);
    world.settle();
    assert_eq!(world.names(), ["m0", "m2"], "m2 takes the place of m1");
    assert_eq!(world.created, 3);
}

/// The successor m1 exists, but m0 stays while the bans cannot be read. The lease API then says that the namespace
/// has blocked the site itself, which cancels the replacement. The pool has one member too many, and shrinks
/// without buying another.
#[test]
fn no_banned_member_is_deleted_during_an_outage_or_after_a_block() {
    let mut world = World::new(1);
    world.ban("m0", SHOP);
    world.begin_replacement();
    world.api_is_down = true;
    world.settle();
    assert_eq!(world.names(), ["m0", "m1"]);
    world.assert_says(c::REASON_LEASE_API_UNAVAILABLE, "503");
    world.api_is_down = false;
    world.bans[0].kept_for = Some(KeptFor::SiteBlocked);
    world.pass();
    assert_eq!(world.names(), ["m0", "m1"]);
    world.settle();
    assert_eq!(world.proxies.len(), 1);
    assert_eq!(world.created, 2);
}

#[test]
fn replacements_keep_the_strategy_and_the_limits() {
    // The default surge of 25 % adds two members to the eight, unless `limits.replicas` forbids it.
    for (limit, peak) in [(None, 10), (Some(8), 8)] {
        let mut world = World::new(8);
        world.pool.spec.limits = Some(PoolLimits {
            replicas: limit,
            ..PoolLimits::default()
        });
        for number in 0..8 {
            world.ban(&format!("m{number}"), SHOP);
        }
        world.settle();
        assert_eq!(world.proxies.len(), 8);
        assert_eq!(world.created, 16);
        assert_eq!(world.peak, peak);
    }
}

/// After three refused new members, bans of the shop replace no more members. Neither a year nor an annotation that
/// is no time ends that stop, but any new valid time does.
#[test]
fn it_stops_for_a_site_that_refuses_three_new_addresses_until_somebody_resumes() {
    let mut world = World::new(1);
    // A time in the future must not switch the stop off.
    world.resume("2999-01-01T00:00:00Z");
    // The ban of m0 starts the replacements. The site then refuses the new members m1, m2 and m3.
    for _ in 0..4 {
        world.ban_newest_with(|ban| ban.refused_at_once = true);
    }
    assert_eq!(world.names(), ["m3"]);
    world.second += 365 * 86_400;
    world.resume("soon");
    world.assert_says(
        c::REASON_NEW_ADDRESSES_REFUSED,
        "shop.example has refused 3 new",
    );
    world.assert_says(
        c::REASON_NEW_ADDRESSES_REFUSED,
        "kubectl px resume fleet/eu",
    );

    world.ban("m3", "news.example");
    world.settle();
    assert_eq!(world.names(), ["m4"], "other sites are not affected");
    world.ban_newest();
    assert_eq!(world.names(), ["m4"]);
    world.resume("1970-01-01T00:00:00Z");
    assert_eq!(world.names(), ["m5"]);
    world.assert_says(c::REASON_NO_BANNED_MEMBERS, "");
}

/// The ban of m0 starts the replacements, and m1 to m3 get addresses that are banned already. The stop outlasts an
/// outage of the lease API, and ends by itself with those bans. The hour that passes also renews the pool's hourly
/// limit.
#[test]
fn it_stops_if_the_provider_keeps_handing_out_banned_addresses() {
    let mut world = World::new(1);
    world.ban_newest();
    for _ in 0..3 {
        world.ban_newest_with(|ban| ban.inherited = true);
    }
    assert_eq!(world.names(), ["m3"]);
    world.assert_says(c::REASON_BANNED_ADDRESSES_REISSUED, "3 new members");

    world.api_is_down = true;
    world.settle();
    world.assert_says(c::REASON_BANNED_ADDRESSES_REISSUED, "until the cooldowns");
    world.api_is_down = false;
    world.second += 3_600;
    world.bans.clear();
    world.settle();
    world.assert_says(c::REASON_NO_BANNED_MEMBERS, "");
    world.ban_newest();
    assert_eq!(world.names(), ["m4"]);
}

/// All members are banned five times within 50 minutes, but only `limit` of them are replaced. Twenty minutes
/// later, the first replacements are over an hour old, and the same happens again.
#[test]
fn by_default_a_pool_replaces_its_own_size_in_an_hour() {
    // Even a smaller pool may replace three members in an hour.
    for (replicas, limit) in [(2, 3), (9, 9)] {
        let mut world = World::new(replicas);
        for _hour in 0..2 {
            let before = world.created;
            for _ in 0..5 {
                for name in world.proxies.clone().keys() {
                    world.ban(name, SHOP);
                }
                world.settle();
                world.second += 600;
            }
            assert_eq!(world.created - before, limit);
            world.assert_says(c::REASON_REPLACEMENT_LIMIT, "limits.createsPerHour");
            world.second += 1_200;
        }
    }
}

/// Each new member that works before its ban cancels one that was refused at once, so the count never reaches
/// three. `createsPerHour` lifts the default limit, and all twenty bans cause a replacement.
#[test]
fn it_goes_on_while_every_second_address_works() {
    let mut world = World::new(1);
    world
        .pool
        .spec
        .limits
        .get_or_insert_default()
        .creates_per_hour = Some(100);
    for _ in 0..10 {
        world.ban_newest_with(|ban| ban.refused_at_once = true);
        world.ban_newest();
    }
    assert_eq!(world.names(), ["m20"]);
}

/// The site refuses all 40 members and every new one. The pool tries one surge of 25 %, which is ten machines, and
/// then stops.
#[test]
fn a_large_pool_on_a_blocked_network_buys_few_machines() {
    let mut world = World::new(40);
    for _ in 0..100 {
        world.bans.clear();
        for name in world.proxies.clone().keys() {
            world.ban(name, SHOP).refused_at_once = true;
        }
        world.pass();
    }
    world.assert_says(c::REASON_NEW_ADDRESSES_REFUSED, "");
    assert!(world.created <= 50, "{} exceeds one surge", world.created);
    assert_eq!(world.proxies.len(), 40);
}
