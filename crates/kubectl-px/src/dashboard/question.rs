//! What the dashboard asks `kubectl px why`, for the view "Why no proxy?" and for the cards of
//! leases that lack a proxy.

use std::collections::BTreeMap;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::ProxyLease;
use kube::ResourceExt;
use kube::core::Selector;
use runtime_kit::names::dns_label_errors;
use serde::Serialize;
use serde_json::json;
use url::{Url, form_urlencoded};

use super::source::Access;
use crate::error::Error;
use crate::finding::Scope;
use crate::lease::flags::check_site;
use crate::pool_flags::PoolFlags;
use crate::session::Session;
use crate::why::{self, Answer, Query};

/// Why does a crawler in `namespace` get no such lease? The fields are those of the page's form.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Question {
    pub(super) namespace: String,
    /// `NAME` or `NAMESPACE/NAME`.
    pub(super) pool: Option<String>,
    selector: Option<String>,
    pub(super) site: Option<String>,
    schemes: Vec<Scheme>,
}

impl Question {
    /// The question of a crawler that runs in the namespace of the proxies, and accepts every scheme.
    pub(super) fn about(group: &Scope, site: Option<&str>) -> Self {
        Self {
            namespace: group.namespace.clone(),
            pool: group.pool.is_some().then(|| group.to_string()),
            selector: None,
            site: site.map(str::to_owned),
            schemes: vec![Scheme::Http, Scheme::Https, Scheme::Socks5],
        }
    }

    /// The question of a crawler in `namespace`. If the user cannot read the `leases` there, as the
    /// owner of a shared pool cannot, it is asked in the namespace of the pool.
    pub(super) fn of_crawler(
        namespace: &str,
        group: &Scope,
        site: Option<&str>,
        leases: &Access,
    ) -> Self {
        let mut question = Self::about(group, site);
        if group.pool.is_some() && leases.covers(namespace) {
            namespace.clone_into(&mut question.namespace);
        }
        question
    }

    pub(super) fn of_lease(lease: &ProxyLease) -> Self {
        let spec = &lease.spec;
        let namespace = lease.namespace().unwrap_or_default();
        let pool = spec.pool_ref.as_ref().map(|pool| {
            let owner = pool.namespace.as_ref().unwrap_or(&namespace);
            format!("{owner}/{}", pool.name)
        });
        let selector = spec.selector.clone().map(Selector::try_from);
        let selector = selector.and_then(Result::ok).map(|it| it.to_string());
        let domain = || lease.status.as_ref()?.target.clone();
        Self {
            namespace,
            pool,
            selector: selector.filter(|text| !text.is_empty()),
            site: spec.target.as_deref().and_then(host_of).or_else(domain),
            schemes: spec.schemes.clone(),
        }
    }

    /// Reads the fields from the query of a URL. The schemes are separated by commas.
    pub(super) fn of_query(query: &str) -> Result<Self, String> {
        let fields: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let field = |name: &str| {
            let value = fields.get(name).filter(|value| !value.is_empty());
            value.map(ToString::to_string)
        };
        let namespace = field("namespace").unwrap_or_default();
        // The namespace becomes a part of the path of a request, so it must be checked.
        if !dns_label_errors(&namespace).is_empty() {
            return Err(format!(
                "{namespace:?} is not the name of a namespace: use lowercase letters, digits and dashes."
            ));
        }
        let site = field("site").map(|site| check_site(&site)).transpose();
        let schemes = field("schemes").unwrap_or_default();
        let schemes = serde_json::from_value(json!(schemes.split(',').collect::<Vec<_>>()))
            .map_err(|error| format!("Choose at least one scheme: {error}."))?;
        Ok(Self {
            namespace,
            pool: field("pool"),
            selector: field("selector"),
            site: site.map_err(|problem| format!("The site is invalid: {problem}"))?,
            schemes,
        })
    }

    /// The pool, or else the proxies of the namespace.
    pub(super) fn group(&self) -> Scope {
        let pool = self.pool.as_deref();
        match pool.and_then(|pool| pool.split_once('/')) {
            Some((namespace, name)) => Scope::group_of(namespace, Some(name)),
            None => Scope::group_of(&self.namespace, pool),
        }
    }

    pub(super) async fn ask(&self, session: &Session) -> Result<Answer, Error> {
        let query = Query {
            pool: PoolFlags::default().resolve_with(self.pool.as_deref())?,
            selector: self.selector.clone(),
            site: self.site.clone(),
            schemes: self.schemes.clone(),
            names_namespace: true,
        };
        Box::pin(why::answer(&session.in_namespace(&self.namespace), &query)).await
    }
}

/// Reduces a lease's target to its host, because it may be a URL with a secret in its path or
/// query.
fn host_of(target: &str) -> Option<String> {
    let address = target.split_once("://").map_or(target, |(_, rest)| rest);
    let url = Url::parse(&format!("http://{address}")).ok()?;
    url.host_str().map(str::to_owned)
}
