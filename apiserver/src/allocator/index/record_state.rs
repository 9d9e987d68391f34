//! The grants record of a proxy in memory, and its writes that are pending or have failed.
//!
//! The *grants record* stores the limits of the proxy and its last *token*, the serial number under which a lease got
//! the proxy. Every grant and release writes it. After a failed write, a *resync* reads the record and the affected
//! leases again.
//!
//! A write goes from [`RecordState::start_write`] to [`RecordState::finish_write`], and several may be pending. Each
//! expects the version that the one before it leaves, so they can commit only in order. Once one has failed and none
//! is pending, the resync calls [`RecordState::set_stored`].

use std::sync::Arc;

use super::record_write::Effect;
use crate::allocator::model::grants_record::GrantsRecord;
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::proxy_info::ProxyInfo;

#[derive(Debug, Default)]
pub(crate) struct RecordState {
    /// The record as it will be stored once all pending writes have committed.
    record: GrantsRecord,
    /// Version of the record's key once all pending writes have committed; 0 if it is not stored.
    version: u64,
    pending_writes: usize,
    /// Writes that failed or may have failed. Until the store was read again, `record` and the leases may be wrong,
    /// and the proxy gets no leases.
    failed_writes: Vec<Effect>,
    /// Leases whose failed write may still be committed, because etcd can execute a call long after its timeout. Each
    /// comes with the version of the stored record from which its write can no longer commit.
    may_still_commit: Vec<(LeaseKey, u64)>,
    /// The tokens of the leases that are moving here from other proxies. Until their writes have finished, these
    /// leases still count for their old proxies.
    arriving_tokens: Vec<i64>,
}

/// What must be corrected after the record was read again.
pub(crate) struct FailedWrites {
    pub(crate) effects: Vec<Effect>,
    /// Leases whose writes had failed before the last read.
    pub(crate) earlier: Vec<LeaseKey>,
}

impl RecordState {
    pub(crate) fn latest(&self) -> &GrantsRecord {
        &self.record
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.pending_writes > 0
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failed_writes.is_empty()
    }

    /// Whether the store should be read now: a write has failed, and all others have finished.
    pub(crate) fn is_resync_due(&self) -> bool {
        self.has_failed() && !self.is_writing()
    }

    /// The leases that must be read again with the record.
    pub(crate) fn uncertain_leases(&self) -> Vec<LeaseKey> {
        let failed = self.failed_writes.iter().filter_map(Effect::lease);
        let failed_earlier = self.may_still_commit.iter().map(|(key, _)| key);
        failed.chain(failed_earlier).cloned().collect()
    }

    /// Copies the limits of the `Proxy` into the record. `None` stands for a missing object, which accepts no leases.
    /// Returns whether the record must be written for it.
    pub(super) fn update(&mut self, info: Option<&ProxyInfo>) -> bool {
        let (accepting, max_leases, revision) = match info {
            Some(info) => (
                info.accepting.is_ok(),
                info.max_leases,
                info.resource_version,
            ),
            None => (false, 0, self.record.observed_proxy_rv),
        };
        let record = &mut self.record;
        let is_stored = self.version > 0;
        let must_write =
            !is_stored || record.accepting != accepting || record.max_leases != max_leases;
        if let Some(info) = info {
            record.namespace = Arc::clone(&info.namespace);
            record.name = Arc::clone(&info.name);
        }
        record.accepting = accepting;
        record.max_leases = max_leases;
        record.observed_proxy_rv = revision;
        must_write
    }

    /// Gives out the token of a new grant, which is above `floor` and above all earlier ones.
    pub(super) fn next_token(&mut self, floor: i64) -> i64 {
        self.record.last_token = self.record.last_token.max(floor) + 1;
        self.record.last_token
    }

    pub(crate) fn arriving_tokens(&self) -> &[i64] {
        &self.arriving_tokens
    }

    pub(super) fn finish_arrival(&mut self, token: Option<i64>) {
        self.arriving_tokens.retain(|it| Some(*it) != token);
    }

    /// Counts a pending write, and returns the version that it must find in the store.
    pub(super) fn start_write(&mut self, effect: &Effect) -> u64 {
        if let Effect::Arrive(arrival) = effect {
            self.arriving_tokens.extend(arrival.lease.token);
        }
        self.pending_writes += 1;
        let expected_version = self.version;
        self.version += 1;
        expected_version
    }

    /// Ends a pending write. `failed` is its effect, unless it is known to have committed.
    pub(super) fn finish_write(&mut self, failed: Option<Effect>) {
        self.pending_writes = self.pending_writes.saturating_sub(1);
        self.failed_writes.extend(failed);
    }

    /// Replaces the record with the stored one, and returns what the caller must correct. No write may be pending.
    pub(super) fn set_stored(&mut self, record: GrantsRecord, version: u64) -> FailedWrites {
        let effects = std::mem::take(&mut self.failed_writes);
        self.arriving_tokens.clear();
        // This list is taken before `may_still_commit` changes. A lease that is dropped below may have committed just
        // before this read, so it must be corrected once more.
        let earlier = self
            .may_still_commit
            .iter()
            .map(|(key, _)| key.clone())
            .collect();
        // `self.version` is still the one from before the resync, and every failed write has expected a lower one.
        // Once the store has reached it, none of them can commit any more.
        let failed = effects.iter().filter_map(Effect::lease);
        self.may_still_commit
            .extend(failed.map(|key| (key.clone(), self.version)));
        self.may_still_commit
            .retain(|(_, impossible_from)| version < *impossible_from);
        self.record = record;
        self.version = version;
        FailedWrites { effects, earlier }
    }

    /// Notes that the record was deleted from the store.
    pub(super) fn confirm_removal(&mut self) {
        self.version = 0;
    }
}
