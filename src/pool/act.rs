//! Carries out the [`Action`] that was planned for a pool: it creates, changes or deletes members,
//! and publishes an event about that. `new_member` builds the Proxy of a new member, and `deletion`
//! deletes members.
//!
//! A member is *surplus* if the pool has shrunk and keeps it only until its leases have ended. A
//! pool can also take its members from a list of proxies, with one member for each *line*. Writes
//! are first recorded as *expectations*, so that the next pass (one reconciliation of the pool)
//! does not repeat a write that the cache does not show yet.

mod deletion;
mod new_member;

use std::collections::BTreeSet;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use futures::TryFutureExt;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::Patch;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource, ResourceExt};
use proxy_list::ListedEndpoint;
use runtime_kit::{Classify, ErrorClass, plural};
use serde_json::{Value, json};

use self::new_member::random_name;
pub(super) use self::new_member::{build_listed_member, build_member};
use controller_kit::{patch_params, post_params};

use super::context::Context;
use super::error::Error;
use super::list;
use super::member::Member;
use super::plan::Action;
use super::template::owner_reference;
use super::writes::{create_all, write_all};

/// The longest wait for the probe that tries a new password. It is short, because the pass occupies
/// a worker that other pools need.
const PASSWORD_PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Carries out an action, and publishes an event about it.
///
/// # Errors
/// The first write that failed. After a failed create, no further create begins. Deletes and
/// patches go on with the other members.
pub(super) async fn act(ctx: &Context, pool: &ProxyPool, action: Action) -> Result<(), Error> {
    let namespace = pool.namespace().unwrap_or_default();
    let api: Api<Proxy> = Api::namespaced(ctx.client.clone(), &namespace);
    match action {
        Action::Nothing | Action::CountLeases | Action::AwaitLeases => Ok(()),
        Action::Adopt(members) => adopt(ctx, pool, &api, &members).await,
        Action::Create(count, placement) => {
            let names = choose_names(ctx, pool, count);
            let (created, result) = create_all(ctx, pool, &names, |name| {
                create_named(ctx, pool, &api, name, placement.as_ref())
            })
            .await;
            report_created(ctx, pool, created).await;
            result
        },
        Action::CreateListed(lines) => {
            let write = |line| create_listed(ctx, pool, &api, line);
            let (created, result) = create_all(ctx, pool, &lines, write).await;
            report_created(ctx, pool, created).await;
            result
        },
        Action::WriteSecrets(members) => write_secrets(ctx, pool, &members).await,
        Action::TryPasswords(members) => {
            let accepted = try_passwords(ctx, members).await;
            if accepted.is_empty() {
                // Otherwise every pass would try the same passwords again.
                ctx.downloads
                    .record_failed_passwords(&pool.uid().unwrap_or_default());
            }
            write_secrets(ctx, pool, &accepted).await
        },
        Action::Relist(members) => relist(ctx, pool, &api, &members).await,
        Action::Unlist(members) => unlist(ctx, pool, &api, &members).await,
        Action::MarkSurplus(members) => {
            let since = c::api_time(ctx.clock.now()).0;
            set_surplus(ctx, pool, &api, &members, SurplusMark::Since(since)).await
        },
        Action::Reuse(members) => {
            set_surplus(ctx, pool, &api, &members, SurplusMark::Removed).await
        },
        Action::SetDeadlines(members) => set_deadlines(ctx, pool, &api, &members).await,
        Action::Delete(reason, members) => {
            deletion::delete_all(ctx, pool, &api, reason, &members).await
        },
        Action::WithdrawCauses(members) => {
            let write = |member| deletion::write_cause(&api, member, None).map_ok(drop);
            write_all(ctx, pool, &members, write).await.result
        },
        Action::Patch(members) => patch_all(ctx, pool, &api, &members).await,
    }
}

/// Ends the drain of members whose lines are in the list again.
async fn relist(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[Member],
) -> Result<(), Error> {
    let change = json!({
        "metadata": {"annotations": {names::ANNOTATION_UNLISTED: null}},
        "spec": {"drain": pool.spec.template.spec.drain},
    });
    let write = |member| merge(api, member, change.clone());
    let writes = write_all(ctx, pool, members, write).await;
    if let Some(names) = writes.names() {
        let note = format!("the lines of {names} are in the list again: no longer drained");
        ctx.events
            .publish_normal(pool, "Update", c::REASON_MEMBERS_RELISTED, note)
            .await;
    }
    writes.result
}

/// Drains members whose lines were removed from the list.
async fn unlist(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[Member],
) -> Result<(), Error> {
    let change = json!({
        "metadata": {"annotations": {names::ANNOTATION_UNLISTED: "true"}},
        "spec": {"drain": true},
    });
    let write = |member| merge(api, member, change.clone());
    let writes = write_all(ctx, pool, members, write).await;
    if let Some(names) = writes.names() {
        let note = format!(
            "the lines of {names} were removed from the list: deleted when the leases have ended"
        );
        ctx.events
            .publish_normal(pool, "Update", c::REASON_MEMBERS_UNLISTED, note)
            .await;
    }
    writes.result
}

/// Sends each member the patch that makes it match the template.
async fn patch_all(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[Member],
) -> Result<(), Error> {
    let write = |member| patch(ctx, pool, api, member);
    let writes = write_all(ctx, pool, members, write).await;
    let only_restores_metadata = members.iter().all(|member| {
        member
            .patch
            .as_ref()
            .is_some_and(|patch| patch.only_restores_metadata)
    });
    if let Some(names) = writes.names() {
        let note = if only_restores_metadata {
            format!("wrote missing labels and annotations into {names}")
        } else {
            format!("wrote the changed template into {names}")
        };
        ctx.events
            .publish_normal(pool, "Update", c::REASON_MEMBERS_UPDATED, note)
            .await;
    }
    writes.result
}

/// Makes the pool the owner of members that have no owner. Each member is paired with its cached
/// resourceVersion, and its patch fails if the member has changed since.
async fn adopt(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[(Member, Option<String>)],
) -> Result<(), Error> {
    // The pool is read again, because the cache may still have it after `kubectl delete
    // --cascade=orphan`. If a deleted pool adopted members, Kubernetes would delete them.
    let pools: Api<ProxyPool> =
        Api::namespaced(ctx.client.clone(), &pool.namespace().unwrap_or_default());
    let current = pools
        .get_metadata(&pool.name_any())
        .await
        .map_err(|source| Error::Patch {
            name: members
                .first()
                .map(|(member, _)| member.name.clone())
                .unwrap_or_default(),
            source,
        })?;
    if current.uid() != pool.uid() || current.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let owners = [owner_reference(pool)];
    let writes = write_all(ctx, pool, members, |(member, version)| {
        let change = json!({"metadata": {"resourceVersion": version, "ownerReferences": owners}});
        merge(api, member, change)
    })
    .await;
    if let Some(names) = writes.names() {
        let note = format!("adopted {names}, which had no owner");
        ctx.events
            .publish_normal(pool, "Update", c::REASON_MEMBERS_ADOPTED, note)
            .await;
    }
    writes.result
}

/// What happens to the annotation that marks a member as surplus.
#[derive(Clone, Copy)]
enum SurplusMark {
    /// The member is surplus since this time.
    Since(Timestamp),
    /// The pool uses the member again.
    Removed,
}

/// Marks members as surplus, or removes their marks. Both remove an earlier deadline for their leases.
async fn set_surplus(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[Member],
    mark: SurplusMark,
) -> Result<(), Error> {
    // In a merge patch, null removes an annotation.
    let since = match mark {
        SurplusMark::Since(time) => Some(time),
        SurplusMark::Removed => None,
    };
    let change = json!({"metadata": {"annotations": {
        names::ANNOTATION_SURPLUS_SINCE: since.map(|time| time.to_string()),
        names::ANNOTATION_SURPLUS_DEADLINE: null,
    }}});
    let change = &change;
    let writes = write_all(ctx, pool, members, |member| async move {
        ctx.expectations
            .expect_surplus(pool, &member.uid, since.is_some(), ctx.clock.elapsed());
        let written = merge(api, member, change.clone()).await;
        if written.is_err() {
            ctx.expectations.cancel(pool, &member.uid);
        }
        written
    })
    .await;
    if let Some(names) = writes.names() {
        let ending = if pool.uses_paid_time() {
            "its leases and any paid hour have"
        } else {
            "its leases have"
        };
        let (reason, note) = match mark {
            SurplusMark::Since(_) => (
                c::REASON_MEMBERS_SURPLUS,
                format!("the pool no longer needs {names}, and deletes each when {ending} ended"),
            ),
            SurplusMark::Removed => (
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

/// Annotates each surplus member with the time at which its leases will be ended. A deadline of
/// `None` removes the annotation.
async fn set_deadlines(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    members: &[(Member, Option<Timestamp>)],
) -> Result<(), Error> {
    let writes = write_all(ctx, pool, members, |(member, deadline)| {
        let deadline = deadline.map(|time| time.to_string());
        let change =
            json!({"metadata": {"annotations": {names::ANNOTATION_SURPLUS_DEADLINE: deadline}}});
        merge(api, member, change)
    });
    writes.await.result
}

async fn report_created(ctx: &Context, pool: &ProxyPool, count: usize) {
    if count > 0 {
        let note = format!("created {}", plural::count(count, "member"));
        ctx.events
            .publish_normal(pool, "Create", c::REASON_MEMBERS_CREATED, note)
            .await;
    }
}

/// Chooses random names that are free. Without the check, several of 10,000 members would get the name of another.
fn choose_names(ctx: &Context, pool: &ProxyPool, count: usize) -> Vec<String> {
    let namespace = pool.namespace().unwrap_or_default();
    let mut names = BTreeSet::new();
    while names.len() < count {
        let name = random_name(pool);
        let cached = ctx.proxies.get(&ObjectRef::new(&name).within(&namespace));
        if cached.is_none() && !ctx.expectations.is_created(pool, &name) {
            names.insert(name);
        }
    }
    names.into_iter().collect()
}

async fn create_named(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    name: &str,
    placement: Option<&PoolPlacement>,
) -> Result<(), Error> {
    let mut member = build_member(pool, placement);
    member.metadata.name = Some(name.to_owned());
    create(ctx, pool, api, member).await.map(drop)
}

/// Creates the member for a line. Its Secret comes first, and belongs to the pool until the member exists.
async fn create_listed(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    (name, line): &(String, ListedEndpoint),
) -> Result<(), Error> {
    let member = build_listed_member(pool, name, line);
    if let Some(owner) = pool.controller_owner_ref(&()) {
        write_secret(ctx, pool, name, line, owner).await?;
    }
    let member = create(ctx, pool, api, member).await?;
    let owner = list::secrets::owner(name, &member.uid().unwrap_or_default());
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
    let writes = write_all(ctx, pool, members, |(member, line)| {
        let owner = list::secrets::owner(&member.name, &member.uid);
        write_secret(ctx, pool, &member.name, line, owner)
    });
    writes.await.result
}

async fn write_secret(
    ctx: &Context,
    pool: &ProxyPool,
    member: &str,
    line: &ListedEndpoint,
    owner: OwnerReference,
) -> Result<(), Error> {
    let written = list::secrets::write(ctx, pool, member, line, owner).await;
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

/// Sends a member its patch, if it has one.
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
        .expect_patch(pool, uid, change.records.clone(), ctx.clock.elapsed());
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
