//! Converts between our tags and those of DigitalOcean. Ours are pairs of a key and a value.
//!
//! A tag of DigitalOcean is a single word. It is an object of its own that outlives its droplets, and each one costs a
//! call to delete. So a droplet gets only two: `crawl-cluster:ID`, by which the API can list, and
//! `crawl-instance:VALUE:VALUE…` with all our values.

use std::collections::HashMap;

use crawl_api::names;
use serde::Deserialize;

use crate::{Tags, UnusedTag};

const MAX_LENGTH: usize = 255;
pub(super) const INSTANCE_PREFIX: &str = "crawl-instance:";
/// The keys of the values after [`INSTANCE_PREFIX`]. Existing droplets depend on their order.
const INSTANCE_KEYS: [&str; 6] = [
    names::TAG_CLUSTER,
    names::TAG_PROXY_UID,
    names::TAG_ATTEMPT,
    names::TAG_SPEC_HASH,
    names::TAG_NAMESPACE,
    names::TAG_NAME,
];

/// An item of the list of tags.
#[derive(Debug, Deserialize)]
pub(super) struct Tag {
    name: String,
    #[serde(default)]
    resources: Resources,
}

#[derive(Debug, Default, Deserialize)]
struct Resources {
    count: Option<u64>,
}

pub(super) fn is_valid(tag: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b":-_".contains(&b);
    (1..=MAX_LENGTH).contains(&tag.len()) && tag.bytes().all(is_allowed)
}

/// Whether the tag would be read as one of the operator's.
pub(super) fn is_reserved(tag: &str) -> bool {
    tag.starts_with("crawl-") && tag.contains(':')
}

pub(super) fn cluster_tag(cluster: &str) -> String {
    format!("{}:{cluster}", names::TAG_CLUSTER)
}

/// Converts our tags into those of a droplet. The values of [`INSTANCE_KEYS`] are joined into one
/// tag. The cluster, and any other key, also gets a separate tag `KEY:VALUE`.
pub(super) fn encode(tags: &Tags) -> Vec<String> {
    let values = INSTANCE_KEYS.map(|key| tags.get(key).map_or("", String::as_str));
    let is_separate = |key: &str| key == names::TAG_CLUSTER || !INSTANCE_KEYS.contains(&key);
    let separate = tags
        .iter()
        .filter(|(key, _)| is_separate(key))
        .map(|(key, value)| format!("{key}:{value}"));
    let instance = format!("{INSTANCE_PREFIX}{}", values.join(":"));
    separate.chain([instance]).collect()
}

/// Reads our tags from those of a droplet.
pub(super) fn decode(tags: &[String]) -> Tags {
    let separate = tags
        .iter()
        .filter(|tag| !tag.starts_with(INSTANCE_PREFIX))
        .filter_map(|tag| tag.split_once(':'))
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let instance = tags.iter().find_map(|tag| decode_instance(tag));
    separate.chain(instance.unwrap_or_default()).collect()
}

fn decode_instance(tag: &str) -> Option<Tags> {
    let values = tag.strip_prefix(INSTANCE_PREFIX)?.split(':');
    let pairs = INSTANCE_KEYS
        .into_iter()
        .zip(values)
        .filter(|(_, value)| !value.is_empty());
    Some(
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect(),
    )
}

/// The tag `crawl-instance:…` of one instance, with its values.
struct InstanceTag<'a> {
    tag: &'a Tag,
    values: Tags,
    proxy_uid: String,
    /// The number of the create among those for the same Proxy.
    attempt: Option<u32>,
}

/// Finds the tags `crawl-instance:…` that are attached to no droplet. Such a tag is *superseded* if
/// a later create for the same Proxy has a tag that is in use.
pub(super) fn find_unused(all: &[Tag]) -> Vec<UnusedTag> {
    let decoded = all.iter().filter_map(|tag| {
        let values = decode_instance(&tag.name)?;
        let proxy_uid = values.get(names::TAG_PROXY_UID)?.clone();
        let attempt = values
            .get(names::TAG_ATTEMPT)
            .and_then(|text| text.parse::<u32>().ok());
        Some(InstanceTag {
            tag,
            values,
            proxy_uid,
            attempt,
        })
    });
    let (unused, used): (Vec<_>, Vec<_>) =
        decoded.partition(|instance_tag| instance_tag.tag.resources.count == Some(0));
    let attempts_in_use: HashMap<_, _> = used
        .into_iter()
        .map(|instance_tag| (instance_tag.proxy_uid, instance_tag.attempt))
        .collect();
    unused
        .into_iter()
        .map(|instance_tag| UnusedTag {
            name: instance_tag.tag.name.clone(),
            is_superseded: attempts_in_use
                .get(&instance_tag.proxy_uid)
                .is_some_and(|in_use| *in_use > instance_tag.attempt),
            tags: instance_tag.values,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_longest_values_fit_into_two_tags_and_can_be_read_again() {
        let uid = "0d1f5c1d-5c1d-4b9e-9d0e-0123456789ab";
        let name = "n".repeat(63);
        let values = [uid, uid, "4294967295", "v2-0123456789abcdef", &name, &name];
        let pairs = INSTANCE_KEYS.into_iter().zip(values);
        let tags: Tags = pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        let encoded = encode(&tags);
        assert_eq!(encoded.len(), 2);
        assert!(encoded.iter().all(|tag| is_valid(tag)), "{encoded:?}");
        assert_eq!(decode(&encoded), tags);
    }

    #[test]
    fn a_tag_is_superseded_only_by_a_later_attempt_that_is_in_use() {
        // Each tag comes with the number of its resources. The values are cluster, Proxy and attempt.
        let counts = [
            ("crawl-proxy", Some(0)),
            ("crawl-cluster:c", Some(0)),
            ("crawl-instance:c:a:9:::", Some(0)),
            ("crawl-instance:c:a:10:::", Some(1)),
            ("crawl-instance:c:a:11:::", Some(0)),
            ("crawl-instance:c:b:1:::", Some(0)),
            ("crawl-instance:c:unknown:1:::", None),
        ];
        let all = counts.map(|(name, count)| {
            serde_json::from_value(json!({"name": name, "resources": {"count": count}})).unwrap()
        });
        let unused = find_unused(&all);
        let found: Vec<_> = unused
            .iter()
            .map(|tag| (tag.name.as_str(), tag.is_superseded))
            .collect();
        let wanted = [
            ("crawl-instance:c:a:9:::", true),
            ("crawl-instance:c:a:11:::", false),
            ("crawl-instance:c:b:1:::", false),
        ];
        assert_eq!(found, wanted);
    }
}
