//! Keeps the size of a pool whose `spec.replicas` is missing.
//!
//! The CRD has no default for the field, because removing it from a manifest would then shrink the
//! pool. The API server cannot serve the scale subresource without it, so the operator fills it in.

use controller_kit::{FIELD_MANAGER, patch_params};
use crawl_api::pool::ProxyPool;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::context::Context;
use super::error::Error;

/// How many members a pool without a list should have. `present` is the number of those that are
/// neither surplus nor being deleted.
pub(super) fn wanted(pool: &ProxyPool, present: usize) -> usize {
    let known = usize::try_from(pool.replicas()).unwrap_or_default();
    // Removing the field is one edit. If the status has missed another, the members may be newer than it.
    let observed = pool.status.as_ref().and_then(|it| it.observed_generation);
    let is_status_recent = observed.map(|it| it + 1) >= pool.metadata.generation;
    if pool.spec.replicas.is_some() || is_status_recent {
        known
    } else {
        known.max(present)
    }
}

/// Writes `spec.replicas`, unless the pool has changed. The field gets no owner, like a default.
/// Otherwise a later server-side apply with another number would end in a conflict.
///
/// # Errors
/// One of the two writes failed.
pub(super) async fn fill_in(ctx: &Context, pool: &ProxyPool, wanted: usize) -> Result<(), Error> {
    let api: Api<ProxyPool> =
        Api::namespaced(ctx.client.clone(), &pool.namespace().unwrap_or_default());
    let name = pool.name_any();
    let params = patch_params();
    // The CRD allows only 1 beside a list, whose lines decide about the members.
    let replicas = if pool.list_secret().is_some() {
        1
    } else {
        wanted
    };
    let change = json!({
        "metadata": {"resourceVersion": pool.resource_version()},
        "spec": {"replicas": replicas},
    });
    let written = api.patch(&name, &params, &Patch::Merge(change)).await;
    let written = written.map_err(Error::Replicas)?;
    tracing::info!(replicas, "replicas filled in");

    let mut owners = written.managed_fields().to_vec();
    owners.retain(|it| it.manager.as_deref() != Some(FIELD_MANAGER) || it.subresource.is_some());
    if owners.len() < written.managed_fields().len() {
        let metadata =
            json!({"resourceVersion": written.resource_version(), "managedFields": owners});
        let change = Patch::Merge(json!({"metadata": metadata}));
        let released = api.patch(&name, &params, &change).await;
        released.map_err(Error::Replicas)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::tests::pool;

    #[test]
    fn a_pool_without_replicas_keeps_the_size_that_it_had() {
        // The pool has the generation 3, and -1 says that the operator has written no status.
        for (case, observed, desired, present, expected) in [
            ("new", -1, 0, 0, 1),
            ("restored beside its members", -1, 0, 4, 4),
            ("empty", 2, 0, 0, 0),
            ("in a surge", 2, 4, 5, 4),
            ("below a limit", 2, 4, 2, 4),
            ("grown since its last status", 1, 2, 4, 4),
        ] {
            let mut pool = pool(0);
            pool.spec.replicas = None;
            let status = pool.status.get_or_insert_default();
            status.observed_generation = Some(observed);
            status.desired_replicas = desired;
            assert_eq!(wanted(&pool, present), expected, "{case}");
        }
        assert_eq!(wanted(&pool(2), 4), 2);
    }
}
