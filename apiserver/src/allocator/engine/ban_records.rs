//! The stored records that let the history of bans survive a restart: the number of an exit's bans in a row, the exits
//! that count against a namespace's limit on reports, and the banned exits that are chosen last.
//!
//! Memory has monotonic times, and the records have times of the wall clock. `wall` is always the present time on that
//! clock.

use std::time::Duration;

use jiff::Timestamp;

use super::State;
use crate::allocator::limits::bad_exits::BadResult;
use crate::allocator::limits::ban_record::{BanFact, BanKey, BanRecord};

impl State {
    pub(crate) fn restore_ban(&mut self, record: BanRecord, wall: Timestamp) {
        let time_left = Duration::try_from(record.until.duration_since(wall));
        let until = self.now + time_left.unwrap_or_default();
        match record.fact {
            BanFact::Levels(key, levels) => self.ban_history.restore_levels(key, levels, until),
            BanFact::Reported(exit) => self.report_limit.restore(exit, until),
            BanFact::BadExit(key) => {
                let now = self.now;
                self.proxies
                    .change_bad_exit(&key, |exits| exits.restore_ban(&key, until, now));
            },
        }
    }

    /// The records that must be written; `None` for those that must be deleted.
    pub(crate) fn take_outdated_bans(
        &mut self,
        wall: Timestamp,
    ) -> Vec<(BanKey, Option<BanRecord>)> {
        let mut keys = std::mem::take(&mut self.work.bans);
        keys.extend(
            self.ban_history
                .take_changed(self.now)
                .into_iter()
                .map(BanKey::Levels),
        );
        keys.extend(
            self.report_limit
                .take_changed(self.now)
                .into_iter()
                .map(BanKey::Reported),
        );
        let bad_exits = self.proxies.bad_exits_mut().take_changed();
        keys.extend(bad_exits.into_iter().map(BanKey::BadExit));
        keys.into_iter()
            .map(|key| (key.clone(), self.ban_record(key, wall)))
            .collect()
    }

    fn ban_record(&self, key: BanKey, wall: Timestamp) -> Option<BanRecord> {
        let (until, fact) = match key {
            BanKey::Levels(key) => {
                let (levels, until) = self.ban_history.levels(&key)?;
                (until, BanFact::Levels(key, levels))
            },
            BanKey::Reported(exit) => (self.report_limit.until(&exit)?, BanFact::Reported(exit)),
            BanKey::BadExit(key) => {
                let bad = self.proxies.bad_exits().get(&key);
                let ban = bad.filter(|it| it.result == BadResult::Banned)?;
                (ban.forgotten_at, BanFact::BadExit(key))
            },
        };
        let until = wall
            .checked_add(until.saturating_sub(self.now))
            .unwrap_or(Timestamp::MAX);
        Some(BanRecord { fact, until })
    }

    pub(crate) fn retry_bans(&mut self, keys: impl Iterator<Item = BanKey>) {
        self.work.bans.extend(keys);
    }
}
