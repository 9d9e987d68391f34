//! Watches the objects of one Kubernetes kind, either in all namespaces or in a list of namespaces with one watch for each.
//!
//! kube-runtime's `watcher` covers one namespace or all, and a single object that it cannot decode stops it for good. So
//! all watches use [`decoded_events`], directly or through [`watch_decoded`], and `clippy.toml` forbids the other ways.
//! A caller that caches the objects can use [`Lists`] to learn which of them were deleted while a watch was down.

mod lists;

use std::collections::BTreeSet;
use std::fmt::Debug;

use futures::{Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use kube::runtime::WatchStreamExt;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{self, DefaultBackoff, Event, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;

pub use self::lists::{CompleteList, Lists};
use crate::decode::{Decoded, RawObject};

/// What one watch covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Scope {
    AllNamespaces,
    Namespace(String),
}

impl Scope {
    /// A scope for each namespace, or a single one for all namespaces if none is given.
    pub fn of(namespaces: &[String]) -> Vec<Self> {
        if namespaces.is_empty() {
            return vec![Self::AllNamespaces];
        }
        let namespaces: BTreeSet<_> = namespaces.iter().cloned().collect();
        namespaces.into_iter().map(Self::Namespace).collect()
    }

    /// `None` stands for all namespaces.
    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::AllNamespaces => None,
            Self::Namespace(name) => Some(name),
        }
    }

    pub fn contains(&self, namespace: &str) -> bool {
        self.namespace().is_none_or(|name| name == namespace)
    }

    pub fn api<K>(&self, client: &Client) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        match self {
            Self::AllNamespaces => Api::all(client.clone()),
            Self::Namespace(name) => Api::namespaced(client.clone(), name),
        }
    }
}

/// Merges the events of several watches of a kind. `B` decides when a watch that failed is tried again.
///
/// One unreadable object stops these watches, so use [`decoded_events`] instead.
#[expect(
    clippy::disallowed_methods,
    reason = "this is the only caller of kube's watcher"
)]
pub fn events<K, B>(
    watches: Vec<(Scope, Api<K>)>,
    config: &watcher::Config,
) -> impl Stream<Item = (Scope, watcher::Result<Event<K>>)> + Send + Unpin + use<K, B>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    B: Backoff + Default + 'static,
{
    let watches = watches.into_iter().map(|(scope, api)| {
        // Nobody reads managedFields, and they are larger than the rest of an object.
        watcher(api, config.clone())
            .backoff(B::default())
            .modify(|object| object.meta_mut().managed_fields = None)
            .map(move |event| (scope.clone(), event))
            .boxed()
    });
    futures::stream::select_all(watches)
}

/// Like [`events`], but an unreadable object is logged and passed on, and the watch continues. `unneeded` are top-level
/// fields that are not decoded.
#[expect(clippy::disallowed_methods, reason = "a RawObject is always readable")]
pub fn decoded_events<K, B>(
    watches: Vec<(Scope, Api<RawObject<K>>)>,
    config: &watcher::Config,
    unneeded: &'static [&'static str],
) -> impl Stream<Item = (Scope, watcher::Result<Event<Decoded<K>>>)> + Send + Unpin + use<K, B>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
    B: Backoff + Default + 'static,
{
    events::<_, B>(watches, config).map(move |(scope, event)| {
        let decode = |object: RawObject<K>| object.without(unneeded).decode();
        let decode_and_log = |object| {
            decode(object)
                .inspect_err(|unreadable| tracing::warn!("{unreadable}; correct this field"))
        };
        let event = event.map(|event| match event {
            Event::Init => Event::Init,
            Event::InitApply(object) => Event::InitApply(decode_and_log(object)),
            Event::InitDone => Event::InitDone,
            Event::Apply(object) => Event::Apply(decode_and_log(object)),
            Event::Delete(object) => Event::Delete(decode(object)),
        });
        (scope, event)
    })
}

/// The [`decoded_events`] of a single watch, with kube's default backoff.
pub fn watch_decoded<K>(
    api: Api<RawObject<K>>,
    config: &watcher::Config,
    unneeded: &'static [&'static str],
) -> impl Stream<Item = watcher::Result<Event<Decoded<K>>>> + Send + Unpin + use<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    // The scope only labels the events, and `api` decides what is watched.
    let watches = vec![(Scope::AllNamespaces, api)];
    decoded_events::<K, DefaultBackoff>(watches, config, unneeded).map(|(_, event)| event)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn scope(name: &str) -> Scope {
        Scope::Namespace(name.to_owned())
    }

    /// Records a whole list of a namespace, and returns the result of `finish`.
    fn list(
        lists: &mut Lists<&'static str>,
        namespace: &str,
        objects: &[&'static str],
    ) -> Option<CompleteList<&'static str>> {
        lists.start(&scope(namespace));
        for object in objects {
            lists.add(&scope(namespace), object);
        }
        lists.finish(&scope(namespace))
    }

    #[test]
    fn no_namespaces_mean_all() {
        assert_eq!(Scope::of(&[]), [Scope::AllNamespaces]);
        let repeated = ["b", "a", "b"].map(str::to_owned);
        assert_eq!(Scope::of(&repeated), [scope("a"), scope("b")]);
        assert!(Scope::AllNamespaces.contains("a"));
        assert!(scope("a").contains("a"));
        assert!(!scope("a").contains("b"));
    }

    #[test]
    fn the_first_list_is_complete_when_all_namespaces_are_listed() {
        let mut lists = Lists::new([scope("a"), scope("b")]);
        assert_eq!(list(&mut lists, "a", &["x"]), None);
        lists.add(&scope("a"), "created later");
        let first = CompleteList {
            scope: Scope::AllNamespaces,
            objects: HashSet::from(["x", "created later", "y"]),
            is_first: true,
        };
        assert_eq!(list(&mut lists, "b", &["y"]), Some(first));
    }

    #[test]
    fn a_later_list_covers_its_namespace_only() {
        let mut lists = Lists::new([scope("a"), scope("b")]);
        list(&mut lists, "a", &["x"]);
        list(&mut lists, "b", &["y"]);
        lists.add(&scope("a"), "not part of a list");
        let later = CompleteList {
            scope: scope("a"),
            objects: HashSet::from(["z"]),
            is_first: false,
        };
        assert_eq!(list(&mut lists, "a", &["z"]), Some(later));
    }

    #[test]
    fn a_list_that_begins_again_is_not_complete() {
        let mut lists = Lists::new([scope("a"), scope("b")]);
        list(&mut lists, "a", &["x"]);
        lists.start(&scope("a"));
        assert_eq!(list(&mut lists, "b", &["y"]), None);
        lists.add(&scope("a"), "z");
        let first = lists.finish(&scope("a")).unwrap();
        assert_eq!(first.objects, HashSet::from(["z", "y"]));
    }
}
