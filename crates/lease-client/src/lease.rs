//! A lease as the server has returned it.

use std::fmt;

use crawl_api::conditions;
use crawl_api::lease::{BOUND, LeasePhase, ProxyLease};
use kube::api::DynamicObject;

use crate::Error;

/// A lease as the server has returned it. The debug format hides the password.
#[derive(Clone)]
pub struct Lease {
    /// The whole response. It may have fields that `typed` does not know.
    pub object: DynamicObject,
    /// The response, read as a `ProxyLease`.
    pub typed: ProxyLease,
}

impl Lease {
    pub(crate) fn new(object: DynamicObject) -> Result<Self, Error> {
        let name = object.metadata.name.as_deref().unwrap_or_default();
        let typed = serde_json::to_value(&object)
            .and_then(serde_json::from_value)
            .map_err(|error| Error::invalid_answer(name, format!("cannot be read: {error}")))?;
        Ok(Self { object, typed })
    }

    /// `metadata.name`.
    pub fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    /// `metadata.namespace`.
    pub fn namespace(&self) -> &str {
        self.object
            .metadata
            .namespace
            .as_deref()
            .unwrap_or_default()
    }

    /// `metadata.uid`.
    pub fn uid(&self) -> Option<&str> {
        self.object.metadata.uid.as_deref()
    }

    /// `status.proxyURL`. It contains the password only if the lease was returned by a create, or by a wait for its proxy.
    pub fn proxy_url(&self) -> Result<&str, Error> {
        self.typed
            .status
            .as_ref()
            .and_then(|status| status.proxy_url.as_deref())
            .ok_or_else(|| Error::invalid_answer(self.name(), "has no status.proxyURL"))
    }

    pub(crate) fn phase(&self) -> LeasePhase {
        self.typed
            .status
            .as_ref()
            .map(|status| status.phase)
            .unwrap_or_default()
    }

    pub(crate) fn outage_seconds(&self) -> Option<u32> {
        self.typed.status.as_ref()?.outage_seconds
    }

    /// Reason and message of a condition, if the lease has it.
    pub(crate) fn condition(&self, name: &str) -> Option<(&str, &str)> {
        let found = conditions::find(&self.typed.status.as_ref()?.conditions, name)?;
        Some((&found.reason, &found.message))
    }

    /// Says why the lease has no proxy.
    pub(crate) fn reason(&self) -> String {
        self.condition(BOUND).map_or_else(
            || format!("it is {:?}", self.phase()),
            |(reason, message)| format!("{reason}: {message}"),
        )
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lease({}, {:?})", self.name(), self.phase())
    }
}
