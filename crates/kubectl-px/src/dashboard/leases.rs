//! Turns leases into rows of the dashboard, and groups those that wait by the kind of proxy that
//! they want.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crawl_api::conditions::find;
use crawl_api::endpoint::Scheme;
use crawl_api::lease::{LeasePhase, PoolRef, ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_review::LeaseReviewSpec;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};
use url::{Url, form_urlencoded};

/// What the view "Why no proxy?" asks the server in a `LeaseReview`: why a crawler in `namespace`
/// gets no lease like `spec`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Question {
    pub(super) namespace: String,
    pub(super) spec: LeaseReviewSpec,
}

impl Question {
    /// Builds the question for a pool and a site, as a crawler would ask it that runs in the pool's
    /// namespace and accepts every scheme.
    pub(super) fn about(namespace: &str, pool: Option<&str>, site: Option<&str>) -> Self {
        let pool_ref = pool.map(|name| PoolRef {
            name: name.to_owned(),
            namespace: None,
        });
        Self {
            namespace: namespace.to_owned(),
            spec: LeaseReviewSpec {
                pool_ref,
                selector: None,
                target: site.map(str::to_owned),
                schemes: vec![Scheme::Http, Scheme::Https, Scheme::Socks5],
                only_limited_sites: None,
            },
        }
    }

    fn of_lease(lease: &ProxyLease) -> Self {
        let ProxyLeaseSpec {
            pool_ref,
            selector,
            target,
            schemes,
            ..
        } = lease.spec.clone();
        let domain = || lease.status.as_ref()?.target.clone();
        Self {
            namespace: lease.namespace().unwrap_or_default(),
            spec: LeaseReviewSpec {
                pool_ref,
                selector,
                target: target.as_deref().and_then(host_of).or_else(domain),
                schemes,
                only_limited_sites: None,
            },
        }
    }

    /// Reads `namespace=NAME&spec=JSON`.
    pub(super) fn of_query(query: &str) -> Result<Self, String> {
        let fields: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let field = |name: &str| {
            fields
                .get(name)
                .map(ToString::to_string)
                .unwrap_or_default()
        };
        let namespace = field("namespace");
        // The namespace becomes a part of the path of a request, so it must be checked.
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if namespace.is_empty() || !namespace.chars().all(is_allowed) {
            return Err(format!(
                "{namespace:?} is not the name of a namespace: use lowercase letters, digits and dashes."
            ));
        }
        let spec = serde_json::from_str(&field("spec"))
            .map_err(|error| format!("This is not the spec of a LeaseReview: {error}."))?;
        Ok(Self { namespace, spec })
    }

    /// The namespace and the name of the pool.
    pub(super) fn pool(&self) -> Option<(&str, &str)> {
        let PoolRef { name, namespace } = self.spec.pool_ref.as_ref()?;
        let namespace = namespace.as_ref().unwrap_or(&self.namespace);
        Some((namespace.as_str(), name.as_str()))
    }
}

/// Reduces a lease's target to its host, because it may be a URL with a secret in its path or
/// query.
fn host_of(target: &str) -> Option<String> {
    let address = target.split_once("://").map_or(target, |(_, rest)| rest);
    let url = Url::parse(&format!("http://{address}")).ok()?;
    url.host_str().map(str::to_owned)
}

/// A group of leases that wait for the same kind of proxy.
#[derive(Debug, Serialize)]
pub(super) struct Waiters {
    pub(super) why: Question,
    pub(super) leases: i32,
}

/// Groups the waiting leases by their question. The largest group comes first.
pub(super) fn waiters(pending: &[ProxyLease]) -> Vec<Waiters> {
    let mut groups = BTreeMap::new();
    for why in pending.iter().map(Question::of_lease) {
        let group = groups.entry(json!(why).to_string());
        group.or_insert(Waiters { why, leases: 0 }).leases += 1;
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.leases));
    groups
}

/// The row of a lease in the view Leases.
pub(super) fn row(lease: &ProxyLease) -> Value {
    let status = lease.status.clone().unwrap_or_default();
    let holder = status.holder.unwrap_or_default();
    let why = Question::of_lease(lease);
    let not_bound = find(&status.conditions, "Bound").filter(|bound| bound.status != "True");
    json!({
        "namespace": why.namespace,
        "name": lease.name_any(),
        "phase": status.phase,
        "reason": not_bound.map(|condition| &condition.reason),
        "pool": why.pool().map(|(namespace, name)| format!("{namespace}/{name}")),
        "site": why.spec.target,
        "session": lease.spec.session,
        "proxy": status.proxy.map(|proxy| format!("{}/{}", proxy.namespace, proxy.name)),
        "exitIP": status.exit_ip,
        "address": status.endpoint.map(|endpoint| endpoint.host),
        "holder": holder.pod_name.unwrap_or(holder.username),
        "created": lease.metadata.creation_timestamp,
        "expires": status.expires_at,
        "why": (status.phase != LeasePhase::Bound).then_some(&why),
    })
}
