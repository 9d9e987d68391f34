//! Keeps `status.machine` and `status.history` of a Proxy. It does no I/O.
//!
//! The entries change only in passes that write the status anyway. A machine ends when the cloud
//! accepts its deletion, so its pool can copy the entry while the cloud is still deleting it.

use crawl_api::conditions::{self as c, api_time};
use crawl_api::history::{EndCause, KEPT_BY_PROXY, Machine};
use crawl_api::proxy::{DeletionPolicy, Proxy, ProxyStatus};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::ResourceExt;
use providers::Instance;

use super::observed::Observed;
use super::plan::Action;
use super::{cause, object};
use crate::placement::prices;

/// What a pass has found out about the machine.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change<'a> {
    None,
    /// It was created, or found by its tags.
    Started(&'a Instance),
    Ended,
    /// The provider had accepted its create, but there never was a machine.
    NeverExisted,
}

/// The machine that a Proxy has. If its status has no entry yet, that is built from the other
/// fields.
pub(super) fn present(proxy: &Proxy) -> Option<Machine> {
    if let Some(machine) = proxy.machine() {
        return Some(machine.clone());
    }
    // With a history, the ID is that of a machine that has ended, and that the cloud is deleting.
    let id = object::provider_id(proxy).filter(|_| proxy.history().is_none())?;
    let status = proxy.status.as_ref()?;
    let provisioned = proxy.condition(c::PROVISIONED);
    let starts = [
        status.billing.as_ref().map(|it| &it.since),
        status.boot.as_ref().map(|it| &it.since),
        provisioned.map(|it| &it.last_transition_time),
        proxy.metadata.creation_timestamp.as_ref(),
    ];
    let mut machine = new_entry(proxy, id, starts.into_iter().flatten().next()?.clone());
    copy_facts(&mut machine, proxy, status);
    Some(machine)
}

/// Brings the entries in `status`, which is the new status after this action, up to date.
pub(super) fn record(
    status: &mut ProxyStatus,
    proxy: &Proxy,
    observed: &Observed,
    (action, change): (Action, Change<'_>),
    now: Timestamp,
) {
    let machine = match (change, present(proxy), &observed.instance) {
        (Change::NeverExisted, _, _) => None,
        (Change::Started(instance), _, _) => Some(begin(proxy, observed, instance)),
        (_, Some(machine), _) => Some(update(machine, proxy, observed, action)),
        // It is in use again, although the cloud had accepted its deletion.
        (_, None, Some(instance)) if action == Action::PublishEndpoint => {
            Some(begin(proxy, observed, instance))
        },
        (_, None, _) => None,
    };
    status.machine = None;
    let Some(mut machine) = machine else { return };
    copy_facts(&mut machine, proxy, status);
    if matches!(change, Change::Ended) {
        if machine.address.is_none() {
            // The status has never shown an address, for example because that was reissued.
            machine.address = observed.instance.as_ref().and_then(|it| it.ip.clone());
        }
        // The API keeps microseconds, and the entry must equal its stored copy.
        let ended = Timestamp::from_microsecond(now.as_microsecond()).unwrap_or(now);
        machine.ended = Some(MicroTime(ended));
        let history = status.history.get_or_insert_default();
        history.add([&machine], KEPT_BY_PROXY);
    } else {
        status.machine = Some(Box::new(machine));
    }
}

fn new_entry(proxy: &Proxy, instance: &str, started: Time) -> Machine {
    Machine {
        proxy: proxy.name_any(),
        instance: instance.to_owned(),
        address: None,
        exit_ip: None,
        provider: proxy.spec.provider.clone().unwrap_or_default(),
        zone: None,
        machine_type: proxy.machine_type().map(str::to_owned),
        spot: object::is_spot(proxy),
        price_per_hour: None,
        whole_hours: None,
        started,
        ended: None,
        cause: None,
        detail: None,
    }
}

/// The entry of a new machine. If it has been taken for ended before, the entry begins at that
/// time, so that no hour counts twice.
fn begin(proxy: &Proxy, observed: &Observed, instance: &Instance) -> Machine {
    let last = proxy.ended_machines().last();
    let earlier_end = last
        .filter(|it| it.instance == instance.id)
        .and_then(Machine::end);
    let started = earlier_end.map_or(instance.created, |end| end.max(instance.created));
    Machine {
        address: instance.ip.clone(),
        whole_hours: observed.whole_hours,
        ..new_entry(proxy, &instance.id, api_time(started))
    }
}

/// Sets the cause of a machine that is given up, or removes it if the machine stays after all.
fn update(mut machine: Machine, proxy: &Proxy, observed: &Observed, action: Action) -> Machine {
    let instance = observed
        .instance
        .as_ref()
        .filter(|it| it.id == machine.instance);
    if let (None, Some(instance)) = (proxy.machine(), instance) {
        machine.started = api_time(instance.created);
    }
    let mut cause = cause::decide(proxy, observed, action);
    if cause != machine.end_cause() {
        machine.detail = cause.and_then(|cause| cause::detail(proxy, observed, cause));
    }
    if action == Action::RemoveFinalizer && proxy.spec.deletion_policy == DeletionPolicy::Abandon {
        machine.detail = cause.map(|cause| cause.explanation().to_owned());
        cause = Some(EndCause::Abandoned);
    }
    machine.cause = cause.map(|cause| cause.to_string());
    machine
}

/// Copies what the Proxy says about its machine. The entry keeps what the status no longer has.
fn copy_facts(machine: &mut Machine, proxy: &Proxy, status: &ProxyStatus) {
    if let Some(ip) = &status.ip {
        if machine.address.as_ref() != Some(ip) || status.exit_ip.is_some() {
            machine.exit_ip = status.exit_ip.clone().filter(|exit| exit != ip);
        }
        machine.address = Some(ip.clone());
    }
    if status.zone.is_some() {
        machine.zone.clone_from(&status.zone);
    }
    if status.machine_type.is_some() {
        machine.machine_type.clone_from(&status.machine_type);
    }
    if let Some(billing) = &status.billing {
        machine.whole_hours = Some(billing.whole_hours);
    }
    machine.price_per_hour = prices::recorded_price(proxy).map(prices::format_price);
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
