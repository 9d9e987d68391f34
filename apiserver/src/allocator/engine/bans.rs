//! Turns the reports that a site has refused an exit into cooldowns, and counts the successes that undo such refusals.
//! [`super::cooldown_objects`] and [`super::ban_records`] keep the store in step with the results.
//!
//! A cooldown is *shared* if it applies to everybody who leases the proxy. A ban is *foreign* if it was reported from
//! another namespace than that of the proxy. A namespace can share only a limited number of foreign bans, and further
//! ones apply only to itself.
//!
//! So each report has two *histories* of earlier refusals: the shared one, and the private one of its namespace. Both
//! are read, but the report is added to only one. The *level* of a ban is the number of bans in a row in its history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::State;
use crate::allocator::limits::bad_exits::{BadResult, ExitKey};
use crate::allocator::limits::ban_history::{BanKind, HistoryKey};
use crate::allocator::limits::cooldowns::{Cooldown, CooldownKey};
use crate::allocator::limits::report_limit::ReportedExit;
use crate::allocator::model::constraints::Candidates;

/// The most targets for which the reports of one namespace can put an exit in cooldown. Otherwise a single lease
/// could fill the store with cooldowns for invented sites.
pub(crate) const MAX_REPORTED_TARGETS: usize = 100;

/// The shortest extension of a cooldown that counts. Requests that were in flight together get the same `Retry-After`,
/// but their reports arrive one after the other.
const MIN_EXTENSION: Duration = Duration::from_secs(10);

/// A holder reports that a site refused the exit of its lease.
#[derive(Clone, Debug)]
pub struct RefusalReport {
    pub refusal: BanKind,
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
    /// The uid of the proxy, if the refusal is a ban that another address could avoid.
    pub banned_proxy: Option<Arc<str>>,
}

impl RefusalReport {
    pub(super) fn shared_history(&self) -> HistoryKey {
        shared_history(&self.exit, &self.target, &self.proxy_namespace)
    }

    /// Monotonic time until which the site wants to get no requests.
    pub(super) fn wanted_end(&self) -> Duration {
        self.used_until + self.retry_after
    }
}

/// A refusal as the history of its exit has recorded it.
#[derive(Clone, Copy)]
struct RecordedRefusal {
    /// Whether its cooldown applies to everybody.
    shared: bool,
    /// Whether it was reported before, so that the report only extends its cooldown.
    is_repeated: bool,
    level: u32,
    cooldown_end: Duration,
}

impl State {
    /// Starts or extends a cooldown because of a report, and returns it. Returns `None` if the report changes
    /// nothing. `random` is between 0 and 1, and varies the length of the cooldown.
    ///
    /// The caller must write the object of a returned cooldown, and then call [`Self::finish_cooldown_write`].
    pub(crate) fn count_refusal(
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
        // The history is asked before this report changes it.
        let histories = [
            report.shared_history(),
            private_history(exit, target, lease_namespace),
        ];
        let is_repeated = histories.iter().any(|key| {
            self.ban_history
                .is_repeated(key, *refusal, report.used_until)
        });
        let wanted_end = report.wanted_end();
        let extends_cooldown = histories
            .iter()
            .all(|key| wanted_end > self.ban_history.cooldown_end(key).max(now) + MIN_EXTENSION);
        if self.has_reported_too_many(report) {
            return None;
        }
        if *refusal == BanKind::Banned {
            self.add_bad_exit(&exit_key(exit, target, lease_namespace), BadResult::Banned);
        }
        if is_repeated && !extends_cooldown {
            // The cooldown keeps its end, but may not yet say that this ban can replace the proxy.
            return self.add_missing_ban(report, random);
        }

        let recorded = self.record_refusal(report, histories, is_repeated, now, random);
        Some(self.start_reported_cooldown(report, recorded, random))
    }

    /// Adds a refusal to its shared history, or to its private one if the reporter has reached its limit on foreign bans.
    fn record_refusal(
        &mut self,
        report: &RefusalReport,
        [for_all, for_namespace]: [HistoryKey; 2],
        is_repeated: bool,
        now: Duration,
        random: f64,
    ) -> RecordedRefusal {
        // The limit must know the cooldowns from before a restart when it is asked.
        self.count_restored_cooldowns();
        let pools = self.limited_pools(report);
        let shared = self.report_limit.try_add(&pools, now);

        let history = if shared { for_all } else { for_namespace };
        let (level, cooldown_end) = if is_repeated {
            let wanted_end = report.wanted_end();
            let level = self.ban_history.extend(history, report.refusal, wanted_end);
            (level, wanted_end)
        } else {
            self.ban_history
                .add(history, report.refusal, report.retry_after, now, random)
        };
        // The ban counts against the limit until its cooldown ends, and that end is known only now.
        if shared {
            for (reported_exit, _) in &pools {
                self.report_limit.extend(reported_exit, cooldown_end);
            }
        }
        RecordedRefusal {
            shared,
            is_repeated,
            level,
            cooldown_end,
        }
    }

    /// Starts the cooldown for a report, and returns it. An earlier cooldown of the exit for this target is merged into
    /// the new one.
    fn start_reported_cooldown(
        &mut self,
        report: &RefusalReport,
        recorded: RecordedRefusal,
        random: f64,
    ) -> Cooldown {
        let RecordedRefusal {
            shared,
            is_repeated,
            level,
            cooldown_end,
        } = recorded;
        let namespace = if shared {
            &report.proxy_namespace
        } else {
            &report.lease_namespace
        };
        let mut cooldown = Cooldown {
            key: CooldownKey::for_exit(namespace, &report.exit, &report.target, shared),
            exit: Arc::clone(&report.exit),
            target: Arc::clone(&report.target),
            ends_at: cooldown_end,
            shared,
            cause: Some((report.refusal, level)),
            reporter: Some(Arc::clone(&report.lease_namespace)),
            owner_ban: None,
            tenant_ban: None,
        };
        let earlier = self.proxies.cooldowns().get(&cooldown.key);
        if let Some(earlier) = earlier {
            cooldown.ends_at = earlier.ends_at.max(cooldown_end);
            if is_repeated && earlier.cause.is_some() {
                cooldown.cause = earlier.cause;
            }
        }
        // These two bans tell the operator whether to replace the proxy, as `owner_bans.rs` explains.
        let earlier_owner_ban = earlier.and_then(|it| it.owner_ban.clone());
        let earlier_tenant_ban = earlier.and_then(|it| it.tenant_ban.clone());
        cooldown.owner_ban = self.record_owner_ban(report, earlier_owner_ban, is_repeated, random);
        if shared {
            cooldown.tenant_ban =
                self.record_tenant_ban(report, earlier_tenant_ban, is_repeated, random);
        }
        self.start_cooldown(cooldown.clone());
        cooldown
    }

    /// Whether the exit is already in cooldown for [`MAX_REPORTED_TARGETS`] because of the reporter.
    pub(crate) fn has_reported_too_many(&self, report: &RefusalReport) -> bool {
        let cooldowns = self.proxies.cooldowns();
        cooldowns.reported_targets(&report.exit, &report.lease_namespace) >= MAX_REPORTED_TARGETS
    }

    /// The pools in which a report counts against the limit on foreign bans, with their number of proxies.
    fn limited_pools(&self, report: &RefusalReport) -> Vec<(ReportedExit, usize)> {
        let owner = &report.proxy_namespace;
        let reporter = &report.lease_namespace;
        if owner == reporter {
            return Vec::new();
        }
        let mut pools = self.pools_with_exit(&report.exit, owner);
        // The proxy does not exist any more, but another one may get its exit IP.
        if pools.is_empty() {
            pools.insert(Candidates::Namespace(Arc::clone(owner)));
        }
        let sized = pools.into_iter().map(|pool| {
            let size = self.proxies.size_of(&pool);
            let exit = ReportedExit {
                reporter: Arc::clone(reporter),
                pool,
                exit: Arc::clone(&report.exit),
            };
            (exit, size)
        });
        sized.collect()
    }

    /// The pools of `owner` that have a proxy with this exit. A proxy without a pool counts as a member of a pool
    /// with all proxies of its namespace.
    fn pools_with_exit(&self, exit: &str, owner: &Arc<str>) -> BTreeSet<Candidates> {
        let infos = self
            .proxies
            .infos_with_exit(exit)
            .filter(|info| info.namespace == *owner);
        let pools = infos.map(|info| match &info.pool {
            Some(pool) => Candidates::Pool(pool.clone()),
            None => Candidates::Namespace(Arc::clone(owner)),
        });
        pools.collect()
    }

    /// Counts restored cooldowns against the limit on foreign bans, because their own records may not have been
    /// stored. A cooldown whose exit is in no known pool yet stays in `uncounted` for the next call.
    fn count_restored_cooldowns(&mut self) {
        for key in std::mem::take(&mut self.uncounted) {
            let cooldown = self.proxies.cooldowns().get(&key);
            let Some(Cooldown {
                exit,
                ends_at,
                reporter: Some(reporter),
                ..
            }) = cooldown
            else {
                continue;
            };
            let pools = self.pools_with_exit(exit, &key.namespace);
            if pools.is_empty() {
                self.uncounted.push(key);
            }
            for pool in pools {
                let reported = ReportedExit {
                    reporter: Arc::clone(reporter),
                    pool,
                    exit: Arc::clone(exit),
                };
                self.report_limit.extend(&reported, *ends_at);
            }
        }
    }

    /// Counts a successful request of a lease. After a cooldown, that lowers the level of the exit's bans.
    pub(crate) fn count_success(
        &mut self,
        exit: &Arc<str>,
        target: &Arc<str>,
        lease_namespace: &Arc<str>,
        now: Duration,
    ) {
        let owners: BTreeSet<_> = self
            .proxies
            .infos_with_exit(exit)
            .map(|info| &info.namespace)
            .collect();
        let shared = owners
            .into_iter()
            .map(|owner| shared_history(exit, target, owner));
        let histories: Vec<_> = shared
            .chain([private_history(exit, target, lease_namespace)])
            .collect();
        for history in histories {
            let has_undone_refusal = self.ban_history.add_success(&history, now);
            if has_undone_refusal {
                // The site accepts the exit again, so new leases for it need not be spaced out any more.
                self.proxies.end_half_open(exit, target);
            }
        }
    }
}

/// The key of the bans that count for everybody who leases the proxies of a namespace.
fn shared_history(exit: &Arc<str>, target: &Arc<str>, proxy_namespace: &Arc<str>) -> HistoryKey {
    HistoryKey {
        exit: Arc::clone(exit),
        target: Arc::clone(target),
        namespace: Arc::clone(proxy_namespace),
        shared: true,
    }
}

/// The key of the bans that count only for the leases of one namespace.
fn private_history(exit: &Arc<str>, target: &Arc<str>, lease_namespace: &Arc<str>) -> HistoryKey {
    HistoryKey {
        exit: Arc::clone(exit),
        target: Arc::clone(target),
        namespace: Arc::clone(lease_namespace),
        shared: false,
    }
}

pub(super) fn exit_key(exit: &Arc<str>, target: &Arc<str>, lease_namespace: &Arc<str>) -> ExitKey {
    ExitKey {
        namespace: Arc::clone(lease_namespace),
        target: Arc::clone(target),
        exit: Arc::clone(exit),
    }
}
