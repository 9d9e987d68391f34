//! The controllers and the health engine of proxy-operator. `app` starts them. This is a library so
//! that tests can use its parts.

pub mod abandoned_instances;
pub mod admin_api;
pub mod app;
pub mod args;
pub mod autoscale;
pub mod controllers;
pub mod echo;
pub mod events;
pub mod gc;
pub mod health;
mod lease_api_client;
pub mod metrics;
pub mod object_state;
pub mod pool;
pub mod provider_credentials_watch;
pub mod providers;
pub mod proxy;
mod references;
mod secret_access;
mod secret_cache;
pub mod secret_watch;
#[cfg(test)]
mod simulation;
mod spec_hash;
mod unreadable;
pub mod watch;

/// The name of the operator in the managedFields of objects.
const FIELD_MANAGER: &str = "proxy-operator";

fn post_params() -> kube::api::PostParams {
    kube::api::PostParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..Default::default()
    }
}

fn patch_params() -> kube::api::PatchParams {
    kube::api::PatchParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..Default::default()
    }
}
