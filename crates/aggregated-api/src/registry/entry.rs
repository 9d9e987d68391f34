//! An object in the cache: its JSON, and the fields that selectors use.
//!
//! The store keeps an object without its resourceVersion, which is only known after the commit. An [`Entry`] has it
//! inserted into the JSON, so that responses can send the bytes as they are.
//!
//! The insertion searches the bytes for the first `"metadata":{`. So the JSON must be compact, and the object's own
//! metadata must come before any nested field of that name. [`encode`] writes a `kube::CustomResource` in that way.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::labels::Labels;
use crate::codec::field_paths::FieldPaths;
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
    /// Where the kind's selectable fields are in `body`. The first field selector finds them for all later lists and watches.
    selectable_fields: OnceLock<Box<[Range<usize>]>>,
    /// Whether it was deleted, and finalizers keep it.
    pub(super) is_terminating: bool,
    /// The conversions of this object. They are boxed, because most objects have none.
    other_versions: OnceLock<Box<OtherVersions>>,
}

/// The same object in the other versions that clients have asked for, by the index of the version.
type OtherVersions = Mutex<Vec<(usize, Arc<Entry>)>>;

/// A string that is only copied out of its JSON if it has escapes.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl AsRef<str> for Text<'_> {
    fn as_ref(&self) -> &str {
        &self.0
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
        struct Object<'a> {
            #[serde(borrow)]
            metadata: Metadata<'a>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata<'a> {
            name: Option<String>,
            namespace: Option<String>,
            #[serde(borrow)]
            labels: Option<BTreeMap<Text<'a>, Text<'a>>>,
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
            labels: Labels::new(&metadata.labels.unwrap_or_default()),
            selectable_fields: OnceLock::new(),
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
            labels: Labels::new(&metadata.labels.unwrap_or_default()),
            selectable_fields: OnceLock::new(),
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
            selectable_fields: OnceLock::new(),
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

    /// Whether the selectors of `options` match. `selectable` are the fields that the object's kind declares.
    pub(crate) fn matches(&self, options: &ListOptions, selectable: &FieldPaths) -> bool {
        let json_at = |path: &str| self.selectable_field(path, selectable).unwrap_or_default();
        options.labels.matches(|key| self.labels.get(key))
            && options.fields.matches(&self.namespace, &self.name, json_at)
    }

    /// The JSON of one of the `selectable` fields.
    fn selectable_field(&self, path: &str, selectable: &FieldPaths) -> Option<&[u8]> {
        let index = selectable.paths().iter().position(|known| known == path)?;
        let ranges = self
            .selectable_fields
            .get_or_init(|| self.ranges_of(selectable));
        self.body.get(ranges.get(index)?.clone())
    }

    /// Where these fields are in the body. The range of a missing one is empty.
    fn ranges_of(&self, fields: &FieldPaths) -> Box<[Range<usize>]> {
        let range_of = |json: &str| {
            let start = json.as_ptr().addr() - self.body.as_ptr().addr();
            start..start + json.len()
        };
        fields
            .find(&self.body)
            .inspect_err(|error| self.log_unreadable(error))
            .unwrap_or_default()
            .iter()
            .map(|field| field.map_or(0..0, |json| range_of(json.get())))
            .collect()
    }

    /// Estimated memory in the cache, in bytes. It never changes, so it leaves out the conversions to other versions.
    pub(crate) fn memory(&self) -> usize {
        /// The counters of two `Arc`s, the place in the map of the kind, and the ranges of the selectable fields.
        const OVERHEAD: usize = 128;
        let names = self.key.len() + self.namespace.len() + self.name.len();
        let allocated = size_of::<Self>() + self.body.len() + names + self.labels.memory();
        // An allocator rounds each size up, on average by about an eighth.
        allocated + allocated / 8 + OVERHEAD
    }

    /// Parses the whole object.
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
    use crate::options::{FieldSelector, Query};

    #[test]
    fn a_stored_value_gets_its_resource_version() {
        let stored = br#"{"apiVersion":"g/v1","kind":"K","metadata":{"name":"n","namespace":"s","labels":{"a":"b"}},"spec":{}}"#;
        let entry = Entry::decode(&"/registry/g/ks/s/n".into(), stored, 42).unwrap();
        assert_eq!(entry.value()["metadata"]["resourceVersion"], "42");
        assert_eq!(entry.value()["metadata"]["name"], "n");
        assert_eq!(&*entry.namespace, "s");
        assert_eq!(&*entry.name, "n");
        assert_eq!(entry.labels.get("a"), Some("b"));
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

    /// The object is nested too deeply for serde_json's `Value`.
    #[test]
    fn a_field_selector_decodes_no_other_field() {
        let deep = "[".repeat(200) + &"]".repeat(200);
        let stored = format!(r#"{{"metadata":{{}},"spec":{deep},"status":{{"phase":"Bound"}}}}"#);
        let entry = Entry::decode(&"/k".into(), stored.as_bytes(), 9).unwrap();
        let selectable = FieldPaths::new(vec!["status.zone".into(), "status.phase".into()]);
        let matches = |entry: &Entry, selector: &str| {
            let mut options = ListOptions::parse(&Query::default(), false, &[]).unwrap();
            options.fields = FieldSelector::parse(selector).unwrap();
            entry.matches(&options, &selectable)
        };
        assert!(matches(&entry, "status.phase=Bound,status.zone="));
        assert!(!matches(&entry, "status.phase=Pending"));
        // A longer resourceVersion moves the fields.
        assert!(matches(&entry.with_revision(1000), "status.phase=Bound"));
    }

    #[test]
    fn the_memory_of_an_entry_grows_with_its_labels() {
        let labels: BTreeMap<_, _> = (0..2000).map(|number| (number.to_string(), "")).collect();
        let stored = serde_json::json!({"metadata": {"labels": labels}}).to_string();
        let entry = Entry::decode(&"/k".into(), stored.as_bytes(), 1).unwrap();
        let keys: usize = labels.keys().map(String::len).sum();
        assert!(entry.memory() > entry.body.len() + keys);
        assert!(entry.memory() < 3 * entry.body.len());
    }

    #[test]
    fn values_without_valid_metadata_are_refused() {
        assert!(Entry::decode(&"/k".into(), b"[]", 1).is_err());
        assert!(Entry::decode(&"/k".into(), br#"{"metadata":{"name":1}}"#, 1).is_err());
    }
}
