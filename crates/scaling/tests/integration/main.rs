//! Whole decisions over time: forecasts, faults of other autoscalers, and properties for any load.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod forecast;
mod known_faults;
mod properties;
