//! Reports that a site refused an exit, which then rests for the site.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::ban_history::{HistoryKey, Refusal};
use super::constraints::Candidates;
use super::cooldowns::{Cooldown, CooldownKey};
use super::state::State;

/// For how many targets an exit can rest because of the reports of one namespace. Otherwise a single lease could fill the
/// store with cooldowns for invented sites.
const MAX_REPORTED_TARGETS: usize = 100;

/// How many cooldowns one change removes when they end together.
const MAX_ENDED: usize = 256;

/// Shorter extensions of a rest are ignored. Requests that were in flight together get the same `Retry-After`,
/// but their reports arrive one after the other.
const MIN_EXTENSION: Duration = Duration::from_secs(10);

/// A holder reports that a site refused the exit of its lease.
#[derive(Clone, Debug)]
pub struct RefusalReport {
    pub refusal: Refusal,
    /// As in [`Cooldown::exit`].
    pub exit: Arc<str>,
    /// As in [`Cooldown::target`].
    pub target: Arc<str>,
    pub proxy_namespace: Arc<str>,
    pub lease_namespace: Arc<str>,
    /// Monotonic time at which the lease gave the exit up. If it still has it: now.
    pub used_until: Duration,
    /// How long the site wants to get no requests.
    pub retry_after: Duration,
}

impl CooldownKey {
    /// The key for an exit and a target. Its name is always the same, so an exit has one cooldown for a target.
    pub fn for_exit(namespace: &Arc<str>, exit: &str, target: &str, shared: bool) -> Self {
        let digest = Sha256::digest(format!("{exit} {target} {shared}"));
        let hash = digest.iter().take(10).map(|byte| format!("{byte:02x}"));
        let hash: String = hash.collect();
        let exit = exit.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        Self {
            namespace: Arc::clone(namespace),
            name: format!("exit-{}-{hash}", exit.to_ascii_lowercase()).into(),
        }
    }
}

impl State {
    /// Lets an exit rest because of a report; `None` if the report changes nothing. `random` is between 0 and 1.
    pub(super) fn count_refusal(
        &mut self,
        report: &RefusalReport,
        now: Duration,
        random: f64,
    ) -> Option<Cooldown> {
        let RefusalReport {
            refusal,
            exit,
            target,
            lease_namespace,
            ..
        } = report;
        self.end_cooldowns(now);
        let histories = histories(exit, target, lease_namespace);
        let is_repeated = histories.iter().any(|key| {
            self.ban_history
                .is_repeated(key, *refusal, report.used_until)
        });
        let wanted_end = report.used_until + report.retry_after;
        let extends_rest = histories
            .iter()
            .all(|key| wanted_end > self.ban_history.rest_end(key).max(now) + MIN_EXTENSION);
        let cooldowns = self.proxies.cooldowns();
        let has_too_many =
            cooldowns.reported_targets(exit, lease_namespace) >= MAX_REPORTED_TARGETS;
        if has_too_many || (is_repeated && !extends_rest) {
            return None;
        }
        let shared = self.may_share(report, now);
        let [for_all, for_namespace] = histories;
        let (history, namespace) = if shared {
            (for_all, &report.proxy_namespace)
        } else {
            (for_namespace, lease_namespace)
        };
        let (level, rest_end) = if is_repeated {
            (
                self.ban_history.extend(history, *refusal, wanted_end),
                wanted_end,
            )
        } else {
            self.ban_history
                .add(history, *refusal, report.retry_after, now, random)
        };
        if shared {
            self.report_limit.extend(lease_namespace, exit, rest_end);
        }
        let key = CooldownKey::for_exit(namespace, exit, target, shared);
        let earlier = self.proxies.cooldowns().get(&key);
        let earlier_cause = earlier
            .filter(|_| is_repeated)
            .and_then(|earlier| earlier.cause);
        let cooldown = Cooldown {
            ends_at: earlier.map_or(rest_end, |earlier| earlier.ends_at.max(rest_end)),
            key,
            exit: Arc::clone(exit),
            target: Arc::clone(target),
            shared,
            cause: earlier_cause.or(Some((*refusal, level))),
            reporter: Some(Arc::clone(lease_namespace)),
        };
        self.start_cooldown(cooldown.clone());
        Some(cooldown)
    }

    /// Whether the exit may rest for everybody because of this report.
    fn may_share(&mut self, report: &RefusalReport, now: Duration) -> bool {
        let namespace = &report.lease_namespace;
        let mut pools = self.proxies.pools_of_others(&report.exit, namespace);
        // The proxy does not exist any more, but another one may get its exit IP.
        if pools.is_empty() && report.proxy_namespace != *namespace {
            let pool = Candidates::Namespace(Arc::clone(&report.proxy_namespace));
            let size = self.proxies.size_of(&pool);
            pools.push((pool, size));
        }
        self.report_limit
            .try_add(namespace, pools, &report.exit, now)
    }

    /// A request of a lease to a target succeeded.
    pub(super) fn count_success(
        &mut self,
        exit: &Arc<str>,
        target: &Arc<str>,
        lease_namespace: &Arc<str>,
        now: Duration,
    ) {
        for history in histories(exit, target, lease_namespace) {
            if self.ban_history.add_success(&history, now) {
                self.proxies.end_half_open(exit, target);
                self.serve_waiting();
            }
        }
    }
}

/// For everybody, and for the leases of one namespace.
fn histories(exit: &Arc<str>, target: &Arc<str>, namespace: &Arc<str>) -> [HistoryKey; 2] {
    [None, Some(Arc::clone(namespace))].map(|namespace| HistoryKey {
        exit: Arc::clone(exit),
        target: Arc::clone(target),
        namespace,
    })
}

/// Cooldowns and their objects.
impl State {
    /// Adds a cooldown whose object will be written now. [`Self::finish_cooldown_write`] must follow.
    pub(super) fn start_cooldown(&mut self, cooldown: Cooldown) {
        let key = cooldown.key.clone();
        *self.pending_cooldowns.entry(key).or_default() += 1;
        self.proxies.set_cooldown(cooldown);
    }

    /// `committed` is false if the write failed or its outcome is unknown.
    pub(super) fn finish_cooldown_write(&mut self, key: &CooldownKey, committed: bool) {
        if let Some(pending) = self.pending_cooldowns.get_mut(key) {
            *pending -= 1;
            if *pending == 0 {
                self.pending_cooldowns.remove(key);
            }
        }
        if !committed {
            self.work.cooldowns.insert(key.clone());
        }
    }

    /// Adds a cooldown that was read at start.
    pub(super) fn restore_cooldown(&mut self, cooldown: Cooldown) {
        if let Some((refusal, level)) = cooldown.cause {
            let (history, end) = (history_of(&cooldown), cooldown.ends_at);
            self.ban_history.set(history, refusal, level, end);
        }
        self.proxies.set_cooldown(cooldown);
    }

    /// Removes a cooldown before its end, and forgets the refusals that caused it.
    pub(super) fn remove_cooldown(&mut self, key: &CooldownKey) {
        if let Some(cooldown) = self.proxies.remove_cooldown(key)
            && cooldown.cause.is_some()
        {
            self.ban_history.forget(&history_of(&cooldown));
        }
        self.serve_waiting();
    }

    /// Removes cooldowns that have ended, at most [`MAX_ENDED`]. Their objects must be deleted.
    pub(super) fn end_cooldowns(&mut self, now: Duration) {
        for _ in 0..MAX_ENDED {
            let Some(ended) = self.proxies.cooldowns().first_ended(now).cloned() else {
                return;
            };
            self.proxies.start_half_open(&ended);
            self.proxies.remove_cooldown(&ended.key);
            self.work.cooldowns.insert(ended.key);
        }
    }

    /// When a cooldown ends, or when a lease for a paced target may be granted.
    pub(super) fn next_cooldown_end(&self) -> Option<Duration> {
        let next_end = self.proxies.cooldowns().next_end();
        next_end.into_iter().chain(self.next_paced_grant).min()
    }

    /// Takes the cooldowns whose objects must be read, except those that are being written.
    pub(super) fn take_outdated_cooldowns(&mut self, now: Duration) -> Vec<CooldownKey> {
        self.end_cooldowns(now);
        self.serve_waiting();
        let pending = &self.pending_cooldowns;
        let outdated = &mut self.work.cooldowns;
        outdated
            .extract_if(.., |key| !pending.contains_key(key))
            .collect()
    }
}

fn history_of(cooldown: &Cooldown) -> HistoryKey {
    HistoryKey {
        exit: Arc::clone(&cooldown.exit),
        target: Arc::clone(&cooldown.target),
        namespace: (!cooldown.shared).then(|| Arc::clone(&cooldown.key.namespace)),
    }
}
