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

/// Whether a group accepts leases, according to its ProxyEndpoints.
#[derive(Clone, PartialEq, Eq)]
enum GroupState {
    /// At least one of its proxies accepts leases.
    Accepts,
    /// None does, for these reasons. There are no reasons if the group has no proxies.
    Refuses(BTreeSet<String>),
}

/// The last dry run in a group.
struct Attempt {
    /// When it ended, on the monotonic clock.
    time: Duration,
    /// The state of the proxies then. If it changes, the outcome no longer holds.
    group_state: GroupState,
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
        let states = group_states(groups, endpoints);
        // The lock is held during the requests, so that two pages do not make the same dry runs.
        let mut attempts = self.0.lock().await;
        attempts
            .by_scope
            .retain(|group, _| states.contains_key(group));

        let due = attempts.due(&states, reader.clock.elapsed());
        for (group, outcome) in try_all(&reader.session, due).await {
            let attempt = Attempt {
                time: reader.clock.elapsed(),
                group_state: states.get(&group).cloned().unwrap_or(GroupState::Accepts),
                outcome,
            };
            attempts.by_scope.insert(group, attempt);
        }
        attempts.update_admission(reader).await;
        attempts.results(&states)
    }
}

impl Attempts {
    /// The groups that need a new dry run. Those that have waited longest come first.
    fn due(&self, states: &BTreeMap<Scope, GroupState>, now: Duration) -> Vec<Scope> {
        let mut by_due_time = BTreeSet::new();
        for (group, state) in states {
            let due_time = match self.by_scope.get(group) {
                None => Duration::ZERO,
                Some(last) if last.group_state == *state => last.time + INTERVAL,
                Some(last) => last.time + MIN_INTERVAL,
            };
            if due_time <= now {
                by_due_time.insert((due_time, group));
            }
        }
        by_due_time
            .into_iter()
            .take(MAX_AT_ONCE)
            .map(|(_, group)| group.clone())
            .collect()
    }

    /// Reads the failures of admission once in each [`INTERVAL`], for as long as they could explain
    /// the outcome of some dry run.
    async fn update_admission(&mut self, reader: &Reader) {
        let may_be_refused_by_admission = self.by_scope.values().any(|attempt| {
            matches!(
                attempt.outcome,
                DryRunOutcome::Inconclusive(_) | DryRunOutcome::Failed(_)
            )
        });
        if !may_be_refused_by_admission {
            self.admission.clear();
        } else if reader.clock.elapsed() >= self.next_admission_read {
            self.admission = Box::pin(read_admission(&reader.session)).await;
            self.admission
                .retain(|finding| finding.level == Level::Fail);
            self.next_admission_read = reader.clock.elapsed() + INTERVAL;
        }
    }

    /// The last outcome of a group, if it still holds in the group's present `state`.
    fn outcome_of(&self, group: &Scope, state: &GroupState) -> DryRunOutcome {
        if let Some(last) = self.by_scope.get(group) {
            // The user's permissions do not depend on the proxies.
            let is_forbidden = matches!(last.outcome, DryRunOutcome::Forbidden { .. });
            if is_forbidden || last.group_state == *state {
                return last.outcome.clone();
            }
        }
        DryRunOutcome::Inconclusive("its next dry run follows in a few seconds".to_owned())
    }

    /// The outcomes of all groups. Failures are left out while a failure of admission explains them.
    fn results(&self, states: &BTreeMap<Scope, GroupState>) -> DryRunResults {
        let mut outcomes: Vec<_> = states
            .iter()
            .map(|(group, state)| (group.clone(), self.outcome_of(group, state)))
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

/// Finds out for each group whether it accepts leases, and if not, why.
fn group_states(
    groups: BTreeSet<Scope>,
    endpoints: &[ProxyEndpoint],
) -> BTreeMap<Scope, GroupState> {
    let mut states: BTreeMap<_, _> = groups
        .into_iter()
        .map(|group| (group, GroupState::Refuses(BTreeSet::new())))
        .collect();
    for endpoint in endpoints {
        let Some(state) = states.get_mut(&Scope::of_endpoint(endpoint).group()) else {
            continue;
        };
        let Some(reason) = endpoint
            .status
            .as_ref()
            .and_then(|status| status.reason.clone())
        else {
            *state = GroupState::Accepts;
            continue;
        };
        if let GroupState::Refuses(reasons) = state {
            reasons.insert(reason);
        }
    }
    states
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many dry runs a page causes in ten minutes, if it asks every second.
    fn count_dry_runs(state_at: impl Fn(u64) -> GroupState) -> usize {
        let pool = Scope::group_of("fleet", Some("eu"));
        let mut attempts = Attempts::default();
        let mut dry_runs = 0;
        for second in 0..600 {
            let time = Duration::from_secs(second);
            let group_state = state_at(second);
            let states = BTreeMap::from([(pool.clone(), group_state.clone())]);
            if attempts.due(&states, time).is_empty() {
                continue;
            }
            let attempt = Attempt {
                time,
                group_state,
                outcome: DryRunOutcome::Granted,
            };
            attempts.by_scope.insert(pool.clone(), attempt);
            dry_runs += 1;
        }
        dry_runs
    }

    #[test]
    fn a_pool_gets_two_dry_runs_a_minute_and_at_most_six() {
        // 600 seconds have 20 times `INTERVAL`. If the reasons change every second, `MIN_INTERVAL`
        // applies, which fits in 60 times.
        assert_eq!(count_dry_runs(|_| GroupState::Accepts), 20);
        assert_eq!(
            count_dry_runs(|second| GroupState::Refuses([second.to_string()].into())),
            60
        );
    }

    #[test]
    fn an_outcome_is_not_shown_after_the_proxies_have_stopped_accepting_leases() {
        let pool = Scope::group_of("fleet", Some("eu"));
        let mut attempts = Attempts::default();
        let attempt = Attempt {
            time: Duration::ZERO,
            group_state: GroupState::Accepts,
            outcome: DryRunOutcome::Granted,
        };
        attempts.by_scope.insert(pool.clone(), attempt);
        let cordoned = GroupState::Refuses(["Cordoned".to_owned()].into());
        let outcomes = attempts
            .results(&BTreeMap::from([(pool, cordoned)]))
            .outcomes;
        let (_, outcome) = &outcomes[0];
        assert!(matches!(outcome, DryRunOutcome::Inconclusive(_)));
    }
}
