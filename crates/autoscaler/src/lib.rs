//! The controller of AutoScalers: it changes the replicas of workloads, so that they follow metrics.
//!
//! Each reconcile, or *pass*, reads the workload and who may scale it, and [`plan`] decides what to do. Usually [`act`] reads
//! the metrics, lets the engine in `crates/scaling` decide, and writes the replicas. [`status`] describes the result.

mod controller;

// The steps of a pass.
mod act;
mod conditions;
mod explain;
mod metrics;
mod ownership;
mod plan;
mod status;
mod status_writer;
mod target;
mod target_details;
mod zero;

// Shared by the steps.
mod args;
mod context;
mod error;
mod instrumentation;
mod parts;
mod policy;
mod scaler_series;
mod schedule;

// Sources of metrics.
mod backlog;
mod demand;
mod older_profiles;
mod profile;
mod prometheus;
mod queries;
mod query_budgets;
mod response;
mod safeguards;
mod sources_file;
mod waiting_leases;

// State in memory between passes.
mod coverage;
mod evaluation_schedule;
mod forecasts;
mod in_memory_state;
mod other_writers;
mod readiness;
mod recovery;

#[cfg(test)]
mod simulated_pods;
#[cfg(test)]
mod testing;

pub use self::args::Args;
pub use self::parts::Autoscaling;
