//! Builds the JSON for the dashboard's main request, `api/overview`. It has only chosen fields and
//! never whole objects, whose specs and annotations may hold secrets.

use std::collections::BTreeMap;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::history::{self, History};
use super::{key, leases, pools, problems, proxies, rates, sites};
use crate::autoscaler::why;

/// Returns the response. `access` says for each resource whether the user could read it,
/// `unchecked` where no dry run has shown whether leases are granted, `rates` has the `ProxySite`
/// objects, and `waiters` the groups of waiting leases.
pub(super) fn render(snapshot: &Snapshot, history: &History) -> Value {
    let waiters = leases::waiters(&snapshot.pending.objects);
    let summary = snapshot.summarize();
    let proxies = proxies::rows(snapshot);
    let sites = sites::rows(&proxies);
    let rates: Vec<_> = snapshot.sites.objects.iter().map(rates::row).collect();
    let pools = pools::rows(snapshot, &proxies, &waiters, &sites);
    let access = snapshot
        .kubernetes_parts()
        .into_iter()
        .chain(snapshot.lease_parts());
    let scalers = snapshot
        .scalers
        .objects
        .iter()
        .map(|scaler| scaler_row(scaler, snapshot, history));
    json!({
        "now": snapshot.now,
        "access": access.collect::<BTreeMap<_, _>>(),
        "problems": problems::find(snapshot, &summary.sites, &pools, &sites, &waiters),
        "unchecked": problems::unchecked(snapshot),
        "summary": summary,
        "pools": pools,
        "proxies": proxies,
        "sites": sites,
        "rates": rates,
        "waiters": waiters,
        "scalers": scalers.collect::<Vec<_>>(),
    })
}

/// The data for one AutoScaler. `hold` is the reason why its replicas differ from what the metrics
/// ask for, and `why` is the text of `kubectl px autoscaler why`.
fn scaler_row(scaler: &AutoScaler, snapshot: &Snapshot, history: &History) -> Value {
    let (namespace, name) = key(scaler);
    let spec = &scaler.spec;
    let status = scaler.status.as_ref();
    let changes = history::changes(scaler, &snapshot.rescales.objects);
    json!({
        "namespace": namespace,
        "name": name,
        "min": spec.min_replicas,
        "max": spec.max_replicas,
        "dryRun": spec.dry_run,
        "paused": spec.paused,
        "hold": status.and_then(|status| status.hold.as_ref()).map(|hold| &hold.reason),
        "why": why::render(scaler, &snapshot.pending.objects, snapshot.now),
        "samples": history.samples(scaler, &changes),
        "changes": changes,
    })
}
