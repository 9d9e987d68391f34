//! Integration tests of the operator, its providers, the cloud-init templates and the docs.
//!
//! They are one program, so that it is linked once and tests share control planes. To run one module:
//! `make test-all ONLY=::MODULE::`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::large_futures,
    reason = "a test fails by panicking, and its stack has room"
)]

mod admission;
mod autoscaler;
mod autoscaler_api;
mod built_in_template;
mod certificates;
mod chart;
mod cloud_init;
mod crash_calls;
mod crash_operator;
mod crash_two_clouds;
mod crd;
mod credentials;
mod docs;
mod doctor;
mod drain;
mod fleet;
mod flow_control;
mod forwarder;
mod gitops;
mod health_defaults;
mod history;
mod hpa_baseline;
mod install;
mod kept_machines;
mod lease_credentials;
mod listed_pools;
mod metrics_page;
mod mistyped_names;
mod monitoring;
mod operator;
mod operator_digitalocean;
mod operator_gcp;
mod operator_hetzner;
mod operator_lifecycle;
mod operator_pools;
mod orphans;
mod pool_promises;
mod probing;
mod provider_contract;
mod proxy_servers;
mod reference;
mod references;
mod replay;
mod reports;
mod restore;
mod secret_rollout;
mod slow_boot;
mod support;
mod teams;
mod unreadable_objects;
mod upgrade;
mod usage;
