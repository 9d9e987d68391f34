//! Decides how long the cooldown of an exit lasts, from the bans and rate limits that it has had before.
//!
//! The *level* of an exit is its number of bans in a row. Each level doubles the cooldown, and each success after the
//! cooldown takes one level off. Many requests are in flight when a site bans an exit, and all of them may be
//! reported. They count as one ban: a report counts only if its lease could still use the exit when the last cooldown
//! had ended.
//!
//! A *refusal* is either a ban or a rate limit, and each of the two has its own level. The levels are stored in
//! records of their own, and the end of a running cooldown in its `ProxyCooldown`. After a restart,
//! [`BanHistory::restore_levels`] and [`BanHistory::restore_streak`] put them together again.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;
use serde::{Deserialize, Serialize};

use super::quotas::LeaseLimits;
use crate::allocator::model::namespace_queues::NamespaceQueues;

/// How long the bans of an exit are remembered after its cooldown.
const MEMORY: Duration = Duration::from_hours(24);
/// The most pairs of an exit and a site whose bans are remembered for a namespace with the default
/// quota. Beyond it, those whose cooldown ended first are forgotten.
const MAX_EXITS: usize = 20_000;

/// No cooldown after a ban lasts longer.
pub const LONGEST_COOLDOWN: Duration = Duration::from_hours(24);

/// What the owner of the server has set for bans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BanTimes {
    /// How long an exit must be refused, while other exits work, to count as banned.
    pub patience: Duration,
    /// The first cooldown after a ban lasts between this time and twice as long.
    pub first_cooldown: Duration,
}

impl Default for BanTimes {
    fn default() -> Self {
        Self {
            patience: MAX_PAUSE,
            first_cooldown: Duration::from_mins(10),
        }
    }
}

/// How a site refuses an exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BanKind {
    RateLimited,
    Banned,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct HistoryKey {
    pub(crate) exit: Arc<str>,
    pub(crate) target: Arc<str>,
    /// The namespace of the proxy if the bans count for everybody, otherwise that of the leases.
    pub(crate) namespace: Arc<str>,
    pub(crate) shared: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BanHistory {
    pub(crate) times: BanTimes,
    limits: LeaseLimits,
    exits: HashMap<HistoryKey, Refusals>,
    /// By the time at which they are forgotten.
    by_end: NamespaceQueues<HistoryKey>,
    /// The histories whose stored record is outdated.
    changed: BTreeSet<HistoryKey>,
}

/// The numbers of refusals in a row, as they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BanLevels {
    rate_limits: u32,
    bans: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner_bans: Option<NonZeroU32>,
}

/// What is known of one exit and target.
#[derive(Clone, Copy, Debug, Default)]
struct Refusals {
    rate_limits: Streak,
    bans: Streak,
    /// The level that `bans` would have with only the reports of the proxy's namespace, and of those that its pool trusts.
    owner_bans: u32,
    forgotten_at: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    /// Refusals in a row; 0 if there was none.
    level: u32,
    cooldown_end: Duration,
}

impl BanKind {
    /// The shortest and the longest cooldown.
    fn limits(self, times: BanTimes) -> (Duration, Duration) {
        match self {
            Self::RateLimited => (Duration::from_mins(1), Duration::from_mins(15)),
            Self::Banned => (times.first_cooldown, LONGEST_COOLDOWN),
        }
    }

    /// The length of the cooldown after `level` refusals in a row. Half of the time is fixed and half is random, so
    /// that exits that were banned together do not return together. `random` is between 0 and 1.
    fn cooldown(self, times: BanTimes, level: u32, random: f64) -> Duration {
        let (min, max) = self.limits(times);
        let longest = min.saturating_mul(2_u32.saturating_pow(level)).min(max);
        let half = longest / 2;
        half + half.mul_f64(random.clamp(0.0, 1.0))
    }
}

impl Refusals {
    fn streak(&mut self, kind: BanKind) -> &mut Streak {
        match kind {
            BanKind::RateLimited => &mut self.rate_limits,
            BanKind::Banned => &mut self.bans,
        }
    }

    fn cooldown_end(&self) -> Duration {
        self.rate_limits.cooldown_end.max(self.bans.cooldown_end)
    }
}

impl BanHistory {
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Whether a refusal was counted already. `used_until` is when its lease gave the exit up, or now.
    pub(crate) fn is_repeated(
        &self,
        key: &HistoryKey,
        kind: BanKind,
        used_until: Duration,
    ) -> bool {
        let refusals = self.get(key);
        // A ban counts although a rate limit was reported just before it.
        let cooldown_end = match kind {
            BanKind::RateLimited => refusals.cooldown_end(),
            BanKind::Banned => refusals.bans.cooldown_end,
        };
        used_until < cooldown_end
    }

    /// Counts a refusal. Returns its level and when the cooldown ends.
    pub(crate) fn add(
        &mut self,
        key: HistoryKey,
        kind: BanKind,
        retry_after: Duration,
        now: Duration,
        random: f64,
    ) -> (u32, Duration) {
        self.forget_old(now);
        self.make_room_for(&key);
        let level = self.get(&key).streak(kind).level + 1;
        let cooldown_end = now + kind.cooldown(self.times, level, random).max(retry_after);
        self.set(key, kind, level, cooldown_end);
        (level, cooldown_end)
    }

    /// The length of the cooldown after the first ban of an exit.
    pub(crate) fn first_ban_cooldown(&self, random: f64) -> Duration {
        BanKind::Banned.cooldown(self.times, 1, random)
    }

    /// Counts a ban that the namespace of the proxy or a trusted one has reported, after [`Self::add`] has counted it for
    /// everybody. Returns how long the cooldown would be if no other namespace had ever reported a ban.
    pub(crate) fn add_owner_ban(&mut self, key: &HistoryKey, random: f64) -> Duration {
        let mut level = 1;
        if let Some(refusals) = self.exits.get_mut(key) {
            refusals.owner_bans += 1;
            level = refusals.owner_bans;
            self.changed.insert(key.clone());
        }
        BanKind::Banned.cooldown(self.times, level, random)
    }

    /// Extends a cooldown without counting another refusal. Returns its level.
    pub(crate) fn extend(&mut self, key: HistoryKey, kind: BanKind, cooldown_end: Duration) -> u32 {
        let level = self.get(&key).streak(kind).level.max(1);
        self.set(key, kind, level, cooldown_end);
        level
    }

    /// When the last cooldown ends; zero if there was none.
    pub(crate) fn cooldown_end(&self, key: &HistoryKey) -> Duration {
        self.get(key).cooldown_end()
    }

    /// A copy of what is known about an exit. An unknown one has the level 0.
    fn get(&self, key: &HistoryKey) -> Refusals {
        self.exits.get(key).copied().unwrap_or_default()
    }

    /// Sets the level and the end of the cooldown, and marks the stored record as outdated.
    fn set(&mut self, key: HistoryKey, kind: BanKind, level: u32, cooldown_end: Duration) {
        self.changed.insert(key.clone());
        self.replace_streak(
            key,
            kind,
            Streak {
                level,
                cooldown_end,
            },
        );
    }

    /// Sets the level and the end of the cooldown, as a `ProxyCooldown` object has them.
    /// The stored record is outdated only if it has another level.
    pub(crate) fn restore_streak(
        &mut self,
        key: HistoryKey,
        kind: BanKind,
        level: u32,
        cooldown_end: Duration,
    ) {
        if self.get(&key).streak(kind).level != level {
            self.changed.insert(key.clone());
        }
        self.replace_streak(
            key,
            kind,
            Streak {
                level,
                cooldown_end,
            },
        );
    }

    /// Replaces a streak. The entry is removed and inserted again, because its place in `by_end` changes.
    fn replace_streak(&mut self, key: HistoryKey, kind: BanKind, streak: Streak) {
        let mut refusals = self.remove(&key).unwrap_or_default();
        *refusals.streak(kind) = streak;
        refusals.forgotten_at = refusals.cooldown_end() + MEMORY;
        self.insert(key, refusals);
    }

    /// Restores the levels from a stored record. If the exit is still in cooldown, the caller must then call
    /// [`Self::restore_streak`].
    pub(crate) fn restore_levels(
        &mut self,
        key: HistoryKey,
        levels: BanLevels,
        forgotten_at: Duration,
    ) {
        let mut refusals = self.remove(&key).unwrap_or_default();
        refusals.rate_limits.level = levels.rate_limits;
        refusals.bans.level = levels.bans;
        refusals.owner_bans = levels.owner_bans.map_or(0, NonZeroU32::get);
        refusals.forgotten_at = forgotten_at;
        self.insert(key, refusals);
    }

    /// The levels that must be stored, and the time at which they are forgotten.
    pub(crate) fn levels(&self, key: &HistoryKey) -> Option<(BanLevels, Duration)> {
        let refusals = self.exits.get(key)?;
        let levels = BanLevels {
            rate_limits: refusals.rate_limits.level,
            bans: refusals.bans.level,
            owner_bans: NonZeroU32::new(refusals.owner_bans),
        };
        Some((levels, refusals.forgotten_at))
    }

    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(crate) fn take_changed(&mut self, now: Duration) -> BTreeSet<HistoryKey> {
        self.forget_old(now);
        std::mem::take(&mut self.changed)
    }

    fn insert(&mut self, key: HistoryKey, refusals: Refusals) {
        self.by_end
            .insert(&key.namespace, (refusals.forgotten_at, key.clone()));
        self.exits.insert(key, refusals);
    }

    /// Counts a successful request. Returns whether that has lowered a level, which it does only after the cooldown.
    pub(crate) fn add_success(&mut self, key: &HistoryKey, now: Duration) -> bool {
        let mut is_lowered = false;
        if let Some(refusals) = self.exits.get_mut(key)
            && refusals.cooldown_end() <= now
        {
            for streak in [&mut refusals.rate_limits, &mut refusals.bans] {
                is_lowered |= streak.level > 0;
                streak.level = streak.level.saturating_sub(1);
            }
            refusals.owner_bans = refusals.owner_bans.saturating_sub(1);
        }
        if is_lowered {
            self.changed.insert(key.clone());
        }
        is_lowered
    }

    pub(crate) fn of_namespace(&self, namespace: &str) -> Vec<HistoryKey> {
        let entries = self.by_end.of(namespace);
        entries.map(|(_, key)| key.clone()).collect()
    }

    /// Forgets the history of an exit, so that its stored record is deleted too.
    pub(crate) fn forget(&mut self, key: &HistoryKey) {
        if self.remove(key).is_some() {
            self.changed.insert(key.clone());
        }
    }

    fn remove(&mut self, key: &HistoryKey) -> Option<Refusals> {
        let refusals = self.exits.remove(key)?;
        self.by_end
            .remove(&key.namespace, &(refusals.forgotten_at, key.clone()));
        Some(refusals)
    }

    fn forget_old(&mut self, now: Duration) {
        let old: Vec<_> = self.by_end.until(now).cloned().collect();
        for (_, key) in old {
            self.forget(&key);
        }
    }

    /// Forgets at most one exit, so a stored history that is above the limit stays, but does not grow.
    fn make_room_for(&mut self, key: &HistoryKey) {
        let is_full = self.by_end.len_of(&key.namespace) >= self.limits.scale(MAX_EXITS);
        let oldest = self.by_end.of(&key.namespace).next();
        if is_full
            && !self.exits.contains_key(key)
            && let Some((_, oldest)) = oldest.cloned()
        {
            self.forget(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    fn key() -> HistoryKey {
        HistoryKey {
            exit: "203.0.113.7".into(),
            target: "shop.example".into(),
            namespace: "fleet".into(),
            shared: true,
        }
    }

    /// The lengths of the cooldowns at the levels 1 to 9, in whole minutes.
    fn minutes(kind: BanKind, random: f64) -> Vec<u64> {
        let cooldowns = (1..10).map(|level| kind.cooldown(BanTimes::default(), level, random));
        cooldowns.map(|cooldown| cooldown.as_secs() / 60).collect()
    }

    #[test]
    fn rests_double_within_their_limits_and_half_of_each_is_random() {
        assert_eq!(
            minutes(BanKind::RateLimited, 0.0),
            [1, 2, 4, 7, 7, 7, 7, 7, 7]
        );
        assert_eq!(
            minutes(BanKind::RateLimited, 1.0),
            [2, 4, 8, 15, 15, 15, 15, 15, 15]
        );
        assert_eq!(
            minutes(BanKind::Banned, 0.0),
            [10, 20, 40, 80, 160, 320, 640, 720, 720]
        );
        assert_eq!(
            minutes(BanKind::Banned, 1.0),
            [20, 40, 80, 160, 320, 640, 1280, 1440, 1440]
        );
        assert_eq!(
            BanKind::Banned.cooldown(BanTimes::default(), u32::MAX, 1.0),
            MINUTE * 1440
        );
    }

    #[test]
    fn the_owner_sets_the_first_cooldown_of_bans_but_not_of_rate_limits() {
        let times = BanTimes {
            first_cooldown: MINUTE / 2,
            ..BanTimes::default()
        };
        let cooldowns = [(1, 0.0), (1, 1.0), (2, 0.0)]
            .map(|(level, random)| BanKind::Banned.cooldown(times, level, random));
        assert_eq!(cooldowns, [MINUTE / 2, MINUTE, MINUTE]);
        assert_eq!(BanKind::RateLimited.cooldown(times, 1, 0.0), MINUTE);
    }

    #[test]
    fn a_ban_counts_again_only_for_a_lease_that_had_the_exit_after_the_rest() {
        let mut history = BanHistory::default();
        assert!(!history.is_repeated(&key(), BanKind::Banned, MINUTE));
        let add = |history: &mut BanHistory, kind, now| {
            history.add(key(), kind, Duration::ZERO, now, 0.0)
        };
        // `add` returns the level and the end of the cooldown. With `random` at 0, a first rate limit lasts 1 minute,
        // a first ban 10 minutes, and a second ban 20.
        let limited = add(&mut history, BanKind::RateLimited, MINUTE);
        assert_eq!(limited, (1, MINUTE * 2));
        assert!(history.is_repeated(&key(), BanKind::RateLimited, MINUTE));
        assert!(!history.is_repeated(&key(), BanKind::Banned, MINUTE));
        assert_eq!(add(&mut history, BanKind::Banned, MINUTE), (1, MINUTE * 11));
        for kind in [BanKind::RateLimited, BanKind::Banned] {
            assert!(history.is_repeated(&key(), kind, MINUTE * 10));
            assert!(!history.is_repeated(&key(), kind, MINUTE * 11));
        }
        let again = add(&mut history, BanKind::Banned, MINUTE * 11);
        assert_eq!(again, (2, MINUTE * 31));
    }

    #[test]
    fn a_success_after_the_rest_undoes_one_ban() {
        let mut history = BanHistory::default();
        // Reports some successes and then a ban, and returns the level of that ban.
        let mut ban = |successes: usize, now: Duration| {
            for _ in 0..successes {
                history.add_success(&key(), now);
            }
            let (level, _) = history.add(key(), BanKind::Banned, Duration::ZERO, now, 0.0);
            level
        };
        let hour = Duration::from_hours(1);
        assert_eq!(ban(0, hour), 1);
        assert_eq!(ban(1, hour), 2, "the cooldown has not ended");
        assert_eq!(ban(0, hour * 2), 3);
        assert_eq!(ban(2, hour * 4), 2);
        assert_eq!(ban(9, hour * 6), 1);
        assert_eq!(ban(0, hour * 7), 2);
        assert_eq!(ban(0, hour * 48), 1, "old bans are forgotten");
    }

    #[test]
    fn a_rest_is_never_shorter_than_the_site_demands() {
        let mut history = BanHistory::default();
        let retry_after = Duration::from_hours(3);
        let (_, end) = history.add(key(), BanKind::RateLimited, retry_after, MINUTE, 0.5);
        assert_eq!(end, MINUTE + retry_after);
    }
}
