//! The flat form of `spec.selector`: `{"geo": "eu"}` means `{"matchLabels": {"geo": "eu"}}`.
//!
//! Leases and reviews convert it when they are decoded, so admission policies and the store never see it.
//!
//! To the schema, flat labels are unknown fields, so it preserves unknown fields of the selector. The decoder then refuses
//! any such field whose value is not a string.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

const SELECTOR_POINTER: &str = "/spec/selector";
const MATCH_LABELS: &str = "matchLabels";
const STANDARD_FIELDS: [&str; 2] = [MATCH_LABELS, "matchExpressions"];

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "spec.selector has an unknown field {0:?}, whose value is not a string: write labels like {{\"geo\": \"eu\"}}, or use \
         matchLabels and matchExpressions"
    )]
    NotALabel(String),
    #[error("spec.selector has the label {label:?} beside {field}: move it into matchLabels")]
    Mixed { label: String, field: &'static str },
}

/// Reads both forms. `LabelSelector` alone would skip the labels of a flat selector, and then select every proxy.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<LabelSelector>, D::Error> {
    let Some(selector) = Option::<Map<String, Value>>::deserialize(deserializer)? else {
        return Ok(None);
    };
    let selector = expand(selector).map_err(D::Error::custom)?;
    serde_json::from_value(Value::Object(selector)).map_err(D::Error::custom)
}

/// Converts a flat selector in the manifest of a server-side apply. An invalid one stays, and is refused when it is decoded.
pub fn normalize_manifest(lease: &mut Value) {
    if let Some(Value::Object(selector)) = lease.pointer_mut(SELECTOR_POINTER)
        && let Ok(expanded) = expand(selector.clone())
    {
        *selector = expanded;
    }
}

/// Lets a flat selector in a JSON merge patch replace the stored one. Each repeated `kubectl apply` sends such a patch, which
/// would otherwise put the labels beside the stored `matchLabels`.
pub fn normalize_merge_patch(lease: &mut Value) {
    if let Some(Value::Object(selector)) = lease.pointer_mut(SELECTOR_POINTER)
        && flat_labels(selector).any(|(_, value)| !value.is_null())
    {
        for field in STANDARD_FIELDS {
            selector.entry(field).or_insert(Value::Null);
        }
    }
}

/// The entries of a selector that are neither `matchLabels` nor `matchExpressions`.
fn flat_labels(selector: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    selector
        .iter()
        .filter(|(key, _)| !STANDARD_FIELDS.contains(&key.as_str()))
}

/// Moves flat labels into `matchLabels`. Fails if one is not a string, or if the selector mixes
/// both forms.
fn expand(mut selector: Map<String, Value>) -> Result<Map<String, Value>, Error> {
    if let Some((key, _)) = flat_labels(&selector).find(|(_, value)| !value.is_string()) {
        return Err(Error::NotALabel(key.clone()));
    }
    let Some(label) = flat_labels(&selector).next().map(|(key, _)| key.clone()) else {
        return Ok(selector);
    };
    for field in STANDARD_FIELDS {
        let removed = selector.remove(field);
        if removed.is_some_and(|value| !value.is_null()) {
            return Err(Error::Mixed { label, field });
        }
    }
    Ok(Map::from_iter([(MATCH_LABELS.to_owned(), selector.into())]))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::lease::ProxyLeaseSpec;
    use crate::lease_review::LeaseReviewSpec;

    /// The selector as a lease has it after decoding. A review must get the same.
    fn decode(selector: &Value) -> Result<Value, String> {
        let spec = json!({"selector": selector});
        let lease =
            from_value::<ProxyLeaseSpec>(spec.clone()).map(|decoded| json!(decoded.selector));
        let review = from_value::<LeaseReviewSpec>(spec).map(|decoded| json!(decoded.selector));
        let lease = lease.map_err(|error| error.to_string());
        let review = review.map_err(|error| error.to_string());
        assert_eq!(lease, review);
        lease
    }

    #[test]
    fn a_flat_selector_means_match_labels() {
        let labels = json!({"geo": "eu", "example.com/tier": ""});
        assert_eq!(decode(&labels), Ok(json!({"matchLabels": labels})));
    }

    #[test]
    fn other_selectors_stay_as_they_are() {
        let exists = json!([{"key": "spot", "operator": "Exists"}]);
        let both = json!({"matchLabels": {"geo": "eu"}, "matchExpressions": exists});
        for selector in [Value::Null, json!({}), json!({"matchLabels": {}}), both] {
            assert_eq!(decode(&selector), Ok(selector));
        }
    }

    #[test]
    fn no_part_of_a_selector_is_skipped() {
        for (selector, problem) in [
            (
                json!({"geo": "eu", "matchLabels": {"a": "b"}}),
                "\"geo\" beside matchLabels",
            ),
            (
                json!({"geo": "eu", "matchExpressions": []}),
                "\"geo\" beside matchExpressions",
            ),
            (
                json!({"matchlabels": {"geo": "eu"}}),
                "unknown field \"matchlabels\"",
            ),
            (json!({"geo": ["eu", "us"]}), "not a string"),
            (json!({"geo": null}), "not a string"),
            (json!({"asn": 64496}), "not a string"),
            (json!("geo=eu"), "expected a map"),
        ] {
            let error = decode(&selector).unwrap_err();
            assert!(error.contains(problem), "{selector}: {error}");
        }
    }
}
