//! Reads the metadata and the spec of a lease.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec, SessionPolicy};
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};

use crate::allocator::constraints::{
    Candidates, CrawlKey, LeaseConstraints, SessionConstraint, SessionKey,
};
use crate::allocator::lease::{LeaseKey, RequestKey};
use crate::allocator::member_selector::MemberSelector;
use crate::allocator::pool_info::PoolKey;
use crate::objects::target_domain;

/// Longest value in an error message, because a selector can be large.
const MAX_VALUE_LENGTH: usize = 100;
pub(crate) const KEEPS_PACE: &str = "spec.keepsPace";
const DEFAULT_SESSION_TTL: Duration = Duration::from_hours(24);

/// Namespace, name and uid of a lease. A missing one is empty, but stored leases have all of them.
pub fn key(lease: &ProxyLease) -> LeaseKey {
    let metadata = &lease.metadata;
    let part = |text: &Option<String>| Arc::from(text.as_deref().unwrap_or_default());
    LeaseKey {
        namespace: part(&metadata.namespace),
        name: part(&metadata.name),
        uid: part(&metadata.uid),
    }
}

/// The uid of a lease, as in its [`key`].
pub(crate) fn uid(lease: &ProxyLease) -> &str {
    lease.metadata.uid.as_deref().unwrap_or_default()
}

/// The idempotency key of a create: its requestID, which is used only with a generated name.
pub fn request_key(lease: &ProxyLease, user: &str) -> Option<RequestKey> {
    let base = lease.metadata.generate_name.as_deref();
    let has_generated_name = base.is_some_and(|base| !base.is_empty());
    let id = lease
        .spec
        .request_id
        .as_deref()
        .filter(|_| has_generated_name)?;
    Some(RequestKey {
        namespace: lease.namespace().unwrap_or_default().into(),
        user: user.into(),
        id: id.into(),
    })
}

pub fn ttl(spec: &ProxyLeaseSpec) -> Duration {
    Duration::from_secs(u64::try_from(spec.ttl_seconds).unwrap_or(0))
}

pub fn max_wait(spec: &ProxyLeaseSpec) -> Duration {
    Duration::from_secs(u64::try_from(spec.wait_seconds).unwrap_or(0))
}

/// Whether the holder follows the rate that the server tells it.
pub fn keeps_pace(spec: &ProxyLeaseSpec) -> bool {
    spec.keeps_pace == Some(true)
}

fn session_ttl(spec: &ProxyLeaseSpec) -> Duration {
    spec.session_ttl_seconds
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map_or(DEFAULT_SESSION_TTL, Duration::from_secs)
}

fn session(
    namespace: &str,
    candidates: &Candidates,
    spec: &ProxyLeaseSpec,
) -> Option<SessionConstraint> {
    let name = spec.session.as_deref()?;
    let key = SessionKey {
        namespace: namespace.into(),
        candidates: candidates.clone(),
        name: name.into(),
    };
    Some(SessionConstraint {
        key: Arc::new(key),
        ttl: session_ttl(spec),
        required: spec.session_policy == Some(SessionPolicy::Required),
        waits: spec.session_waits == Some(true),
    })
}

/// The *crawl* of a lease: the set of leases that one process rotates through a pool for one site.
pub(crate) fn crawl(namespace: &str, spec: &ProxyLeaseSpec) -> Option<Arc<CrawlKey>> {
    let crawl = spec.crawl.as_ref()?;
    let needed = crawl.needed_leases.and_then(|it| it.try_into().ok());
    Some(Arc::new(CrawlKey {
        namespace: namespace.into(),
        id: crawl.id.as_str().into(),
        needed_leases: needed.unwrap_or(usize::MAX),
        keeps_pace: keeps_pace(spec),
    }))
}

pub(crate) fn pool(namespace: &str, spec: &ProxyLeaseSpec) -> Option<PoolKey> {
    spec.pool_ref.as_ref().map(|pool| PoolKey {
        namespace: pool.namespace.as_deref().unwrap_or(namespace).into(),
        name: pool.name.as_str().into(),
    })
}

/// Which proxies a lease of this namespace accepts.
///
/// # Errors
/// The selector is invalid.
pub fn constraints(namespace: &str, spec: &ProxyLeaseSpec) -> Result<LeaseConstraints, String> {
    let (candidates, selector) = match (pool(namespace, spec), &spec.selector) {
        (Some(pool), Some(selector)) => (Candidates::Pool(pool), MemberSelector::parse(selector)?),
        (Some(pool), None) => (Candidates::Pool(pool), None),
        (None, Some(selector)) => (Candidates::labels(namespace, selector)?, None),
        (None, None) => (Candidates::Namespace(namespace.into()), None),
    };
    Ok(LeaseConstraints {
        session: session(namespace, &candidates, spec),
        crawl: crawl(namespace, spec),
        candidates,
        selector,
        pools: Vec::new(),
        target: target_domain::host_of(spec).map(Into::into),
        schemes: spec.schemes.iter().collect(),
        namespace: namespace.into(),
    })
}

/// The selector of a lease within its pool, for display.
pub(crate) fn shown_selector(spec: &ProxyLeaseSpec) -> Option<Arc<str>> {
    spec.pool_ref.as_ref()?;
    MemberSelector::parse(spec.selector.as_ref()?)
        .ok()??
        .to_show()
}

/// A field in which two specs differ.
pub struct ChangedField {
    pub path: &'static str,
    pub old: Value,
    pub new: Value,
}

/// Fields in which two specs differ. Two targets with the same registrable domain are equal, and so is a pool with
/// and without the lease's own namespace.
pub fn changed_fields(
    namespace: &str,
    new: &ProxyLeaseSpec,
    old: &ProxyLeaseSpec,
) -> Vec<ChangedField> {
    // Without `..`, so that a new field does not compile before it is compared here.
    let ProxyLeaseSpec {
        pool_ref,
        selector,
        target,
        ttl_seconds,
        schemes,
        wait_seconds,
        request_id,
        session,
        session_ttl_seconds,
        session_policy,
        session_waits,
        keeps_pace: _,
        crawl,
    } = new;
    let has_same_pool = pool(namespace, new) == pool(namespace, old);
    let has_same_target = target_domain::of(new) == target_domain::of(old);
    // A missing value equals the default.
    let has_same_session_ttl = session_ttl(new) == session_ttl(old);
    let has_same_policy =
        session_policy.unwrap_or_default() == old.session_policy.unwrap_or_default();
    [
        changed_unless("spec.poolRef", has_same_pool, &old.pool_ref, pool_ref),
        compare("spec.selector", &old.selector, selector),
        changed_unless("spec.target", has_same_target, &old.target, target),
        compare("spec.ttlSeconds", &old.ttl_seconds, ttl_seconds),
        compare("spec.schemes", &old.schemes, schemes),
        compare("spec.waitSeconds", &old.wait_seconds, wait_seconds),
        compare("spec.requestID", &old.request_id, request_id),
        compare("spec.session", &old.session, session),
        changed_unless(
            "spec.sessionTTLSeconds",
            has_same_session_ttl,
            &old.session_ttl_seconds,
            session_ttl_seconds,
        ),
        changed_unless(
            "spec.sessionPolicy",
            has_same_policy,
            &old.session_policy,
            session_policy,
        ),
        compare(
            "spec.sessionWaits",
            &old.session_waits.unwrap_or_default(),
            &session_waits.unwrap_or_default(),
        ),
        compare(KEEPS_PACE, &keeps_pace(old), &keeps_pace(new)),
        compare("spec.crawl", &old.crawl, crawl),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn compare<T: Serialize + PartialEq>(path: &'static str, old: &T, new: &T) -> Option<ChangedField> {
    changed_unless(path, old == new, old, new)
}

/// Describes the change of a field, unless its two values count as equal.
fn changed_unless<T: Serialize>(
    path: &'static str,
    is_equal: bool,
    old: &T,
    new: &T,
) -> Option<ChangedField> {
    (!is_equal).then(|| ChangedField {
        path,
        old: json!(old),
        new: json!(new),
    })
}

impl Display for ChangedField {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let text = |value: &Value| {
            if value.is_null() {
                return "none".to_owned();
            }
            runtime_kit::shortened(&value.to_string(), MAX_VALUE_LENGTH)
        };
        write!(
            f,
            "{} {} instead of {}",
            self.path,
            text(&self.old),
            text(&self.new)
        )
    }
}
