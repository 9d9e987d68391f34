//! Reads the leases that other namespaces have on the proxies of a namespace.

use crawl_api::usage::{NOW, PoolLease, PoolUsage};
use kube::api::ListParams;

use crate::error::Error;
use crate::session::Session;

/// The leases of other namespaces that have a proxy of the session's namespace, or wait for one.
/// The user needs the permission to list `poolusages` there.
pub(crate) async fn of_other_namespaces(session: &Session) -> Result<Vec<PoolLease>, Error> {
    let params = ListParams::default().fields(&format!("metadata.name={NOW}"));
    let usages = session.list::<PoolUsage>(&params).await?.skip_unreadable();
    let leases = usages.into_iter().filter_map(|usage| usage.status?.leases);
    Ok(leases.flatten().collect())
}
