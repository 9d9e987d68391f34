//! Recognises instances whose Proxy or pool was created again, for example by a restore from a
//! backup. Such a newer object of the same name is a *successor*, and explains why the instance has
//! no owner.

use std::collections::BTreeMap;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy, ProxySpec};
use jiff::Timestamp;
use kube::ResourceExt;
use providers::Instance;

use crate::proxy::tag_value;

/// When objects were created, by namespace and name as the tags of instances have them.
type CreationTimes = BTreeMap<(String, String), Timestamp>;

/// The creation times of the managed Proxies and pools that could be successors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Successors {
    proxies: CreationTimes,
    pools: CreationTimes,
}

impl Successors {
    pub(super) fn add_proxy(&mut self, proxy: &Proxy) {
        add(&mut self.proxies, proxy, &proxy.spec);
    }

    pub(super) fn add_pool(&mut self, pool: &ProxyPool) {
        add(&mut self.pools, pool, &pool.spec.template.spec);
    }

    /// Whether the Proxy or pool that the tags name is newer than the instance.
    pub(super) fn has_one_for(&self, instance: &Instance) -> bool {
        let tag = |key| instance.tags.get(key);
        let (Some(namespace), Some(name)) = (tag(names::TAG_NAMESPACE), tag(names::TAG_NAME))
        else {
            return false;
        };
        let is_newer = |objects: &CreationTimes, name: &str| {
            let created = objects.get(&(namespace.clone(), name.to_owned()));
            // Kubernetes stores whole seconds.
            created.is_some_and(|created| created.as_second() >= instance.created.as_second())
        };
        is_newer(&self.proxies, name)
            || crate::pool::pool_in_name(name).is_some_and(|pool| is_newer(&self.pools, pool))
    }
}

fn add(objects: &mut CreationTimes, object: &impl ResourceExt, spec: &ProxySpec) {
    if let (Some(namespace), Some(created)) = (object.namespace(), object.creation_timestamp())
        && spec.is_managed()
        && spec.deletion_policy != DeletionPolicy::Abandon
    {
        objects.insert(
            (tag_value(&namespace), tag_value(&object.name_any())),
            created.0,
        );
    }
}
