//! Reads the objects from which the commands `top` and `why` make their summaries.

use std::collections::BTreeSet;

use crawl_api::site::{self, ProxySite};
use crawl_api::usage::{PoolUsage, ProxyUsage};
use jiff::Timestamp;
use kube::api::ListParams;

use super::today_selector;
use crate::error::Error;
use crate::session::Session;

/// What a user may read of today's crawls.
#[derive(Default)]
pub(crate) struct Objects {
    pub(crate) leased: Vec<ProxyUsage>,
    pub(crate) owned: Vec<PoolUsage>,
    pub(crate) sites: Vec<ProxySite>,
    /// Whether the user may not see what other namespaces do in the pools.
    pub(crate) lacks_tenants: bool,
}

impl Objects {
    /// Reads the crawls of the namespace `leasing`, and those through the pools of `owner`. `None`
    /// stands for all namespaces. It is enough if the user may read one of the two.
    pub(crate) async fn read(
        session: &Session,
        leasing: Option<&str>,
        owner: Option<&str>,
        domain: Option<&str>,
        now: Timestamp,
    ) -> Result<Self, Error> {
        let today = ListParams::default().fields(&today_selector(now));
        let usage = futures::join!(
            session.list_in::<ProxyUsage>(leasing, &today),
            session.list_in::<PoolUsage>(owner, &today)
        );
        let mut objects = Self::default();
        match usage {
            (Ok(leased), Err(error)) if error.is_forbidden() => {
                objects.leased = leased;
                objects.lacks_tenants = true;
            },
            (Err(error), Ok(owned)) if error.is_forbidden() => objects.owned = owned,
            (leased, owned) => (objects.leased, objects.owned) = (leased?, owned?),
        }
        let mut params = ListParams::default();
        if let Some(domain) = domain {
            params = params.fields(&format!("metadata.name={}", site::name_of(domain)));
        }
        let mut namespaces = BTreeSet::from([leasing, owner]);
        if leasing.is_some() {
            let leased = objects.leased.iter().map(|it| &it.status);
            let usages = leased.chain(objects.owned.iter().map(|it| &it.status));
            for crawl in usages.flatten().flat_map(|it| it.activity.iter().flatten()) {
                namespaces.extend([Some(&*crawl.namespace), Some(&*crawl.pool_namespace)]);
            }
        }
        let lists = namespaces
            .into_iter()
            .map(|namespace| session.list_in(namespace, &params));
        let mut sites = Vec::new();
        for listed in futures::future::join_all(lists).await {
            match listed {
                // The activity has the limits, so only some details are missing then.
                Err(error) if error.is_forbidden() => {},
                listed => sites.extend(listed?),
            }
        }
        objects.sites = sites;
        Ok(objects)
    }
}
