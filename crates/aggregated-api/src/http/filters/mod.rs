//! Filters of requests and responses, as in `DefaultBuildHandlerChain` of `k8s.io/apiserver`. Each is an axum middleware.
//! They pass data to later filters and to the handler in the extensions of the request. [`super::service`] has their
//! order.

pub(super) mod audit_id;
pub(super) mod authentication;
pub(super) mod authorization;
pub(super) mod deadline;
pub(super) mod in_flight;
pub(super) mod leader;
pub(crate) mod panic;
pub(super) mod request_count;
pub(super) mod request_info;
pub(super) mod response_format;
pub(super) mod shared;
pub(super) mod warnings;
pub(super) mod websocket;

#[cfg(test)]
mod testing;
