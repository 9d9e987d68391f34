//! The kubectl plugins `kubectl create lease` and `kubectl px`.
//!
//! They call the API server with the caller's kubeconfig, and print and fail as kubectl does.

mod autoscaler;
mod batches;
pub mod cli;
mod completion;
mod connect;
mod cool;
mod cordon;
mod dashboard;
mod doctor;
mod duration;
mod error;
mod existing;
mod finding;
mod forwarding_flags;
mod history;
mod lease;
mod listing;
mod numbers;
mod operator_namespace;
mod pool_create;
mod pool_flags;
mod pool_leases;
mod pool_list;
mod probe_cost;
mod replace;
mod resume;
mod secret_bindings;
mod selection;
mod session;
mod site_limits;
mod summary;
mod table;
mod terminal;
mod top;
mod usage_rows;
mod version;
mod waiting;
mod warnings;
mod why;
