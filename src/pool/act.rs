//! Creates, changes and deletes members, as planned.

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{Auth, Proxy, SecretRef};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, Preconditions};
use kube::{Api, Resource, ResourceExt};
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};

use super::context::Context;
use super::endpoint_list::ListedEndpoint;
use super::error::Error;
use super::member::{self, Member};
use super::plan::{Action, DeletionReason};
use super::template::Template;
use super::{list_secrets, placement};
use crate::{patch_params, post_params};

/// An event about more members has only their number.
const MAX_NAMES: usize = 5;
/// A pass waits at most this long for a probe, because it occupies a worker that other pools need.
const PASSWORD_PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Carries out an action, and publishes an event about it.
///
/// # Errors
/// The first write that failed. After a failed create, no further member is created. Deletes and
/// patches go on with the other members.
pub(super) async fn act(ctx: &Context, pool: &ProxyPool, action: Action) -> Result<(), Error> {
    let namespace = pool.namespace().unwrap_or_default();
    let api: Api<Proxy> = Api::namespaced(ctx.client.clone(), &namespace);
    match action {
        Action::Nothing | Action::CountLeases | Action::AwaitLeases => Ok(()),
        Action::Adopt(members) => adopt(ctx, pool, &api, &members).await,
        Action::Create(count, placement) => {
            let mut result = Ok(());
            let mut created = 0;
            while created < count && result.is_ok() {
                let member = build_member(pool, placement.as_ref());
                result = create(ctx, pool, &api, member).await.map(drop);
                created += usize::from(result.is_ok());
            }
            report_created(ctx, pool, created).await;
            result
        },
        Action::CreateListed(lines) => {
            let mut result = Ok(());
            let mut created = 0;
            for (name, line) in &lines {
                result = create_listed(ctx, pool, &api, name, line).await;
                if result.is_err() {
                    break;
                }
                created += 1;
            }
            report_created(ctx, pool, created).await;
            result
        },
        Action::WriteSecrets(members) => write_secrets(ctx, pool, &members).await,
        Action::TryPasswords(members) => {
            let accepted = try_passwords(ctx, members).await;
            if accepted.is_empty() {
                ctx.downloads
                    .record_failed_passwords(&pool.uid().unwrap_or_default());
            }
            write_secrets(ctx, pool, &accepted).await
        },
        Action::Relist(members) => {
            let change = json!({
                "metadata": {"annotations": {names::ANNOTATION_UNLISTED: null}},
                "spec": {"drain": pool.spec.template.spec.drain},
            });
            let mut writes = Writes::default();
            for member in &members {
                writes.add(member, merge(&api, member, change.clone()).await);
            }
            if let Some(names) = writes.names() {
                let note = format!("the lines of {names} are in the list again: no longer drained");
                ctx.events
                    .publish_normal(pool, "Update", c::REASON_MEMBERS_RELISTED, note)
                    .await;
            }
            writes.result
        },
        Action::Unlist(members) => {
            let change = json!({
                "metadata": {"annotations": {names::ANNOTATION_UNLISTED: "true"}},
                "spec": {"drain": true},
            });
            let mut writes = Writes::default();
            for member in &members {
                writes.add(member, merge(&api, member, change.clone()).await);
            }
            if let Some(names) = writes.names() {
                let note = format!(
                    "the lines of {names} were removed from the list: deleted when the leases have ended"
                );
                ctx.events
                    .publish_normal(pool, "Update", c::REASON_MEMBERS_UNLISTED, note)
                    .await;
            }
            writes.result
        },
        Action::MarkSurplus(members) => {
            let since = c::api_time(ctx.clock.now()).0;
            set_surplus(ctx, pool, &api, &members, Some(since)).await
        },
        Action::Reuse(members) => set_surplus(ctx, pool, &api, &members, None).await,
        Action::SetDeadlines(members) => set_deadlines(&api, &members).await,
        Action::Delete(reason, members) => delete_all(ctx, pool, &api, reason, &members).await,
        Action::Patch(members) => {
            let mut writes = Writes::default();
            for member in &members {
                writes.add(member, patch(ctx, pool, &api, member).await);
            }
            let adopted = members
                .iter()
                .all(|member| member.patch.as_ref().is_some_and(|patch| patch.adopts));
            if let Some(names) = writes.names() {
                let note = if adopted {
                    format!("wrote missing labels and annotations into {names}")
                } else {
                    format!("wrote the changed template into {names}")
                };
                ctx.events
                    .publish_normal(pool, "Update", c::REASON_MEMBERS_UPDATED, note)
                    .await;
            }
            writes.result
        },
    }
}

/// The results of several writes.
struct Writes<'a> {
    written: Vec<&'a Member>,
    /// The first failure.
    result: Result<(), Error>,
}

impl Default for Writes<'_> {
    fn default() -> Self {
        Self {
            written: Vec::new(),
            result: Ok(()),
        }
    }
}

impl<'a> Writes<'a> {
    fn add(&mut self, member: &'a Member, result: Result<(), Error>) {
        match result {
            Ok(()) => self.written.push(member),
            Err(error) if self.result.is_ok() => self.result = Err(error),
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(
                    member = member.name,
                    error,
                    "cannot write another member either"
                );
            },
        }
    }

    /// The written members by name, or their number if they are many; `None` without any.
    fn names(&self) -> Option<String> {
        match self.written.len() {
            0 => None,
            1..=MAX_NAMES => {
                let names = self.written.iter().map(|member| member.name.as_str());
                Some(names.collect::<Vec<_>>().join(", "))
            },
            count => Some(format!("{count} members")),
        }
    }
}

async fn adopt(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[(Member, Option<String>)],
) -> Result<(), Error> {
    // After `kubectl delete --cascade=orphan` the cache may still have the pool. Kubernetes would delete the members
    // that it adopts.
    let pools: Api<ProxyPool> =
        Api::namespaced(ctx.client.clone(), &pool.namespace().unwrap_or_default());
    let current = pools.get_metadata(&pool.name_any()).await;
    let current = current.map_err(|source| Error::Patch {
        name: members
            .first()
            .map(|(member, _)| member.name.clone())
            .unwrap_or_default(),
        source,
    })?;
    if current.uid() != pool.uid() || current.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let owners = [pool.controller_owner_ref(&())];
    let mut writes = Writes::default();
    for (member, version) in members {
        let change = json!({"metadata": {"resourceVersion": version, "ownerReferences": owners}});
        writes.add(member, merge(api, member, change).await);
    }
    if let Some(names) = writes.names() {
        let note = format!("adopted {names}, which had no owner");
        ctx.events
            .publish_normal(pool, "Update", c::REASON_MEMBERS_ADOPTED, note)
            .await;
    }
    writes.result
}

/// Marks members as surplus since this time. With `None`, it removes their marks.
async fn set_surplus(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[Member],
    since: Option<Timestamp>,
) -> Result<(), Error> {
    let change = json!({"metadata": {"annotations": {
        names::ANNOTATION_SURPLUS_SINCE: since.map(|time| time.to_string()),
        names::ANNOTATION_SURPLUS_DEADLINE: null,
    }}});
    let mut writes = Writes::default();
    for member in members {
        ctx.expectations
            .expect_surplus(pool, &member.uid, since.is_some(), ctx.clock.elapsed());
        let written = merge(api, member, change.clone()).await;
        if written.is_err() {
            ctx.expectations.cancel(pool, &member.uid);
        }
        writes.add(member, written);
    }
    if let Some(names) = writes.names() {
        let (reason, note) = match since {
            Some(_) => (
                c::REASON_MEMBERS_SURPLUS,
                format!(
                    "the pool no longer needs {names}, and deletes each when its leases have ended"
                ),
            ),
            None => (
                c::REASON_MEMBERS_REUSED,
                format!("the pool uses {names} again"),
            ),
        };
        ctx.events
            .publish_normal(pool, "Update", reason, note)
            .await;
    }
    writes.result
}

async fn set_deadlines(
    api: &Api<Proxy>,
    members: &[(Member, Option<Timestamp>)],
) -> Result<(), Error> {
    let mut writes = Writes::default();
    for (member, deadline) in members {
        let deadline = deadline.map(|time| time.to_string());
        let change =
            json!({"metadata": {"annotations": {names::ANNOTATION_SURPLUS_DEADLINE: deadline}}});
        writes.add(member, merge(api, member, change).await);
    }
    writes.result
}

async fn delete_all(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    reason: DeletionReason,
    members: &[Member],
) -> Result<(), Error> {
    // A member that goes only to save money must still be as the plan saw it. Otherwise it may have got a lease.
    let (must_be_unchanged, reason) = match reason {
        DeletionReason::TooMany => (true, "there are more members than replicas"),
        DeletionReason::Idle => (true, "they are surplus and have no leases"),
        DeletionReason::Overdue => (true, "they have been surplus for surplusTimeoutSeconds"),
        DeletionReason::NoCapacity => (false, "their placement has no capacity, or was removed"),
        DeletionReason::Outdated => (false, "updated members replace them"),
        DeletionReason::Unlisted => (false, "their lines were removed from the list"),
    };
    let mut writes = Writes::default();
    for member in members {
        let version = member.version.clone().filter(|_| must_be_unchanged);
        writes.add(member, delete(ctx, pool, api, member, version).await);
    }
    if let Some(names) = writes.names() {
        let note = format!("deleted {names}: {reason}");
        ctx.events
            .publish_normal(pool, "Delete", c::REASON_MEMBERS_DELETED, note)
            .await;
    }
    writes.result
}

async fn report_created(ctx: &Context, pool: &ProxyPool, count: usize) {
    if count > 0 {
        let note = format!("created {count} members");
        ctx.events
            .publish_normal(pool, "Create", c::REASON_MEMBERS_CREATED, note)
            .await;
    }
}

/// Creates the member for a line. Its Secret comes first, and belongs to the pool until the member exists.
async fn create_listed(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    name: &str,
    line: &ListedEndpoint,
) -> Result<(), Error> {
    let member = build_listed_member(pool, name, line);
    if let Some(owner) = pool.controller_owner_ref(&()) {
        write_secret(ctx, pool, name, line, owner).await?;
    }
    let member = create(ctx, pool, api, member).await?;
    let owner = list_secrets::owner(name, &member.uid().unwrap_or_default());
    write_secret(ctx, pool, name, line, owner).await
}

/// Returns the members that pass a probe with the password of their line.
async fn try_passwords(
    ctx: &Context,
    members: Vec<(Member, ListedEndpoint)>,
) -> Vec<(Member, ListedEndpoint)> {
    let Some(health) = &ctx.health else {
        return members;
    };
    let probes = members.into_iter().map(|(member, line)| async move {
        let probe = health.accepts(&member.uid, line.credentials.clone());
        let accepted = tokio::time::timeout(PASSWORD_PROBE_TIMEOUT, probe).await;
        (accepted == Ok(true)).then_some((member, line))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

async fn write_secrets(
    ctx: &Context,
    pool: &ProxyPool,
    members: &[(Member, ListedEndpoint)],
) -> Result<(), Error> {
    let mut writes = Writes::default();
    for (member, line) in members {
        let owner = list_secrets::owner(&member.name, &member.uid);
        writes.add(
            member,
            write_secret(ctx, pool, &member.name, line, owner).await,
        );
    }
    writes.result
}

async fn write_secret(
    ctx: &Context,
    pool: &ProxyPool,
    member: &str,
    line: &ListedEndpoint,
    owner: OwnerReference,
) -> Result<(), Error> {
    let written = list_secrets::write(&ctx.client, pool, member, line, owner).await;
    written.map_err(|source| Error::WriteSecret {
        name: member.to_owned(),
        source,
    })
}

async fn create(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    member: Proxy,
) -> Result<Proxy, Error> {
    let name = member.name_any();
    ctx.expectations
        .expect_create(pool, &name, ctx.clock.elapsed());
    match api.create(&post_params(), &member).await {
        Ok(created) => {
            tracing::info!(member = name, "member created");
            Ok(created)
        },
        Err(source) => {
            // Without a response the member may exist, so it is still expected.
            if source.class() != ErrorClass::Transient {
                ctx.expectations.cancel(pool, &name);
            }
            Err(Error::Create { name, source })
        },
    }
}

async fn patch(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    member: &Member,
) -> Result<(), Error> {
    let Member { uid, patch, .. } = member;
    let Some(change) = patch else {
        return Ok(());
    };
    ctx.expectations
        .expect_patch(pool, uid, &change.last_applied, ctx.clock.elapsed());
    let patched = merge(api, member, change.patch.clone()).await;
    if patched.is_err() {
        ctx.expectations.cancel(pool, uid);
    }
    patched
}

/// Sends a merge patch.
async fn merge(api: &Api<Proxy>, member: &Member, mut patch: Value) -> Result<(), Error> {
    let Member { name, uid, .. } = member;
    // The API server refuses to change a UID, so another object of this name stays as it is.
    patch["metadata"]["uid"] = uid.as_str().into();
    let patched = api.patch(name, &patch_params(), &Patch::Merge(patch)).await;
    patched.map_err(|source| Error::Patch {
        name: name.clone(),
        source,
    })?;
    tracing::info!(member = name, "member changed");
    Ok(())
}

async fn delete(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    member: &Member,
    resource_version: Option<String>,
) -> Result<(), Error> {
    let Member { name, uid, .. } = member;
    ctx.expectations
        .expect_delete(pool, uid, ctx.clock.elapsed());
    let same_object = Preconditions {
        uid: Some(uid.clone()),
        resource_version,
    };
    let params = DeleteParams {
        preconditions: Some(same_object),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Ok(_) => {
            tracing::info!(member = name, "member deleted");
            Ok(())
        },
        Err(source) if source.class() == ErrorClass::NotFound => Ok(()),
        Err(source) => {
            ctx.expectations.cancel(pool, uid);
            Err(Error::Delete {
                name: name.clone(),
                source,
            })
        },
    }
}

/// Builds a new member for a line of the list.
pub(super) fn build_listed_member(pool: &ProxyPool, name: &str, line: &ListedEndpoint) -> Proxy {
    let mut member = build_member(pool, None);
    member.metadata.name = Some(name.to_owned());
    member.spec.endpoint = Some(line.endpoint.clone());
    member.spec.auth = line.credentials.as_ref().map(|_| Auth {
        secret_ref: Some(SecretRef {
            name: crawl_api::proxy::generated_secret_name(name),
        }),
        ..Auth::default()
    });
    member
}

/// Builds a new member with a random name.
pub(super) fn build_member(pool: &ProxyPool, placement: Option<&PoolPlacement>) -> Proxy {
    let ProxyTemplate {
        metadata: TemplateMetadata {
            labels,
            annotations,
        },
        spec,
    } = pool.spec.template.clone();
    let mut spec = spec;
    if let Some(chosen) = placement {
        let (provider, placement) = placement::merge(&spec, chosen);
        spec.provider = provider;
        spec.placement = Some(placement);
    }
    let pool_label = (names::LABEL_POOL.to_owned(), pool.name_any());
    let labels: BTreeMap<_, _> = labels.into_iter().chain([pool_label]).collect();
    let template = Template::of(pool).annotations();
    let annotations: BTreeMap<_, _> = annotations.into_iter().chain(template).collect();
    Proxy {
        metadata: ObjectMeta {
            name: Some(member::build_name(pool, &rand::random::<[u8; 5]>())),
            namespace: pool.namespace(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: pool.controller_owner_ref(&()).map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec,
        status: None,
    }
}
