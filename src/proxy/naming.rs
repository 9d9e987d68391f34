//! The names and tags of instances. They depend only on the Proxy, so an operator that was killed
//! during a create finds the instance again.

use crawl_api::names;
use crawl_api::proxy::Proxy;
use data_encoding::BASE32_NOPAD;
use kube::ResourceExt;
use providers::Tags;
use sha2::{Digest, Sha256};

/// The tags by which the instance of a Proxy is found.
pub(crate) fn identity_tags(cluster_id: &str, proxy: &Proxy) -> Tags {
    Tags::from([
        (names::TAG_CLUSTER.to_owned(), cluster_id.to_owned()),
        (
            names::TAG_PROXY_UID.to_owned(),
            proxy.uid().unwrap_or_default(),
        ),
    ])
}

/// The number of characters of the digest in a name. They hold 80 bits.
const DIGEST_CHARACTERS: usize = 16;

/// The name of the instance of a Proxy: the prefix and 16 characters of the SHA-256 of its UID in
/// base32 (RFC 4648, lower case, unpadded).
pub(super) fn instance_name(prefix: &str, uid: &str) -> String {
    let mut digest = BASE32_NOPAD
        .encode(&Sha256::digest(uid))
        .to_ascii_lowercase();
    digest.truncate(DIGEST_CHARACTERS);
    format!("{prefix}{digest}")
}

/// The longest value of a tag that every provider accepts.
const MAX_TAG_LENGTH: usize = 63;

/// Makes a Kubernetes name valid as a tag of every provider: lower-case letters, digits and inner
/// dashes, at most 63 characters.
pub(crate) fn tag_value(text: &str) -> String {
    let safe = |c: char| {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            c
        } else {
            '-'
        }
    };
    let value: String = text.chars().take(MAX_TAG_LENGTH).map(safe).collect();
    value.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn matches_pattern(name: &str) -> bool {
        name.strip_prefix("proxy-").is_some_and(|digest| {
            digest.len() == 16
                && digest
                    .chars()
                    .all(|c| c.is_ascii_lowercase() || ('2'..='7').contains(&c))
        })
    }

    #[test]
    fn ten_thousand_uids_have_ten_thousand_well_formed_names() {
        let uid = |n: u32| format!("{n:08x}-5c1d-4b9e-9d0e-0123456789ab");
        let names: HashSet<_> = (0..10_000)
            .map(|n| instance_name("proxy-", &uid(n)))
            .collect();
        assert_eq!(names.len(), 10_000);
        assert!(names.iter().all(|name| matches_pattern(name)), "{names:?}");
    }

    #[test]
    fn a_name_depends_only_on_the_uid() {
        // SHA-256("abc") starts with ba7816bf8f01cfea4141; base32 as in RFC 4648.
        assert_eq!(instance_name("proxy-", "abc"), "proxy-xj4bnp4pahh6uqkb");
        assert_eq!(
            instance_name("proxy-", "abc"),
            instance_name("proxy-", "abc")
        );
    }

    #[test]
    fn tag_values_are_valid_at_every_provider() {
        assert_eq!(tag_value("eu.Shop_1"), "eu--hop-1");
        assert_eq!(tag_value(&"a".repeat(100)).len(), 63);
        // A value that was cut ends with a letter or digit, too.
        let cut = format!("{}.shop", "a".repeat(62));
        assert_eq!(tag_value(&cut), "a".repeat(62));
    }
}
