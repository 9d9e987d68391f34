//! Runs the kubectl plugins as processes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod connect;
mod connect_limits;
mod connect_plain_http;
mod create_lease;
mod fake_lease_api;
mod held_lease;
mod lease_hold;
mod pool_create;
mod proxy_commands;
mod scripted_proxy;
mod through_kubectl;
