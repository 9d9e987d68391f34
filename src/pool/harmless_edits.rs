//! Finds the members that keep their machines although the template has another hash.
//!
//! That hash covers how the template is written. An edit is *harmless* for a member if the new
//! template asks for the machine that the member has, for example from another Secret with the same
//! text. The pool then patches the member instead of replacing it.

use std::collections::HashMap;
use std::sync::Arc;

use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Placement, Proxy, ProxySpec};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use parking_lot::Mutex;

use super::context::Context;
use crate::spec_hash::{self, Drift};
use crate::{placement, proxy};

/// How many members of a pool are compared at once.
const CONCURRENCY: usize = 8;

/// What the edits of a pool's template mean for its members.
#[derive(Clone, Debug, Default)]
pub(super) struct HarmlessEdits {
    /// The new spec of each member that keeps its machine, by its UID.
    pub specs: HashMap<String, ProxySpec>,
    /// Why a member could not be compared. The rolling update halts meanwhile.
    pub problem: Option<String>,
}

/// The answers of earlier passes, by the pool's UID. Without them, each pass of a rolling update
/// would read the Secrets of all old members.
#[derive(Default)]
pub(super) struct Comparisons(Mutex<HashMap<String, Answers>>);

impl Comparisons {
    pub(super) fn forget(&self, pool_uid: &str) {
        self.0.lock().remove(pool_uid);
    }
}

#[derive(Default)]
struct Answers {
    /// The resourceVersions that the template's Secrets had.
    secret_versions: Vec<String>,
    keeps_machine: HashMap<Question, bool>,
}

/// What an answer depends on, apart from the template's Secrets.
#[derive(PartialEq, Eq, Hash)]
struct Question {
    member_uid: Option<String>,
    machine_hash: Option<String>,
    /// The name in `status.credentialsSecret`. A new member gets it later than `machine_hash`, and it can change the answer.
    credentials_secret: Option<String>,
    new_spec_hash: String,
}

impl Question {
    fn new(member: &Proxy, new_spec: &ProxySpec) -> Self {
        let machine_hash = member.annotations().get(names::ANNOTATION_SPEC_HASH);
        let status = member.status.as_ref();
        let credentials_secret = status.and_then(|it| it.credentials_secret.as_ref());
        Self {
            member_uid: member.uid(),
            machine_hash: machine_hash.cloned(),
            credentials_secret: credentials_secret.map(|it| it.name.clone()),
            new_spec_hash: spec_hash::of_template(new_spec),
        }
    }
}

/// Compares the members that were made from another template with the pool's present one.
pub(super) async fn find(ctx: &Context, pool: &ProxyPool, members: &[Arc<Proxy>]) -> HarmlessEdits {
    let revision = spec_hash::of_template(&pool.spec.template.spec);
    let mut edits = HarmlessEdits::default();
    let mut open = Vec::new();
    for member in members {
        let is_edited = spec_hash::compare(recorded_hash(member), &revision) == Drift::Changed;
        if !is_edited || member.metadata.deletion_timestamp.is_some() {
            continue;
        }
        match new_spec(pool, member) {
            Some(spec) if spec.instance_fields() == member.spec.instance_fields() => {
                edits.specs.insert(member.uid().unwrap_or_default(), spec);
            },
            Some(spec) => open.push((&**member, spec)),
            None => {},
        }
    }
    let pool_uid = pool.uid().unwrap_or_default();
    let earlier = ctx.comparisons.0.lock().remove(&pool_uid);
    let Some(proxy_controller) = ctx.proxy_controller.as_ref().filter(|_| !open.is_empty()) else {
        return edits;
    };
    let secret_versions = read_secret_versions(ctx, pool).await;
    let mut keeps_machine = earlier
        .filter(|earlier| Some(&earlier.secret_versions) == secret_versions.as_ref())
        .unwrap_or_default()
        .keeps_machine;
    edits.problem = ask(proxy_controller, &open, &mut keeps_machine).await.err();
    for (member, spec) in open {
        if keeps_machine.get(&Question::new(member, &spec)) == Some(&true) {
            edits.specs.insert(member.uid().unwrap_or_default(), spec);
        }
    }
    if let Some(secret_versions) = secret_versions {
        let answers = Answers {
            secret_versions,
            keeps_machine,
        };
        ctx.comparisons.0.lock().insert(pool_uid, answers);
    }
    edits
}

/// Adds the missing answers for these members and their new specs.
///
/// # Errors
/// A Secret cannot be used. The remaining members are not compared, because they probably share it.
async fn ask(
    ctx: &proxy::Context,
    members: &[(&Proxy, ProxySpec)],
    keeps_machine: &mut HashMap<Question, bool>,
) -> Result<(), String> {
    let unanswered: Vec<_> = members
        .iter()
        .filter(|(member, spec)| !keeps_machine.contains_key(&Question::new(member, spec)))
        .collect();
    for batch in unanswered.chunks(CONCURRENCY) {
        let mut comparisons = Vec::new();
        for (member, spec) in batch {
            comparisons.push(proxy::keeps_machine(ctx, member, spec));
        }
        for ((member, spec), answer) in batch.iter().zip(join_all(comparisons).await) {
            let is_same = match answer {
                Ok(is_same) => is_same,
                // Such a member has nothing to lose, so it need not hold up the update.
                Err(_) if !member.has_instance() => false,
                Err(failure) => return Err(format!("{}: {}", failure.reason, failure.message)),
            };
            keeps_machine.insert(Question::new(member, spec), is_same);
        }
    }
    Ok(())
}

/// The resourceVersions of the Secrets that the template names, or `None` if one cannot be read.
/// The comparison of a member then finds out why.
async fn read_secret_versions(ctx: &Context, pool: &ProxyPool) -> Option<Vec<String>> {
    let ProxySpec {
        cloud_init, auth, ..
    } = &pool.spec.template.spec;
    let names = [
        cloud_init
            .as_ref()
            .and_then(|it| Some(&it.secret_ref.as_ref()?.name)),
        auth.as_ref()
            .and_then(|it| Some(&it.secret_ref.as_ref()?.name)),
    ];
    let api: Api<Secret> = Api::namespaced(ctx.client.clone(), &pool.namespace()?);
    let mut versions = Vec::new();
    for name in names.into_iter().flatten() {
        versions.push(api.get(name).await.ok()?.resource_version()?);
    }
    Some(versions)
}

fn recorded_hash(member: &Proxy) -> Option<&str> {
    let hash = member.annotations().get(names::ANNOTATION_TEMPLATE_HASH);
    hash.map(String::as_str)
}

/// The spec of a member with the cloud-init and the `auth` of the pool's template. Returns `None`
/// if the template differs in more than that, so that the member certainly needs another machine.
fn new_spec(pool: &ProxyPool, member: &Proxy) -> Option<ProxySpec> {
    let template = &pool.spec.template.spec;
    let may_stay = template.is_managed()
        && member.is_managed()
        && template.port == member.spec.port
        && stays_in_place(pool, member);
    may_stay.then(|| ProxySpec {
        cloud_init: template.cloud_init.clone(),
        auth: template.auth.clone(),
        ..member.spec.clone()
    })
}

/// Whether the edit leaves a member its provider and its placement. Only the template can move a
/// member, and only with the fields that the pool's `placements` do not override.
fn stays_in_place(pool: &ProxyPool, member: &Proxy) -> bool {
    let template = &pool.spec.template.spec;
    // The member's own template had these fields, if only its cloud-init and `auth` were different.
    let earlier_template = ProxySpec {
        provider: template.provider.clone(),
        placement: template.placement.clone(),
        ..member.spec.clone()
    };
    if recorded_hash(member) == Some(&spec_hash::of_template(&earlier_template)) {
        return true;
    }
    let own = member.spec.placement.clone().unwrap_or_default();
    let wanted = if pool.spec.placements.is_empty() {
        let placement = template.placement.clone().unwrap_or_default();
        (template.provider.clone(), placement)
    } else {
        place_with_overrides(pool, member, &own)
    };
    wanted == (member.spec.provider.clone(), own)
}

/// The template's provider and placement, with the member's `own` value in each field that its
/// placement overrides. If the member is in no placement, those are the fields that all override.
fn place_with_overrides(
    pool: &ProxyPool,
    member: &Proxy,
    own: &Placement,
) -> (Option<String>, Placement) {
    let entries = match placement::index_of(pool, member) {
        Some(index) => &pool.spec.placements[index..=index],
        None => &pool.spec.placements[..],
    };
    let names_provider = entries.iter().all(|it| it.provider.is_some());
    let entry = PoolPlacement {
        provider: member.spec.provider.clone().filter(|_| names_provider),
        spot: own.spot,
        ..PoolPlacement::default()
    };
    let (provider, mut placement) = placement::merge(&pool.spec.template.spec, &entry);
    if entries.iter().all(|it| it.zone.is_some()) {
        placement.zone.clone_from(&own.zone);
    }
    if entries.iter().all(|it| it.machine_type.is_some()) {
        placement.machine_type.clone_from(&own.machine_type);
    }
    (provider, placement)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pool::act::build_member;

    fn pool(placements: &Value, template: &Value) -> ProxyPool {
        let mut spec = json!({"placements": placements, "template": {"spec": template}});
        let provider = &mut spec["template"]["spec"]["provider"];
        if provider.is_null() {
            *provider = "local".into();
        }
        ProxyPool::new("eu", serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn only_a_field_of_the_template_that_no_placement_overrides_moves_a_member() {
        let zone = |name| json!({"placement": {"zone": name}});
        let named = json!([{"provider": "local", "zone": "a", "machineType": "small"}]);
        let networks = json!({"auth": {"allowedCIDRs": ["10.0.0.0/8"]}});
        let overridden = json!({"placement": {"zone": "b", "machineType": "big", "spot": true}});
        let image = json!({"placement": {"image": "x"}});
        let provider = json!({"provider": "other"});
        let spot = json!([{"spot": true}]);
        let none = json!([]);
        let plain = json!({});
        // A row has the placements and the template before the edit, and the same after it.
        for (before, after, may_stay) in [
            ((&none, &plain), (&none, &networks), true),
            ((&none, &plain), (&none, &json!({"port": 1})), false),
            ((&none, &zone("a")), (&none, &zone("b")), false),
            ((&none, &zone("a")), (&json!([{"zone": "a"}]), &plain), true),
            ((&spot, &zone("a")), (&spot, &zone("b")), false),
            ((&spot, &plain), (&spot, &provider), false),
            ((&named, &plain), (&named, &overridden), true),
            ((&named, &plain), (&named, &provider), true),
            ((&named, &plain), (&named, &image), false),
            ((&named, &plain), (&spot, &networks), true),
            ((&named, &plain), (&none, &networks), true),
        ] {
            let old = pool(before.0, before.1);
            let member = build_member(&old, old.spec.placements.first());
            let spec = new_spec(&pool(after.0, after.1), &member);
            assert_eq!(spec.is_some(), may_stay, "{before:?} to {after:?}");
        }
    }
}
