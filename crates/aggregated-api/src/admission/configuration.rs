//! Watches the cluster's ValidatingAdmissionPolicies, their bindings, and its validating webhooks.
//!
//! Each object is *prepared* when it arrives: its expressions are compiled, and it is dropped if it cannot match the API
//! group of this server. What remains of all three kinds is the [`Configuration`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use futures::stream::{BoxStream, select_all};
use futures::{Stream, StreamExt};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource};
use runtime_kit::chain;
use runtime_kit::decode::Decoded;
use runtime_kit::watch::watch_decoded;
use serde::de::DeserializeOwned;

use super::matching::{Labels, Matcher};
use super::namespace::name_of;
use super::policy::{Binding, Policy};
use super::report::Check;
use super::request::Target;
use super::webhook::Webhook;

/// The number of objects in a page of a list. Policies can be large, and most are dropped at once.
const PAGE_SIZE: u32 = 100;

/// The policies and webhooks that check requests, in the order of their names.
#[derive(Default)]
pub(super) struct Configuration {
    /// Each policy with its bindings. A policy without bindings has no effect, and is left out.
    pub(super) policies: Vec<(Arc<Policy>, Vec<Arc<Binding>>)>,
    pub(super) webhooks: Vec<Arc<Webhook>>,
    /// Why the configuration is not known yet. Both lists are empty then.
    pub(super) unlisted: Option<Unlisted>,
}

/// Why the objects of a kind are not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Unlisted {
    Starting,
    Failed(String),
}

impl Configuration {
    pub(super) fn checks(&self) -> impl Iterator<Item = &Check> {
        let policies = self.policies.iter().map(|(policy, _)| &policy.check);
        policies.chain(self.webhooks.iter().map(|webhook| &webhook.check))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.webhooks.is_empty()
    }

    /// Whether a policy or webhook can match a write, as far as that is known without its object. `namespace` has the
    /// labels of the write's namespace, if they are known.
    pub(super) fn may_match(&self, target: &Target<'_>, namespace: Option<&Labels>) -> bool {
        let may_match = |matcher: &Matcher| matcher.may_match(target, namespace);
        let policy_may_match = self.policies.iter().any(|(policy, bindings)| {
            may_match(&policy.matcher) && bindings.iter().any(|binding| may_match(&binding.matcher))
        });
        policy_may_match
            || self
                .webhooks
                .iter()
                .any(|webhook| may_match(&webhook.matcher))
    }
}

/// The prepared objects of one kind, or why they are not known.
type Listed<T> = Result<Vec<Arc<T>>, Unlisted>;

/// The new state of one of the three kinds.
enum Update {
    Policies(Listed<Policy>),
    Bindings(Listed<Binding>),
    Webhooks(Listed<Webhook>),
}

/// Watches all three kinds, and yields the whole configuration after each change. The stream never ends.
pub(super) fn watch(client: &Client, group: &str) -> impl Stream<Item = Configuration> + use<> {
    let updates = select_all([
        watch_kind(client, group, Update::Policies, |group, policy| {
            Vec::from_iter(Policy::new(group, policy))
        }),
        watch_kind(client, group, Update::Bindings, |group, binding| {
            Vec::from_iter(Binding::new(group, binding))
        }),
        watch_kind(client, group, Update::Webhooks, Webhook::all_of),
    ]);
    let mut policies = Err(Unlisted::Starting);
    let mut bindings = Err(Unlisted::Starting);
    let mut webhooks = Err(Unlisted::Starting);
    updates.map(move |update| {
        match update {
            Update::Policies(listed) => policies = listed,
            Update::Bindings(listed) => bindings = listed,
            Update::Webhooks(listed) => webhooks = listed,
        }
        combine(&policies, &bindings, &webhooks).unwrap_or_else(|unlisted| Configuration {
            unlisted: Some(unlisted.clone()),
            ..Configuration::default()
        })
    })
}

/// Joins the three kinds into a configuration. Fails if one of them is not known.
fn combine<'a>(
    policies: &'a Listed<Policy>,
    bindings: &'a Listed<Binding>,
    webhooks: &'a Listed<Webhook>,
) -> Result<Configuration, &'a Unlisted> {
    let policies = policies.as_ref()?;
    let bindings = bindings.as_ref()?;
    let mut bound_policies = Vec::new();
    for policy in policies {
        let own_bindings: Vec<_> = bindings
            .iter()
            .filter(|binding| binding.policy == policy.check.name)
            .cloned()
            .collect();
        if !own_bindings.is_empty() {
            bound_policies.push((Arc::clone(policy), own_bindings));
        }
    }
    Ok(Configuration {
        policies: bound_policies,
        webhooks: webhooks.as_ref()?.clone(),
        unlisted: None,
    })
}

/// Watches the objects of one kind. `prepare` returns the policy, the binding or the webhooks of an object, if they can
/// match the group. `update` is the variant of [`Update`] for this kind.
fn watch_kind<K, T>(
    client: &Client,
    group: &str,
    update: fn(Listed<T>) -> Update,
    prepare: fn(&str, K) -> Vec<T>,
) -> BoxStream<'static, Update>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
    T: Send + Sync + 'static,
{
    let config = watcher::Config::default().page_size(PAGE_SIZE);
    let events = watch_decoded::<K>(Api::all(client.clone()), &config, &["status"]);
    let state = KindState {
        group: group.into(),
        prepare,
        current: None,
        listing: BTreeMap::new(),
        is_failing: false,
    };
    let updates = futures::stream::unfold(
        (events.boxed(), state),
        move |(mut events, mut state)| async move {
            loop {
                let event = events.next().await?;
                if let Some(listed) = state.handle(event).await {
                    return Some((update(listed), (events, state)));
                }
            }
        },
    );
    updates.boxed()
}

/// What each object was prepared as, by its name. Objects that cannot match the group are left out. An unreadable object
/// makes the whole kind [`Unlisted`], because nobody knows which requests it would deny.
type ByName<T> = BTreeMap<String, Listed<T>>;

/// The state of the watch of one kind `K`, whose objects are prepared as values of `T`.
///
/// - Before the first list is complete, `current` is `None`, and an error of the watch makes the kind [`Unlisted`].
/// - A list collects its objects in `listing`, and puts them all into force when it is complete.
/// - From then on, events change single objects in `current`, and errors change nothing. The watch may list again at any time.
struct KindState<K, T> {
    group: Arc<str>,
    prepare: fn(&str, K) -> Vec<T>,
    /// The objects that are in force, also while the watch fails. It is `None` until the first list is complete.
    current: Option<ByName<T>>,
    /// The objects of a list that is still being read. They replace `current` when it is complete.
    listing: ByName<T>,
    /// Whether the current failure of the watch has been logged.
    is_failing: bool,
}

impl<K, T> KindState<K, T>
where
    K: Resource<DynamicType = ()> + Send + 'static,
    T: Send + Sync + 'static,
{
    /// Handles an event of the watch. Returns all prepared objects of the kind, if they may have changed.
    async fn handle(&mut self, event: watcher::Result<Event<Decoded<K>>>) -> Option<Listed<T>> {
        let has_changed = match event {
            Err(error) => return self.handle_error(&error),
            Ok(Event::Init) => {
                self.listing.clear();
                false
            },
            Ok(Event::InitApply(object)) => {
                self.add_to_listing(object).await;
                false
            },
            Ok(Event::InitDone) => {
                self.current = Some(std::mem::take(&mut self.listing));
                true
            },
            Ok(Event::Apply(object)) => self.put_into_force(object).await,
            Ok(Event::Delete(object)) => self.remove(&name_of(&object)),
        };
        if !has_changed {
            return None;
        }
        self.is_failing = false;
        self.current.as_ref().map(join_objects)
    }

    /// Adds an object to the list that is being read, unless it cannot match the group.
    async fn add_to_listing(&mut self, object: Decoded<K>) {
        let (name, prepared) = self.prepare_in_background(object).await;
        if !cannot_match(&prepared) {
            self.listing.insert(name, prepared);
        }
    }

    /// Adds or replaces an object in `current`, or removes it if it no longer matches the group. Returns whether that is a change.
    async fn put_into_force(&mut self, object: Decoded<K>) -> bool {
        let (name, prepared) = self.prepare_in_background(object).await;
        if cannot_match(&prepared) {
            return self.remove(&name);
        }
        let Some(current) = &mut self.current else {
            return false;
        };
        current.insert(name, prepared);
        true
    }

    /// Removes an object from `current`. Returns whether it was there.
    fn remove(&mut self, name: &str) -> bool {
        let Some(current) = &mut self.current else {
            return false;
        };
        current.remove(name).is_some()
    }

    /// Prepares an object, and returns its name with the result. Compiling is slow, so it runs on a blocking thread.
    fn prepare_in_background(
        &self,
        object: Decoded<K>,
    ) -> impl Future<Output = (String, Listed<T>)> + use<K, T> {
        let name = name_of(&object);
        let group = Arc::clone(&self.group);
        let prepare = self.prepare;
        let task = tokio::task::spawn_blocking(move || match object {
            Ok(object) => Ok(prepare(&group, object).into_iter().map(Arc::new).collect()),
            Err(unreadable) => Err(Unlisted::Failed(unreadable.to_string())),
        });
        async move {
            match task.await.map_err(tokio::task::JoinError::try_into_panic) {
                Ok(prepared) => (name, prepared),
                // To go on without the object would let requests pass.
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                // The task was cancelled, which only happens when the process ends.
                Err(Err(_)) => std::future::pending().await,
            }
        }
    }

    /// Handles an error of the watch. Returns a new state only before the first list. After that, the objects that
    /// are already known stay in force.
    fn handle_error(&mut self, error: &watcher::Error) -> Option<Listed<T>> {
        let why = if let watcher::Error::InitialListFailed(kube::Error::Api(status)) = error {
            // A cluster that does not serve the kind has no such objects.
            if status.code == 404 && self.current.is_none() {
                return Some(Ok(Vec::new()));
            }
            status.message.clone()
        } else {
            chain(error).to_string()
        };
        let kind = K::plural(&());
        if !self.is_failing {
            self.is_failing = true;
            tracing::warn!(
                why,
                "{kind} cannot be watched, trying again (this needs list and watch on them)"
            );
        }
        if self.current.is_some() {
            return None;
        }
        let message = format!("{kind} cannot be listed: {why}");
        Some(Err(Unlisted::Failed(message)))
    }
}

/// Whether an object is readable, and has nothing that can match the group.
fn cannot_match<T>(prepared: &Listed<T>) -> bool {
    prepared.as_ref().is_ok_and(Vec::is_empty)
}

/// Joins what all objects were prepared as into one list. Fails if one of them is unreadable.
fn join_objects<T>(objects: &ByName<T>) -> Listed<T> {
    let mut all = Vec::new();
    for prepared in objects.values() {
        all.extend(prepared.clone()?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
    use runtime_kit::decode::RawObject;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_unreadable_object_makes_its_kind_unlisted_until_it_is_deleted() {
        let object = json!({"metadata": {"name": "odd"}, "webhooks": [{"timeoutSeconds": "soon"}]});
        let object: RawObject<ValidatingWebhookConfiguration> =
            serde_json::from_value(object).unwrap();
        let mut state = KindState {
            group: "g".into(),
            prepare: Webhook::all_of,
            current: Some(BTreeMap::new()),
            listing: BTreeMap::new(),
            is_failing: false,
        };
        let applied = state
            .handle(Ok(Event::Apply(object.clone().decode())))
            .await;
        let Some(Err(Unlisted::Failed(why))) = applied else {
            panic!("the object was ignored");
        };
        assert!(
            why.contains("odd cannot be read: webhooks[0].timeoutSeconds"),
            "{why}"
        );
        let deleted = state.handle(Ok(Event::Delete(object.decode()))).await;
        assert!(deleted.unwrap().unwrap().is_empty());
    }
}
