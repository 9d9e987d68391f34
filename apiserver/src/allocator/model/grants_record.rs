//! The grants record of a proxy: the limits under which it is leased, and its last fencing token. A *grant* gives a
//! lease a slot of the proxy, and the *fencing token* is the serial number of that grant.
//!
//! Each proxy has one record in the store, which is not an API object. The transaction of every grant and release
//! compares its version and writes it again. This enforces `maxLeases`, stops grants during a drain, and keeps the
//! tokens in order. The record does not list the leases, so its size does not depend on their number.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The keys of the records: this prefix and the uid of the proxy.
pub const KEY_PREFIX: &str = "/internal/grants/";

pub fn key(proxy_uid: &str) -> Arc<str> {
    format!("{KEY_PREFIX}{proxy_uid}").into()
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GrantsRecord {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub max_leases: usize,
    /// While this is false, the proxy gets no leases.
    pub accepting: bool,
    /// resourceVersion of the `Proxy` that the limits are from.
    #[serde(rename = "observedProxyRV")]
    pub observed_proxy_rv: u64,
    /// The fencing token of the last grant. Each grant adds one.
    pub last_token: i64,
}

impl GrantsRecord {
    pub fn decode(value: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(value)
    }

    #[expect(
        clippy::expect_used,
        reason = "strings and numbers always have a JSON form"
    )]
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("a grants record has a JSON form")
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decoded_record_equals_the_encoded_one() {
        let record = GrantsRecord {
            namespace: "fleet".into(),
            name: "a".into(),
            max_leases: 5,
            accepting: true,
            observed_proxy_rv: 17,
            last_token: 9,
        };
        let bytes = record.encode();
        assert_eq!(GrantsRecord::decode(&bytes).unwrap(), record);
        assert!(
            std::str::from_utf8(&bytes)
                .unwrap()
                .contains(r#""observedProxyRV":17"#)
        );
    }

    #[test]
    fn a_record_of_an_earlier_release_can_be_decoded() {
        let earlier = br#"{"namespace":"fleet","name":"a","maxLeases":5,"accepting":true,
            "observedProxyRV":17,"lastToken":9,
            "holders":[{"leaseUID":"u","namespace":"crawlers","name":"shop-0"}]}"#;
        assert_eq!(GrantsRecord::decode(earlier).unwrap().last_token, 9);
    }
}
