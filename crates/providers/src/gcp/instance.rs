//! Converts Compute Engine's instances and operations into our [`Instance`], and parses the IDs of
//! instances.

use google_cloud_compute::model::instance::Status;
use google_cloud_compute::model::{Instance as GceInstance, Operation};
use jiff::Timestamp;
use runtime_kit::ErrorClass;

use super::{Error, Instance, InstanceRequest, InstanceState};

const PREFIX: &str = "gce://";

/// The parts of an instance's ID, `gce://PROJECT/ZONE/NUMBER`. It has the instance's number and not
/// its name, because a number is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Id<'a> {
    pub(super) project: &'a str,
    pub(super) zone: &'a str,
    pub(super) number: &'a str,
}

impl<'a> Id<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, Error> {
        let parts: Vec<_> = text
            .strip_prefix(PREFIX)
            .unwrap_or_default()
            .split('/')
            .collect();
        match parts[..] {
            [project, zone, number]
                if !project.is_empty() && !zone.is_empty() && number.parse::<u64>().is_ok() =>
            {
                Ok(Self {
                    project,
                    zone,
                    number,
                })
            },
            _ => {
                let message =
                    format!("providerID {text:?} is not of the form {PREFIX}PROJECT/ZONE/NUMBER");
                Err(Error::new(ErrorClass::Invalid, message))
            },
        }
    }
}

fn format_id(project: &str, zone: &str, number: u64) -> String {
    format!("{PREFIX}{project}/{zone}/{number}")
}

pub(super) fn to_instance(
    project: &str,
    zone: &str,
    found: GceInstance,
) -> Result<Instance, Error> {
    let name = found.name.unwrap_or_default();
    let (Some(number), Some(created)) = (found.id, parse_time(found.creation_timestamp.as_deref()))
    else {
        return Err(incomplete_response(&format!("instance {name:?} in {zone}")));
    };
    let access = found
        .network_interfaces
        .into_iter()
        .next()
        .and_then(|interface| interface.access_configs.into_iter().next());
    Ok(Instance {
        id: format_id(project, zone, number),
        name,
        tags: found.labels.into_iter().collect(),
        created,
        state: state(found.status.as_ref()),
        ip: access.and_then(|access| access.nat_ip),
        port: None,
        zone: zone.into(),
    })
}

/// Returns the name of the operation of a create, and the instance that it creates.
pub(super) fn from_operation(
    project: &str,
    zone: &str,
    request: &InstanceRequest,
    operation: &Operation,
) -> Result<(String, Instance), Error> {
    let started = parse_time(operation.insert_time.as_deref());
    let (Some(operation_name), Some(number), Some(created)) =
        (operation.name.clone(), operation.target_id, started)
    else {
        return Err(incomplete_response(&format!(
            "the operation that creates {}",
            request.name
        )));
    };
    let instance = Instance {
        id: format_id(project, zone, number),
        name: request.name.clone(),
        tags: request.tags.clone(),
        created,
        state: InstanceState::Provisioning,
        ip: None,
        port: None,
        zone: zone.into(),
    };
    Ok((operation_name, instance))
}

/// Converts the status of an instance. One that is being repaired counts as running, and probes
/// show whether it works. As `Provisioning`, it would seem to have exceeded its time to start, and
/// would be replaced at once. An unknown status does count as `Provisioning`, so that it cannot
/// last for ever.
fn state(status: Option<&Status>) -> InstanceState {
    match status {
        Some(Status::Running | Status::Repairing) => InstanceState::Running,
        Some(
            Status::Stopping | Status::Suspending | Status::PendingStop | Status::Deprovisioning,
        ) => InstanceState::Stopping,
        Some(Status::Terminated | Status::Stopped | Status::Suspended) => InstanceState::Stopped,
        _ => InstanceState::Provisioning,
    }
}

fn parse_time(text: Option<&str>) -> Option<Timestamp> {
    text?.parse().ok()
}

fn incomplete_response(what: &str) -> Error {
    let message = format!("Compute Engine's response about {what} has no number or no time");
    Error::new(ErrorClass::Transient, message)
}

#[cfg(test)]
mod tests {
    use google_cloud_compute::model::{AccessConfig, NetworkInterface};
    use runtime_kit::Classify;

    use super::*;

    #[test]
    fn an_id_has_project_and_zone_and_other_ids_are_refused() {
        let id = Id::parse("gce://p-1/europe-west1-b/4611686018427387904").unwrap();
        assert_eq!(id.project, "p-1");
        assert_eq!(id.zone, "europe-west1-b");
        assert_eq!(id.number, "4611686018427387904");
        for text in [
            "",
            "4611686018427387904",
            "gce://europe-west1-b/17",
            "gce://p-1/europe-west1-b/name",
            "gce://p-1/europe-west1-b/17/x",
            "mock://p-1/europe-west1-b/17",
            "gce:///europe-west1-b/17",
        ] {
            assert_eq!(
                Id::parse(text).unwrap_err().class(),
                ErrorClass::Invalid,
                "{text}"
            );
        }
    }

    #[test]
    fn the_address_is_the_external_one_and_times_have_any_offset() {
        let access = AccessConfig::new().set_nat_ip("198.51.100.7");
        let interface = NetworkInterface::new()
            .set_network_ip("10.0.0.2")
            .set_access_configs([access]);
        let found = GceInstance::new()
            .set_id(17_u64)
            .set_name("a")
            .set_creation_timestamp("2026-11-06T00:49:37.123-08:00")
            .set_status(Status::Running)
            .set_labels([("k", "v")])
            .set_network_interfaces([interface]);
        let instance = to_instance("p", "z-1", found).unwrap();
        assert_eq!(instance.id, "gce://p/z-1/17");
        assert_eq!(instance.ip.as_deref(), Some("198.51.100.7"));
        assert_eq!(instance.created.to_string(), "2026-11-06T08:49:37.123Z");
        assert_eq!(instance.state, InstanceState::Running);
        assert_eq!(instance.tags["k"], "v");
    }

    #[test]
    fn an_instance_without_number_or_time_is_an_error() {
        let error = to_instance("p", "z-1", GceInstance::new().set_name("a")).unwrap_err();
        assert_eq!(error.class(), ErrorClass::Transient);
    }

    /// The twelve states of the API reference.
    #[test]
    fn every_status_has_a_state() {
        use InstanceState::{Provisioning, Running, Stopped, Stopping};
        for (name, wanted) in [
            ("PENDING", Provisioning),
            ("PROVISIONING", Provisioning),
            ("STAGING", Provisioning),
            ("REPAIRING", Running),
            ("RUNNING", Running),
            ("STOPPING", Stopping),
            ("SUSPENDING", Stopping),
            ("PENDING_STOP", Stopping),
            ("DEPROVISIONING", Stopping),
            ("TERMINATED", Stopped),
            ("STOPPED", Stopped),
            ("SUSPENDED", Stopped),
            ("A_FUTURE_STATE", Provisioning),
        ] {
            assert_eq!(state(Some(&Status::from(name))), wanted, "{name}");
        }
    }
}
