//! Knows whether the lease API is unavailable, as far as the answers to one client show, and when
//! it has returned.
//!
//! A store that takes no writes still serves other requests. So only renewals show that it fails,
//! and only renewals and creates show that it works again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Error;

#[derive(Debug, Default)]
pub(crate) struct Availability {
    state: Mutex<State>,
    returned: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    outage: Option<Outage>,
    /// When an answer has last said that the API is unavailable.
    unavailable_at: Duration,
    /// Whether the program has been told of the present outage.
    is_announced: bool,
    /// Whether the program still has to be told that such an outage has ended.
    is_end_untold: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    Server,
    Store,
}

impl Availability {
    pub(crate) fn is_unavailable(&self) -> bool {
        self.state.lock().outage.is_some()
    }

    pub(crate) fn unavailable_at(&self) -> Duration {
        self.state.lock().unavailable_at
    }

    /// Returns a receiver that changes whenever an outage ends.
    pub(crate) fn returns(&self) -> watch::Receiver<()> {
        self.returned.subscribe()
    }

    /// Records the failure of any request. lease-apiserver's own answer may concern only that
    /// request, as when a Secret is slow to read, so it counts only for a renewal.
    pub(crate) fn note_failure(&self, error: &Error, now: Duration) {
        let is_own_503 = error
            .status()
            .is_some_and(|it| it.reason == "ServiceUnavailable");
        if !is_own_503 && !error.is_store_failure() {
            self.note_failed_renewal(error, now);
        }
    }

    pub(crate) fn note_failed_renewal(&self, error: &Error, now: Duration) {
        if !error.is_unavailable() {
            return;
        }
        let mut state = self.state.lock();
        state.unavailable_at = now;
        state.outage = Some(if error.is_store_failure() {
            Outage::Store
        } else {
            Outage::Server
        });
    }

    /// Records the success of any request.
    pub(crate) fn note_success(&self) {
        self.end_outage_if(|outage| outage == Outage::Server);
    }

    /// Records the success of a renewal or a create.
    pub(crate) fn note_write(&self) {
        self.end_outage_if(|_| true);
    }

    fn end_outage_if(&self, has_ended: impl FnOnce(Outage) -> bool) {
        let mut state = self.state.lock();
        if state.outage.take_if(|it| has_ended(*it)).is_some() {
            state.is_end_untold |= std::mem::take(&mut state.is_announced);
            self.returned.send_replace(());
        }
    }

    pub(crate) fn is_announced(&self) -> bool {
        self.state.lock().is_announced
    }

    /// Returns `true` once after each outage that was announced.
    pub(crate) fn claim_announcement_of_end(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_end_untold)
    }

    /// Returns `true` once in each outage.
    pub(crate) fn claim_announcement(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_announced, true)
    }
}
