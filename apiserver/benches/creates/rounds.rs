//! Measures all subjects one after the other. A *subject* is one server with one route to it. There are several rounds,
//! so that other load on the machine affects all subjects alike.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::load::{self, Load, Sample};
use bench_support::machine;
use bench_support::progress::Progress;
use devcluster::Cluster;
use runtime_kit::Clock;

use crate::flags::Plan;
use crate::subjects::{CLIENTS, Route, ServerKind, Subject};
use crate::sync;

/// What one measurement is about: the server, the route and the number of clients.
pub(crate) type Cell = (ServerKind, Route, usize);

/// The results of all rounds.
#[derive(Default)]
pub(crate) struct Measured {
    /// One sample per round.
    pub(crate) samples: BTreeMap<Cell, Vec<Sample>>,
    /// Why a cell has no result.
    pub(crate) failures: BTreeMap<Cell, String>,
    /// Milliseconds that a sync took, per round.
    pub(crate) syncs: Vec<f64>,
}

/// The longest wait for a quiet machine before a measurement.
const QUIET_TIMEOUT: Duration = Duration::from_millis(700);

/// Runs all rounds. `disk` is the folder in which each round measures the time of a sync to disk.
pub(crate) async fn run(
    plan: &Plan,
    cluster: &Cluster,
    subjects: &[Subject],
    disk: &Path,
    clock: &Arc<dyn Clock>,
    progress: &Progress,
) -> Result<Measured> {
    let mut measured = Measured::default();
    for round in 0..plan.rounds() {
        progress.say(&format!("round {} of {}", round + 1, plan.rounds()));
        measured.syncs.push(sync::sync_milliseconds(disk, clock)?);
        for clients in CLIENTS
            .into_iter()
            .filter(|&clients| plan.includes(clients))
        {
            for route in [Route::Aggregator, Route::Direct] {
                let mut order: Vec<&Subject> = subjects
                    .iter()
                    .filter(|subject| subject.route == route && subject.clients.contains(&clients))
                    .collect();
                // The order changes, because a subject can slow down the next one.
                let shift = usize::from(round) % order.len().max(1);
                order.rotate_left(shift);
                for subject in order {
                    cluster.check_running()?;
                    measure(plan, subject, clients, clock, &mut measured).await?;
                }
            }
        }
    }
    Ok(measured)
}

/// Measures one subject with one number of clients, adds the result to `measured`, and deletes the objects. It skips a
/// cell that has failed before.
async fn measure(
    plan: &Plan,
    subject: &Subject,
    clients: usize,
    clock: &Arc<dyn Clock>,
    measured: &mut Measured,
) -> Result<()> {
    let cell = (subject.server_kind, subject.route, clients);
    if measured.failures.contains_key(&cell) {
        return Ok(());
    }
    let label = format!("{}, {clients} clients", subject.label());
    let load = Load {
        clients,
        warm_up: plan.warm_up(),
        measured: plan.measured(),
        limit: subject.limit,
    };
    // Each user creates one object first, so that the server has all users in its caches.
    if let Some(users) = subject.known_users {
        let names = load::create_many(&subject.target, clients, users, clock).await?;
        subject
            .cleanup
            .clean(names)
            .await
            .with_context(|| label.clone())?;
    }
    machine::wait_until_quiet(QUIET_TIMEOUT, clock).await?;
    let outcome = load::run(&subject.target, &load, clock)
        .await
        .with_context(|| label.clone())?;
    match outcome.sample {
        Ok(sample) => measured.samples.entry(cell).or_default().push(sample),
        Err(error) => {
            measured.failures.insert(cell, format!("{error:#}"));
        },
    }
    subject
        .cleanup
        .clean(outcome.names)
        .await
        .with_context(|| format!("after {label}"))
}

impl Measured {
    /// The median of one figure over the rounds. It is `None` if the cell has failed or was not
    /// measured.
    pub(crate) fn median(&self, cell: Cell, figure: impl Fn(&Sample) -> f64) -> Option<f64> {
        if self.failures.contains_key(&cell) {
            return None;
        }
        let samples = self.samples.get(&cell)?;
        Some(machine::median(samples.iter().map(figure).collect()))
    }

    /// The median time of a sync to disk, in milliseconds.
    pub(crate) fn sync(&self) -> f64 {
        machine::median(self.syncs.clone())
    }
}
