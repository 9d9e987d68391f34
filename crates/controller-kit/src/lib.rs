//! What the operator's controllers share: watches, events, metrics and the retries of failed passes.

pub mod controllers;
pub mod events;
pub mod object_state;
pub mod reconcile_metrics;
pub mod series;
pub mod unreadable;
pub mod watch;

/// The name of the operator in the managedFields of objects.
pub const FIELD_MANAGER: &str = "proxy-operator";

pub fn post_params() -> kube::api::PostParams {
    kube::api::PostParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..Default::default()
    }
}

pub fn patch_params() -> kube::api::PatchParams {
    kube::api::PatchParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..Default::default()
    }
}
