//! What the holder of a lease must be allowed: to create the lease, and to use both the pool that it names and the pool
//! that its proxy is in.
//!
//! The permission to renew is not required, because a dispatcher may create leases that only its workers renew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::auth::{Attributes, Authorizer, Decision};
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION, ProxyLease, VERB_LEASE};
use crawl_api::names::{GROUP, VERSION};
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;
use runtime_kit::clock::Clock;

use super::answers::Answers;
use super::identity::Identity;
use crate::allocator::lease::LeaseKey;
use crate::allocator::pool_info::PoolKey;
use crate::cluster::cache::ClusterCache;
use crate::cluster::lookup::ClusterLookup;
use crate::objects::lease::fields;

type Labels = BTreeMap<String, String>;

/// Whom a permission is checked for. An answer for one of these is never reused for the other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Subject {
    /// The holder, with its whole identity.
    Holder,
    /// The ServiceAccount of a holder that is a pod.
    ServiceAccount,
}

/// A lease and its holder, as far as the rule needs them.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) lease: LeaseKey,
    pub(super) holder: Arc<Identity>,
    subject: Subject,
    /// The pool in `spec.poolRef`.
    pub(super) pool: Option<PoolKey>,
    /// Whether a server-side apply may have created the lease. A role can allow that for single names.
    is_applied: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// The holder may create the lease. That alone opens the proxies of the lease's own namespace.
    Create,
    /// The pool is open to the namespace of the lease, or the holder has the verb `lease` on it.
    Pool(PoolKey),
}

/// The result of checking all requirements of a claim.
pub(super) enum Finding {
    Allowed,
    Denied(Requirement),
    /// Nothing was denied, but these requirements could not be checked.
    Failed(Vec<Requirement>),
}

/// Checks requirements by asking kube-apiserver. In its answers, `None` stands for a check that has failed.
pub(crate) struct AccessRule {
    authorizer: Arc<dyn Authorizer>,
    cluster: Arc<ClusterCache>,
    lookup: Arc<dyn ClusterLookup>,
    permissions: Answers<(Subject, Arc<Identity>, Attributes), Option<bool>>,
    /// By namespace.
    labels: Answers<Arc<str>, Option<Arc<Labels>>>,
}

impl Claim {
    /// `key` is that of `lease`. A clone of the allocator's key saves memory, because both then share its strings.
    pub(super) fn of(key: LeaseKey, lease: &ProxyLease, holder: Arc<Identity>) -> Self {
        Self {
            pool: fields::pool(&key.namespace, &lease.spec),
            lease: key,
            holder,
            subject: Subject::Holder,
            is_applied: lease
                .managed_fields()
                .iter()
                .any(|it| it.operation.as_deref() == Some("Apply")),
        }
    }

    /// The same claim without the attributes of the holder's pod. Returns `None` if the holder is no pod.
    pub(super) fn of_service_account(&self) -> Option<Self> {
        Some(Self {
            holder: self.holder.service_account.clone()?,
            subject: Subject::ServiceAccount,
            ..self.clone()
        })
    }
}

impl Requirement {
    pub(super) fn describe_denial(&self, claim: &Claim) -> String {
        let namespace = &claim.lease.namespace;
        let user = &claim.holder.user().name;
        match self {
            Self::Create => {
                format!("user {user:?} may not create proxyleases in namespace {namespace:?}")
            },
            Self::Pool(pool) => describe_forbidden_pool(pool, namespace, user),
        }
    }
}

impl AccessRule {
    pub(crate) fn new(
        authorizer: Arc<dyn Authorizer>,
        cluster: Arc<ClusterCache>,
        lookup: Arc<dyn ClusterLookup>,
        clock: &Arc<dyn Clock>,
    ) -> Self {
        Self {
            authorizer,
            cluster,
            lookup,
            permissions: Answers::new(Arc::clone(clock)),
            labels: Answers::new(Arc::clone(clock)),
        }
    }

    /// Checks all requirements, with no cached answer from before the monotonic time `oldest`. `present_pool` is the
    /// pool of the lease's proxy.
    pub(super) async fn check(
        &self,
        claim: &Claim,
        present_pool: Option<&PoolKey>,
        oldest: Duration,
    ) -> Finding {
        let named = claim.pool.as_ref();
        let fallback = if present_pool == named {
            None
        } else {
            present_pool
        };
        let requirements = [
            Some(Requirement::Create),
            named.cloned().map(Requirement::Pool),
            fallback.cloned().map(Requirement::Pool),
        ];
        let mut unchecked = Vec::new();
        for requirement in requirements.into_iter().flatten() {
            match self.is_met(&requirement, claim, oldest).await {
                Some(true) => {},
                Some(false) => return Finding::Denied(requirement),
                None => unchecked.push(requirement),
            }
        }
        if unchecked.is_empty() {
            Finding::Allowed
        } else {
            Finding::Failed(unchecked)
        }
    }

    /// Whether the holder meets one requirement. It is `None` if that could not be checked.
    pub(super) async fn is_met(
        &self,
        requirement: &Requirement,
        claim: &Claim,
        oldest: Duration,
    ) -> Option<bool> {
        match requirement {
            Requirement::Create => self.may_create(claim, oldest).await,
            Requirement::Pool(key) => self.may_use_pool(claim, key, oldest).await,
        }
    }

    /// Whether the holder may create leases of any name, or at least this one if it was applied.
    async fn may_create(&self, claim: &Claim, oldest: Duration) -> Option<bool> {
        let namespace = &claim.lease.namespace;
        let for_any_name = self.may(claim, create_in(namespace, ""), oldest).await;
        if for_any_name == Some(false) && claim.is_applied {
            let this_name = create_in(namespace, &claim.lease.name);
            return self.may(claim, this_name, oldest).await;
        }
        for_any_name
    }

    /// Whether a pool is open to the namespace of the lease, or the holder has the verb `lease` on it.
    async fn may_use_pool(&self, claim: &Claim, key: &PoolKey, oldest: Duration) -> Option<bool> {
        let namespace = &claim.lease.namespace;
        if key.namespace == *namespace {
            return Some(true);
        }
        // A deleted pool is no denial, because nobody knows any more whom it was open to.
        let Some(pool) = self.cluster.pool(key) else {
            return Some(true);
        };
        let is_open = self.is_open(&pool, namespace, oldest).await;
        if is_open == Some(true) {
            return Some(true);
        }
        let has_verb = self.may(claim, lease_from(key), oldest).await;
        match (is_open, has_verb) {
            (_, Some(true)) => Some(true),
            (Some(false), Some(false)) => Some(false),
            // One of the two checks has failed, and might have allowed it.
            _ => None,
        }
    }

    pub(super) fn forget_old_answers(&self) {
        self.permissions.forget_old();
        self.labels.forget_old();
    }

    /// Whether the pool's `allowedNamespaces` include a namespace. An invalid selector counts as including it. Returns
    /// `None` if the labels of the namespace cannot be read.
    async fn is_open(
        &self,
        pool: &ProxyPool,
        namespace: &Arc<str>,
        oldest: Duration,
    ) -> Option<bool> {
        let read = async {
            let labels = self.lookup.namespace_labels(namespace).await;
            if let Err(error) = &labels {
                warn_of_failure(&runtime_kit::chain(error).to_string());
            }
            labels.ok().map(Arc::new)
        };
        let labels = if has_selector(pool) {
            self.labels.get(namespace, oldest, Box::pin(read)).await?
        } else {
            Arc::default()
        };
        Some(pool.allows_namespace(namespace, &labels).unwrap_or(true))
    }

    /// Whether RBAC allows the holder something. It is `None` if that could not be checked.
    async fn may(&self, claim: &Claim, attributes: Attributes, oldest: Duration) -> Option<bool> {
        let question = (claim.subject, Arc::clone(&claim.holder), attributes);
        let ask = async {
            let (_, holder, attributes) = &question;
            let user = holder.user();
            let decision = self.authorizer.authorize_afresh(&user, attributes).await;
            if let Err(error) = &decision {
                warn_of_failure(&error.to_string());
            }
            decision.ok().map(|decision| decision == Decision::Allow)
        };
        self.permissions.get(&question, oldest, ask).await
    }
}

fn warn_of_failure(error: &str) {
    tracing::warn!(
        error,
        "the permissions of a holder cannot be checked, so its leases stay"
    );
}

/// Whether the labels of a namespace decide if the pool is open to it.
pub(crate) fn has_selector(pool: &ProxyPool) -> bool {
    pool.spec
        .allowed_namespaces
        .as_ref()
        .is_some_and(|allowed| allowed.selector.is_some())
}

pub(crate) fn describe_forbidden_pool(pool: &PoolKey, namespace: &str, user: &str) -> String {
    format!(
        "pool {}/{} is not open to namespace {namespace:?}, and user {user:?} may not {VERB_LEASE:?} from it",
        pool.namespace, pool.name
    )
}

/// The permission to use the verb `lease` on a pool.
pub(crate) fn lease_from(pool: &PoolKey) -> Attributes {
    Attributes::Resource {
        verb: VERB_LEASE.to_owned(),
        group: GROUP.to_owned(),
        version: VERSION.to_owned(),
        resource: "proxypools".to_owned(),
        subresource: String::new(),
        namespace: pool.namespace.to_string(),
        name: pool.name.to_string(),
    }
}

/// The permission to create a lease of this name, or of any name if `name` is empty.
fn create_in(namespace: &str, name: &str) -> Attributes {
    Attributes::Resource {
        verb: "create".to_owned(),
        group: LEASE_GROUP.to_owned(),
        version: LEASE_VERSION.to_owned(),
        resource: "proxyleases".to_owned(),
        subresource: String::new(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}
