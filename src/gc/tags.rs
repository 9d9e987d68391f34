//! The part of the garbage collector that deletes unused tags. In some clouds a tag is an object of
//! its own, which remains after its instance has been deleted.

use crawl_api::names;
use providers::{Error, Provider, UnusedTag};

use super::Collector;
use super::plan::OwnedInstances;

/// The unused tags of each provider, by its name.
pub(super) type UnusedTags<'a> = Vec<(&'a str, Vec<UnusedTag>)>;

impl Collector {
    /// Returns the tags that no instance has, and whether the tags of every provider could be listed.
    pub(super) async fn list_unused_tags(&self) -> (UnusedTags<'_>, bool) {
        let mut found = Vec::new();
        let mut all_listed = true;
        for (provider, account) in self.providers.iter() {
            if !account.has_tag_objects() {
                continue;
            }
            match account.list_unused_tags().await {
                Ok(tags) => found.push((provider, tags)),
                Err(error) => {
                    log_failure(provider, &error);
                    all_listed = false;
                },
            }
        }
        (found, all_listed)
    }

    /// Deletes the obsolete tags, and returns whether that has succeeded for all. `owned` must have
    /// been listed after the tags, so that it has the Proxy of each new tag.
    pub(super) async fn delete_tags(&self, unused: UnusedTags<'_>, owned: &OwnedInstances) -> bool {
        if self.args.dry_run {
            return true;
        }
        let mut all_deleted = true;
        for (provider, tags) in unused {
            let Some(account) = self.providers.get(provider) else {
                continue;
            };
            for tag in tags {
                if !is_obsolete(&tag, owned, &self.cluster_id) {
                    continue;
                }
                if let Err(error) = account.delete_tag(&tag.name).await {
                    // The remaining tags of this provider are deleted in the next search for orphans.
                    log_failure(provider, &error);
                    all_deleted = false;
                    break;
                }
            }
        }
        all_deleted
    }
}

fn log_failure(provider: &str, error: &Error) {
    let error = runtime_kit::chain(error).to_string();
    tracing::warn!(
        provider,
        error,
        "cannot delete the tags of deleted instances"
    );
}

/// Whether an unused tag may be deleted: it is ours, and its Proxy is gone or has a later instance.
/// The latest tag of an existing Proxy stays, because the cloud may be about to apply it to a new
/// instance.
fn is_obsolete(tag: &UnusedTag, owned: &OwnedInstances, cluster_id: &str) -> bool {
    if !owned.is_of_our_clusters(&tag.tags, cluster_id) || !owned.is_of_listed_namespace(&tag.tags)
    {
        return false;
    }
    let proxy_uid = tag.tags.get(names::TAG_PROXY_UID);
    let is_proxy_gone = proxy_uid.is_some_and(|uid| !owned.by_proxy.contains_key(uid));
    tag.is_superseded || is_proxy_gone
}

#[cfg(test)]
mod tests {
    use providers::Tags;

    use super::*;

    #[test]
    fn a_tag_is_obsolete_if_it_is_ours_and_its_proxy_is_gone_or_has_a_later_instance() {
        let owned = OwnedInstances {
            by_proxy: [("exists".to_owned(), None)].into(),
            namespaces: Some(["fleet".to_owned()].into()),
            previous_clusters: vec!["before".into()],
            ..OwnedInstances::default()
        };
        for (cluster, namespace, uid, is_superseded, expects_obsolete) in [
            ("here", "fleet", "gone", false, true),
            ("before", "fleet", "gone", false, true),
            ("here", "fleet", "exists", true, true),
            ("here", "fleet", "exists", false, false),
            ("elsewhere", "fleet", "gone", true, false),
            ("here", "other", "gone", true, false),
        ] {
            let tag = UnusedTag {
                name: String::new(),
                tags: Tags::from([
                    (names::TAG_CLUSTER.into(), cluster.into()),
                    (names::TAG_NAMESPACE.into(), namespace.into()),
                    (names::TAG_PROXY_UID.into(), uid.into()),
                ]),
                is_superseded,
            };
            assert_eq!(
                is_obsolete(&tag, &owned, "here"),
                expects_obsolete,
                "{tag:?}"
            );
        }
    }
}
