//! Validates the fields of a spec that refer to something else: the names and keys of Secrets,
//! allowed namespaces, and the placeholders of a gateway. Stored objects may have any text in
//! these fields, so the controllers report an invalid value in a condition.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::AllowedNamespaces;
use crawl_api::proxy::ProxySpec;
use kube::core::Selector;
use runtime_kit::names;

/// The most bytes of a key, or of a text from a selector, that a message repeats. The CRDs do not limit these texts.
const MAX_TEXT_BYTES: usize = 100;

/// Returns a message if `name`, the value of `field`, is not a valid name of a Secret. An invalid
/// name must not be looked up, because it could change the meaning of the request's URL.
pub(crate) fn secret_name_problem(field: &str, name: &str) -> Option<String> {
    let why = names::subdomain_errors(name).into_iter().next()?;
    Some(describe(field, name, &why))
}

/// Returns a message if `key`, the value of `field`, is not a valid key of a Secret.
pub(crate) fn secret_key_problem(field: &str, key: &str) -> Option<String> {
    let why = names::secret_key_errors(key).into_iter().next()?;
    let key = runtime_kit::shortened(key, MAX_TEXT_BYTES);
    Some(describe(field, &key, &why))
}

/// Describes the first part of `spec.allowedNamespaces` that can match no namespace.
pub(crate) fn allowed_namespaces_problem(allowed: &AllowedNamespaces) -> Option<String> {
    const FIELD: &str = "spec.allowedNamespaces";
    for (index, name) in allowed.names.iter().enumerate() {
        if name != "*" && !names::dns_label_errors(name).is_empty() {
            let why = "write the name of one namespace, or \"*\" for all";
            return Some(describe(&format!("{FIELD}.names[{index}]"), name, why));
        }
    }
    let selector = allowed.selector.as_ref()?;
    if let Some((path, text, why)) = names::selector_errors(selector).next() {
        let text = runtime_kit::shortened(text, MAX_TEXT_BYTES);
        return Some(describe(&format!("{FIELD}.selector.{path}"), &text, &why));
    }
    let error = Selector::try_from(selector.clone()).err()?;
    Some(format!(
        "{FIELD}.selector is invalid: {}",
        runtime_kit::chain(&error)
    ))
}

fn describe(field: &str, text: &str, why: &str) -> String {
    format!("{field} has the invalid value {text:?}: {why}")
}

/// The condition `PlaceholdersValid`, if a template in a gateway's `exit.session` has an unknown
/// placeholder. The proxy stays in use, because the vendor may accept such a template.
pub(crate) fn unknown_placeholder(spec: &ProxySpec) -> Option<ConditionUpdate> {
    let problem = spec.exit.session.as_ref()?.describe_unknown_placeholder()?;
    let message = format!("in exit.session, {problem}");
    Some(ConditionUpdate::new(
        c::PLACEHOLDERS_VALID,
        false,
        c::REASON_UNKNOWN_PLACEHOLDER,
        message,
    ))
}
