//! The health engine: sends probes through every proxy and decides which proxies are healthy. That decision, with its
//! reason, is the proxy's *verdict*.
//!
//! The Proxy controller registers proxies with [`Engine::upsert`] and copies [`Engine::verdict`]
//! into their status; [`VerdictChanges`] tells it which Proxies to reconcile. The engine itself
//! never writes Kubernetes objects.
//!
//! What happens to a probe, and where:
//!
//! 1. `schedule` and `probe_slots` decide when it starts. With `healthyIntervalSeconds`, most are skipped, see `rare_probes`.
//! 2. `probe` sends a request through the proxy; `probe/assertions` checks the response.
//! 3. `direct_probe` repeats a failed request without the proxy: has the target failed?
//! 4. `connection_limits` and `client_reports` decide whether traffic of clients outweighs the failure.
//! 5. **`thresholds` turns the proxy unhealthy after enough failures**, and healthy again.
//! 6. `monitored_proxies` stores the verdict and publishes it to the controller.
//! 7. `open_proxy` repeats a successful request without the password: can everybody use the proxy?
//!
//! `probe_loop` runs these steps for one proxy, `engine` starts a loop for each proxy.
//!
//! Beside its probes, a machine with `auth.perLease` gets the lists of its live logins from `login_lists`.

mod allowed_addresses;
mod args;
mod client_reports;
mod connection_limits;
mod direct_probe;
mod download;
mod engine;
mod geo;
mod login_lists;
mod metrics;
mod monitored_proxies;
mod open_proxy;
mod probe;
mod probe_loop;
mod probe_outcome;
mod probe_slots;
mod rare_probes;
mod schedule;
mod secret_users;
mod shared_reads;
#[cfg(test)]
mod tests;
mod thresholds;
mod types;

pub use self::args::{Args, Error};
pub(crate) use self::download::{DownloadError, Downloader, File};
pub use self::engine::Engine;
pub use self::geo::{ExitLocation, GeoIpError};
pub(crate) use self::login_lists::ATTEMPTS_OF_LAST_LIST;
pub use self::monitored_proxies::VerdictChanges;
#[cfg(test)]
pub(crate) use self::probe::imitation;
pub use self::types::{
    CorrelatedFailure, HealthVerdict, LastList, LoginSettings, MonitoredProxy, OutdatedLogins,
};
pub use crate::lease_api_client::{BindingsByProxy, ClientReports};
