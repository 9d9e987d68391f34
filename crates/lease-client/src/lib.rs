//! Leases a crawling proxy, and holds the lease.
//!
//! [`LeaseClient::hold`] waits for a proxy and returns a [`HeldLease`]. A task renews and watches the lease until it is
//! released or dropped. Use one client for all leases of a namespace, because it sends their reports and renewals in batches,
//! and needs only one watch for them.
//!
//! ```no_run
//! use lease_client::{LeaseClient, ProxyLeaseSpec, ReportResult};
//!
//! # async fn crawl() -> Result<(), lease_client::Error> {
//! let client = LeaseClient::infer().await?;
//! let spec = ProxyLeaseSpec {
//!     target: Some("shop.example.com".to_owned()),
//!     wait_seconds: 60,
//!     ..ProxyLeaseSpec::default()
//! };
//! let lease = client.hold(spec).await?;
//! let first = lease.proxy().await?;
//! // The site answers a request through `first.url()` with a captcha.
//! lease.replace(&first, ReportResult::Banned).await?;
//! let second = lease.proxy().await?;
//! lease.release().await;
//! # Ok(())
//! # }
//! ```
//!
//! A lease with a target keeps the pace of its site: call [`HeldLease::proxy`] before each request, and it waits for that
//! request's *turn*, which is the moment at which the pace allows it.
//!
//! The other methods of [`LeaseClient`] are single requests, for leases that outlive the process. The crate prints nothing:
//! see [`LeaseClient::on_notice`].

#![warn(missing_docs)]

mod availability;
mod block_name;
mod client;
mod error;
mod grant;
mod held;
mod keeper;
mod lease;
mod leftovers;
mod notice;
mod outbox;
mod pace;
mod release;
mod retry_after;
mod rotation;
mod shared_watch;
mod tally;
#[cfg(test)]
mod tests;

pub use crawl_api::lease::{PoolRef, ProxyLeaseSpec, denial};
pub use crawl_api::lease_report::{AfterReport, LeaseReportSpec, ReportResult, RequestCounts};

pub use self::block_name::BlockName;
pub use self::client::{LeaseClient, create_lease};
pub use self::error::{Error, is_connection_refused, is_object_missing};
pub use self::grant::Grant;
pub use self::held::{HeldLease, LeaseState};
pub use self::lease::Lease;
pub use self::notice::Notice;
pub use self::pace::{Outlook, Pacer, RateRefusal, Turn};
pub use self::retry_after::obey_retry_after;
