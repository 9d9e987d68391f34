//! [`RawObject`] holds a Kubernetes object as plain JSON. kube's `Api` and `watcher` can fetch it in place of the real type,
//! so that a value which that type cannot hold does not fail a whole list. The parent module then decodes it.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use kube::Resource;
use kube::api::ObjectMeta;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// An object of the kind `K` that is not decoded yet. `Api<RawObject<K>>` sends the same requests as `Api<K>`.
///
/// It has no managedFields, which are larger than the rest of an object. [`Resource::meta`] has only the name, namespace,
/// uid and resourceVersion.
#[derive(Clone, Debug)]
pub struct RawObject<K> {
    /// The name, namespace, uid and resourceVersion.
    pub(super) identity: ObjectMeta,
    /// The top-level fields, such as `metadata` and `spec`.
    pub(super) fields: Map<String, Value>,
    kind: PhantomData<fn() -> K>,
}

impl<'de, K> Deserialize<'de> for RawObject<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Fields(fields) = Fields::deserialize(deserializer)?;
        let metadata_field = |name| Some(fields.get("metadata")?.get(name)?.as_str()?.to_owned());
        let identity = ObjectMeta {
            name: metadata_field("name"),
            namespace: metadata_field("namespace"),
            uid: metadata_field("uid"),
            resource_version: metadata_field("resourceVersion"),
            ..ObjectMeta::default()
        };
        Ok(Self {
            identity,
            fields,
            kind: PhantomData,
        })
    }
}

/// The fields of an object or of its metadata. managedFields are skipped unparsed: they may be too deep for a `Value`.
struct Fields(Map<String, Value>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Map::new()))
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            let value = match &*name {
                "managedFields" => {
                    map.next_value::<IgnoredAny>()?;
                    continue;
                },
                "metadata" => {
                    let Self(metadata) = map.next_value::<Self>()?;
                    Value::Object(metadata)
                },
                _ => map.next_value()?,
            };
            self.0.insert(name, value);
        }
        Ok(self)
    }
}

impl<K: Resource> Resource for RawObject<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn kind(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic)
    }

    fn group(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic)
    }

    fn version(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic)
    }

    fn plural(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.identity
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}
