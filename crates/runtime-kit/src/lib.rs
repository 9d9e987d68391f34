//! The parts that every process of this project needs: a clock that tests can advance, error
//! classes, backoff, leader election, supervised tasks, admin endpoints, logging, a connection to
//! the API server, watches, and reloaded files. It does not know proxies or leases.

#[cfg(feature = "server")]
pub mod admin;
#[cfg(feature = "server")]
pub mod api_requests;
pub mod backoff;
pub mod clock;
pub mod decode;
pub mod duration;
pub mod error_class;
pub mod error_text;
#[cfg(feature = "server")]
pub mod kubeconfig;
pub mod kubeconfig_files;
pub mod leader;
pub mod listen;
#[cfg(feature = "server")]
pub mod logging;
pub mod managed_fields;
#[cfg(feature = "server")]
pub mod metrics_server;
pub mod names;
#[cfg(feature = "server")]
pub mod open_files;
pub mod plural;
pub mod random;
pub mod reloading_file;
pub mod shell;
pub mod tables;
pub mod tasks;
#[cfg(feature = "server")]
pub mod text_file;
pub mod tls;
pub mod watch;

pub use clock::{Clock, SteppedClock, SystemClock};
pub use error_class::{Classify, ErrorClass};
pub use error_text::{chain, refused_service_account, shortened};
pub use tasks::Supervisor;
