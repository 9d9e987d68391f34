//! Decodes each object of a list or watch by itself, so that an unreadable one does not hide the others.
//!
//! An object is *unreadable* if the API server has accepted a value that the Rust type cannot hold, such as a time at the
//! end of the year 9999. Callers fetch a [`RawObject`], and then call [`RawObject::decode`].
//!
//! kube's `DeserializeGuard` is not enough: it fails on unreadable metadata, and does not name the field.

mod raw_object;
#[cfg(test)]
mod tests;

use std::fmt;

use kube::Resource;
use kube::api::ObjectMeta;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

pub use self::raw_object::RawObject;

/// An object, or what is known of it if it cannot be read.
pub type Decoded<K> = Result<K, Box<Unreadable<K>>>;

/// Returns the metadata of the object. For an unreadable object, that is only the name, namespace, uid and resourceVersion.
pub fn identity<K: Resource>(object: &Decoded<K>) -> &ObjectMeta {
    match object {
        Ok(object) => object.meta(),
        Err(unreadable) => &unreadable.identity,
    }
}

/// Returns the object, or its [readable part](Unreadable::readable_part) if it is unreadable. This suits callers that need
/// only plain strings, such as a uid or a phase.
pub fn readable_part<K>(object: Decoded<K>) -> Option<K> {
    object.map_or_else(|unreadable| unreadable.readable_part, Some)
}

/// An object that exists, but has a value that its type cannot hold.
#[derive(Clone, Debug)]
pub struct Unreadable<K> {
    /// Only the name, namespace, uid and resourceVersion.
    pub identity: ObjectMeta,
    /// The first unreadable field, and why it cannot be read.
    pub problem: String,
    /// The object without the fields of its metadata, spec and status that contain an unreadable value. The removed fields
    /// are empty or have their defaults, so never write this object back. It is `None` if a removed field is required.
    pub readable_part: Option<K>,
}

impl<K: Resource<DynamicType = ()>> fmt::Display for Unreadable<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", K::kind(&()))?;
        if let Some(namespace) = &self.identity.namespace {
            write!(f, "{namespace}/")?;
        }
        let name = self.identity.name.as_deref().unwrap_or_default();
        write!(f, "{name} cannot be read: {}", self.problem)
    }
}

impl<K: DeserializeOwned> RawObject<K> {
    /// Leaves out top-level fields that the caller does not need, so that they cannot make the object unreadable.
    pub fn without(mut self, fields: &[&str]) -> Self {
        self.fields.retain(|name, _| !fields.contains(&&**name));
        self
    }

    /// Decodes the object. If that fails, it removes one unreadable field after the other, to get the readable part.
    pub fn decode(self) -> Decoded<K> {
        let mut json = Value::Object(self.fields);
        let first_error = match serde_path_to_error::deserialize(&json) {
            Ok(object) => return Ok(object),
            Err(error) => error,
        };
        let problem = first_error.to_string();
        let readable_part = decode_readable_part(&mut json, first_error);
        Err(Box::new(Unreadable {
            identity: self.identity,
            problem,
            readable_part,
        }))
    }

    /// Decodes the object, and returns its [`readable_part`].
    pub fn readable_part(self) -> Option<K> {
        readable_part(self.decode())
    }
}

/// Removes the field that `error` names and decodes again, until that succeeds. Returns `None` if a field cannot be removed.
fn decode_readable_part<K: DeserializeOwned>(
    json: &mut Value,
    mut error: serde_path_to_error::Error<serde_json::Error>,
) -> Option<K> {
    while remove_field(json, error.path()).is_some() {
        match serde_path_to_error::deserialize(&*json) {
            Ok(part) => return Some(part),
            Err(next_error) => error = next_error,
        }
    }
    None
}

/// Removes and returns the field that contains an unreadable value, such as `spec.boost` for the path `spec.boost.until`. It
/// removes the whole field, because half of a selector or of a list could mean something else.
fn remove_field(json: &mut Value, path: &Path) -> Option<Value> {
    let mut segments = path.iter();
    let Segment::Map { key: section } = segments.next()? else {
        return None;
    };
    let (parent, field) = match segments.next() {
        Some(Segment::Map { key }) => (json.get_mut(section)?, key),
        Some(_) | None => (json, section),
    };
    parent.as_object_mut()?.remove(field)
}
