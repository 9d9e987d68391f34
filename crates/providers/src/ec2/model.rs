//! The parts of EC2's responses about instances that we read, and the IDs of instances.
//!
//! The outermost list of a response is a required field. Otherwise a page that an HTTP gateway
//! sends in place of the response would be read as an empty list.

use jiff::Timestamp;
use runtime_kit::ErrorClass;
use serde::Deserialize;

use crate::{Error, GoneCause, Instance, InstanceState, Tags};

/// The id of an instance: `ec2://REGION/ZONE/INSTANCE`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Id<'a> {
    pub(super) region: &'a str,
    pub(super) zone: &'a str,
    pub(super) instance: &'a str,
}

impl<'a> Id<'a> {
    pub(super) fn parse(id: &'a str) -> Result<Self, Error> {
        let parts = id.strip_prefix("ec2://").unwrap_or_default();
        // The region becomes part of a host name.
        let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-/".contains(&b);
        let segments: Vec<_> = parts.split('/').collect();
        if let [region, zone, instance] = segments[..]
            && parts.bytes().all(is_allowed)
            && !region.is_empty()
            && instance.starts_with("i-")
        {
            return Ok(Self {
                region,
                zone,
                instance,
            });
        }
        let message = format!("instance id {id:?} is not of the form ec2://REGION/ZONE/INSTANCE");
        Err(Error::new(ErrorClass::Invalid, message))
    }
}

/// A list in EC2's XML, in which each entry is an element `item`.
#[derive(Debug, Deserialize)]
pub(super) struct Set<T> {
    #[serde(default = "Vec::new")]
    pub(super) item: Vec<T>,
}

impl<T> Default for Set<T> {
    fn default() -> Self {
        Self { item: Vec::new() }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InstanceList {
    reservation_set: Set<Reservation>,
    pub(super) next_token: Option<String>,
}

impl InstanceList {
    pub(super) fn into_instances(self) -> impl Iterator<Item = Ec2Instance> {
        self.reservation_set
            .item
            .into_iter()
            .flat_map(|reservation| reservation.instances_set.item)
    }
}

/// The instances that one create has launched.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reservation {
    pub(super) instances_set: Set<Ec2Instance>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Ec2Instance {
    pub(super) instance_id: String,
    instance_state: State,
    pub(super) state_reason: Option<StateReason>,
    launch_time: Timestamp,
    placement: Placement,
    /// The public address.
    ip_address: Option<String>,
    #[serde(default)]
    tag_set: Set<Tag>,
}

#[derive(Deserialize)]
struct State {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StateReason {
    pub(super) code: String,
    pub(super) message: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Placement {
    availability_zone: String,
}

#[derive(Deserialize)]
struct Tag {
    key: String,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
pub(super) struct ConsoleOutput {
    /// The text on the console, in base64.
    pub(super) output: Option<String>,
}

impl Ec2Instance {
    fn state(&self) -> InstanceState {
        let reason = self.state_reason.as_ref();
        let is_reclaimed = reason.is_some_and(|why| why.code == "Server.SpotInstanceTermination");
        match self.instance_state.name.as_str() {
            "shutting-down" | "terminated" if is_reclaimed => {
                InstanceState::Gone(GoneCause::Reclaimed)
            },
            "terminated" => InstanceState::Gone(GoneCause::Other),
            "shutting-down" | "stopping" => InstanceState::Stopping,
            "stopped" => InstanceState::Stopped,
            "running" => InstanceState::Running,
            _ => InstanceState::Provisioning,
        }
    }

    pub(super) fn is_gone(&self) -> bool {
        matches!(self.state(), InstanceState::Gone(_))
    }

    pub(super) fn into_instance(self, region: &str) -> Instance {
        let state = self.state();
        let mut tags: Tags = self
            .tag_set
            .item
            .into_iter()
            .map(|tag| (tag.key, tag.value))
            .collect();
        let zone = self.placement.availability_zone;
        let is_usable = |ip: &String| !ip.is_empty() && state == InstanceState::Running;
        Instance {
            id: format!("ec2://{region}/{zone}/{}", self.instance_id),
            name: tags.remove("Name").unwrap_or(self.instance_id),
            tags,
            created: self.launch_time,
            state,
            ip: self.ip_address.filter(is_usable),
            port: None,
            zone,
        }
    }
}
