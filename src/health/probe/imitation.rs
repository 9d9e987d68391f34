//! Lets a test that simulates a whole fleet decide the results of probes, so that they need no sockets. This module is
//! compiled only for tests.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use crawl_api::conditions::REASON_PROBE_SUCCEEDED;

use crate::health::probe_outcome::{ProbeFailure, ProbeSuccess};
use crate::health::{ExitLocation, MonitoredProxy};

/// What a machine does with a probe.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reaction {
    Serves,
    RefusesLogin,
    IsDown,
    /// It serves, but its address is not that of `expect.exitIP`.
    HasOtherExit(IpAddr),
    /// It serves, but the probe's URL is down.
    CannotReachTarget,
}

/// A function that says how the simulated machine of a proxy reacts to a probe.
pub(crate) type Machines = Box<dyn Fn(&MonitoredProxy) -> Reaction + Send + Sync>;

/// Lets a simulation answer probes in place of the network. Until it sets its machines, probes use real sockets.
/// All clones see the same machines.
#[derive(Clone, Default)]
pub(crate) struct Imitation(Arc<OnceLock<Machines>>);

impl Imitation {
    pub(crate) fn start(&self, machines: Machines) {
        self.0.get_or_init(|| machines);
    }

    /// Returns the simulated result, or `None` if no simulation has started.
    pub(super) fn probe(
        &self,
        proxy: &MonitoredProxy,
    ) -> Option<Result<ProbeSuccess, ProbeFailure>> {
        let machines = self.0.get()?;
        Some(match machines(proxy) {
            Reaction::Serves => Ok(ProbeSuccess {
                exit_ip: None,
                location: ExitLocation::default(),
                reason: REASON_PROBE_SUCCEEDED,
                message: "a probe succeeded".into(),
            }),
            Reaction::RefusesLogin => Err(ProbeFailure::ProxyAuth(None)),
            Reaction::IsDown => Err(ProbeFailure::ConnectionRefused),
            Reaction::HasOtherExit(seen) => Err(ProbeFailure::WrongExitIp {
                seen,
                expected: "another".into(),
            }),
            Reaction::CannotReachTarget => Err(ProbeFailure::TargetUnreachable("refused".into())),
        })
    }
}
