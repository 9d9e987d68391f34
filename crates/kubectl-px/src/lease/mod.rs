//! Commands that work with leases: `kubectl create lease`, and the subcommands of `kubectl px lease`.

pub(crate) mod create;
pub(crate) mod flags;
pub(crate) mod hold;
pub(crate) mod label_selector;
pub(crate) mod list;
mod output;
mod proxy_environment;
pub(crate) mod release;
pub(crate) mod renew;
pub(crate) mod report;
pub(crate) mod rotate;

use crawl_api::lease::{LEASE_GROUP, ProxyLease};
use lease_client::{LeaseClient, Notice};

use crate::error::Error;
use crate::existing::enumerate;
use crate::pool_leases;
use crate::session::Session;
use crate::terminal::print_warning;

const PLURAL: &str = "proxyleases";

impl Session {
    /// Returns a lease client for the session's namespace, which prints its notices as warnings.
    pub(crate) fn leases(&self) -> LeaseClient {
        LeaseClient::new(self.client.clone(), &self.namespace)
            .with_request_timeout(self.request_timeout)
            .on_notice(|notice: Notice| print_warning(&notice.to_string()))
    }

    /// Awaits a request of the lease client about the lease that the user has named.
    async fn for_lease<T>(
        &self,
        verb: &str,
        name: &str,
        request: impl Future<Output = Result<T, lease_client::Error>>,
    ) -> Result<T, Error> {
        let request = Box::pin(request);
        let request = async { request.await.map_err(|error| self.lease_error(error)) };
        self.for_named_lease(verb, name, request).await
    }

    /// Awaits the request of the subcommand `verb`. If there is no such lease, the error names those
    /// that exist, and the namespace of the lease if `lease list` shows it among those of others.
    async fn for_named_lease<T>(
        &self,
        verb: &str,
        name: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let error = match self.for_object::<ProxyLease, _>(name, request).await {
            Err(error) if error.is_object_missing() => error,
            answer => return answer,
        };
        let others = Box::pin(pool_leases::of_other_namespaces(self)).await;
        let others = others.unwrap_or_default().into_iter();
        let namespaces: Vec<_> = others
            .filter(|lease| lease.name == name)
            .map(|lease| lease.namespace)
            .collect();
        let hint = match namespaces.as_slice() {
            [] => None,
            [namespace] => Some(format!(
                "The lease {name} is in namespace {namespace}, so use kubectl px lease {verb} {name} -n {namespace}"
            )),
            several => Some(format!(
                "These namespaces have a lease {name}, so name one with -n: {}.",
                enumerate(several)
            )),
        };
        Err(error.with_hint(hint))
    }

    /// Puts an error of [`Self::leases`] into the words of kubectl.
    pub(crate) fn lease_error(&self, error: lease_client::Error) -> Error {
        if let lease_client::Error::Timeout(limit) = error {
            return Error::RequestTimeout(limit.as_secs());
        }
        let lease_client::Error::Request { verb, error } = error else {
            return Error::Lease(error);
        };
        let resource = format!("{PLURAL}.{LEASE_GROUP}");
        Error::Request(error)
            .in_request(&self.server, verb, &resource)
            .explain_namespace(self.implied_namespace.as_deref())
    }
}

/// `proxylease.leases.crawl.example.com`, as kubectl prints it.
fn resource_name() -> String {
    format!("proxylease.{LEASE_GROUP}")
}

/// The name in an argument, which may also be what `-o name` prints.
fn lease_name(argument: &str) -> &str {
    match argument.split_once('/') {
        Some((kind, name)) if kind == "proxylease" || kind == resource_name() => name,
        Some(_) | None => argument,
    }
}
