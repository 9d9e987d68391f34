//! Finds out which sites are *limited*, which means that a `ProxySite` sets a ceiling for them or blocks them. The server
//! applies such a limit only to leases that were taken for the site, so the forwarder must not use other leases for it.
//!
//! The forwarder asks for these sites with a `LeaseReview`, because it may not read the `ProxySite` objects in the namespace
//! of a pool's owner. The *plan* ([`crate::plan`]) is the module that decides about leases.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::PoolRef;
use crawl_api::lease_review::{LeaseReview, LeaseReviewSpec};
use kube::Api;
use kube::api::PostParams;

use super::shared::Fleet;

/// The time between two reads of the limited sites.
const INTERVAL: Duration = Duration::from_secs(5);
/// The time limit for one read.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the limited sites of the pools in use up to date, until the forwarder stops.
pub(super) async fn poll_limits(fleet: &Fleet) -> Infallible {
    loop {
        fleet.clock.sleep(INTERVAL).await;
        let pools = fleet.table.lock().state.retain_pools_in_use();
        for pool in pools {
            fetch_limits(fleet, pool.as_ref()).await;
        }
    }
}

pub(super) async fn fetch_limits_if_unknown(fleet: &Fleet, pool: Option<&PoolRef>) {
    if fleet.table.lock().state.limited_sites(pool).is_none() {
        fetch_limits(fleet, pool).await;
    }
}

/// Reads the limited sites of a pool, and tells the plan and the exits. Without an answer, the sites stay as they are, and
/// the renewals of the leases warn of the outage.
async fn fetch_limits(fleet: &Fleet, pool: Option<&PoolRef>) {
    let api = Api::namespaced(fleet.client.clone(), &fleet.settings.namespace);
    let spec = LeaseReviewSpec {
        pool_ref: pool.cloned(),
        only_limited_sites: Some(true),
        ..LeaseReviewSpec::default()
    };
    let params = PostParams::default();
    let review = LeaseReview::new("limits", spec);
    let answer = tokio::time::timeout(TIMEOUT, api.create(&params, &review)).await;
    // The sites are hidden if we may not ask.
    let (sites, are_hidden) = match answer {
        Ok(Ok(review)) => (review.status.and_then(|status| status.limited_sites), false),
        Ok(Err(kube::Error::Api(status))) => (None, status.code == 403),
        Ok(Err(_)) | Err(_) => (None, false),
    };
    if are_hidden && fleet.table.lock().state.held_leases() > 0 {
        fleet.log.warn_once(
            "cannot see which sites have a ceiling or a block, so these bind only leases that were taken for the site: \
             that needs the role crawl-leaser and access to the pool",
        );
    }
    fleet.update(|table, _| {
        let previous = table.state.limited_sites(pool).cloned().unwrap_or_default();
        let sites = match sites {
            Some(names) => Arc::new(names.into_iter().collect()),
            None => Arc::clone(&previous),
        };
        if sites != previous {
            for exit in table
                .exits
                .values()
                .filter(|it| it.spec.pool_ref.as_ref() == pool)
            {
                exit.set_limited_sites(&sites);
            }
        }
        table.state.set_limited_sites(pool.cloned(), sites);
    });
}
