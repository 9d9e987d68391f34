//! The kubectl plugins `kubectl create lease` and `kubectl px`.
//!
//! They call the API server with the caller's kubeconfig, and print and fail as kubectl does.

mod autoscaler;
pub mod cli;
mod completion;
mod connect;
mod cool;
mod cordon;
mod dashboard;
mod doctor;
mod duration;
mod error;
mod lease;
mod listing;
mod resume;
mod selection;
mod session;
mod site_limits;
mod table;
mod terminal;
mod top;
mod warnings;
mod why;
