//! The types of Hetzner Cloud's API, and the conversion of its servers into instances.

use std::net::Ipv6Addr;

use jiff::Timestamp;
use serde::Deserialize;

use crate::{Instance, InstanceState, Tags};

/// The beginning of the ID of each instance.
pub(super) const PREFIX: &str = "hcloud://";

#[derive(Debug, Deserialize)]
pub(super) struct Server {
    pub(super) id: u64,
    name: String,
    status: String,
    created: Timestamp,
    labels: Tags,
    location: Location,
    public_net: PublicNet,
}

#[derive(Debug, Deserialize)]
struct Location {
    name: String,
}

#[derive(Debug, Deserialize)]
struct PublicNet {
    ipv4: Option<Address>,
    ipv6: Option<Address>,
}

#[derive(Debug, Deserialize)]
struct Address {
    ip: String,
}

/// An operation on a server.
#[derive(Debug, Deserialize)]
pub(super) struct Action {
    pub(super) id: u64,
    pub(super) status: String,
    pub(super) error: Option<ApiError>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ApiError {
    pub(super) code: String,
    pub(super) message: String,
}

/// The response to a create. It leaves out the root password, so that it cannot be logged.
#[derive(Debug, Deserialize)]
pub(super) struct CreatedServer {
    pub(super) server: Server,
    pub(super) action: Action,
}

#[derive(Debug, Deserialize)]
pub(super) struct ServerResponse {
    pub(super) server: Server,
}

#[derive(Debug, Deserialize)]
pub(super) struct ActionResponse {
    pub(super) action: Action,
}

#[derive(Debug, Deserialize)]
pub(super) struct ActionList {
    pub(super) actions: Vec<Action>,
}

/// A page of a list.
#[derive(Debug, Deserialize)]
pub(super) struct Page<T> {
    #[serde(rename = "servers", alias = "server_types")]
    pub(super) items: Vec<T>,
    meta: Meta,
}

#[derive(Debug, Deserialize)]
struct Meta {
    pagination: Pagination,
}

#[derive(Debug, Deserialize)]
struct Pagination {
    next_page: Option<u64>,
}

impl<T> Page<T> {
    pub(super) fn next_page(&self) -> Option<u64> {
        self.meta.pagination.next_page
    }
}

impl Server {
    /// Whether it was stopped, or was created and not started yet.
    pub(super) fn is_off(&self) -> bool {
        self.status == "off"
    }

    pub(super) fn into_instance(self) -> Instance {
        let Self {
            id,
            name,
            status,
            created,
            labels,
            location: Location { name: location },
            public_net,
        } = self;
        let state = state(&status);
        // A server has its address before it boots, but only a running one can be used.
        let ip = if state == InstanceState::Running {
            address(public_net)
        } else {
            None
        };
        Instance {
            id: format!("{PREFIX}{location}/{id}"),
            name,
            tags: labels,
            created,
            state,
            ip,
            port: None,
            zone: location,
        }
    }
}

/// Converts the status of a server. `migrating`, `rebuilding`, `unknown` and future ones count as
/// running, and probes show whether the server works. As `Provisioning`, an old server would seem
/// to have exceeded its time to start, and would be replaced at once.
fn state(status: &str) -> InstanceState {
    match status {
        "initializing" | "starting" => InstanceState::Provisioning,
        "stopping" | "deleting" => InstanceState::Stopping,
        "off" => InstanceState::Stopped,
        _ => InstanceState::Running,
    }
}

/// The public address of a server: its IPv4 address, or else the address `::1` of its IPv6 network.
fn address(net: PublicNet) -> Option<String> {
    let PublicNet { ipv4, ipv6 } = net;
    let first_address = |network: Address| {
        let (network, _) = network.ip.split_once('/')?;
        let network: Ipv6Addr = network.parse().ok()?;
        Some(Ipv6Addr::from_bits(network.to_bits() | 1).to_string())
    };
    ipv4.map(|address| address.ip)
        .or_else(|| ipv6.and_then(first_address))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The example of the documentation, shortened.
    fn server(change: &Value) -> Instance {
        let mut server = json!({
            "id": 42,
            "name": "my-resource",
            "status": "running",
            "created": "2016-01-30T23:55:00+00:00",
            "public_net": {
                "ipv4": {"id": 42, "ip": "1.2.3.4", "blocked": false, "dns_ptr": "s.example.com"},
                "ipv6": {"id": 42, "ip": "2001:db8::/64", "blocked": false, "dns_ptr": []},
                "floating_ips": [478],
            },
            "location": {"id": 42, "name": "fsn1"},
            "labels": {"environment": "prod", "just-a-key": ""},
        });
        let fields = change.as_object().unwrap().clone();
        server.as_object_mut().unwrap().extend(fields);
        serde_json::from_value::<Server>(server)
            .unwrap()
            .into_instance()
    }

    #[test]
    fn a_server_becomes_an_instance() {
        let instance = server(&json!({}));
        assert_eq!(instance.id, "hcloud://fsn1/42");
        assert_eq!(instance.name, "my-resource");
        assert_eq!(instance.zone, "fsn1");
        assert_eq!(instance.created.to_string(), "2016-01-30T23:55:00Z");
        assert_eq!(instance.state, InstanceState::Running);
        assert_eq!(instance.ip.as_deref(), Some("1.2.3.4"));
        assert_eq!(instance.tags["environment"], "prod");
    }

    #[test]
    fn a_server_without_ipv4_has_the_first_address_of_its_ipv6_network() {
        for (network, wanted) in [
            (
                json!({"ip": "2001:db8:17:2a::/64"}),
                Some("2001:db8:17:2a::1"),
            ),
            (json!({"ip": "nonsense"}), None),
            (json!(null), None),
        ] {
            let net = json!({"ipv4": null, "ipv6": network});
            let instance = server(&json!({"public_net": net}));
            assert_eq!(instance.ip.as_deref(), wanted, "{net}");
        }
    }

    /// The nine states of the documentation.
    #[test]
    fn every_status_has_a_state() {
        use InstanceState::{Provisioning, Running, Stopped, Stopping};
        for (status, wanted) in [
            ("initializing", Provisioning),
            ("starting", Provisioning),
            ("running", Running),
            ("migrating", Running),
            ("rebuilding", Running),
            ("unknown", Running),
            ("stopping", Stopping),
            ("deleting", Stopping),
            ("off", Stopped),
            ("a-future-state", Running),
        ] {
            let instance = server(&json!({"status": status}));
            assert_eq!(instance.state, wanted, "{status}");
            assert_eq!(instance.ip.is_some(), wanted == Running, "{status}");
        }
    }
}
