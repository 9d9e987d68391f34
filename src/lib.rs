//! The controllers and the health engine of proxy-operator. `app` starts them. This is a library so
//! that tests can use its parts.

pub mod abandoned_instances;
pub mod admin_api;
pub mod app;
pub mod args;
mod brakes;
mod controllers;
pub mod echo;
pub mod gc;
pub mod health;
mod instance_facts;
mod lease_api_client;
pub mod metrics;
mod placement;
pub mod pool;
pub mod provider_credentials_watch;
pub mod proxy;
mod references;
mod secret_access;
mod secret_cache;
pub mod secret_watch;
#[cfg(test)]
mod simulation;
mod spec_hash;
