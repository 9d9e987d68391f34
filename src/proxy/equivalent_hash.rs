//! Recognises a stored hash that differs from that of the create request, although both describe
//! the same instance. Such a hash is *equivalent*, and the operator replaces it instead of the
//! instance. It does no I/O.
//!
//! There are two causes. Releases up to 0.8.0 hashed the cloud-init and the networks as they were
//! written. And an owner may change between a built-in template and a copy of its text.

use crawl_api::names;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use providers::InstanceRequest;

use super::built_in::{self, Template};
use super::cloud_init::{self, Values};
use crate::spec_hash;

/// What an equivalent hash shows about its instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EquivalentHash {
    /// The version of the built-in template whose copy the instance was made from.
    pub template_version: Option<String>,
}

/// Checks whether the stored hash of a Proxy is equivalent to that of `request`. `source` is the
/// template of that request, as it was read.
pub(super) fn recognise(
    proxy: &Proxy,
    request: &InstanceRequest,
    source: Option<&str>,
) -> Option<EquivalentHash> {
    let stored = proxy.annotations().get(names::ANNOTATION_SPEC_HASH)?;
    if *stored == spec_hash::of_request(request) {
        return None;
    }
    let is_made_from = |text: &str| hashes_of_text(proxy, request, text).contains(stored);
    if let Some(template) = request.built_in_template.and_then(Template::named) {
        let texts = [template.text_of_0_8_0, template.text];
        let text = texts.into_iter().find(|text| is_made_from(text))?;
        let template_version = Some(built_in::version_of(text));
        return Some(EquivalentHash { template_version });
    }
    let is_equivalent = match source {
        Some(text) => {
            is_made_from(text) || hash_as_built_in(proxy, request, text).as_ref() == Some(stored)
        },
        None => *stored == spec_hash::first_version_of_request(request),
    };
    is_equivalent.then(EquivalentHash::default)
}

/// The hashes that an instance may have if it got `text` as a cloud-init of its owner, with the
/// values of `request`.
fn hashes_of_text(proxy: &Proxy, request: &InstanceRequest, text: &str) -> Vec<String> {
    let sorted = request.allowed_cidrs.as_slice();
    let auth = proxy.spec.auth.as_ref();
    let as_written = auth.map_or(sorted, |auth| &auth.allowed_cidrs);
    let mut hashes = Vec::new();
    for text in [text, &cloud_init::normalise(text)] {
        for networks in [as_written, sorted] {
            let values = Values::new(request.port, request.auth.as_ref(), networks);
            let Ok(rendered) = cloud_init::render(text, &values) else {
                continue;
            };
            let own = InstanceRequest {
                cloud_init: Some(rendered),
                built_in_template: None,
                ..request.clone()
            };
            hashes.push(spec_hash::first_version_of_request(&own));
            hashes.push(spec_hash::of_request(&own));
        }
    }
    hashes
}

/// The hash that `request` would have with the instance's built-in template, if `text` is a copy of that.
fn hash_as_built_in(proxy: &Proxy, request: &InstanceRequest, text: &str) -> Option<String> {
    let recorded = built_in::recorded(proxy)?;
    if recorded.version != Some(built_in::version_of(&cloud_init::normalise(text))) {
        return None;
    }
    Some(spec_hash::of_request(&InstanceRequest {
        built_in_template: Some(Template::named(&recorded.name)?.name),
        ..request.clone()
    }))
}
