//! Builds the JSON for the dashboard's main request, `api/overview`, and for `api/scalers`. It has
//! only chosen fields and never whole objects, whose specs and annotations may hold secrets.
//!
//! Every view needs the overview, so it has no row for each proxy or lease.

use std::collections::BTreeMap;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::history::{self, History};
use super::leases::{self, Waiters};
use super::pools::{self, PoolRow};
use super::problems::{self, Explained};
use super::question::Question;
use super::sites::{self, PoolAtSite};
use super::{key, proxies};
use crate::autoscaler::why;
use crate::doctor::{is_operator_down, unreadable_object};
use crate::finding::{Finding, Level};
use crate::summary::Summaries;

/// The most groups of leases without a proxy about which the overview asks `why` by itself.
const MAX_QUESTIONS: usize = 6;

/// What follows from one snapshot.
pub(super) struct Overview<'a> {
    pub(super) snapshot: &'a Snapshot,
    /// All findings of the doctor, also those of checks that have passed.
    pub(super) findings: Vec<Finding>,
    pub(super) summaries: Summaries,
    pub(super) pools: Vec<PoolRow>,
    pub(super) pools_at_sites: Vec<PoolAtSite>,
    pub(super) waiters: Vec<Waiters>,
    proxies: usize,
}

impl<'a> Overview<'a> {
    /// `requested` are the findings for which the doctor has sent requests.
    pub(super) fn new(snapshot: &'a Snapshot, requested: &[Finding]) -> Self {
        let unreadable = [
            &snapshot.proxies.unreadable,
            &snapshot.pools.unreadable,
            &snapshot.scalers.unreadable,
        ];
        let unreadable = unreadable.into_iter().flatten().cloned();
        let mut findings: Vec<_> = unreadable.map(unreadable_object).collect();
        findings.extend(snapshot.fleet().check(is_operator_down(requested)));
        findings.extend_from_slice(requested);

        let waiters = leases::waiters(&snapshot.pending.objects);
        let summaries = snapshot.summarize();
        let proxies = proxies::rows(snapshot);
        Self {
            pools: pools::rows(snapshot, &proxies, &waiters, &summaries.sites, requested),
            pools_at_sites: sites::pools_at_sites(&proxies),
            proxies: proxies.len(),
            snapshot,
            findings,
            summaries,
            waiters,
        }
    }

    /// What `why` has to be asked for the cards of leases without a proxy.
    pub(super) fn questions(&self) -> Vec<Question> {
        let groups = problems::unserved(self).into_iter().take(MAX_QUESTIONS);
        groups.map(|group| group.why.clone()).collect()
    }

    /// Returns the response. `access` says for each resource whether the user could read it, and
    /// `notes` has the doctor's findings that are no problems. `namespace` is that of the session.
    pub(super) fn render(&self, answers: &[Explained], namespace: &str) -> Value {
        let snapshot = self.snapshot;
        let access = snapshot
            .kubernetes_parts()
            .into_iter()
            .chain(snapshot.lease_parts());
        let notes = self
            .findings
            .iter()
            .filter(|finding| finding.level == Level::Note)
            .map(|note| {
                json!({
                    "subject": note.subject,
                    "message": note.message,
                    "remedy": note.remedy,
                    "isUnchecked": note.is_unchecked(),
                })
            });
        let proxies = snapshot.proxies.objects.iter();
        let without_pool = proxies.filter(|proxy| proxy.is_managed() && proxy.pool().is_none());
        let endpoints = snapshot.endpoints.objects.iter();
        let mut slots = endpoints.filter_map(|endpoint| endpoint.status.as_ref());
        json!({
            "now": snapshot.now,
            "access": access.collect::<BTreeMap<_, _>>(),
            "coverage": snapshot.today.coverage(),
            "problems": problems::find(self, answers, namespace),
            "notes": notes.collect::<Vec<_>>(),
            "total": self.summaries.total,
            "sites": sites::rows(snapshot, &self.summaries.sites, &self.pools_at_sites),
            "pools": self.pools,
            "machinesWithoutPool": without_pool.count(),
            "waiters": self.waiters,
            "isOperatorDown": is_operator_down(&self.findings),
            "hasProxies": self.proxies > 0,
            "hasActiveLeases": slots.any(|slots| slots.active > 0),
        })
    }
}

pub(super) fn scalers(snapshot: &Snapshot, history: &History) -> Value {
    let scalers = snapshot.scalers.objects.iter();
    let rows = scalers.map(|scaler| scaler_row(scaler, snapshot, history));
    json!({"scalers": rows.collect::<Vec<_>>()})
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
