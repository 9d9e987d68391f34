//! Tests the mock cloud through its API and its proxies.

#![expect(
    clippy::expect_used,
    clippy::unwrap_used,
    reason = "helpers of tests fail like tests"
)]

mod api;
mod common;
mod logins;
mod proxy;
mod restart;
