//! A proxy on loopback that sends connections through leased proxies, so that clients need no code for leases.
//!
//! ```text
//! client ── inbound: HTTP, SOCKS5 ── fleet: dial, leases ── proxy-dial ── leased proxy ── site
//!                 │                     │         │
//!           user: who wants what      plan    lease-client
//! ```
//!
//! A *route* is the set of leases that the connections of one proxy user name use. [`plan`] decides without I/O which leases
//! to take and release, and [`fleet`] carries out those decisions. Once a route has a lease, a connection needs no request
//! to the API. The only address that the forwarder ever dials is that of a leased proxy.

#![warn(missing_docs)]

mod block_table;
mod blocks;
mod config;
mod debug_log;
mod destination;
mod fleet;
mod inbound;
mod log;
mod monitor;
mod plan;
mod refusal;
mod relay;
mod retry;
mod server;
mod turn_request;
mod user;

pub use self::blocks::describe_block;
pub use self::config::{Config, Error};
pub use self::debug_log::log_decisions_if_asked;
pub use self::server::{Port, check, serve};
pub use self::user::{DEFAULT_USER, parse_pool, parse_session, parse_site};

/// Returns proptest's settings with a fixed seed, so that every run tests the same cases.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..Default::default()
    }
}
