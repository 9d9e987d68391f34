//! Measures the resident memory of lease-apiserver and proxy-operator: when idle, with the proxies,
//! and with a thousand leases.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::load;
use bench_support::machine;
use devcluster::{Cluster, Process};
use runtime_kit::Clock;

use crate::servers;
use crate::subjects::Subject;

/// The number of leases that [`with_leases`] creates.
const LEASES: usize = 1000;
/// The longest wait for background work to end before a measurement.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);

/// The resident memory of one process in one state.
pub(crate) struct Resident {
    /// The name of the process and its state, for the row of the table.
    pub(crate) of: String,
    pub(crate) mib: f64,
}

/// Reads the memory of `process` once the machine has become quiet.
pub(crate) async fn resident(
    process: &Process,
    state: &str,
    clock: &Arc<dyn Clock>,
) -> Result<Resident> {
    clock.sleep(Duration::from_millis(500)).await;
    machine::wait_until_quiet(QUIET_TIMEOUT, clock).await?;
    process.check_running()?;
    Ok(Resident {
        of: format!("{} {state}", process.name()),
        mib: machine::resident_mib(process.pid())?,
    })
}

/// Starts proxy-operator, reads its memory, and stops it. Returns `None` if there is no release
/// build of it.
pub(crate) async fn resident_operator(
    cluster: &Cluster,
    folder: &Path,
    state: &str,
    clock: &Arc<dyn Clock>,
) -> Result<Option<Resident>> {
    let Some(operator) = servers::start_operator(cluster, folder).await? else {
        return Ok(None);
    };
    let figure = resident(&operator, state, clock).await?;
    operator
        .terminate()
        .await
        .context("proxy-operator does not stop")?;
    Ok(Some(figure))
}

/// Creates a thousand leases with the requests of `subject`, measures lease-apiserver and
/// proxy-operator, and deletes the leases.
pub(crate) async fn with_leases(
    cluster: &Cluster,
    folder: &Path,
    subject: &Subject,
    lease_server: &Process,
    clock: &Arc<dyn Clock>,
) -> Result<Vec<Resident>> {
    let names = load::create_many(&subject.target, 16, LEASES.min(subject.limit), clock).await?;
    let state = "with the fleet and 1,000 leases";
    let mut figures = vec![resident(lease_server, state, clock).await?];
    figures.extend(resident_operator(cluster, folder, state, clock).await?);
    subject.cleanup.clean(names).await?;
    Ok(figures)
}
