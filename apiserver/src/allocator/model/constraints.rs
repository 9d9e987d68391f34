//! What a lease asks of its proxy: the proxies to choose from (its *candidates*), the site, the schemes and the
//! session.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::Selector;
use serde::{Deserialize, Serialize};

use super::member_selector::{MemberSelector, exclude_unknown_exits};
use super::pool_info::PoolKey;

/// What a lease asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LeaseConstraints {
    pub candidates: Candidates,
    /// The labels that a member must have, if the candidates are those of a pool.
    pub selector: Option<Arc<MemberSelector>>,
    /// Host name or IP address, in canonical form.
    pub target: Option<Arc<str>>,
    pub schemes: SchemeSet,
    /// Namespace of the lease.
    pub namespace: Arc<str>,
    pub session: Option<SessionConstraint>,
    pub crawl: Option<Arc<CrawlKey>>,
    /// Its own pool and its fallback pools, of which `candidates` is one. It is empty if the lease has no such choice.
    pub pools: Vec<PoolKey>,
}

/// Identifies a *crawl*: the leases that one process has for one site, and that take turns on the exits of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CrawlKey {
    pub namespace: Arc<str>,
    pub id: Arc<str>,
    /// The number of leases that the crawl needs. Any further ones are *extra* leases, which it keeps only while
    /// nobody else needs their exits.
    pub needed_leases: usize,
    /// Whether the holder follows the rate that the server tells it. Such a holder also reports its successes.
    pub keeps_pace: bool,
}

impl LeaseConstraints {
    /// Returns these constraints with `pool` as their candidates.
    pub(crate) fn in_pool(&self, pool: &PoolKey) -> Self {
        Self {
            candidates: Candidates::Pool(pool.clone()),
            session: self.session.as_ref().map(|it| it.in_pool(pool)),
            ..self.clone()
        }
    }

    /// The candidates that match the selector.
    pub(crate) fn selected(&self) -> Candidates {
        self.candidates.narrowed(self.selector.as_deref())
    }

    pub fn session_key(&self) -> Option<Arc<SessionKey>> {
        let session = self.session.as_ref()?;
        Some(Arc::clone(&session.key))
    }
}

/// The sticky session of a lease. The lease gets the exit that earlier leases of the session had.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SessionConstraint {
    pub key: Arc<SessionKey>,
    /// How long the session keeps its exit after its last lease.
    pub ttl: Duration,
    /// Whether the lease accepts no other exit.
    pub required: bool,
    /// Whether the lease accepts no other exit while that of its session is merely in use.
    pub waits: bool,
}

impl SessionConstraint {
    /// Returns the session of the same name in `pool`. A session has a separate exit in each pool.
    pub(crate) fn in_pool(&self, pool: &PoolKey) -> Self {
        let mut session = self.clone();
        Arc::make_mut(&mut session.key).candidates = Candidates::Pool(pool.clone());
        session
    }
}

/// Identifies a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionKey {
    /// Namespace of the leases.
    pub namespace: Arc<str>,
    pub candidates: Candidates,
    /// `spec.session` of the leases.
    pub name: Arc<str>,
}

impl SessionKey {
    /// The bytes of the texts whose length a user chooses.
    pub(crate) fn text_bytes(&self) -> usize {
        let candidates = match &self.candidates {
            Candidates::Pool(pool) => pool.name.len(),
            Candidates::Namespace(_) => 0,
            Candidates::Labels { selector, .. } | Candidates::Selected { selector, .. } => {
                selector.len()
            },
        };
        self.name.len() + candidates
    }
}

/// The proxies that a lease chooses from.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Candidates {
    Pool(PoolKey),
    Namespace(Arc<str>),
    Labels {
        namespace: Arc<str>,
        /// A LabelSelector as JSON, which can be hashed.
        selector: Arc<str>,
    },
    /// The members of a pool that match a [`MemberSelector`]. They only narrow a search. A lease
    /// with such a selector has the whole pool as its candidates, so that it escapes no limit.
    Selected {
        pool: PoolKey,
        selector: Arc<str>,
    },
}

/// Schemes that the client supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SchemeSet([bool; Self::SIZE]);

impl SchemeSet {
    pub(crate) const SIZE: usize = 3;
    pub(crate) const ALL: Self = Self([true; Self::SIZE]);

    pub(crate) fn index(scheme: Scheme) -> usize {
        match scheme {
            Scheme::Http => 0,
            Scheme::Https => 1,
            Scheme::Socks5 => 2,
        }
    }

    pub fn contains(self, scheme: Scheme) -> bool {
        self.0.get(Self::index(scheme)).copied().unwrap_or(false)
    }

    /// Whether each scheme is in the set, by [`Self::index`].
    pub(crate) fn flags(self) -> [bool; Self::SIZE] {
        self.0
    }
}

impl<'a> FromIterator<&'a Scheme> for SchemeSet {
    fn from_iter<I: IntoIterator<Item = &'a Scheme>>(schemes: I) -> Self {
        let mut set = [false; Self::SIZE];
        for scheme in schemes {
            if let Some(flag) = set.get_mut(Self::index(*scheme)) {
                *flag = true;
            }
        }
        Self(set)
    }
}

impl Candidates {
    /// The namespace of the proxies.
    pub(crate) fn namespace(&self) -> &str {
        match self {
            Self::Pool(pool) | Self::Selected { pool, .. } => &pool.namespace,
            Self::Namespace(namespace) | Self::Labels { namespace, .. } => namespace,
        }
    }

    /// The pool to which all of them belong, if there is one.
    pub(crate) fn pool(&self) -> Option<&PoolKey> {
        match self {
            Self::Pool(pool) | Self::Selected { pool, .. } => Some(pool),
            Self::Namespace(_) | Self::Labels { .. } => None,
        }
    }

    pub(crate) fn has_selector(&self) -> bool {
        matches!(self, Self::Labels { .. } | Self::Selected { .. })
    }

    /// Proxies of a namespace by their labels; an empty selector selects all.
    ///
    /// # Errors
    /// The selector has an unknown operator.
    pub fn labels(namespace: &str, selector: &LabelSelector) -> Result<Self, String> {
        let parsed = Selector::try_from(selector.clone()).map_err(|error| error.to_string())?;
        if parsed.selects_all() {
            return Ok(Self::Namespace(namespace.into()));
        }
        let selector = serde_json::to_string(selector).map_err(|error| error.to_string())?;
        Ok(Self::Labels {
            namespace: namespace.into(),
            selector: selector.into(),
        })
    }

    /// The members of a pool that match a selector.
    pub(crate) fn selected(pool: &PoolKey, selector: &MemberSelector) -> Self {
        Self::Selected {
            pool: pool.clone(),
            selector: Arc::clone(&selector.json),
        }
    }

    pub(super) fn narrowed(&self, selector: Option<&MemberSelector>) -> Self {
        match (self, selector) {
            (Self::Pool(pool), Some(selector)) => Self::selected(pool, selector),
            _ => self.clone(),
        }
    }

    /// The label selector that a candidate must match. It is `None` for a whole pool or namespace.
    pub(crate) fn selector(&self) -> Option<Selector> {
        match self {
            Self::Pool(_) | Self::Namespace(_) => None,
            Self::Labels { selector, .. } | Self::Selected { selector, .. } => {
                let mut selector: LabelSelector = serde_json::from_str(selector).ok()?;
                exclude_unknown_exits(&mut selector);
                Selector::try_from(selector).ok()
            },
        }
    }
}

impl std::fmt::Display for Candidates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pool(PoolKey { namespace, name }) => write!(f, "of pool {namespace}/{name}"),
            Self::Namespace(namespace) => write!(f, "in namespace {namespace}"),
            Self::Labels { namespace, .. } => {
                write!(f, "in namespace {namespace} that match the selector")
            },
            Self::Selected { pool, .. } => {
                let PoolKey { namespace, name } = pool;
                write!(f, "of pool {namespace}/{name} that match the selector")
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crawl_api::names;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;
    use kube::core::SelectorExt;

    use super::*;

    #[test]
    fn not_in_a_country_excludes_proxies_of_unknown_country() {
        let selector = |key: &str| LabelSelector {
            match_expressions: Some(vec![LabelSelectorRequirement {
                key: key.into(),
                operator: "NotIn".into(),
                values: Some(vec!["DE".into()]),
            }]),
            match_labels: None,
        };
        let matches = |key: &str, value: Option<&str>| {
            let candidates = Candidates::labels("ns", &selector(key)).unwrap();
            let labels: BTreeMap<_, _> = value
                .map(|value| (key.to_owned(), value.to_owned()))
                .into_iter()
                .collect();
            candidates.selector().unwrap().matches(&labels)
        };
        assert!(matches(names::LABEL_EXIT_COUNTRY, Some("FR")));
        assert!(!matches(names::LABEL_EXIT_COUNTRY, Some("DE")));
        assert!(!matches(names::LABEL_EXIT_COUNTRY, None));
        assert!(matches("tier", None), "other labels match as in Kubernetes");
    }
}
