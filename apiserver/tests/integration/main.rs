//! Tests of lease-apiserver, in this process ([`in_process`]) and as a process on a real control plane
//! ([`control_plane`]). They are one program, which is faster to link.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod control_plane;
mod in_process;
mod learned_rates;
mod soak_ledger;

use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use serde_json::{Value, json};

/// A lease in the namespace `crawlers`.
fn lease(name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"), "kind": "ProxyLease",
        "metadata": {"name": name, "namespace": "crawlers"}, "spec": spec,
    })
}
