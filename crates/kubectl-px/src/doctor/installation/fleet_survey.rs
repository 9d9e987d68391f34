//! The part of `kubectl px doctor` without a name that lists all proxies, pools, sites and
//! AutoScalers, and runs the checks for them.
//!
//! It checks as much as the user may read, and notes what it has left out.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::site::ProxySite;
use kube::Api;
use kube::api::ListParams;
use runtime_kit::decode::RawObject;

use super::autoscalers::check_profiles;
use super::opening::check_namespaces;
use super::{not_allowed, not_readable, unreadable_object};
use crate::doctor::fleet::check_fleet;
use crate::doctor::{dry_run, leasing};
use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::finding::{Finding, Level};
use crate::listing::Listing;
use crate::probe_cost::check_probe_costs;
use crate::session::Session;
use crate::summary::escaped_ceiling;

/// Checks all proxies and pools. `can_lease` is false if another finding already says why no pool grants a lease.
pub(super) async fn examine_fleet(
    session: &Session,
    all_namespaces: bool,
    operator_namespace: &str,
    can_lease: bool,
) -> Result<Vec<Finding>, Error> {
    let mut lister = Lister {
        session,
        all_namespaces,
        is_narrowed: false,
        findings: Vec::new(),
    };
    let listed_proxies = lister.list::<Proxy>().await;
    let listed_pools = lister.list::<ProxyPool>().await;
    // Errors of these two lists are ignored. The user need not be allowed to read them, and the
    // finding "store" already reports a server that fails.
    let endpoints = lister.list::<ProxyEndpoint>().await.ok();
    let sites = lister.list::<ProxySite>().await.unwrap_or_default();
    let mut findings = std::mem::take(&mut lister.findings);
    if lister.is_narrowed {
        let message = format!("you may read namespace {} only", session.namespace);
        findings.insert(0, Finding::new(Level::Note, "scope", message));
    }

    // A crawler may read only ProxyEndpoints, which is enough to check whether it gets leases.
    let may_list_proxies = listed_proxies.is_ok();
    let may_list_pools = listed_pools.is_ok();
    let (proxies, pools) = match (listed_proxies, listed_pools) {
        (Err(error), _) | (_, Err(error)) if !error.is_forbidden() => return Err(error),
        // From here on, an error means "forbidden". If the ProxyEndpoints are unknown too, the user
        // may read nothing at all. But if the lease API is broken, that finding must still be shown.
        (Err(error), Err(_)) if endpoints.is_none() && can_lease => return Err(error),
        (proxies, pools) => (proxies.unwrap_or_default(), pools.unwrap_or_default()),
    };
    if may_list_proxies {
        findings.extend(check_fleet(&proxies, &pools));
        findings.extend(check_probe_costs(&pools, &proxies));
    } else {
        findings.push(not_allowed("proxies", "list them"));
    }
    if !may_list_pools {
        findings.push(not_allowed("pools", "list them"));
    }
    let opening = check_namespaces(session, operator_namespace, &pools, &proxies);
    findings.extend(Box::pin(opening).await);

    if can_lease {
        let endpoints = endpoints.unwrap_or_default();
        findings.extend(Box::pin(try_leases(session, &pools, &proxies, &endpoints)).await);
    } else {
        let message = "not checked, because of the failure above";
        findings.push(Finding::new(Level::Note, leasing::SUBJECT, message));
    }
    findings.extend(sites.iter().filter_map(escaped_ceiling));

    match Box::pin(lister.read::<AutoScaler>()).await {
        Ok(scalers) => findings.extend(check_profiles(&scalers.readable)),
        // An installation need not have AutoScalers, and most users of a fleet may not read them.
        Err(error) if error.is_forbidden() || error.is_resource_missing() => {},
        Err(error) => findings.push(not_readable("autoscalers", &error)),
    }
    Ok(findings)
}

/// Checks with dry runs whether each pool, and the proxies outside pools, grant leases.
async fn try_leases(
    session: &Session,
    pools: &[ProxyPool],
    proxies: &[Proxy],
    endpoints: &[ProxyEndpoint],
) -> Vec<Finding> {
    let groups = leasing::groups(pools, proxies, endpoints);
    if groups.is_empty() {
        return vec![leasing::nothing_to_lease()];
    }
    let outcomes = dry_run::try_all(session, groups).await;
    leasing::check(&outcomes, endpoints)
}

/// Lists objects in all namespaces, or in that of the session if the user may read no others.
struct Lister<'a> {
    session: &'a Session,
    all_namespaces: bool,
    /// Whether a list has only the session's namespace, because the others are forbidden.
    is_narrowed: bool,
    /// The objects that cannot be decoded.
    findings: Vec<Finding>,
}

impl Lister<'_> {
    /// Returns the readable objects of a kind, and records a finding for each other one.
    async fn list<K: NamespacedKind>(&mut self) -> Result<Vec<K>, Error> {
        let listing = Box::pin(self.read::<K>()).await?;
        let unreadable = listing.unreadable.iter().map(ToString::to_string);
        self.findings.extend(unreadable.map(unreadable_object));
        Ok(listing.readable)
    }

    async fn read<K: NamespacedKind>(&mut self) -> Result<Listing<K>, Error> {
        let session = self.session;
        let params = ListParams::default();
        if self.all_namespaces {
            let cluster: Api<RawObject<K>> = Api::all(session.client.clone());
            let list = session.request("list", async || cluster.list(&params).await);
            match list.await {
                Err(error) if error.is_forbidden() => {},
                list => return list.map(Listing::of),
            }
        }
        let listing = session.list(&params).await?;
        if self.all_namespaces {
            self.is_narrowed = true;
        }
        Ok(listing)
    }
}
