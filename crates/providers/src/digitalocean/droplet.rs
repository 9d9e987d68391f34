//! The types of DigitalOcean's API, and the conversion of its *droplets* (machines) into instances.
//! An *action* is DigitalOcean's record of a task that runs in the background, such as a create.

use jiff::Timestamp;
use serde::Deserialize;

use super::tags;
use crate::{GoneCause, Instance, InstanceState};

/// The beginning of the ID of each instance.
pub(super) const PREFIX: &str = "digitalocean://";

#[derive(Debug, Deserialize)]
pub(super) struct Droplet {
    pub(super) id: u64,
    name: String,
    status: String,
    created_at: Timestamp,
    region: Region,
    networks: Networks,
    tags: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
struct Region {
    slug: String,
}

#[derive(Debug, Deserialize)]
struct Networks {
    #[serde(default)]
    v4: Vec<Address>,
}

#[derive(Debug, Deserialize)]
struct Address {
    ip_address: String,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct DropletResponse {
    pub(super) droplet: Droplet,
}

#[derive(Debug, Deserialize)]
pub(super) struct CreatedDroplet {
    pub(super) droplet: Droplet,
    links: Links,
}

#[derive(Debug, Deserialize)]
pub(super) struct ActionResponse {
    pub(super) action: Action,
}

#[derive(Debug, Deserialize)]
pub(super) struct Action {
    pub(super) status: String,
}

/// A page of any list. A response that lacks the field with the items must not be read as an empty
/// list, because all droplets would then count as deleted.
#[derive(Debug, Deserialize)]
pub(super) struct Page<T> {
    #[serde(
        alias = "droplets",
        alias = "firewalls",
        alias = "sizes",
        alias = "tags"
    )]
    pub(super) items: Vec<T>,
    #[serde(default)]
    links: Links,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Links {
    actions: Vec<ActionLink>,
    pages: PageLinks,
}

#[derive(Debug, Deserialize)]
struct ActionLink {
    id: u64,
}

#[derive(Debug, Default, Deserialize)]
struct PageLinks {
    next: Option<String>,
}

impl<T> Page<T> {
    pub(super) fn is_last(&self) -> bool {
        self.links.pages.next.is_none()
    }
}

impl CreatedDroplet {
    /// The ID of the action that creates the droplet.
    pub(super) fn action(&self) -> Option<u64> {
        self.links.actions.first().map(|action| action.id)
    }
}

impl Droplet {
    pub(super) fn into_instance(self) -> Instance {
        // An unknown status counts as running. If it counted as `Provisioning`, an old droplet
        // would seem to have exceeded its time to start, and would be replaced at once.
        let state = match self.status.as_str() {
            "new" => InstanceState::Provisioning,
            "off" => InstanceState::Stopped,
            "archive" => InstanceState::Gone(GoneCause::Other),
            _ => InstanceState::Running,
        };
        let public = if state == InstanceState::Running {
            self.networks
                .v4
                .into_iter()
                .find(|address| address.kind == "public")
        } else {
            None
        };
        Instance {
            id: format!("{PREFIX}{}/{}", self.region.slug, self.id),
            name: self.name,
            tags: tags::decode(&self.tags.unwrap_or_default()),
            created: self.created_at,
            state,
            ip: public.map(|address| address.ip_address),
            port: None,
            zone: self.region.slug,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_status_has_a_state_and_only_a_running_droplet_has_its_public_address() {
        use InstanceState::{Gone, Provisioning, Running, Stopped};
        for (status, wanted) in [
            ("new", Provisioning),
            ("active", Running),
            ("off", Stopped),
            ("archive", Gone(GoneCause::Other)),
            ("a-future-status", Running),
        ] {
            let droplet = json!({
                "id": 3_164_444, "name": "a", "status": status, "created_at": "2020-07-21T18:37:44Z",
                "region": {"slug": "nyc3"}, "tags": null,
                "networks": {"v4": [
                    {"ip_address": "10.128.192.124", "type": "private"},
                    {"ip_address": "192.0.2.154", "type": "public"},
                ]},
            });
            let instance = serde_json::from_value::<Droplet>(droplet)
                .unwrap()
                .into_instance();
            assert_eq!(instance.id, "digitalocean://nyc3/3164444");
            assert_eq!(instance.state, wanted, "{status}");
            assert_eq!(
                instance.ip.as_deref(),
                (wanted == Running).then_some("192.0.2.154")
            );
        }
    }
}
