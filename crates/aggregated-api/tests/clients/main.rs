//! Tests that real clients work with a server that is built on this library, on a real control plane: kube-rs,
//! client-go, the Python client, two versions of kubectl, and kube-controller-manager. The server is the example
//! `wardle`, our version of Kubernetes' sample-apiserver, whose objects are called flunders.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a helper that cannot do its work fails its test"
)]

mod client_go;
mod controllers;
mod kube_rs;
mod kubectl;
mod minimal_server;
mod python;
mod test_cluster;
#[allow(dead_code, reason = "each test binary uses its part")]
#[path = "../../examples/wardle/wardle/mod.rs"]
mod wardle;
mod write_flunders;
