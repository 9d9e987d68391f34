//! What a lease asks for, in the form that the rules use.

use std::sync::Arc;

use crawl_api::target;

use super::constraints::{
    Candidates, CrawlKey, LeaseConstraints, SchemeSet, SessionConstraint, SessionKey,
};
use super::member_selector::MemberSelector;
use super::pool_info::PoolKey;

/// [`LeaseConstraints`] whose target is split into host and registrable domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaseRequest {
    pub(crate) candidates: Candidates,
    pub(crate) selector: Option<Arc<MemberSelector>>,
    /// The host that the lease names. A proxy's `allowedTargets` and `deniedTargets` are matched against it.
    pub(crate) host: Option<Arc<str>>,
    /// Registrable domain of the host. All other limits apply to it.
    pub(crate) target: Option<Arc<str>>,
    pub(crate) schemes: SchemeSet,
    /// Namespace of the lease.
    pub(crate) namespace: Arc<str>,
    pub(crate) session: Option<SessionConstraint>,
    pub(crate) crawl: Option<Arc<CrawlKey>>,
    pub(crate) pools: Vec<PoolKey>,
}

impl LeaseRequest {
    pub(crate) fn of(constraints: &LeaseConstraints) -> Self {
        let LeaseConstraints {
            candidates,
            selector,
            target: host,
            schemes,
            namespace,
            session,
            crawl,
            pools,
        } = constraints.clone();
        let target = host.as_deref().map(|host| target::domain_of(host).into());
        Self {
            candidates,
            selector,
            host,
            target,
            schemes,
            namespace,
            session,
            crawl,
            pools,
        }
    }

    /// Returns this request with `pool` as its candidates.
    pub(crate) fn in_pool(&self, pool: &PoolKey) -> Self {
        Self {
            candidates: Candidates::Pool(pool.clone()),
            session: self.session.as_ref().map(|it| it.in_pool(pool)),
            ..self.clone()
        }
    }

    /// The candidates that match the selector. A search for a proxy looks only at these, whereas
    /// limits count all candidates.
    pub(crate) fn selected(&self) -> Candidates {
        self.candidates.narrowed(self.selector.as_deref())
    }

    pub(crate) fn session_key(&self) -> Option<Arc<SessionKey>> {
        let session = self.session.as_ref()?;
        Some(Arc::clone(&session.key))
    }
}
