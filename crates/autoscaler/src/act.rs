//! Carries out the action that `plan` has chosen for one reconcile, or *pass*, of an AutoScaler.
//!
//! This file creates and deletes ScaleBindings, each of which reserves a workload for one AutoScaler. The usual action is in
//! [`evaluation`], which decides about the replicas and lets [`replica_change`] write them.

mod evaluation;
mod replica_change;

use controller_kit::post_params;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use kube::api::{DeleteParams, Preconditions};
use kube::{Api, ResourceExt};
use runtime_kit::{Classify, ErrorClass};

use self::evaluation::evaluate;
use super::context::Context;
use super::error::Error;
use super::in_memory_state::InMemoryState;
use super::ownership;
use super::plan::{Action, State};
use super::status_writer::StatusWriter;
use super::target::Written;

/// The name under which the child modules log, so that a filter for this module shows all actions alike.
const LOG_TARGET: &str = module_path!();

/// Carries out the action. Returns the result of writing the replicas, if a decision changes them.
pub(super) async fn act(
    ctx: &Context,
    state: &State<'_>,
    memory: &mut InMemoryState,
    status: &mut StatusWriter<'_>,
    action: &Action<'_>,
) -> Result<Option<Written>, Error> {
    let scaler = state.scaler;
    let namespace = scaler.namespace().unwrap_or_default();
    let bindings: Api<ScaleBinding> = Api::namespaced(ctx.client.clone(), &namespace);
    match action {
        Action::Nothing => {},
        Action::Bind => {
            let binding = ownership::build_binding(scaler);
            match bindings.create(&post_params(), &binding).await {
                Ok(_) => tracing::info!(binding = binding.name_any(), "reserved the workload"),
                // Another AutoScaler was faster. The watch tells which one.
                Err(error) if error.class() == ErrorClass::AlreadyExists => {},
                Err(error) => return Err(Error::CreateBinding(error)),
            }
        },
        Action::Unbind(uid) => {
            let name = ownership::binding_name(&scaler.spec.target_ref);
            delete_binding(&bindings, &name, uid).await?;
        },
        Action::DeleteOrphan(binding) => {
            if is_holder_gone(ctx, &namespace, binding).await? {
                let uid = binding.uid().unwrap_or_default();
                delete_binding(&bindings, &binding.name_any(), &uid).await?;
            }
        },
        Action::Evaluate(policy, target) => {
            return evaluate(ctx, state, memory, status, policy, target).await;
        },
    }
    Ok(None)
}

/// Whether the AutoScaler that holds a binding no longer exists. This asks the API server, because the cache may not have the
/// holder yet.
async fn is_holder_gone(
    ctx: &Context,
    namespace: &str,
    binding: &ScaleBinding,
) -> Result<bool, Error> {
    let holder = &binding.spec.holder;
    let scalers: Api<AutoScaler> = Api::namespaced(ctx.client.clone(), namespace);
    let found = scalers
        .get_metadata_opt(&holder.name)
        .await
        .map_err(Error::DeleteBinding)?;
    Ok(found.is_none_or(|found| found.uid().as_ref() != Some(&holder.uid)))
}

async fn delete_binding(bindings: &Api<ScaleBinding>, name: &str, uid: &str) -> Result<(), Error> {
    let params = DeleteParams::default().preconditions(Preconditions {
        uid: Some(uid.into()),
        ..Preconditions::default()
    });
    match bindings.delete(name, &params).await {
        Ok(_) => Ok(()),
        Err(error) if error.class() == ErrorClass::NotFound => Ok(()),
        Err(error) => Err(Error::DeleteBinding(error)),
    }
}
