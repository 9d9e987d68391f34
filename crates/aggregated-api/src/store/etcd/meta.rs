//! Reads and writes the numbers that the store keeps in etcd for itself, such as the last compacted revision.
//!
//! Each is a decimal number in a key `m/<name>`. Lists and watches of the store do not see these keys, but each write
//! raises etcd's revision.

use bytes::Bytes;

use super::Shared;
use super::wire::{
    self, CompareTarget, CompareValue, PutRequest, RangeRequest, Request, RequestOp, TxnRequest,
};
use crate::store::{Error, Revision};

/// The result of reading a key under `m/`, in which the store keeps a number for itself.
pub(super) struct MetaValue {
    /// The value, or 0 if the key does not exist.
    pub(super) number: u64,
    /// How often the key was written, or 0 if it does not exist.
    pub(super) version: i64,
    /// The revision that etcd had when the key was read.
    pub(super) etcd_revision: Revision,
}

impl Shared {
    /// Reads the key `m/<name>`.
    pub(super) async fn meta(&self, name: &str) -> Result<MetaValue, Error> {
        let request = RangeRequest {
            key: self.keys.meta(name),
            ..RangeRequest::default()
        };
        let (response, revision) = self.call(request).await?;
        let Some(kv) = response.kvs.into_iter().next() else {
            return Ok(MetaValue {
                number: 0,
                version: 0,
                etcd_revision: revision,
            });
        };
        let number = std::str::from_utf8(&kv.value)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| Error::Corrupt(format!("etcd's key m/{name} is not a number")))?;
        Ok(MetaValue {
            number,
            version: kv.version,
            etcd_revision: revision,
        })
    }

    /// Writes a number to the key `m/<name>`.
    pub(super) async fn put_meta(&self, name: &str, number: u64) -> Result<(), Error> {
        let request = number_put(self.keys.meta(name), number, None);
        self.call(request).await?;
        Ok(())
    }

    /// Writes a number to the key `m/<name>` if the key still has this version. Returns whether it was written.
    pub(super) async fn put_meta_if_unchanged(
        &self,
        name: &str,
        number: u64,
        version: i64,
    ) -> Result<bool, Error> {
        let request = number_put(self.keys.meta(name), number, Some(version));
        let (response, _) = self.call(request).await?;
        Ok(response.succeeded)
    }
}

/// A transaction that writes a number. With a `version`, it does so only if the key has that version.
pub(super) fn number_put(key: Bytes, number: u64, version: Option<i64>) -> TxnRequest {
    let compare = version.map(|version| wire::Compare {
        target: CompareTarget::Version.into(),
        key: key.clone(),
        value: Some(CompareValue::Version(version)),
    });
    let put = PutRequest {
        key,
        value: Bytes::from(number.to_string()),
    };
    TxnRequest {
        compare: compare.into_iter().collect(),
        success: vec![RequestOp {
            request: Some(Request::Put(put)),
        }],
    }
}
