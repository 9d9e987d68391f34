//! Schedules the dashboard's dry runs, and keeps their outcomes for all open pages.
//!
//! A dry run asks the server for a lease without creating it, and so shows whether crawlers would
//! get one. There is one for each *group*, which is a pool, or the proxies of a namespace that
//! belong to no pool.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crawl_api::proxy_endpoint::ProxyEndpoint;
use runtime_kit::Clock;
use tokio::sync::Mutex;

use super::source::Reader;
use crate::doctor::{DryRunOutcome, read_admission, try_all};
use crate::finding::{Finding, Level, Scope};

/// The time between two dry runs in a pool.
const INTERVAL: Duration = Duration::from_secs(30);
/// The shorter time that applies if the proxies have changed, so that the last outcome no longer holds.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// The most dry runs for one update of the page. In a large fleet, the other pools follow with the next updates.
const MAX_AT_ONCE: usize = 32;

#[derive(Debug, Default)]
pub(super) struct DryRunResults {
    pub(super) outcomes: Vec<(Scope, DryRunOutcome)>,
    /// The findings about admission policies and webhooks that fail. They are read only while some
    /// dry run has failed or was inconclusive.
    pub(super) admission: Vec<Finding>,
}

/// Why the proxies of a group accept no leases. It is `None` if any of them does.
type RefusalReasons = Option<BTreeSet<String>>;

/// The last dry run in a group.
struct Attempt {
    /// When it ended, on the monotonic clock.
    time: Duration,
    /// The state of the proxies then. If it changes, the outcome no longer holds.
    refusals: RefusalReasons,
    outcome: DryRunOutcome,
}

/// The last dry run of each group, and the last check of admission.
#[derive(Default)]
struct Attempts {
    by_scope: BTreeMap<Scope, Attempt>,
    admission: Vec<Finding>,
    next_admission_read: Duration,
}

#[derive(Default)]
pub(super) struct DryRuns(Mutex<Attempts>);

impl DryRuns {
    /// Makes the dry runs that are due, and returns the outcomes of all groups.
    pub(super) async fn get(
        &self,
        reader: &Reader,
        groups: BTreeSet<Scope>,
        endpoints: &[ProxyEndpoint],
    ) -> DryRunResults {
        let groups = refusals_by_group(groups, endpoints);
        let mut state = self.0.lock().await;
        state.by_scope.retain(|group, _| groups.contains_key(group));
        let due = state.due(&groups, reader.clock.elapsed());
        for (group, outcome) in try_all(&reader.session, due).await {
            let attempt = Attempt {
                time: reader.clock.elapsed(),
                refusals: groups.get(&group).cloned().flatten(),
                outcome,
            };
            state.by_scope.insert(group, attempt);
        }
        let may_be_refused_by_admission = state.by_scope.values().any(|attempt| {
            matches!(
                attempt.outcome,
                DryRunOutcome::Inconclusive(_) | DryRunOutcome::Failed(_)
            )
        });
        if !may_be_refused_by_admission {
            state.admission.clear();
        } else if reader.clock.elapsed() >= state.next_admission_read {
            let findings = Box::pin(read_admission(&reader.session)).await.into_iter();
            state.admission = findings
                .filter(|found| found.level == Level::Fail)
                .collect();
            state.next_admission_read = reader.clock.elapsed() + INTERVAL;
        }
        state.results(&groups)
    }
}

impl Attempts {
    /// The groups that need a new dry run. Those that have waited longest come first.
    fn due(&self, groups: &BTreeMap<Scope, RefusalReasons>, now: Duration) -> Vec<Scope> {
        let times = groups.iter().map(|(group, refusals)| {
            let time = match self.by_scope.get(group) {
                None => Duration::ZERO,
                Some(last) if last.refusals == *refusals => last.time + INTERVAL,
                Some(last) => last.time + MIN_INTERVAL,
            };
            (time, group)
        });
        let due: BTreeSet<_> = times.filter(|(time, _)| *time <= now).collect();
        due.into_iter()
            .take(MAX_AT_ONCE)
            .map(|(_, group)| group.clone())
            .collect()
    }

    /// The last outcome of each group, if it still holds. Failures are left out while a failure of
    /// admission explains them.
    fn results(&self, groups: &BTreeMap<Scope, RefusalReasons>) -> DryRunResults {
        let mut outcomes: Vec<_> = groups
            .iter()
            .map(|(group, refusals)| {
                let outcome = match self.by_scope.get(group) {
                    Some(last) if matches!(last.outcome, DryRunOutcome::Forbidden { .. }) => {
                        last.outcome.clone()
                    },
                    Some(last) if last.refusals == *refusals => last.outcome.clone(),
                    Some(_) | None => DryRunOutcome::Inconclusive(
                        "its next dry run follows in a few seconds".to_owned(),
                    ),
                };
                (group.clone(), outcome)
            })
            .collect();
        if !self.admission.is_empty() {
            outcomes.retain(|(_, outcome)| !matches!(outcome, DryRunOutcome::Failed(_)));
        }
        DryRunResults {
            outcomes,
            admission: self.admission.clone(),
        }
    }
}

/// Collects for each group why its proxies accept no leases.
fn refusals_by_group(
    groups: BTreeSet<Scope>,
    endpoints: &[ProxyEndpoint],
) -> BTreeMap<Scope, RefusalReasons> {
    let mut groups: BTreeMap<_, _> = groups
        .into_iter()
        .map(|group| (group, Some(BTreeSet::new())))
        .collect();
    for endpoint in endpoints {
        let Some(refusals) = groups.get_mut(&Scope::of_endpoint(endpoint).group()) else {
            continue;
        };
        let reason = endpoint
            .status
            .as_ref()
            .and_then(|status| status.reason.clone());
        match (reason, refusals.as_mut()) {
            (Some(reason), Some(reasons)) => {
                reasons.insert(reason);
            },
            // This proxy accepts leases, or an earlier one of the group does.
            (None, _) | (_, None) => *refusals = None,
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many dry runs a page causes in ten minutes, if it asks every second.
    fn count_dry_runs(refusals_at: impl Fn(u64) -> RefusalReasons) -> usize {
        let pool = Scope::group_of("fleet", Some("eu"));
        let mut state = Attempts::default();
        let mut dry_runs = 0;
        for second in 0..600 {
            let time = Duration::from_secs(second);
            let refusals = refusals_at(second);
            let groups = BTreeMap::from([(pool.clone(), refusals.clone())]);
            if state.due(&groups, time).is_empty() {
                continue;
            }
            let attempt = Attempt {
                time,
                refusals,
                outcome: DryRunOutcome::Granted,
            };
            state.by_scope.insert(pool.clone(), attempt);
            dry_runs += 1;
        }
        dry_runs
    }

    #[test]
    fn a_pool_gets_two_dry_runs_a_minute_and_at_most_six() {
        // 600 seconds have 20 times `INTERVAL`. If the reasons change every second, `MIN_INTERVAL`
        // applies, which fits in 60 times.
        assert_eq!(count_dry_runs(|_| None), 20);
        assert_eq!(
            count_dry_runs(|second| Some([second.to_string()].into())),
            60
        );
    }

    #[test]
    fn an_outcome_is_not_shown_after_the_proxies_have_stopped_accepting_leases() {
        let pool = Scope::group_of("fleet", Some("eu"));
        let mut state = Attempts::default();
        let attempt = Attempt {
            time: Duration::ZERO,
            refusals: None,
            outcome: DryRunOutcome::Granted,
        };
        state.by_scope.insert(pool.clone(), attempt);
        let groups = BTreeMap::from([(pool, Some(["Cordoned".to_owned()].into()))]);
        let outcomes = state.results(&groups).outcomes;
        let (_, outcome) = &outcomes[0];
        assert!(matches!(outcome, DryRunOutcome::Inconclusive(_)));
    }
}
