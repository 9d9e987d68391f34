//! The API types of proxy-operator. This crate has no client and does no I/O.

#![warn(missing_docs)]
#![expect(
    unreachable_pub,
    reason = "the KubeSchema derive copies each public type into a function"
)]
#![expect(
    clippy::duplicated_attributes,
    reason = "each printcolumn of kube has the same keys"
)]

pub mod activity;
pub mod admin_api;
pub mod autoscale;
pub mod ban_replacement;
pub mod conditions;
#[cfg(test)]
mod constructor_tests;
pub mod cooldown;
#[cfg(test)]
mod crd_compatibility_tests;
pub mod crds;
pub mod endpoint;
pub mod history;
pub mod leasable_pool;
pub mod lease;
pub mod lease_admission;
pub mod lease_credentials;
pub mod lease_demand;
pub mod lease_report;
pub mod lease_review;
pub mod logins;
pub mod names;
pub mod pace;
pub mod pool;
pub mod progress;
pub mod proxy;
pub mod proxy_credentials;
pub mod proxy_endpoint;
pub mod proxy_metrics;
pub mod proxy_secret;
pub mod replace_request;
pub mod rotation;
pub mod site;
pub mod target;
pub mod text;
pub mod usage;
