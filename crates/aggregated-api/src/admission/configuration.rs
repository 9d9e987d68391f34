//! Watches the cluster's admission policies, their bindings, and its admission webhooks.
//!
//! Each object is *prepared* when it arrives: its expressions are compiled, and it is dropped if it cannot match the API
//! group of this server. What remains of all kinds is the [`Configuration`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, select_all};
use futures::{Stream, StreamExt};
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource};
use runtime_kit::chain;
use runtime_kit::decode::Decoded;
use runtime_kit::watch::watch_decoded;
use serde::de::DeserializeOwned;

use super::matching::{Labels, Mode};
use super::mutating;
use super::namespace::name_of;
use super::policy::{Binding, Policy};
use super::report::{Check, CheckKind};
use super::request::Target;
use super::webhook::Webhook;

/// The number of objects in a page of a list. Policies can be large, and most are dropped at once.
const PAGE_SIZE: u32 = 100;
/// The wait before a kind is listed again after a 404. Most clusters do not serve both API versions of
/// MutatingAdmissionPolicy, and kube's watcher would retry the missing one about every second.
const UNSERVED_PAUSE: Duration = Duration::from_mins(1);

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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unlisted {
    #[error("the policies and webhooks are not listed yet")]
    Starting,
    #[error("{0}")]
    Failed(String),
}

impl Configuration {
    /// The policies and then the webhooks, each with whether it is enforced.
    pub(super) fn checks(&self, mode: Mode) -> impl Iterator<Item = (&Check, bool)> {
        let policies = self
            .policies
            .iter()
            .map(move |(policy, bindings)| (&policy.check, policy.is_enforced(bindings, mode)));
        let webhooks = self
            .webhooks
            .iter()
            .map(move |webhook| (&webhook.check, webhook.criteria(mode).is_enforced()));
        policies.chain(webhooks)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.webhooks.is_empty()
    }

    /// Whether a policy or webhook can match a write, as far as that is known without its object. `namespace` has the
    /// labels of the write's namespace, if they are known.
    pub(super) fn may_match(
        &self,
        mode: Mode,
        target: &Target<'_>,
        namespace: Option<&Labels>,
    ) -> bool {
        let of_policies = self.policies.iter().flat_map(|(policy, bindings)| {
            bindings
                .iter()
                .map(move |binding| policy.criteria(binding, mode))
        });
        let of_webhooks = self.webhooks.iter().map(|webhook| webhook.criteria(mode));
        of_policies
            .chain(of_webhooks)
            .any(|criteria| criteria.may_match(target, namespace))
    }
}

/// A policy, binding or webhook that can match the group.
#[derive(Clone)]
enum Prepared {
    Policy(Arc<Policy>),
    Binding(Arc<Binding>),
    Webhook(Arc<Webhook>),
}

/// The prepared objects of one kind, or why they are not known.
type Listed = Result<Vec<Prepared>, Unlisted>;

/// Returns what an object `K` has for an API group.
type Prepare<K> = fn(&str, CheckKind, K) -> Vec<Prepared>;

fn policy(
    group: &str,
    kind: CheckKind,
    object: impl Into<ValidatingAdmissionPolicy>,
) -> Vec<Prepared> {
    let policy = Policy::new(group, kind, object.into());
    Vec::from_iter(policy.map(Arc::new).map(Prepared::Policy))
}

fn binding(
    group: &str,
    kind: CheckKind,
    object: impl Into<ValidatingAdmissionPolicyBinding>,
) -> Vec<Prepared> {
    let binding = Binding::new(group, kind, object.into());
    Vec::from_iter(binding.map(Arc::new).map(Prepared::Binding))
}

fn webhooks(
    group: &str,
    kind: CheckKind,
    object: impl Into<ValidatingWebhookConfiguration>,
) -> Vec<Prepared> {
    Webhook::all_of(group, kind, object.into())
        .into_iter()
        .map(|webhook| Prepared::Webhook(Arc::new(webhook)))
        .collect()
}

/// Watches all kinds, and yields the whole configuration after each change. The stream never ends.
pub(super) fn watch(client: &Client, group: &str) -> impl Stream<Item = Configuration> + use<> {
    use CheckKind::{MutatingPolicy, MutatingWebhook, Policy, Webhook};

    let watches = [
        watch_kind::<ValidatingAdmissionPolicy>(client, group, Policy, policy),
        watch_kind::<ValidatingAdmissionPolicyBinding>(client, group, Policy, binding),
        watch_kind::<ValidatingWebhookConfiguration>(client, group, Webhook, webhooks),
        watch_kind::<mutating::PolicyV1>(client, group, MutatingPolicy, policy),
        watch_kind::<mutating::BindingV1>(client, group, MutatingPolicy, binding),
        watch_kind::<mutating::PolicyV1beta1>(client, group, MutatingPolicy, policy),
        watch_kind::<mutating::BindingV1beta1>(client, group, MutatingPolicy, binding),
        watch_kind::<mutating::Webhooks>(client, group, MutatingWebhook, webhooks),
    ];
    let mut kinds = vec![Err(Unlisted::Starting); watches.len()];
    let numbered = watches
        .into_iter()
        .enumerate()
        .map(|(index, watch)| watch.map(move |listed| (index, listed)).boxed());
    select_all(numbered).map(move |(index, listed)| {
        kinds[index] = listed;
        combine(&kinds).unwrap_or_else(|unlisted| Configuration {
            unlisted: Some(unlisted),
            ..Configuration::default()
        })
    })
}

/// Joins all kinds into a configuration. Fails if one of them is not known.
fn combine(kinds: &[Listed]) -> Result<Configuration, Unlisted> {
    // The maps keep only one copy of an object that the cluster serves in two versions.
    let mut policies = BTreeMap::new();
    let mut bindings = BTreeMap::new();
    let mut configuration = Configuration::default();
    for prepared in join(kinds)? {
        match prepared {
            Prepared::Policy(policy) => {
                policies.insert((policy.check.kind, policy.check.name.clone()), policy);
            },
            Prepared::Binding(binding) => {
                bindings.insert((binding.kind, binding.name.clone()), binding);
            },
            Prepared::Webhook(webhook) => configuration.webhooks.push(webhook),
        }
    }
    // This and the filter below leave out mutating rules for the group `*`, which no mode enforces.
    configuration
        .webhooks
        .retain(|webhook| webhook.criteria(Mode::AllRules).is_enforced());
    for ((kind, name), policy) in policies {
        let own_bindings: Vec<_> = bindings
            .values()
            .filter(|binding| binding.kind == kind && binding.policy == name)
            .filter(|binding| policy.criteria(binding, Mode::AllRules).is_enforced())
            .cloned()
            .collect();
        if !own_bindings.is_empty() {
            configuration.policies.push((policy, own_bindings));
        }
    }
    Ok(configuration)
}

/// Watches the objects of one kind, and yields all that can match the group after each change.
fn watch_kind<K>(
    client: &Client,
    group: &str,
    kind: CheckKind,
    prepare: Prepare<K>,
) -> BoxStream<'static, Listed>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let config = watcher::Config::default().page_size(PAGE_SIZE);
    let events = watch_decoded::<K>(Api::all(client.clone()), &config, &["status"]);
    let state = KindState {
        group: group.into(),
        kind,
        prepare,
        current: None,
        listing: BTreeMap::new(),
        is_failing: false,
        is_unserved: false,
    };
    let updates = futures::stream::unfold(
        (events.boxed(), state),
        |(mut events, mut state)| async move {
            if std::mem::take(&mut state.is_unserved) {
                tokio::time::sleep(UNSERVED_PAUSE).await;
            }
            loop {
                let event = events.next().await?;
                if let Some(listed) = state.handle(event).await {
                    return Some((listed, (events, state)));
                }
            }
        },
    );
    updates.boxed()
}

/// What each object was prepared as, by its name. Objects that cannot match the group are left out. An unreadable object
/// makes the whole kind [`Unlisted`], because nobody knows which requests it would deny.
type ByName = BTreeMap<String, Listed>;

/// The state of the watch of one kind `K`.
///
/// - Before the first list is complete, `current` is `None`, and an error of the watch makes the kind [`Unlisted`].
/// - A list collects its objects in `listing`, and puts them all into force when it is complete.
/// - From then on, events change single objects in `current`, and errors change nothing. The watch may list again at any time.
struct KindState<K> {
    group: Arc<str>,
    kind: CheckKind,
    prepare: Prepare<K>,
    /// The objects that are in force, also while the watch fails. It is `None` until the first list is complete.
    current: Option<ByName>,
    /// The objects of a list that is still being read. They replace `current` when it is complete.
    listing: ByName,
    /// Whether the current failure of the watch has been logged.
    is_failing: bool,
    /// Whether the last list request got 404, which means that the cluster does not serve the kind.
    is_unserved: bool,
}

impl<K> KindState<K>
where
    K: Resource<DynamicType = ()> + Send + 'static,
{
    /// Handles an event of the watch. Returns all prepared objects of the kind, if they may have changed.
    async fn handle(&mut self, event: watcher::Result<Event<Decoded<K>>>) -> Option<Listed> {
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
        self.current.as_ref().map(|objects| join(objects.values()))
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
    ) -> impl Future<Output = (String, Listed)> + use<K> {
        let name = name_of(&object);
        let group = Arc::clone(&self.group);
        let kind = self.kind;
        let prepare = self.prepare;
        let task = tokio::task::spawn_blocking(move || match object {
            Ok(object) => Ok(prepare(&group, kind, object)),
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
    fn handle_error(&mut self, error: &watcher::Error) -> Option<Listed> {
        let mut is_forbidden = false;
        let why = if let watcher::Error::InitialListFailed(kube::Error::Api(status)) = error {
            // A cluster that does not serve the kind has no such objects.
            if status.code == 404 && self.current.is_none() {
                self.is_unserved = true;
                return Some(Ok(Vec::new()));
            }
            is_forbidden = status.code == 403;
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
        // Mutating admission is never run, so a role that lacks only these kinds must not stop all writes.
        if is_forbidden && self.kind.is_mutating() {
            return Some(Ok(Vec::new()));
        }
        let message = format!("{kind} cannot be listed: {why}");
        Some(Err(Unlisted::Failed(message)))
    }
}

/// Whether an object is readable, and has nothing that can match the group.
fn cannot_match(prepared: &Listed) -> bool {
    prepared.as_ref().is_ok_and(Vec::is_empty)
}

/// Joins several lists into one. Fails if one of them is not known.
fn join<'a>(lists: impl IntoIterator<Item = &'a Listed>) -> Listed {
    let mut all = Vec::new();
    for prepared in lists {
        all.extend(prepared.clone()?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use runtime_kit::decode::RawObject;
    use serde_json::json;

    use super::*;
    use crate::auth::test_client::{client, failure};

    #[tokio::test(start_paused = true)]
    async fn a_kind_that_is_not_served_counts_as_empty_and_is_asked_for_once_a_minute() {
        let (client, calls) = client(async |_| failure(404, "NotFound"));
        let kind = CheckKind::MutatingPolicy;
        let mut updates = watch_kind::<mutating::PolicyV1beta1>(&client, "g", kind, policy);
        let first = tokio::time::timeout(Duration::from_secs(1), updates.next()).await;
        assert!(first.unwrap().unwrap().unwrap().is_empty());

        let ten_minutes = tokio::time::sleep(Duration::from_secs(610));
        updates.take_until(ten_minutes).count().await;
        assert_eq!(calls.count(), 11);
    }

    #[tokio::test]
    async fn an_unreadable_object_makes_its_kind_unlisted_until_it_is_deleted() {
        let object = json!({"metadata": {"name": "odd"}, "webhooks": [{"timeoutSeconds": "soon"}]});
        let object: RawObject<ValidatingWebhookConfiguration> =
            serde_json::from_value(object).unwrap();
        let mut state = KindState {
            group: "g".into(),
            kind: CheckKind::Webhook,
            prepare: webhooks,
            current: Some(BTreeMap::new()),
            listing: BTreeMap::new(),
            is_failing: false,
            is_unserved: false,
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
