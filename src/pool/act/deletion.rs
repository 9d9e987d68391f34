//! Deletes members of a pool. Each first gets the cause of its end, which the Proxy controller puts
//! into the history of its machine.

use std::collections::BTreeSet;

use controller_kit::patch_params;
use crawl_api::history::EndCause;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use kube::Api;
use kube::api::{DeleteParams, Patch, Preconditions};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;

use crate::pool::context::Context;
use crate::pool::error::Error;
use crate::pool::history::{cause_of, cause_to_write};
use crate::pool::member::Member;
use crate::pool::plan::DeletionReason;
use crate::pool::writes::write_all;

/// Deletes members, and publishes an event for each cause.
pub(super) async fn delete_all(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    reason: DeletionReason,
    members: &[Member],
) -> Result<(), Error> {
    let write = |member| delete(ctx, pool, api, reason, member);
    let writes = write_all(ctx, pool, members, write).await;
    let causes: BTreeSet<_> = members.iter().map(|it| cause_of(reason, it)).collect();
    for cause in causes {
        let Some(names) = writes.names_of(|member| cause_of(reason, member) == cause) else {
            continue;
        };
        let note = match cause {
            None => format!("deleted {names}: their lines were removed from the list"),
            Some(cause) if reason == DeletionReason::Overdue => format!(
                "deleted {names} ({cause}): they have been surplus for surplusTimeoutSeconds"
            ),
            Some(cause) => format!("deleted {names} ({cause}): {}", cause.explanation()),
        };
        ctx.events
            .publish_normal(pool, "Delete", c::REASON_MEMBERS_DELETED, note)
            .await;
    }
    writes.result
}

/// Deletes a member only if it is still as the plan saw it. Meanwhile it may have been paused or
/// leased, and kube-apiserver can miss a finalizer that is added during the delete.
async fn delete(
    ctx: &Context,
    pool: &ProxyPool,
    api: &Api<Proxy>,
    reason: DeletionReason,
    member: &Member,
) -> Result<(), Error> {
    let Member { name, uid, .. } = member;
    let mut version = member.version.clone();
    if let Some(cause) = cause_to_write(reason, member) {
        match write_cause(api, member, Some(cause)).await {
            Ok(written) => version = written,
            // The delete then fails for the same reason.
            Err(error) if error.is_outdated_cache() => {},
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::warn!(member = name, %cause, error, "cannot record why the member is deleted");
            },
        }
    }
    ctx.expectations
        .expect_delete(pool, uid, ctx.clock.elapsed());
    let same_object = Preconditions {
        uid: Some(uid.clone()),
        resource_version: version,
    };
    let params = DeleteParams {
        preconditions: Some(same_object),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Ok(_) => {
            let cause = cause_of(reason, member).map(EndCause::as_str);
            tracing::info!(member = name, cause, "member deleted");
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

/// Writes or removes the cause, if the member is still as the plan saw it. Returns its new
/// resourceVersion.
pub(super) async fn write_cause(
    api: &Api<Proxy>,
    member: &Member,
    cause: Option<EndCause>,
) -> Result<Option<String>, Error> {
    let patch = Patch::Merge(json!({"metadata": {
        "uid": member.uid,
        "resourceVersion": member.version,
        "annotations": {names::ANNOTATION_END_CAUSE: cause.map(EndCause::as_str)},
    }}));
    match api
        .patch_metadata(&member.name, &patch_params(), &patch)
        .await
    {
        Ok(patched) => Ok(patched.metadata.resource_version),
        Err(source) => Err(Error::Patch {
            name: member.name.clone(),
            source,
        }),
    }
}
