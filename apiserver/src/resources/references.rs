//! Checks the syntax of references to other objects, before they are looked up.

use aggregated_api::error::{FieldError, FieldErrors};
use crawl_api::lease::ProxyLeaseSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use runtime_kit::names;

/// Checks the pool and the selector of a lease.
pub(super) fn validate_candidates(spec: &ProxyLeaseSpec) -> Vec<FieldError> {
    let mut errors = FieldErrors::default();
    if let Some(pool) = &spec.pool_ref {
        for why in pool_name_errors(&pool.name) {
            errors.push(FieldError::invalid("spec.poolRef.name", &pool.name, &why));
        }
        if let Some(namespace) = &pool.namespace {
            for why in names::dns_label_errors(namespace) {
                errors.push(FieldError::invalid(
                    "spec.poolRef.namespace",
                    namespace,
                    &why,
                ));
            }
        }
    }
    for (path, text, why) in spec.selector.iter().flat_map(names::selector_errors) {
        errors.push(FieldError::invalid(
            format!("spec.selector.{path}"),
            &text,
            &why,
        ));
    }
    errors.into()
}

/// What is wrong with the name of a pool. The plugins and clients write a pool as `NAMESPACE/NAME`, so that form gets
/// a message of its own.
fn pool_name_errors(text: &str) -> Vec<String> {
    match text.split_once('/') {
        Some((namespace, name))
            if names::dns_label_errors(namespace).is_empty()
                && names::subdomain_errors(name).is_empty() =>
        {
            vec![format!(
                "must be only the name of the pool: write {name:?} here, and {namespace:?} in spec.poolRef.namespace"
            )]
        },
        Some(_) | None => names::subdomain_errors(text),
    }
}

/// Whether an object of some kind could have the name of this owner. Most kinds have stricter rules.
pub(super) fn is_possible_owner(owner: &OwnerReference) -> bool {
    names::path_segment_errors(&owner.name).is_empty() && !owner.name.contains(char::is_control)
}

/// The right spelling of an owner's kind, if only its case is wrong. With a misspelled kind, this server would not check
/// that the owner exists, but Kubernetes' garbage collector would.
pub(super) fn misspelled_kind(owner: &OwnerReference) -> Option<&'static str> {
    ["Pod", "Proxy", "ProxyPool"]
        .into_iter()
        .find(|kind| owner.kind.eq_ignore_ascii_case(kind) && owner.kind != *kind)
}

pub(super) fn validate_proxy_uid(field: &str, uid: &str) -> Option<FieldError> {
    let is_valid = uid.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let detail = "must be the metadata.uid of a Proxy, which has only letters, digits and '-'";
    (!is_valid).then(|| FieldError::invalid(field, &uid, detail))
}
