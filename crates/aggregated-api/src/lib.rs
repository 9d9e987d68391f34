#![doc = include_str!("../README.md")]
#![warn(missing_docs)]

pub mod admission;
mod apply;
pub mod auth;
mod codec;
pub mod error;
pub mod http;
mod limit;
mod options;
pub mod registry;
pub mod replicas;
mod schema;
pub mod server;
mod shares;
pub mod store;
