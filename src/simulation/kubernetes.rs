//! The Kubernetes of the simulation. It stores the objects of one namespace, with kube-apiserver's
//! rules for versions and finalizers, and it has a garbage collector for objects whose owner is
//! gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::conditions::api_time;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ObjectMeta, Preconditions};
use runtime_kit::Clock;
use serde::Serialize;
use serde_json::{Value, json};

pub(super) const NAMESPACE: &str = "fleet";
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Pool,
    Proxy,
    Secret,
    ConfigMap,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Object {
    Pool(Arc<ProxyPool>),
    Proxy(Arc<Proxy>),
    Secret(Arc<Secret>),
    ConfigMap(Arc<ConfigMap>),
}

/// Who has written an object. `Owner` is the person who runs the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Author {
    Owner,
    Operator,
    GarbageCollector,
}

/// The `propagationPolicy` of a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Propagation {
    Background,
    Foreground,
}

/// The part of an object that an update writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    AllButStatus,
    Status,
}

/// Why kube-apiserver refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiRefusal {
    NotFound,
    AlreadyExists,
    Conflict,
    Invalid,
}

/// A change of an object. It has no state before its creation, and none after its removal.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub author: Author,
    pub before: Option<Object>,
    pub after: Option<Object>,
}

impl Write {
    /// The object after the write, or before it if the write has removed it.
    pub(super) fn object(&self) -> &Object {
        self.after.as_ref().or(self.before.as_ref()).unwrap()
    }
}

impl Object {
    pub(super) fn parse(kind: Kind, json: &[u8]) -> Self {
        match kind {
            Kind::Pool => Self::Pool(serde_json::from_slice(json).unwrap()),
            Kind::Proxy => Self::Proxy(serde_json::from_slice(json).unwrap()),
            Kind::Secret => Self::Secret(serde_json::from_slice(json).unwrap()),
            Kind::ConfigMap => Self::ConfigMap(serde_json::from_slice(json).unwrap()),
        }
    }

    pub(super) fn from_value(kind: Kind, value: &Value) -> Self {
        Self::parse(kind, value.to_string().as_bytes())
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Pool(_) => Kind::Pool,
            Self::Proxy(_) => Kind::Proxy,
            Self::Secret(_) => Kind::Secret,
            Self::ConfigMap(_) => Kind::ConfigMap,
        }
    }

    /// The kind and the name, which identify the object.
    pub(super) fn key(&self) -> (Kind, String) {
        (self.kind(), self.meta().name.clone().unwrap())
    }

    pub(super) fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Pool(it) => &it.metadata,
            Self::Proxy(it) => &it.metadata,
            Self::Secret(it) => &it.metadata,
            Self::ConfigMap(it) => &it.metadata,
        }
    }

    pub(super) fn as_proxy(&self) -> Option<&Arc<Proxy>> {
        let Self::Proxy(proxy) = self else {
            return None;
        };
        Some(proxy)
    }

    pub(super) fn as_pool(&self) -> Option<&Arc<ProxyPool>> {
        let Self::Pool(pool) = self else { return None };
        Some(pool)
    }

    pub(super) fn as_secret(&self) -> Option<&Arc<Secret>> {
        let Self::Secret(secret) = self else {
            return None;
        };
        Some(secret)
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Pool(it) => &mut Arc::make_mut(it).metadata,
            Self::Proxy(it) => &mut Arc::make_mut(it).metadata,
            Self::Secret(it) => &mut Arc::make_mut(it).metadata,
            Self::ConfigMap(it) => &mut Arc::make_mut(it).metadata,
        }
    }

    fn with_status_of(mut self, other: &Self) -> Self {
        match (&mut self, other) {
            (Self::Pool(it), Self::Pool(other)) => {
                Arc::make_mut(it).status.clone_from(&other.status);
            },
            (Self::Proxy(it), Self::Proxy(other)) => {
                Arc::make_mut(it).status.clone_from(&other.status);
            },
            _ => {},
        }
        self
    }

    fn has_spec_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Pool(it), Self::Pool(other)) => it.spec == other.spec,
            (Self::Proxy(it), Self::Proxy(other)) => it.spec == other.spec,
            _ => true,
        }
    }

    fn finalizers(&self) -> &[String] {
        self.meta().finalizers.as_deref().unwrap_or_default()
    }

    fn owners(&self) -> &[OwnerReference] {
        self.meta().owner_references.as_deref().unwrap_or_default()
    }

    /// Whether it is being deleted in the foreground, and so waits for the objects that it owns.
    pub(super) fn awaits_dependents(&self) -> bool {
        self.finalizers()
            .iter()
            .any(|it| it == FOREGROUND_FINALIZER)
    }
}

pub(super) struct Kubernetes {
    clock: Arc<dyn Clock>,
    objects: BTreeMap<(Kind, String), Object>,
    /// The last resourceVersion that an object has got.
    revision: u64,
    /// The writes that the checks and the watches have not seen yet.
    pub writes: Vec<Write>,
}

impl Kubernetes {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            objects: BTreeMap::new(),
            revision: 0,
            writes: Vec::new(),
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Object> {
        self.objects.values()
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Result<Object, ApiRefusal> {
        let found = self.objects.get(&(kind, name.to_owned()));
        found.cloned().ok_or(ApiRefusal::NotFound)
    }

    pub(super) fn create(
        &mut self,
        author: Author,
        mut object: Object,
    ) -> Result<Object, ApiRefusal> {
        if self.objects.contains_key(&object.key()) {
            return Err(ApiRefusal::AlreadyExists);
        }
        let meta = object.meta_mut();
        meta.namespace = Some(NAMESPACE.into());
        meta.uid = Some(format!("{:08x}-0000-4000-8000-000000000000", self.revision));
        meta.creation_timestamp = Some(api_time(self.clock.now()));
        meta.generation = Some(1);
        Ok(self.store(author, object))
    }

    pub(super) fn update(
        &mut self,
        author: Author,
        sent: Object,
        part: Part,
    ) -> Result<Object, ApiRefusal> {
        let (kind, name) = sent.key();
        let old = self.get(kind, &name)?;
        let preconditions = Preconditions {
            uid: sent.meta().uid.clone(),
            resource_version: sent.meta().resource_version.clone(),
        };
        check_preconditions(&old, &preconditions)?;
        let mut new = match part {
            Part::Status => old.clone().with_status_of(&sent),
            Part::AllButStatus => sent.with_status_of(&old),
        };
        let adds_finalizer = new
            .finalizers()
            .iter()
            .any(|it| !old.finalizers().contains(it));
        if adds_finalizer && old.meta().deletion_timestamp.is_some() {
            return Err(ApiRefusal::Invalid);
        }
        let has_new_spec = !new.has_spec_of(&old);
        let stored = old.meta().clone();
        let meta = new.meta_mut();
        meta.namespace = stored.namespace;
        meta.uid = stored.uid;
        meta.resource_version = stored.resource_version;
        meta.creation_timestamp = stored.creation_timestamp;
        meta.deletion_timestamp = stored.deletion_timestamp;
        meta.generation = stored.generation;
        if has_new_spec {
            meta.generation = meta.generation.map(|it| it + 1);
        }
        if new == old {
            return Ok(old);
        }
        Ok(self.store(author, new))
    }

    pub(super) fn patch(
        &mut self,
        author: Author,
        kind: Kind,
        name: &str,
        patch: &Value,
    ) -> Result<Object, ApiRefusal> {
        let mut document = json!(self.get(kind, name)?);
        json_patch::merge(&mut document, patch);
        self.update(
            author,
            Object::from_value(kind, &document),
            Part::AllButStatus,
        )
    }

    pub(super) fn delete(
        &mut self,
        author: Author,
        (kind, name): (Kind, &str),
        preconditions: &Preconditions,
        propagation: Propagation,
    ) -> Result<Object, ApiRefusal> {
        let mut object = self.get(kind, name)?;
        check_preconditions(&object, preconditions)?;
        let meta = object.meta_mut();
        if meta.deletion_timestamp.is_some() {
            return Ok(object);
        }
        meta.deletion_timestamp = Some(api_time(self.clock.now()));
        meta.generation = meta.generation.map(|it| it + 1);
        if propagation == Propagation::Foreground {
            let finalizers = meta.finalizers.get_or_insert_default();
            finalizers.push(FOREGROUND_FINALIZER.into());
        }
        Ok(self.store(author, object))
    }

    /// Removes an object that is being deleted and has no finalizer, and stores any other.
    fn store(&mut self, author: Author, mut object: Object) -> Object {
        self.revision += 1;
        object.meta_mut().resource_version = Some(self.revision.to_string());
        let stays = object.meta().deletion_timestamp.is_none() || !object.finalizers().is_empty();
        let before = self.objects.remove(&object.key());
        if stays {
            self.objects.insert(object.key(), object.clone());
        }
        self.writes.push(Write {
            author,
            before,
            after: stays.then(|| object.clone()),
        });
        object
    }

    /// Takes one step of kube-controller-manager's garbage collector. It deletes one object whose
    /// owner is going, or else lets one owner go that has nothing left to wait for.
    pub(super) fn collect_garbage(&mut self) {
        let author = Author::GarbageCollector;
        let garbage = self
            .all()
            .find_map(|it| Some((it.key(), self.deletion_of(it)?)));
        if let Some(((kind, name), propagation)) = garbage {
            let always = Preconditions::default();
            self.delete(author, (kind, &name), &always, propagation)
                .unwrap();
            return;
        }
        let is_blocked = |owner| {
            self.references_to(owner)
                .any(|it| it.block_owner_deletion == Some(true))
        };
        let released = self
            .all()
            .find(|it| it.awaits_dependents() && !is_blocked(it));
        let Some(mut owner) = released.cloned() else {
            return;
        };
        let finalizers = owner.meta_mut().finalizers.get_or_insert_default();
        finalizers.retain(|it| it != FOREGROUND_FINALIZER);
        self.store(author, owner);
    }

    /// How the garbage collector deletes this object, if its owner is gone or waits for it.
    fn deletion_of(&self, object: &Object) -> Option<Propagation> {
        let reference = object.owners().first()?;
        if object.meta().deletion_timestamp.is_some() {
            return None;
        }
        match self
            .all()
            .find(|it| it.meta().uid.as_ref() == Some(&reference.uid))
        {
            Some(owner) if !owner.awaits_dependents() => None,
            Some(_) if self.references_to(object).next().is_some() => Some(Propagation::Foreground),
            Some(_) | None => Some(Propagation::Background),
        }
    }

    fn references_to<'a>(&'a self, owner: &'a Object) -> impl Iterator<Item = &'a OwnerReference> {
        let references = self.all().flat_map(Object::owners);
        references.filter(|it| owner.meta().uid.as_ref() == Some(&it.uid))
    }
}

fn check_preconditions(object: &Object, wanted: &Preconditions) -> Result<(), ApiRefusal> {
    let meta = object.meta();
    let has_uid = wanted.uid.is_none() || wanted.uid == meta.uid;
    let has_version =
        wanted.resource_version.is_none() || wanted.resource_version == meta.resource_version;
    if has_uid && has_version {
        Ok(())
    } else {
        Err(ApiRefusal::Conflict)
    }
}
