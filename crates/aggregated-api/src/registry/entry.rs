//! An object in the cache: its JSON, and the fields that selectors use.
//!
//! The store keeps an object without its resourceVersion, which is only known after the commit. An [`Entry`] has it
//! inserted into the JSON, so that responses can send the bytes as they are.
//!
//! The insertion searches the bytes for the first `"metadata":{`. So the JSON must be compact, and the object's own
//! metadata must come before any nested field of that name. [`encode`] writes a `kube::CustomResource` in that way.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::options::ListOptions;
use crate::store::Revision;

/// Start of the metadata in JSON. The resourceVersion is inserted after it.
const METADATA: &[u8] = br#""metadata":{"#;
const RESOURCE_VERSION: &str = "\"resourceVersion\":";

/// Why a stored value cannot be served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    #[error("the stored value at {key} is not an object with metadata")]
    NotAnObject { key: String },
    #[error("the stored value at {key} has metadata that cannot be read")]
    Metadata {
        key: String,
        #[source]
        source: serde_json::Error,
    },
}

/// An object at one revision.
#[derive(Debug)]
pub(crate) struct Entry {
    /// Store key.
    pub(crate) key: Arc<str>,
    /// The `resourceVersion`; 0 for an object that has none, such as a computed one or the result of a dry-run create.
    pub(crate) revision: Revision,
    /// The whole object as JSON, with its resourceVersion.
    pub(crate) body: Bytes,
    /// Empty at cluster scope.
    pub(crate) namespace: Box<str>,
    pub(crate) name: Box<str>,
    labels: Labels,
    /// Whether it was deleted, and finalizers keep it.
    pub(super) is_terminating: bool,
    /// The conversions of this object. They are boxed, because most objects have none.
    other_versions: OnceLock<Box<OtherVersions>>,
}

/// The same object in the other versions that clients have asked for, by the index of the version.
type OtherVersions = Mutex<Vec<(usize, Arc<Entry>)>>;

/// The labels of an object, sorted by key. A `BTreeMap` would take over 500 bytes for a single label.
#[derive(Clone, Debug)]
struct Labels(Box<[(Box<str>, Box<str>)]>);

impl Labels {
    fn new(labels: Option<BTreeMap<String, String>>) -> Self {
        Self(
            labels
                .unwrap_or_default()
                .into_iter()
                .map(|(k, v)| (k.into(), v.into()))
                .collect(),
        )
    }

    fn get(&self, key: &str) -> Option<&str> {
        let index = self.0.binary_search_by(|(other, _)| (**other).cmp(key));
        self.0.get(index.ok()?).map(|(_, value)| &**value)
    }
}

impl Entry {
    /// Reads a stored value, which has no resourceVersion, as the object at `revision`.
    ///
    /// # Errors
    /// The value is not what [`encode`] writes.
    pub(crate) fn decode(
        key: &Arc<str>,
        value: &[u8],
        revision: Revision,
    ) -> Result<Self, EntryError> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata {
            name: Option<String>,
            namespace: Option<String>,
            labels: Option<BTreeMap<String, String>>,
            deletion_timestamp: Option<IgnoredAny>,
        }
        let body = insert_resource_version(key, value, revision)?;
        let Object { metadata } =
            serde_json::from_slice(value).map_err(|source| EntryError::Metadata {
                key: key.to_string(),
                source,
            })?;
        Ok(Self {
            key: Arc::clone(key),
            revision,
            body,
            namespace: metadata.namespace.unwrap_or_default().into(),
            name: metadata.name.unwrap_or_default().into(),
            labels: Labels::new(metadata.labels),
            is_terminating: metadata.deletion_timestamp.is_some(),
            other_versions: OnceLock::new(),
        })
    }

    /// Makes the entry for an object that [`encode`] has just turned into `value`. The caller still has its `metadata`,
    /// so nothing is parsed. With revision 0 the object gets no resourceVersion.
    ///
    /// # Errors
    /// The object has no metadata.
    pub(crate) fn from_encoded(
        key: &Arc<str>,
        value: Bytes,
        revision: Revision,
        metadata: ObjectMeta,
    ) -> Result<Self, EntryError> {
        Ok(Self {
            key: Arc::clone(key),
            revision,
            body: body_at(key, value, revision)?,
            namespace: metadata.namespace.unwrap_or_default().into(),
            name: metadata.name.unwrap_or_default().into(),
            labels: Labels::new(metadata.labels),
            is_terminating: metadata.deletion_timestamp.is_some(),
            other_versions: OnceLock::new(),
        })
    }

    /// A copy with a later revision, for a watch's `DELETED` event. The revision is that of the deletion, or of the
    /// change after which the watch's selector no longer matches.
    pub(crate) fn with_revision(&self, revision: Revision) -> Self {
        self.with_body(
            revision,
            replace_resource_version(&self.body, self.revision, revision),
        )
    }

    /// This object in another version, in which it is encoded as `value`. Conversions keep the metadata.
    pub(crate) fn converted(&self, value: Bytes) -> Result<Self, EntryError> {
        let body = body_at(&self.key, value, self.revision)?;
        Ok(self.with_body(self.revision, body))
    }

    fn with_body(&self, revision: Revision, body: Bytes) -> Self {
        Self {
            key: Arc::clone(&self.key),
            revision,
            body,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            labels: self.labels.clone(),
            is_terminating: self.is_terminating,
            other_versions: OnceLock::new(),
        }
    }

    /// The object in the version with this index. Only the first call converts it.
    pub(crate) fn get_or_convert<E>(
        &self,
        index: usize,
        convert: impl FnOnce() -> Result<Arc<Self>, E>,
    ) -> Result<Arc<Self>, E> {
        let mut versions = self.other_versions.get_or_init(Box::default).lock();
        if let Some((_, entry)) = versions.iter().find(|(other, _)| *other == index) {
            return Ok(Arc::clone(entry));
        }
        let entry = convert()?;
        versions.push((index, Arc::clone(&entry)));
        Ok(entry)
    }

    /// Whether the selectors of `options` match.
    pub(crate) fn matches(&self, options: &ListOptions) -> bool {
        options.labels.matches(|key| self.labels.get(key))
            && options
                .fields
                .matches(&self.namespace, &self.name, || self.value())
    }

    /// Estimated memory, in bytes.
    pub(crate) fn memory(&self) -> usize {
        const LABEL_OVERHEAD: usize = 48;
        const ENTRY_OVERHEAD: usize = 256;
        let Labels(pairs) = &self.labels;
        let labels: usize = pairs
            .iter()
            .map(|(key, value)| key.len() + value.len() + LABEL_OVERHEAD)
            .sum();
        self.body.len() + labels + self.key.len() + ENTRY_OVERHEAD
    }

    /// Parses the whole object, for tables and patches.
    pub(crate) fn value(&self) -> Value {
        serde_json::from_slice(&self.body)
            .inspect_err(|error| self.log_unreadable(error))
            .unwrap_or_default()
    }

    /// Reads the object's `metadata.uid`, and skips all other fields.
    pub(crate) fn uid(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        struct Metadata {
            uid: Option<String>,
        }
        serde_json::from_slice::<Object>(&self.body)
            .inspect_err(|error| self.log_unreadable(error))
            .ok()
            .and_then(|object| object.metadata.uid)
    }

    fn log_unreadable(&self, error: &serde_json::Error) {
        tracing::error!(key = %self.key, %error, "a stored object cannot be read");
    }

    /// The object as `PartialObjectMetadata` in JSON. It is not kept, because the garbage collector of Kubernetes asks for
    /// every object in this form, and the copies would take over half as much memory as the objects.
    pub(crate) fn metadata_body(&self) -> Bytes {
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            metadata: &'a RawValue,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct PartialObjectMetadata<'a> {
            kind: &'static str,
            api_version: &'static str,
            metadata: &'a RawValue,
        }
        serde_json::from_slice::<Object<'_>>(&self.body)
            .and_then(|object| {
                serde_json::to_vec(&PartialObjectMetadata {
                    kind: "PartialObjectMetadata",
                    api_version: "meta.k8s.io/v1",
                    metadata: object.metadata,
                })
            })
            .map(Bytes::from)
            .inspect_err(|error| self.log_unreadable(error))
            .unwrap_or_default()
    }
}

/// Encodes an object for the store: without its resourceVersion, which only the commit determines.
///
/// # Errors
/// The object cannot be serialised.
pub(crate) fn encode(
    object: &mut (impl kube::Resource + Serialize),
) -> Result<Bytes, serde_json::Error> {
    object.meta_mut().resource_version = None;
    let mut json = Vec::with_capacity(1024);
    serde_json::to_writer(&mut json, object)?;
    Ok(json.into())
}

/// The [`Entry::body`] for the encoded object `value`. An object with the revision 0 gets no resourceVersion.
fn body_at(key: &Arc<str>, value: Bytes, revision: Revision) -> Result<Bytes, EntryError> {
    if revision == 0 {
        return Ok(value);
    }
    insert_resource_version(key, &value, revision)
}

/// The position after `"metadata":{` in an encoded object.
fn metadata_start(object: &[u8]) -> Option<usize> {
    let start = object.windows(METADATA.len()).position(|w| w == METADATA)?;
    Some(start + METADATA.len())
}

/// Inserts the resourceVersion as the first field of the metadata. It edits the bytes, so the object is not parsed.
fn insert_resource_version(
    key: &Arc<str>,
    value: &[u8],
    revision: Revision,
) -> Result<Bytes, EntryError> {
    let start = metadata_start(value).ok_or_else(|| EntryError::NotAnObject {
        key: key.to_string(),
    })?;
    let field = format!("{RESOURCE_VERSION}\"{revision}\"");
    let (head, tail) = value.split_at(start);
    let mut body = BytesMut::with_capacity(value.len() + field.len() + 1);
    body.extend_from_slice(head);
    body.extend_from_slice(field.as_bytes());
    if !tail.starts_with(b"}") {
        body.extend_from_slice(b",");
    }
    body.extend_from_slice(tail);
    Ok(body.freeze())
}

/// Replaces the resourceVersion that [`insert_resource_version`] has inserted. A body without it stays unchanged.
fn replace_resource_version(body: &Bytes, from: Revision, to: Revision) -> Bytes {
    let old = format!("{RESOURCE_VERSION}\"{from}\"");
    let parts = metadata_start(body).and_then(|start| {
        let (head, rest) = body.split_at(start);
        Some((head, rest.strip_prefix(old.as_bytes())?))
    });
    let Some((head, tail)) = parts else {
        return body.clone();
    };
    let mut replaced = BytesMut::with_capacity(body.len() + 4);
    replaced.extend_from_slice(head);
    replaced.extend_from_slice(format!("{RESOURCE_VERSION}\"{to}\"").as_bytes());
    replaced.extend_from_slice(tail);
    replaced.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_value_gets_its_resource_version() {
        let stored = br#"{"apiVersion":"g/v1","kind":"K","metadata":{"name":"n","namespace":"s","labels":{"a":"b"}},"spec":{}}"#;
        let entry = Entry::decode(&"/registry/g/ks/s/n".into(), stored, 42).unwrap();
        assert_eq!(entry.value()["metadata"]["resourceVersion"], "42");
        assert_eq!(entry.value()["metadata"]["name"], "n");
        assert_eq!(&*entry.namespace, "s");
        assert_eq!(&*entry.name, "n");
        assert_eq!(entry.labels.get("a"), Some("b"));
        let partial: Value = serde_json::from_slice(&entry.metadata_body()).unwrap();
        assert_eq!(partial["kind"], "PartialObjectMetadata");
        assert_eq!(partial["metadata"]["resourceVersion"], "42");
        assert!(partial.get("spec").is_none());
    }

    #[test]
    fn only_the_resource_version_in_the_metadata_is_replaced() {
        let stored = br#"{"metadata":{"name":"n"},"spec":{"resourceVersion":"42"}}"#;
        let entry = Entry::decode(&"/registry/g/ks/n".into(), stored, 42).unwrap();
        let later = entry.with_revision(1042);
        assert_eq!(later.revision, 1042);
        assert_eq!(later.value()["metadata"]["resourceVersion"], "1042");
        assert_eq!(later.value()["spec"]["resourceVersion"], "42");
    }

    #[test]
    fn values_without_valid_metadata_are_refused() {
        assert!(Entry::decode(&"/k".into(), b"[]", 1).is_err());
        assert!(Entry::decode(&"/k".into(), br#"{"metadata":{"name":1}}"#, 1).is_err());
    }
}
