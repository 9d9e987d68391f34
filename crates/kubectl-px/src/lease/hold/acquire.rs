//! Creates the lease of `kubectl px lease hold`. If that fails or is interrupted, this makes sure
//! that no lease is left behind.

use std::time::Duration;

use kube::api::DynamicObject;
use lease_client::{Error, Lease, LeaseClient};
use runtime_kit::Clock;

use super::child::code_for_signal;
use super::signals::Signals;
use crate::session::post_params;
use crate::terminal::print_warning;

/// How long to wait for the answer to a create after a signal.
const INTERRUPTED_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// How the attempt to get a lease has ended.
pub(super) enum AcquisitionEnd {
    Leased(Box<Lease>),
    /// A signal has arrived, so the plugin exits with this status. No lease is left.
    Interrupted(u8),
}

/// What is needed to create the lease, and to delete it again if the command never starts.
pub(super) struct Acquisition<'a> {
    pub(super) client: &'a LeaseClient,
    pub(super) manifest: DynamicObject,
    pub(super) wait: Duration,
    pub(super) name: &'a str,
    /// Whether the plugin has made up the name, so that no other lease can have it.
    pub(super) name_is_random: bool,
    pub(super) clock: &'a dyn Clock,
}

impl Acquisition<'_> {
    pub(super) async fn acquire(&self, signals: &mut Signals) -> Result<AcquisitionEnd, Error> {
        let create = self.create();
        tokio::pin!(create);
        let signal = tokio::select! {
            created = &mut create => match created {
                Ok(lease) => return self.wait_for_proxy(lease, signals).await,
                Err(error) => {
                    // After such an error, the server may have created the lease all the same.
                    if error.is_retryable() {
                        self.release_unconfirmed().await;
                    }
                    return Err(error);
                },
            },
            signal = signals.next() => signal,
        };
        // After a signal, wait for the create to end. If the delete overtook it, the lease would
        // stay.
        let answer = tokio::select! {
            created = &mut create => Some(created),
            _ = signals.next() => None,
            () = self.clock.sleep(INTERRUPTED_CREATE_TIMEOUT) => None,
        };
        match answer {
            Some(Ok(lease)) => self.client.try_release(self.name, lease.uid()).await,
            Some(Err(error)) if !error.is_retryable() => {},
            Some(Err(_)) | None => self.release_unconfirmed().await,
        }
        Ok(AcquisitionEnd::Interrupted(code_for_signal(signal)))
    }

    async fn create(&self) -> Result<Lease, Error> {
        self.client.create(&self.manifest, &post_params()).await
    }

    /// Waits until a lease that was created has a proxy. A signal deletes the lease at once.
    async fn wait_for_proxy(
        &self,
        lease: Lease,
        signals: &mut Signals,
    ) -> Result<AcquisitionEnd, Error> {
        let uid = lease.uid().map(str::to_owned);
        tokio::select! {
            bound = self.client.wait_until_bound(lease, self.wait) => {
                Ok(AcquisitionEnd::Leased(Box::new(bound?)))
            },
            signal = signals.next() => {
                self.client.try_release(self.name, uid.as_deref()).await;
                Ok(AcquisitionEnd::Interrupted(code_for_signal(signal)))
            },
        }
    }

    /// Deletes a lease whose create may or may not have succeeded. If the user chose the name, it
    /// may belong to another lease, so there is only a warning.
    async fn release_unconfirmed(&self) {
        if self.name_is_random {
            self.client.try_release(self.name, None).await;
        } else {
            print_warning(&format!("lease {} may exist until it expires", self.name));
        }
    }
}
