//! Builds the discovery documents, from which clients learn the groups, versions and resources of the server.
//!
//! There are two forms. The older one has a document for each level: `APIGroupList`, `APIGroup` and `APIResourceList`.
//! Aggregated discovery has everything in one document. All are sorted, so that all replicas serve the same bytes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use data_encoding::{BASE64, HEXUPPER};
use kube::core::Version;
use serde_json::{Value, json};
use sha2::{Digest, Sha256, Sha512};

use super::resource_info::ResourceInfo;

/// A kind in one version, with its verbs and subresources.
#[derive(Clone, Debug)]
pub(crate) struct ServedKind {
    pub(crate) info: Arc<ResourceInfo>,
    /// The version in which objects are stored; `None` if they are computed.
    pub(crate) storage_version: Option<String>,
    /// Verbs of the main resource, sorted.
    pub(crate) verbs: Vec<&'static str>,
    /// Named subresources, sorted by name.
    pub(crate) subresources: Vec<ServedSubresource>,
    /// The names of the subresources for which clients may send many requests as one batch.
    pub(crate) batched: &'static [&'static str],
}

impl ServedKind {
    pub(crate) fn subresource(&self, name: &str) -> Option<&ServedSubresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }
}

/// A subresource with its verbs.
#[derive(Clone, Debug)]
pub(crate) struct ServedSubresource {
    pub(crate) name: &'static str,
    /// Kind of the request and response body.
    pub(crate) kind: String,
    /// Group and version of the body, if they differ from those of the resource.
    pub(crate) group_version: Option<(&'static str, &'static str)>,
    pub(crate) verbs: Vec<&'static str>,
    /// OpenAPI v3 schema of the body. `None` if the body is the object itself or a standard kind.
    pub(crate) schema: Option<Value>,
}

/// The documents of one group-version.
#[derive(Debug)]
pub(crate) struct GroupVersionDiscovery {
    pub(crate) group: String,
    pub(crate) version: String,
    kinds: Vec<ServedKind>,
}

impl GroupVersionDiscovery {
    /// Collects the kinds of one group-version.
    pub(crate) fn new(group: &str, version: &str, mut kinds: Vec<ServedKind>) -> Self {
        kinds.sort_by(|a, b| a.info.resource.resource.cmp(&b.info.resource.resource));
        Self {
            group: group.to_owned(),
            version: version.to_owned(),
            kinds,
        }
    }

    /// The kinds, sorted by plural name.
    pub(crate) fn kinds(&self) -> &[ServedKind] {
        &self.kinds
    }

    /// `GET /apis/<group>/<version>`.
    pub(crate) fn resource_list(&self) -> Value {
        let mut resources = Vec::new();
        for kind in &self.kinds {
            let info = &kind.info;
            let mut entry = json!({
                "name": info.resource.resource,
                "singularName": info.singular,
                "namespaced": info.namespaced,
                "kind": info.kind,
                "verbs": kind.verbs,
            });
            if let Some(version) = &kind.storage_version {
                let hash = self.storage_version_hash(version, &info.kind);
                entry["storageVersionHash"] = json!(hash);
            }
            if !info.short_names.is_empty() {
                entry["shortNames"] = json!(info.short_names);
            }
            if !info.categories.is_empty() {
                entry["categories"] = json!(info.categories);
            }
            resources.push(entry);
            for sub in &kind.subresources {
                let mut entry = json!({
                    "name": format!("{}/{}", info.resource.resource, sub.name),
                    "singularName": "",
                    "namespaced": info.namespaced,
                    "kind": sub.kind,
                    "verbs": sub.verbs,
                });
                if let Some((group, version)) = sub.group_version {
                    entry["group"] = json!(group);
                    entry["version"] = json!(version);
                }
                resources.push(entry);
            }
        }
        json!({
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": format!("{}/{}", self.group, self.version),
            "resources": resources,
        })
    }

    /// A short hash of the stored version, by which a client can notice that objects need a migration.
    fn storage_version_hash(&self, version: &str, kind: &str) -> String {
        let text = format!("{}/{version}/{kind}", self.group);
        BASE64.encode(Sha256::digest(text).get(..8).unwrap_or_default())
    }

    /// The entry of this version in aggregated discovery.
    fn aggregated_version(&self) -> Value {
        let response_kind =
            |kind: &str| json!({"group": self.group, "version": self.version, "kind": kind});
        let resources: Vec<_> = self
            .kinds
            .iter()
            .map(|kind| {
                let info = &kind.info;
                let mut entry = json!({
                    "resource": info.resource.resource,
                    "responseKind": response_kind(&info.kind),
                    "scope": if info.namespaced { "Namespaced" } else { "Cluster" },
                    "singularResource": info.singular,
                    "verbs": kind.verbs,
                });
                if !info.short_names.is_empty() {
                    entry["shortNames"] = json!(info.short_names);
                }
                if !info.categories.is_empty() {
                    entry["categories"] = json!(info.categories);
                }
                if !kind.subresources.is_empty() {
                    let subresources: Vec<_> = kind
                        .subresources
                        .iter()
                        .map(|sub| {
                            let mut body_kind = response_kind(&sub.kind);
                            if let Some((group, version)) = sub.group_version {
                                body_kind["group"] = json!(group);
                                body_kind["version"] = json!(version);
                            }
                            json!({
                                "subresource": sub.name,
                                "responseKind": body_kind,
                                "verbs": sub.verbs,
                            })
                        })
                        .collect();
                    entry["subresources"] = json!(subresources);
                }
                entry
            })
            .collect();
        json!({"version": self.version, "freshness": "Current", "resources": resources})
    }
}

/// The versions of one group, the preferred one first.
#[derive(Debug)]
pub(crate) struct GroupDiscovery<'a> {
    versions: Vec<&'a GroupVersionDiscovery>,
}

impl<'a> GroupDiscovery<'a> {
    /// The groups, sorted by name. Their versions have the order of Kubernetes' version priority: stable, beta, alpha,
    /// and the newest first.
    pub(crate) fn all(versions: &'a [GroupVersionDiscovery]) -> Vec<Self> {
        let mut groups: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for version in versions {
            groups.entry(&version.group).or_default().push(version);
        }
        groups
            .into_values()
            .map(|mut versions| {
                versions.sort_by_key(|gv| Reverse(Version::parse(&gv.version).priority()));
                Self { versions }
            })
            .collect()
    }

    pub(crate) fn name(&self) -> &str {
        self.versions.first().map_or("", |gv| &gv.group)
    }

    /// `GET /apis/<group>`.
    pub(crate) fn document(&self) -> Value {
        let mut document = self.entry();
        document["kind"] = json!("APIGroup");
        document["apiVersion"] = json!("v1");
        document
    }

    /// The entry of this group in an `APIGroupList`.
    fn entry(&self) -> Value {
        let versions: Vec<_> = self
            .versions
            .iter()
            .map(|gv| {
                json!({
                    "groupVersion": format!("{}/{}", gv.group, gv.version),
                    "version": gv.version,
                })
            })
            .collect();
        json!({
            "name": self.name(),
            "preferredVersion": versions.first(),
            "versions": versions,
        })
    }

    /// The entry of this group in aggregated discovery.
    fn aggregated(&self) -> Value {
        let versions: Vec<_> = self
            .versions
            .iter()
            .map(|gv| gv.aggregated_version())
            .collect();
        json!({
            "metadata": {"name": self.name(), "creationTimestamp": null},
            "versions": versions,
        })
    }
}

/// `GET /apis` as `APIGroupList`. `address` is the address of this server in the request. There is no apiVersion, as in
/// `k8s.io/apiserver`.
pub(crate) fn group_list(groups: &[GroupDiscovery<'_>], address: &str) -> Value {
    let addresses = json!([{"clientCIDR": "0.0.0.0/0", "serverAddress": address}]);
    let groups: Vec<_> = groups
        .iter()
        .map(|group| {
            let mut entry = group.entry();
            entry["serverAddressByClientCIDRs"] = addresses.clone();
            entry
        })
        .collect();
    json!({"kind": "APIGroupList", "groups": groups})
}

/// `GET /apis` as `APIGroupDiscoveryList` v2.
pub(crate) fn aggregated_list(groups: &[GroupDiscovery<'_>]) -> Value {
    let items: Vec<_> = groups.iter().map(GroupDiscovery::aggregated).collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

/// The entity tag of a document: upper-case hex SHA-512, as in kube-apiserver.
pub(crate) fn etag(document: &[u8]) -> String {
    HEXUPPER.encode(&Sha512::digest(document))
}
