//! Compares a member with its pool's template, and finds out whether it has to be replaced or can
//! be patched. It does no I/O.
//!
//! Each member records its template in two annotations. One has a hash of the fields that need
//! another instance if they change. The other has all remaining fields as JSON, so that a change of
//! these can be patched into the member. So can a [harmless edit](super::harmless_edits) of the former.

use std::collections::HashMap;

use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Proxy, ProxySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};
use serde_json::{Map, Value, json};

use super::harmless_edits::HarmlessEdits;
use super::last_applied;
use crate::spec_hash::{self, Drift};

/// A pool's template, in the forms in which members record it.
pub(super) struct Template<'a> {
    /// The name of the pool.
    pool: String,
    /// The hash of the fields that need another instance, for [`names::ANNOTATION_TEMPLATE_HASH`].
    revision: String,
    /// The fields that can change without another instance.
    mutable: Value,
    /// `mutable` as JSON text, for [`names::ANNOTATION_APPLIED_TEMPLATE`].
    last_applied: String,
    /// [`HarmlessEdits::specs`].
    harmless_edits: Option<&'a HashMap<String, ProxySpec>>,
}

/// The values of the two annotations by which a member records its template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Records([Option<String>; 2]);

impl Records {
    pub(super) fn of(member: &Proxy) -> Self {
        let keys = [
            names::ANNOTATION_TEMPLATE_HASH,
            names::ANNOTATION_APPLIED_TEMPLATE,
        ];
        Self(keys.map(|key| member.annotations().get(key).cloned()))
    }
}

/// A change of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberPatch {
    /// A merge patch (RFC 7386).
    pub patch: Value,
    /// What the member records after the patch.
    pub records: Records,
    /// Whether it writes only missing labels and annotations. They are missing if somebody removed
    /// them or an older release created the member.
    pub only_restores_metadata: bool,
}

/// What a member needs to match the template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    /// The member needs another instance, so it has to be replaced.
    pub replace: bool,
    pub patch: Option<MemberPatch>,
}

impl<'a> Template<'a> {
    pub(super) fn of(pool: &ProxyPool) -> Self {
        let template = pool.member_template();
        let mutable = last_applied::mutable_fields(&template);
        Self {
            pool: pool.name_any(),
            revision: spec_hash::of_template(&template.spec),
            last_applied: mutable.to_string(),
            mutable,
            harmless_edits: None,
        }
    }

    pub(super) fn with_harmless_edits(mut self, edits: &'a HarmlessEdits) -> Self {
        self.harmless_edits = Some(&edits.specs);
        self
    }

    /// The annotations by which a member records the template.
    pub(super) fn annotations(&self) -> [(String, String); 2] {
        [
            (
                names::ANNOTATION_TEMPLATE_HASH.into(),
                self.revision.clone(),
            ),
            (
                names::ANNOTATION_APPLIED_TEMPLATE.into(),
                self.last_applied.clone(),
            ),
        ]
    }

    fn records(&self) -> Records {
        Records(self.annotations().map(|(_, value)| Some(value)))
    }

    /// Finds out what a member needs to match the template. `placement` is the entry of the pool's
    /// `placements` that the member is in.
    pub(super) fn compare(&self, member: &Proxy, placement: Option<&PoolPlacement>) -> Difference {
        let annotation = |key: &str| member.annotations().get(key).map(String::as_str);
        let drift = spec_hash::compare(annotation(names::ANNOTATION_TEMPLATE_HASH), &self.revision);
        let last_applied = annotation(names::ANNOTATION_APPLIED_TEMPLATE);
        let new_spec = self
            .harmless_edits
            .and_then(|specs| specs.get(member.metadata.uid.as_ref()?));
        let patch = match drift {
            Drift::Changed => new_spec.map(|spec| self.keep_machine(member, spec, last_applied)),
            Drift::Unknown => Some(self.restore_record()),
            Drift::Same => self.update(last_applied),
        };
        Difference {
            replace: drift == Drift::Changed && new_spec.is_none(),
            patch: self.with_own_metadata(member, placement, patch),
        }
    }

    /// A patch for a harmless edit, which gives a member the cloud-init and the `auth` of `new_spec`.
    fn keep_machine(
        &self,
        member: &Proxy,
        new_spec: &ProxySpec,
        last_applied: Option<&str>,
    ) -> MemberPatch {
        let mut patch = self.update(last_applied).map_or(json!({}), |it| it.patch);
        let old_spec = &member.spec;
        patch["spec"]["cloudInit"] =
            overwrite(&json!(old_spec.cloud_init), json!(new_spec.cloud_init));
        patch["spec"]["auth"] = overwrite(&json!(old_spec.auth), json!(new_spec.auth));
        let annotations = &mut patch["metadata"]["annotations"];
        annotations[names::ANNOTATION_TEMPLATE_HASH] = json!(self.revision);
        // Otherwise the member would count as edited by its owner, and might replace its own machine.
        annotations[names::ANNOTATION_INSTANCE_FIELDS_HASH] =
            json!(spec_hash::of_template(new_spec));
        MemberPatch {
            patch,
            records: self.records(),
            only_restores_metadata: false,
        }
    }

    /// A patch with the changes of the template since it was last applied.
    fn update(&self, last_applied: Option<&str>) -> Option<MemberPatch> {
        if last_applied == Some(self.last_applied.as_str()) {
            return None;
        }
        // Without a readable record, the difference is unknown.
        let Some(before) = last_applied.and_then(|text| serde_json::from_str(text).ok()) else {
            return Some(self.restore_record());
        };
        let mut patch = last_applied::merge_patch(&before, &self.mutable)?;
        let key = names::ANNOTATION_APPLIED_TEMPLATE;
        patch["metadata"]["annotations"][key] = json!(self.last_applied);
        Some(MemberPatch {
            patch,
            records: self.records(),
            only_restores_metadata: false,
        })
    }

    /// A patch that writes only the record of the template.
    fn restore_record(&self) -> MemberPatch {
        let annotations: Map<_, _> = self
            .annotations()
            .map(|(key, value)| (key, Value::String(value)))
            .into_iter()
            .collect();
        MemberPatch {
            patch: json!({"metadata": {"annotations": annotations}}),
            records: self.records(),
            only_restores_metadata: true,
        }
    }

    /// Extends `patch` so that it restores the metadata that every member must have, even an
    /// outdated one: the pool's label, by which leases are counted, the price of its placement, and
    /// `blockOwnerDeletion` in its ownerReference.
    fn with_own_metadata(
        &self,
        member: &Proxy,
        placement: Option<&PoolPlacement>,
        patch: Option<MemberPatch>,
    ) -> Option<MemberPatch> {
        let lacks_label = member.labels().get(names::LABEL_POOL) != Some(&self.pool);
        let recorded_price = member.annotations().get(names::ANNOTATION_PRICE_PER_HOUR);
        let price = placement.and_then(|it| it.price_per_hour.as_ref());
        // A member whose placement is gone keeps the price that it has recorded.
        let has_wrong_price = placement.is_some() && price != recorded_price;
        let non_blocking_owner = member
            .pool()
            .filter(|it| it.block_owner_deletion != Some(true));
        if !lacks_label && !has_wrong_price && non_blocking_owner.is_none() {
            return patch;
        }
        let mut patch = patch.unwrap_or_else(|| MemberPatch {
            patch: json!({}),
            records: Records::of(member),
            only_restores_metadata: true,
        });
        let metadata = &mut patch.patch["metadata"];
        if lacks_label {
            metadata["labels"][names::LABEL_POOL] = json!(self.pool);
        }
        if has_wrong_price {
            // Without a price, this writes null, which removes the annotation.
            metadata["annotations"][names::ANNOTATION_PRICE_PER_HOUR] = json!(price);
        }
        if let Some(pool) = non_blocking_owner {
            let mut owners = member.owner_references().to_vec();
            for owner in owners.iter_mut().filter(|it| it.uid == pool.uid) {
                owner.block_owner_deletion = Some(true);
            }
            // A merge patch replaces the whole list of owners. The resourceVersion keeps it from
            // bringing back an owner that somebody has just removed.
            metadata["resourceVersion"] = json!(member.resource_version());
            metadata["ownerReferences"] = json!(owners);
        }
        Some(patch)
    }
}

/// The merge patch that turns the object `old` into `new`, which may be null.
fn overwrite(old: &Value, mut new: Value) -> Value {
    if let (Some(old), Some(new)) = (old.as_object(), new.as_object_mut()) {
        for key in old.keys() {
            new.entry(key).or_insert(Value::Null);
        }
    }
    new
}

/// The ownerReference of a member. With a deletion in the foreground, the pool exists until its last member is gone.
pub(super) fn owner_reference(pool: &ProxyPool) -> Option<OwnerReference> {
    Some(OwnerReference {
        block_owner_deletion: Some(true),
        ..pool.controller_owner_ref(&())?
    })
}
