//! lease-apiserver: an aggregated API server that leases proxies.
//!
//! [`app`] starts the process. [`resources`] handles requests, [`allocator`] chooses the proxy of each lease,
//! [`controllers`] do the background work, and [`watches`] watch proxies, pools and pods. What they share about the
//! stored objects is in [`objects`], so only the code that starts the server imports from [`resources`].

pub mod access;
pub mod admission;
pub mod allocator;
pub mod app;
pub mod args;
pub mod backup;
pub mod binding_log;
pub mod cli;
pub mod cluster;
pub mod controllers;
pub mod data_format;
pub mod demand_metrics;
pub mod ended_leases;
pub mod leader_election;
pub mod lease_api;
mod memory;
pub mod metrics;
pub mod namespaces;
pub mod objects;
pub mod past_bindings;
pub mod program;
pub mod proxy_traffic;
pub mod replication;
pub mod resources;
pub mod revocations;
pub mod serving_certificate;
pub mod storage;
pub mod usage;
pub mod watches;
