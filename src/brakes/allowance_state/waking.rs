//! Chooses which members of a pool are reconciled, or *woken*, after the pool has changed. These are
//! members whose action is *withheld*, because a limit on creates or replacements was used up.

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};

use super::{Allowances, BECAUSE_OF_OTHERS, FleetKey, SMALL_FLEET};

/// What shows that a user has changed a pool, as opposed to its status.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PoolSettings {
    generation: Option<i64>,
    /// The annotation of the last `kubectl px resume`.
    resume: Option<String>,
}

impl Allowances {
    /// The withheld members that should be reconciled after a change of their pool.
    ///
    /// A new spec or `kubectl px resume` wakes all withheld members. A new status of the pool only
    /// helps members that wait for other members, and only a few can then proceed. So a large pool
    /// wakes at most [`SMALL_FLEET`] of these, and the rest try again at their next poll.
    pub(crate) fn members_to_wake(&self, pool: &ProxyPool) -> Vec<ObjectRef<Proxy>> {
        let has_new_settings = self.record_settings(pool);
        let mut members = withheld_members(&self.proxies, pool);
        if !has_new_settings && members.len() > SMALL_FLEET {
            members.retain(|member| self.waits_for_others(member));
            members.truncate(SMALL_FLEET);
        }
        members
    }

    /// Remembers the settings of a pool, and returns whether they differ from those of the last call.
    fn record_settings(&self, pool: &ProxyPool) -> bool {
        let key = FleetKey {
            namespace: pool.namespace(),
            pool: pool.uid(),
        };
        let settings = PoolSettings {
            generation: pool.metadata.generation,
            resume: pool.annotations().get(names::ANNOTATION_RESUME).cloned(),
        };
        let mut states = self.states.lock();
        let state = states.entry(key).or_default();
        let are_new = state.woken_for.as_ref() != Some(&settings);
        state.woken_for = Some(settings);
        are_new
    }

    /// Whether the action of a member is withheld because of the state of the other members.
    fn waits_for_others(&self, member: &ObjectRef<Proxy>) -> bool {
        let Some(proxy) = self.proxies.get(member) else {
            return false;
        };
        let withheld = proxy.condition(c::WITHHELD);
        withheld.is_some_and(|withheld| BECAUSE_OF_OTHERS.contains(&withheld.reason.as_str()))
    }
}

/// The members of a pool whose action is withheld.
pub(super) fn withheld_members(proxies: &Store<Proxy>, pool: &ProxyPool) -> Vec<ObjectRef<Proxy>> {
    let uid = pool.uid();
    let is_withheld = |proxy: &Proxy| {
        proxy.condition(c::WITHHELD).is_some() && proxy.pool().map(|pool| &pool.uid) == uid.as_ref()
    };
    let all = proxies.state();
    let members = all.iter().filter(|proxy| is_withheld(proxy));
    members
        .map(|proxy| ObjectRef::from_obj(proxy.as_ref()))
        .collect()
}
