//! Tests of the whole allocator on a simulated store.

mod agreement;
mod choice;
mod cooldowns;
mod decision_log;
mod fair_shares;
mod inspected_proxies;
mod member_selectors;
mod model;
mod pending_writes;
mod quotas;
mod random_operations;
mod rotation;
mod sessions;
pub(super) mod simulation;
mod waiting;

/// A number from an environment variable.
fn setting<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str, default: T) -> T {
    std::env::var_os(name).map_or(default, |value| {
        value.to_str().unwrap().parse().expect("a number")
    })
}
