//! Decides which instances are *orphans*, which no Proxy owns, and whether there are too many of
//! them to delete safely. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::names;
use jiff::{SignedDuration, Timestamp};
use providers::{Instance, InstanceState, Tags};

use super::successors::Successors;

/// A safety limit: at most one in this many instances may be an orphan, but a single orphan is
/// always allowed. More orphans probably mean another problem, so none is deleted. Orphans that a
/// restore from a backup explains do not count.
const INSTANCES_PER_ORPHAN: usize = 10;

/// An instance and the name of its provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProviderInstance {
    pub provider: String,
    pub instance: Instance,
}

/// The instances that Proxies own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnedInstances {
    /// The id of each Proxy's instance, by the Proxy's UID. It includes Proxies that are being deleted.
    ///
    /// With `None`, all instances that have this UID are kept. That is the entry of a Proxy that has
    /// recorded no id yet, that cannot be decoded, or that was deleted and has abandoned its instance.
    pub by_proxy: BTreeMap<String, Option<String>>,
    /// The namespaces whose Proxies were listed, or `None` for all.
    pub namespaces: Option<BTreeSet<String>>,
    /// The Proxies and pools that may have been created again after their instances.
    pub successors: Successors,
    /// The IDs of the clusters that this one replaces.
    pub previous_clusters: Vec<String>,
}

impl OwnedInstances {
    /// Whether these tags name the cluster with this ID, or one that it replaces.
    pub(super) fn is_of_our_clusters(&self, tags: &Tags, cluster_id: &str) -> bool {
        let cluster = tags.get(names::TAG_CLUSTER);
        cluster.is_some_and(|it| it == cluster_id || self.previous_clusters.contains(it))
    }

    /// Whether the Proxies were listed in the namespace that these tags name.
    pub(super) fn is_of_listed_namespace(&self, tags: &Tags) -> bool {
        let Some(listed) = &self.namespaces else {
            return true;
        };
        let namespace = tags.get(names::TAG_NAMESPACE);
        namespace.is_some_and(|it| listed.contains(it))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Orphans {
    pub orphans: Vec<ProviderInstance>,
    /// Whether they exceed what [`INSTANCES_PER_ORPHAN`] allows, so that none may be deleted.
    pub too_many: bool,
}

/// Finds the orphans among all instances.
///
/// An orphan has the tags of this cluster or a previous one, and of a Proxy that does not exist or owns another
/// instance. It is at least `min_age` old, and is not being deleted. Instances of other clusters
/// and of namespaces that were not listed are no orphans, nor are those without a Proxy's UID.
pub(super) fn find_orphans(
    instances: &[ProviderInstance],
    owned: &OwnedInstances,
    cluster_id: &str,
    min_age: SignedDuration,
    now: Timestamp,
) -> Orphans {
    let ours: Vec<_> = instances
        .iter()
        .filter(|found| owned.is_of_our_clusters(&found.instance.tags, cluster_id))
        .collect();
    let existing_ids: BTreeSet<_> = ours
        .iter()
        .map(|found| found.instance.id.as_str())
        .collect();
    // A Proxy that was restored with its status has an instance with the tags of its predecessor.
    let recorded_ids: BTreeSet<_> = owned.by_proxy.values().flatten().collect();
    let mut orphans = Vec::new();
    for &found in &ours {
        let instance = &found.instance;
        let is_old = now.duration_since(instance.created) >= min_age;
        let is_unowned =
            !recorded_ids.contains(&instance.id) && lacks_owner(instance, owned, &existing_ids);
        if is_old && is_unowned && instance.state != InstanceState::Stopping {
            orphans.push(found.clone());
        }
    }

    // Orphans that a restore explains are left out on both sides of the safety limit.
    let explained = orphans
        .iter()
        .filter(|orphan| is_explained_by_restore(&orphan.instance, owned, cluster_id))
        .count();
    let unexplained = orphans.len() - explained;
    let allowed = ((ours.len() - explained) / INSTANCES_PER_ORPHAN).max(1);
    Orphans {
        too_many: unexplained > allowed,
        orphans,
    }
}

/// Whether an orphan is from a previous cluster, or its Proxy or pool was created again after it.
fn is_explained_by_restore(orphan: &Instance, owned: &OwnedInstances, cluster_id: &str) -> bool {
    let cluster = orphan.tags.get(names::TAG_CLUSTER);
    cluster.is_some_and(|cluster| cluster != cluster_id) || owned.successors.has_one_for(orphan)
}

/// Whether the Proxy in an instance's tags is gone, or has another instance that exists.
fn lacks_owner(instance: &Instance, owned: &OwnedInstances, existing_ids: &BTreeSet<&str>) -> bool {
    let Some(uid) = instance.proxy_uid() else {
        return false;
    };
    if !owned.is_of_listed_namespace(&instance.tags) {
        return false;
    }
    let Some(recorded_id) = owned.by_proxy.get(uid) else {
        return true; // The Proxy is gone.
    };
    match recorded_id {
        // If the recorded instance does not exist, the Proxy will find this one instead.
        Some(id) => existing_ids.contains(id.as_str()),
        // No id is known, so any instance with this UID may be the right one.
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_AGE: SignedDuration = SignedDuration::from_mins(20);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn instance(uid: &str) -> Instance {
        Instance {
            id: format!("mock://a/{uid}"),
            name: format!("proxy-{uid}"),
            tags: Tags::from([
                (names::TAG_CLUSTER.into(), "here".into()),
                (names::TAG_PROXY_UID.into(), uid.into()),
                (names::TAG_NAMESPACE.into(), "fleet".into()),
            ]),
            created: at(0),
            state: InstanceState::Running,
            ip: None,
            port: None,
            zone: "a".into(),
        }
    }

    fn found(instance: Instance) -> ProviderInstance {
        ProviderInstance {
            provider: "local".into(),
            instance,
        }
    }

    fn owned(uids: &[&str]) -> OwnedInstances {
        OwnedInstances {
            by_proxy: uids.iter().map(|uid| ((*uid).to_owned(), None)).collect(),
            ..OwnedInstances::default()
        }
    }

    /// Returns 1 if this instance is an orphan at the second `now`, and otherwise 0.
    fn orphans(instance: Instance, owned: &OwnedInstances, now: i64) -> usize {
        find_orphans(&[found(instance)], owned, "here", MIN_AGE, at(now))
            .orphans
            .len()
    }

    #[test]
    fn an_instance_without_its_proxy_is_an_orphan_if_it_is_old_enough() {
        // The instance was created at second 0, and reaches `MIN_AGE` at second 1,200.
        assert_eq!(orphans(instance("u"), &owned(&[]), 1_199), 0);
        assert_eq!(orphans(instance("u"), &owned(&[]), 1_200), 1);
        assert_eq!(orphans(instance("u"), &owned(&["u"]), 1_200), 0);
        assert_eq!(orphans(instance("u"), &owned(&["v"]), 1_200), 1);
    }

    #[test]
    fn of_two_instances_of_one_proxy_the_unrecorded_one_is_an_orphan() {
        let mut second = instance("u");
        second.id = "mock://b/2".into();
        let both = [found(instance("u")), found(second)];
        // Returns the orphans if the Proxy has recorded this id.
        let orphans_with = |id: Option<&str>, found: &[ProviderInstance], now| {
            let owned = OwnedInstances {
                by_proxy: [("u".to_owned(), id.map(str::to_owned))].into(),
                ..OwnedInstances::default()
            };
            let orphans = find_orphans(found, &owned, "here", MIN_AGE, at(now)).orphans;
            orphans
                .into_iter()
                .map(|orphan| orphan.instance.id)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            orphans_with(Some("mock://a/u"), &both, 9_999),
            ["mock://b/2"]
        );
        assert_eq!(
            orphans_with(Some("mock://b/2"), &both, 9_999),
            ["mock://a/u"]
        );
        assert!(
            orphans_with(Some("mock://a/u"), &both, 1_199).is_empty(),
            "young"
        );
        assert!(
            orphans_with(None, &both, 9_999).is_empty(),
            "one is about to be recorded"
        );
        let gone = orphans_with(Some("mock://c/3"), &both, 9_999);
        assert!(gone.is_empty(), "the Proxy will find one of these");
    }

    #[test]
    fn a_stopped_instance_is_an_orphan_and_one_that_is_being_deleted_is_not() {
        let in_state = |state| {
            let mut instance = instance("u");
            instance.state = state;
            orphans(instance, &owned(&[]), 9_999)
        };
        assert_eq!(in_state(InstanceState::Stopped), 1);
        assert_eq!(in_state(InstanceState::Provisioning), 1);
        assert_eq!(in_state(InstanceState::Stopping), 0);
    }

    #[test]
    fn instances_of_another_cluster_or_without_a_uid_are_no_orphans() {
        let changed = |tag: &str, value: Option<&str>| {
            let mut instance = instance("u");
            match value {
                Some(value) => instance.tags.insert(tag.into(), value.into()),
                None => instance.tags.remove(tag),
            };
            orphans(instance, &owned(&[]), 9_999)
        };
        assert_eq!(changed(names::TAG_CLUSTER, Some("elsewhere")), 0);
        assert_eq!(changed(names::TAG_CLUSTER, None), 0);
        assert_eq!(changed(names::TAG_PROXY_UID, None), 0);
    }

    #[test]
    fn only_instances_of_listed_namespaces_are_orphans() {
        let in_namespace = |namespace: &str| OwnedInstances {
            namespaces: Some(BTreeSet::from([namespace.to_owned()])),
            ..OwnedInstances::default()
        };
        assert_eq!(orphans(instance("u"), &in_namespace("fleet"), 9_999), 1);
        assert_eq!(orphans(instance("u"), &in_namespace("other"), 9_999), 0);
        let mut untagged = instance("u");
        untagged.tags.remove(names::TAG_NAMESPACE);
        assert_eq!(orphans(untagged, &in_namespace("fleet"), 9_999), 0);
    }

    #[test]
    fn more_than_a_tenth_are_too_many_but_one_is_always_allowed() {
        // The arguments are the number of instances, and how many of their Proxies are gone.
        let refused = |total: usize, gone: usize| {
            let all: Vec<_> = (0..total)
                .map(|index| found(instance(&index.to_string())))
                .collect();
            let uids: Vec<_> = (gone..total).map(|index| index.to_string()).collect();
            let uids: Vec<_> = uids.iter().map(String::as_str).collect();
            let found = find_orphans(&all, &owned(&uids), "here", MIN_AGE, at(9_999));
            assert_eq!(found.orphans.len(), gone);
            found.too_many
        };
        assert!(!refused(1, 1));
        assert!(!refused(3, 1));
        assert!(refused(19, 2));
        assert!(!refused(20, 2));
        assert!(refused(20, 20));
    }

    #[test]
    fn instances_of_other_clusters_do_not_raise_the_limit() {
        let mut all: Vec<_> = ["a", "b"].map(|uid| found(instance(uid))).into();
        for index in 0..100 {
            let mut foreign = instance(&format!("foreign-{index}"));
            foreign
                .tags
                .insert(names::TAG_CLUSTER.into(), "elsewhere".into());
            all.push(found(foreign));
        }
        assert!(find_orphans(&all, &owned(&[]), "here", MIN_AGE, at(9_999)).too_many);
    }

    #[test]
    fn an_instance_that_a_proxy_with_another_uid_has_recorded_is_no_orphan() {
        let mut restored = owned(&[]);
        restored
            .by_proxy
            .insert("new".into(), Some(instance("old").id));
        assert_eq!(orphans(instance("old"), &restored, 9_999), 0);
    }

    #[test]
    fn many_orphans_are_deleted_only_if_their_pool_was_created_again() {
        // The pool `eu` was created at the second `created`, and both instances at second 100.
        let are_deleted = |namespace: &str, created: i64, policy: &str, names: [&str; 2]| {
            let pool = serde_json::json!({
                "metadata": {"name": "eu", "namespace": namespace, "creationTimestamp": at(created).to_string()},
                "spec": {"template": {"spec": {"provider": "local", "deletionPolicy": policy}}},
            });
            let mut owned = owned(&[]);
            owned
                .successors
                .add_pool(&serde_json::from_value(pool).unwrap());
            let all = names.map(|name| {
                let mut instance = instance(name);
                instance.created = at(100);
                instance.tags.insert(names::TAG_NAME.into(), name.into());
                found(instance)
            });
            !find_orphans(&all, &owned, "here", MIN_AGE, at(9_999)).too_many
        };
        let members = ["eu-b2c4d", "eu-xz789"];
        // Two orphans of two instances are too many, unless their pool explains them. It does if it
        // is younger than they are, is in their namespace, deletes its instances, and has members
        // with such names. Each assertion after the first breaks one of these conditions.
        assert!(are_deleted("fleet", 200, "Delete", members));
        assert!(!are_deleted("fleet", 50, "Delete", members));
        assert!(!are_deleted("other", 200, "Delete", members));
        assert!(!are_deleted("fleet", 200, "Abandon", members));
        assert!(!are_deleted("fleet", 200, "Delete", ["eu-1", "eu-north"]));
    }
}
