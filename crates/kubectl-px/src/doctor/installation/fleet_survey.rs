//! The part of `kubectl px doctor` without a name that lists all proxies, pools, sites and
//! AutoScalers, and runs the checks for them.
//!
//! It checks as much as the user may read, and notes what it has left out. The dashboard has
//! these lists already, and checks them as a [`Fleet`].

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::site::ProxySite;
use kube::api::ListParams;

use super::autoscalers::check_profiles;
use super::opening::check_namespaces;
use super::{not_allowed, not_readable, unreadable_object};
use crate::doctor::fleet::{check_fleet, check_last_known};
use crate::doctor::{dry_run, leasing};
use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::finding::{Finding, Level, Topic};
use crate::listing::Listing;
use crate::probe_cost::check_probe_costs;
use crate::session::Session;
use crate::summary::escaped_ceiling;

/// The objects that the doctor checks. A list that the user may not read is empty.
pub(crate) struct Fleet<'a> {
    /// `None` if the user may not list them.
    pub(crate) proxies: Option<&'a [Proxy]>,
    pub(crate) pools: &'a [ProxyPool],
    pub(crate) endpoints: &'a [ProxyEndpoint],
    pub(crate) sites: &'a [ProxySite],
    pub(crate) scalers: &'a [AutoScaler],
}

impl Fleet<'_> {
    /// The findings that follow from the objects alone. With `is_outdated`, no operator updates them.
    pub(crate) fn check(&self, is_outdated: bool) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(proxies) = self.proxies {
            let check = if is_outdated {
                check_last_known
            } else {
                check_fleet
            };
            findings.extend(check(proxies, self.pools));
            findings.extend(check_probe_costs(self.pools, proxies));
        }
        findings.extend(self.sites.iter().filter_map(escaped_ceiling));
        findings.extend(check_profiles(self.scalers));
        findings
    }

    /// The findings that take a request for each namespace or pool: whether it may start machines,
    /// and whether it grants leases. `can_lease` is false if another finding says why none does.
    pub(crate) async fn try_out(
        &self,
        session: &Session,
        operator_namespace: &str,
        can_lease: bool,
    ) -> Vec<Finding> {
        let proxies = self.proxies.unwrap_or_default();
        let opening = check_namespaces(session, operator_namespace, self.pools, proxies);
        let mut findings = Box::pin(opening).await;
        let groups = leasing::groups(self.pools, proxies, self.endpoints);
        if !can_lease {
            let message = "not checked, because of the failure above";
            let finding = Finding::new(Level::Note, leasing::SUBJECT, message);
            findings.push(finding.about(Topic::Unchecked, []));
        } else if groups.is_empty() {
            findings.push(leasing::nothing_to_lease());
        } else {
            let outcomes = Box::pin(dry_run::try_all(session, groups)).await;
            findings.extend(leasing::check(&outcomes, self.endpoints));
        }
        findings
    }
}

/// Checks all proxies and pools. `can_lease` is false if another finding already says why no pool grants a lease,
/// and `is_outdated` is true if one says that the operator is down.
pub(super) async fn examine_fleet(
    session: &Session,
    all_namespaces: bool,
    operator_namespace: &str,
    can_lease: bool,
    is_outdated: bool,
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
    let scalers = match Box::pin(lister.read::<AutoScaler>()).await {
        Ok(scalers) => scalers.readable,
        // An installation need not have AutoScalers, and most users of a fleet may not read them.
        Err(error) if error.is_forbidden() || error.is_resource_missing() => Vec::new(),
        Err(error) => {
            findings.push(not_readable("autoscalers", &error));
            Vec::new()
        },
    };
    let fleet = Fleet {
        proxies: may_list_proxies.then_some(&proxies[..]),
        pools: &pools,
        endpoints: &endpoints.unwrap_or_default(),
        sites: &sites,
        scalers: &scalers,
    };
    findings.extend(fleet.check(is_outdated));
    if !may_list_proxies {
        findings.push(not_allowed("proxies", "list them"));
    }
    if !may_list_pools {
        findings.push(not_allowed("pools", "list them"));
    }
    findings.extend(Box::pin(fleet.try_out(session, operator_namespace, can_lease)).await);
    Ok(findings)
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
            match session.list_raw(None, &params).await {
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
