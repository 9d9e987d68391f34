//! The integration tests of this library for aggregated API servers. They are one program, so that
//! it is linked only once.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/etcd.rs"]
mod etcd;

mod admission;
mod apply;
mod computed_resources;
mod delegated_auth;
mod documents;
mod etcd_replicas;
mod etcd_store;
mod field_selectors;
mod flunders;
mod long_lists;
mod outage;
mod redb_crash;
mod refusals;
mod scale_subresource;
mod status_subresource;
mod versions;
mod watch_history;

#[allow(dead_code, reason = "an example, of which tests use a part")]
#[path = "../../examples/wardle/wardle/mod.rs"]
mod wardle;
