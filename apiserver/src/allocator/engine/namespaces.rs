//! Forgets what the allocator has learned from a namespace that was deleted.

use sha2::{Digest, Sha256};

use super::State;
use crate::allocator::index::recent_denials::RecentDenials;
use crate::allocator::limits::ban_record::BanKey;
use crate::allocator::model::record_op::RecordOp;

impl State {
    /// Gives the new sessions of a namespace other numbers than those of an earlier one with its name.
    /// A gateway chooses the exit by these numbers and names, so it would hand out the old exits.
    pub(crate) fn observe_namespace(&mut self, name: &str, uid: &str) {
        let digest = Sha256::digest(uid);
        let bytes = digest.iter().take(size_of::<u32>());
        let number = bytes.fold(0, |number, byte| number << 8 | i64::from(*byte));
        self.first_vendor_sessions.insert(name.into(), number);
    }

    /// Forgets all but the leases, cooldowns and limits of sites, which end with their objects. Returns
    /// the deletes of the stored bans, which the controller of bans will repeat.
    pub(crate) fn forget_namespace(&mut self, namespace: &str) -> Vec<RecordOp> {
        self.first_vendor_sessions.remove(namespace);
        for session in self.sessions.of_namespace(namespace) {
            self.end_session(&session);
        }
        for site in self.sites.keys_of(namespace) {
            self.sites.forget_learned(&site);
        }
        for key in self.proxies.cooldowns().replacements_of(namespace) {
            self.proxies.remove_cooldown(&key);
        }
        self.closed_pools.forget_namespace(namespace);
        self.host_records.forget_namespace(namespace);
        self.recent_requests.forget_namespace(namespace);
        self.recent_denials = RecentDenials::default();
        let bans = self.forget_bans(namespace);
        bans.iter().map(|key| key.write(None)).collect()
    }

    fn forget_bans(&mut self, namespace: &str) -> Vec<BanKey> {
        let mut forgotten = Vec::new();
        for key in self.ban_history.of_namespace(namespace) {
            self.ban_history.forget(&key);
            forgotten.push(BanKey::Levels(key));
        }
        for key in self.proxies.bad_exits().of_namespace(namespace) {
            self.remove_bad_exit(&key);
            forgotten.push(BanKey::BadExit(key));
        }
        let reported = self.report_limit.forget_namespace(namespace);
        forgotten.extend(reported.into_iter().map(BanKey::Reported));
        forgotten
    }
}
