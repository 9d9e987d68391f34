//! Writes notes about single leases that explain a slow crawl: those that hold a large share of a
//! ceiling, and the sessions that are left in a *closed pool*, which is one that the site refuses.

use std::collections::BTreeSet;

use crawl_api::lease::ProxyLease;
use crawl_api::site::ClosedPool;
use jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;
use runtime_kit::plural::{count, count_with};

use crate::numbers::rounded;
use crate::session::Session;
use crate::summary::is_on_trial;

/// Lists the leases that have a proxy, and returns the notes of [`describe_leases`].
pub(super) async fn read_lease_notes(
    session: &Session,
    domain: &str,
    closed: &[ClosedPool],
    now: Timestamp,
) -> Vec<String> {
    let bound = ListParams::default().fields("status.phase=Bound");
    match session.list::<ProxyLease>(&bound).await {
        Ok(leases) => describe_leases(leases.readable, domain, closed, now),
        Err(error) => vec![format!("The leases of the site are unknown: {error}")],
    }
}

/// Returns notes about the leases of a site. They count the sessions that are left in a closed
/// pool, and name the lease with the largest share of a ceiling, because a dead crawler keeps its
/// share.
pub(super) fn describe_leases(
    mut leases: Vec<ProxyLease>,
    domain: &str,
    closed: &[ClosedPool],
    now: Timestamp,
) -> Vec<String> {
    leases.retain(|lease| {
        lease
            .status
            .as_ref()
            .and_then(|status| status.target.as_deref())
            == Some(domain)
    });
    let mut notes: Vec<_> = closed
        .iter()
        .filter(|pool| !is_on_trial(pool, now))
        .filter_map(|pool| describe_sessions_in(pool, &leases))
        .collect();
    let largest = leases
        .iter()
        .filter_map(|lease| Some((lease.name_any(), lease.status.as_ref()?.share_of_ceiling?.0)))
        .filter(|(_, share)| *share > 0.0)
        .max_by(|(_, a), (_, b)| a.total_cmp(b));
    if let Some((name, share)) = largest {
        let rate = count(rounded(share), "request");
        notes.push(format!(
            "In this namespace, lease {name} has the largest share of the ceiling, {rate} a second. If its crawler is dead, delete it."
        ));
    }
    notes
}

fn describe_sessions_in(pool: &ClosedPool, leases: &[ProxyLease]) -> Option<String> {
    let sessions: BTreeSet<_> = leases
        .iter()
        .filter(|lease| {
            lease
                .status
                .as_ref()
                .and_then(|status| status.pool.as_ref())
                == Some(&pool.name)
        })
        .filter_map(|lease| lease.spec.session.as_ref())
        .collect();
    if sessions.is_empty() {
        return None;
    }
    let sessions = count_with(sessions.len(), "session is", "sessions are");
    Some(format!(
        "{sessions} still in the closed pool {}, because a session moves only when its own exit is refused.",
        pool.name
    ))
}
