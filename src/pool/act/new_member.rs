//! Builds the Proxy of a new member from its pool's template. It does no I/O.

use std::collections::BTreeMap;

use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{Proxy, SecretRef};
use crawl_api::replace_request;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use proxy_list::ListedEndpoint;

use crate::placement;
use crate::pool::member;
use crate::pool::template::{Template, owner_reference};

/// Builds a new member with a random name. `placement` is the entry of the pool's `placements` in which it runs, if
/// the pool has any.
pub(in crate::pool) fn build_member(pool: &ProxyPool, placement: Option<&PoolPlacement>) -> Proxy {
    let ProxyTemplate {
        metadata: TemplateMetadata {
            labels,
            annotations,
        },
        mut spec,
    } = pool.member_template();
    if let Some(chosen) = placement {
        let (provider, placement) = placement::merge(&spec, chosen);
        spec.provider = provider;
        spec.placement = Some(placement);
    }
    let pool_label = (names::LABEL_POOL.to_owned(), pool.name_any());
    let labels: BTreeMap<_, _> = labels.into_iter().chain([pool_label]).collect();
    // These annotations record what the member was created from: the template, the requests for
    // replacement that it already fulfils, and its placement. They win over those of the template.
    let template = Template::of(pool).annotations();
    let tokens = replace_request::tokens_annotation(&pool.spec.replace_requests);
    let price = placement
        .and_then(|it| it.price_per_hour.clone())
        .map(|price| (names::ANNOTATION_PRICE_PER_HOUR.to_owned(), price));
    let machine_type = placement
        .and_then(|it| it.machine_type.clone())
        .map(|name| (names::ANNOTATION_PLACEMENT_MACHINE_TYPE.to_owned(), name));
    let annotations: BTreeMap<_, _> = annotations
        .into_iter()
        .chain(template)
        .chain(tokens)
        .chain(machine_type)
        .chain(price)
        .collect();
    Proxy {
        metadata: ObjectMeta {
            name: Some(random_name(pool)),
            namespace: pool.namespace(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: owner_reference(pool).map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec,
        status: None,
    }
}

/// Builds a new member for a line of the pool's list of proxies.
pub(in crate::pool) fn build_listed_member(
    pool: &ProxyPool,
    name: &str,
    line: &ListedEndpoint,
) -> Proxy {
    let mut member = build_member(pool, None);
    member.metadata.name = Some(name.to_owned());
    member.spec.endpoint = Some(line.endpoint.clone());
    if line.credentials.is_some() {
        let name = crawl_api::proxy::generated_secret_name(name);
        member.spec.auth.get_or_insert_default().secret_ref = Some(SecretRef { name });
    }
    member
}

pub(super) fn random_name(pool: &ProxyPool) -> String {
    member::build_name(pool, &runtime_kit::random::random::<[u8; 5]>())
}
