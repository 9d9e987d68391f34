//! Decides which Proxies belong to a pool.
//!
//! Members lose their owner in a restore from a backup, and by `kubectl delete --cascade=orphan`. The pool with the
//! name in their label counts them at once and adopts them, as a ReplicaSet adopts pods.

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

/// The pool that a Proxy is a member of, or that may adopt it.
pub fn pool_of(proxy: &Proxy) -> Option<ObjectRef<ProxyPool>> {
    let owner = proxy.pool().map(|owner| &owner.name);
    let pool = ObjectRef::new(owner.or_else(|| former_pool(proxy))?);
    Some(pool.within(&proxy.namespace()?))
}

/// Whether the pool owns a Proxy, or may adopt it.
pub(super) fn belongs_to(pool: &ProxyPool, proxy: &Proxy) -> bool {
    if proxy.metadata.namespace != pool.metadata.namespace {
        return false;
    }
    if let Some(owner) = proxy.pool() {
        return Some(&owner.uid) == pool.metadata.uid.as_ref();
    }
    let was_member = former_pool(proxy).is_some_and(|name| *name == pool.name_any());
    let has_same_mode = proxy.is_managed() == pool.spec.template.spec.is_managed();
    was_member && has_same_mode
}

/// The name of the pool that created a Proxy which now has no owner. The label alone is not enough: users may set it
/// on a Proxy of their own, for selectors.
fn former_pool(proxy: &Proxy) -> Option<&String> {
    let was_member = proxy
        .annotations()
        .contains_key(names::ANNOTATION_TEMPLATE_HASH);
    let name = proxy.labels().get(names::LABEL_POOL)?;
    (was_member && proxy.owner_references().is_empty()).then_some(name)
}
