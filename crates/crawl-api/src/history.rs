//! The record of machines: what each one was, when it ran, why it ended and what it has cost.
//!
//! A Proxy describes its present machine in `status.machine`, and moves that entry into its
//! `status.history` when the machine ends. A pool copies those entries into its own status, where
//! they outlast the member.

mod cause;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

pub use self::cause::EndCause;
use crate::pool::ProxyPool;
use crate::proxy::{Billing, Proxy, WholeHours};

/// The number of ended machines that the status of a pool keeps.
pub const KEPT_BY_POOL: usize = 100;
/// The number of ended machines that the status of a Proxy keeps.
pub const KEPT_BY_PROXY: usize = 10;

/// One instance at a cloud, from its start to its end.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// The name of its Proxy.
    pub proxy: String,
    /// The provider's ID of the instance.
    pub instance: String,
    /// Its last address. Absent if it never had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The address that sites saw, if that was another one.
    #[serde(rename = "exitIP", default, skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// The name of its provider.
    pub provider: String,
    /// The provider's zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Its machine type, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<String>,
    /// Whether it is a spot instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spot: bool,
    /// The last `pricePerHour` of its placement. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price_per_hour: Option<String>,
    /// Which hours its cloud bills in full: Every or First. Absent if the cloud bills by the second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub whole_hours: Option<WholeHours>,
    /// When the cloud created it.
    pub started: Time,
    /// When the cloud accepted its deletion, or the operator noticed that it was gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<MicroTime>,
    /// Why it was given up, such as Preempted or MaxAge. A machine that is still draining has its
    /// cause already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// What else is known about the cause, such as the error of the last probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl Machine {
    /// The cause of its end, if it has one that this release knows.
    pub fn end_cause(&self) -> Option<EndCause> {
        EndCause::parse(self.cause.as_deref()?)
    }

    /// When it ended.
    pub fn end(&self) -> Option<Timestamp> {
        self.ended.as_ref().map(|time| time.0)
    }

    /// Where it ran, such as `gcp/europe-west1-b/e2-micro/spot`.
    pub fn placement(&self) -> String {
        let parts = [
            Some(self.provider.as_str()),
            self.zone.as_deref(),
            self.machine_type.as_deref(),
            self.spot.then_some("spot"),
        ];
        let known = parts.into_iter().flatten().filter(|it| !it.is_empty());
        known.collect::<Vec<_>>().join("/")
    }

    /// The hours that its cloud bills until its end, or until `now` while it runs.
    pub fn billed_hours(&self, now: Timestamp) -> f64 {
        let end = self.end().unwrap_or(now);
        let paid_until = self
            .whole_hours
            .and_then(|hours| Billing::new(self.started.clone(), hours).paid_until(end));
        let billed = paid_until.unwrap_or(end).duration_since(self.started.0);
        billed.as_secs_f64().max(0.0) / 3600.0
    }

    /// What its billed hours cost at its last price. It is `None` if it has no price.
    pub fn cost(&self, now: Timestamp) -> Option<f64> {
        let price: f64 = self.price_per_hour.as_deref()?.parse().ok()?;
        price.is_finite().then(|| price * self.billed_hours(now))
    }

    /// What identifies an ended machine, and orders it among others. Some providers give all
    /// instances of a Proxy the same ID, so that is not enough.
    pub fn key(&self) -> (Option<Timestamp>, &str, &str) {
        (self.end(), &self.proxy, &self.instance)
    }
}

/// The machines that have ended most recently.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// The machines in the order of their ends, the newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<Machine>,
    /// How many older machines have been dropped to make room.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub dropped: u32,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "the signature that serde asks for"
)]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl History {
    /// Whether this machine has been added, even if it was dropped since. A machine that ended
    /// before all that are kept counts as dropped. Ends have microseconds so that this holds when
    /// hundreds of machines end within a second.
    pub fn has_recorded(&self, machine: &Machine) -> bool {
        let key = machine.key();
        let is_too_old = self.machines.first().is_some_and(|it| key < it.key());
        (self.dropped > 0 && is_too_old) || self.machines.iter().any(|it| it.key() == key)
    }

    /// Adds those of the machines that it has not recorded yet, and keeps the newest `limit`.
    pub fn add<'a>(&mut self, machines: impl IntoIterator<Item = &'a Machine>, limit: usize) {
        let unrecorded = machines.into_iter().filter(|it| !self.has_recorded(it));
        let new: Vec<_> = unrecorded.cloned().collect();
        self.machines.extend(new);
        self.machines.sort_by(|a, b| a.key().cmp(&b.key()));
        let too_many = self.machines.len().saturating_sub(limit);
        self.machines.drain(..too_many);
        let too_many = u32::try_from(too_many).unwrap_or(u32::MAX);
        self.dropped = self.dropped.saturating_add(too_many);
    }
}

impl Proxy {
    /// Its present machine.
    pub fn machine(&self) -> Option<&Machine> {
        self.status.as_ref()?.machine.as_deref()
    }

    /// Its history, if one of its machines has ended.
    pub fn history(&self) -> Option<&History> {
        self.status.as_ref()?.history.as_ref()
    }

    /// Its last machines that have ended, the newest last.
    pub fn ended_machines(&self) -> &[Machine] {
        self.history().map_or(&[], |history| &history.machines)
    }
}

impl ProxyPool {
    /// Its history, if a machine of one of its members has ended.
    pub fn history(&self) -> Option<&History> {
        self.status.as_ref()?.history.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use serde_json::json;

    use super::*;

    fn machine(name: &str, lifetime: SignedDuration) -> Machine {
        let ended = MicroTime(Timestamp::UNIX_EPOCH + lifetime);
        let machine = json!({
            "proxy": name, "instance": "i", "provider": "gcp", "pricePerHour": "0.5",
            "started": "1970-01-01T00:00:00Z", "ended": ended,
        });
        serde_json::from_value(machine).unwrap()
    }

    #[test]
    fn a_machine_costs_the_hours_that_its_cloud_bills() {
        let cases = [
            (None, 30, 0.25),
            (Some(WholeHours::First), 30, 0.5),
            (Some(WholeHours::First), 90, 0.75),
            (Some(WholeHours::Every), 90, 1.0),
        ];
        for (whole_hours, minutes, cost) in cases {
            let lifetime = SignedDuration::from_mins(minutes);
            let mut machine = machine("a", lifetime);
            machine.whole_hours = whole_hours;
            assert_eq!(machine.cost(Timestamp::MAX), Some(cost), "{machine:?}");
            machine.ended = None;
            let now = Timestamp::UNIX_EPOCH + lifetime;
            assert_eq!(machine.cost(now), Some(cost), "{machine:?}");
            machine.price_per_hour = None;
            assert_eq!(machine.cost(now), None);
        }
    }

    #[test]
    fn a_machine_counts_once_however_often_it_is_offered() {
        // All end within one second, and their names are not in the order of their ends.
        let all: Vec<_> = (0..250)
            .map(|it| machine(&(it * 7 % 250).to_string(), SignedDuration::from_millis(it)))
            .collect();
        let mut history = History::default();
        for known in [1, 1, 99, 100, 101, 240, 250, 250] {
            history.add(all[..known].iter().rev(), KEPT_BY_POOL);
            let dropped = known.saturating_sub(KEPT_BY_POOL);
            assert_eq!(history.machines, all[dropped..known]);
            assert_eq!(usize::try_from(history.dropped), Ok(dropped));
            assert!(all[..known].iter().all(|it| history.has_recorded(it)));
            assert!(!all[known..].iter().any(|it| history.has_recorded(it)));
        }
    }
}
