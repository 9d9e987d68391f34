//! The API as a [`tower::Service`]. [`Server`](crate::server::Server) serves it on a port.

mod admission;
mod batch;
mod body;
mod compress;
mod documents;
mod filters;
mod gate;
mod handlers;
mod health;
mod list;
pub(crate) mod request;
mod response;
mod router;
mod service;
mod watch;

pub(crate) use self::filters::panic::catch_panic;
pub(crate) use self::filters::websocket::{AcceptedWebSocket, EventMessages, WebSocketSlot};
pub use self::gate::RequestGate;
pub use self::health::ReadyCheck;
pub use self::service::{ApiService, ApiServiceBuilder};
