//! Groups the proxies and pools whose conditions show the same problem, so that they share one finding.
//!
//! A check collects a [`Symptom`] for each object, and [`group_by_reason`] makes a [`SharedProblem`] of those that are
//! alike.

use std::collections::BTreeMap;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::finding::remedies::provisioning_cause;
use crate::finding::{Finding, Level, Scope, Topic};

/// Objects that have the same problem. The first one is the example.
pub(super) struct SharedProblem<'a> {
    pub(super) first: Scope,
    pub(super) reason: &'a str,
    /// The reason, or a more exact cause from the message. It selects the remedy for the condition
    /// Provisioned.
    pub(super) cause: &'a str,
    pub(super) message: &'a str,
    all: Vec<Scope>,
}

impl SharedProblem<'_> {
    /// The finding for these objects. Its message begins with the reason.
    pub(super) fn finding(&self, level: Level, subject: &str, topic: Topic) -> Finding {
        self.finding_with_prefix("", level, subject, topic)
    }

    /// Like [`Self::finding`], with a `prefix` before the reason.
    pub(super) fn finding_with_prefix(
        &self,
        prefix: &str,
        level: Level,
        subject: &str,
        topic: Topic,
    ) -> Finding {
        let objects = name_objects(&self.first, self.all.len());
        let message = format!("{prefix}{}: {objects}: {}", self.reason, self.message);
        Finding::new(level, subject, message).about(topic, self.all.clone())
    }

    /// The Proxy that is the example.
    pub(super) fn first_proxy<'p>(&self, proxies: &'p [Proxy]) -> Option<&'p Proxy> {
        proxies
            .iter()
            .find(|proxy| Scope::of_proxy(proxy) == self.first)
    }
}

/// Names a `number` of objects by the `first`, as in `3 objects, crawlers/eu-1 among them`.
pub(super) fn name_objects(first: &Scope, number: usize) -> String {
    if number == 1 {
        return first.to_string();
    }
    format!("{number} objects, {first} among them")
}

/// A condition that shows a problem of one object.
pub(super) struct Symptom<'a, K> {
    pub(super) object: Scope,
    pub(super) condition: &'a Condition,
    /// Objects with the same reason share a finding only if this is equal too.
    pub(super) key: K,
}

/// Groups objects by the reason of their condition, and by their key.
pub(super) fn group_by_reason<K: Ord>(symptoms: Vec<Symptom<'_, K>>) -> Vec<SharedProblem<'_>> {
    let mut groups = BTreeMap::new();
    for Symptom {
        object,
        condition,
        key,
    } in symptoms
    {
        let problem = groups
            .entry((condition.reason.as_str(), key))
            .or_insert_with(|| SharedProblem {
                first: object.clone(),
                reason: &condition.reason,
                cause: provisioning_cause(condition),
                message: &condition.message,
                all: Vec::new(),
            });
        problem.all.push(object);
    }
    groups.into_values().collect()
}

/// Groups the proxies that have a condition, whatever its status. `key_of` gives the key of each
/// [`Symptom`], or `()` to group by the reason alone.
pub(super) fn proxies_with_condition<'a, K: Ord>(
    proxies: &'a [Proxy],
    type_: &str,
    key_of: impl Fn(&Proxy, &Condition) -> K,
) -> Vec<SharedProblem<'a>> {
    let mut symptoms = Vec::new();
    for proxy in proxies {
        if let Some(condition) = proxy.condition(type_) {
            symptoms.push(Symptom {
                object: Scope::of_proxy(proxy),
                condition,
                key: key_of(proxy, condition),
            });
        }
    }
    group_by_reason(symptoms)
}

/// Like [`proxies_with_condition`], for proxies and pools together.
pub(super) fn objects_with_condition<'a, K: Ord>(
    proxies: &'a [Proxy],
    pools: &'a [ProxyPool],
    type_: &str,
    key_of: impl Fn(&Scope, &Condition) -> K,
) -> Vec<SharedProblem<'a>> {
    let of_proxies = proxies
        .iter()
        .map(|proxy| (Scope::of_proxy(proxy), proxy.condition(type_)));
    let of_pools = pools
        .iter()
        .map(|pool| (Scope::of_pool(pool), pool.condition(type_)));
    let mut symptoms = Vec::new();
    for (object, condition) in of_proxies.chain(of_pools) {
        if let Some(condition) = condition {
            let key = key_of(&object, condition);
            symptoms.push(Symptom {
                object,
                condition,
                key,
            });
        }
    }
    group_by_reason(symptoms)
}
