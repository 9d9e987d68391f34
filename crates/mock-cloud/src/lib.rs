//! A cloud for the demo and for tests. Its instances are real proxies, each on its own loopback address.
//!
//! It runs as a process (`mock-cloud serve`) or within another one ([`start`]). [`client::Client`] calls
//! its API. Tests can inject faults ([`faults`]).
//!
//! The API is JSON over HTTP without authentication, so use it on loopback only:
//!
//! | request | effect |
//! |---|---|
//! | `POST /v1/zones/{zone}/instances` | create ([`model::CreateInstance`]); 409 if the name exists |
//! | `GET`, `DELETE /v1/zones/{zone}/instances/{key}` | read, delete; `key` is the ID or the name |
//! | `GET /v1/instances?zone=Z&label=NAME=VALUE` | list, the oldest first |
//! | `GET /v1/operations/{id}` | read an operation, with its error |
//! | `GET /admin/calls`, `GET /admin/created?label=NAME=VALUE` | list all creates and deletes; list all instances, including deleted ones |
//! | `GET /admin/call-counts` | count the calls since the start, by kind ([`Cloud::call_counts`]) |
//! | `GET`, `POST`, `DELETE /admin/faults` | inject faults into API calls ([`faults::FaultRule`]) |
//! | `PUT /admin/settings` | change delays ([`Settings`]) |
//! | `POST /admin/zones/{zone}/instances/{key}/preempt` | stop an instance, as clouds do with spot instances |
//! | `POST /admin/zones/{zone}/instances/{key}/start` | start a stopped instance again |
//! | `PUT /admin/zones/{zone}/instances/{key}/behaviour` | inject a fault into its proxy ([`faults::Behaviour`]) |

mod addresses;
pub mod client;
mod cloud;
mod disk;
pub mod faults;
mod instances;
mod logins;
pub mod model;
mod proxy;
pub mod records;
mod server;
mod state;
mod validate;

pub use cloud::{Cloud, Config};
pub use disk::Error as StateError;
pub use server::{Running, StartError, serve, start};
pub use state::Settings;
