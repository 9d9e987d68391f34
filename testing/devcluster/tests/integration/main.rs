//! Integration tests. One program, so that it is linked once and tests can share a control plane.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod aggregation;
mod build;
mod control_plane;
mod lifetime;
mod stub;
mod support;
