//! Gives each pod a network namespace with an IP address. A bridge connects them with the control plane.

use std::net::Ipv4Addr;
use std::process::Command;

use crate::components::FIRST_SERVICE_IP;
use crate::error::{Error, Result};

/// The script that creates the bridge `pods`. `$1` is the address at which pods reach
/// kube-apiserver.
const CREATE_BRIDGE: &str = r#"
set -e
ip address add "$1/32" dev lo
# Without an address of its own, the bridge changes it when a pod ends, and the others cannot reach it for some time.
ip link add pods address 02:00:0a:f4:00:01 type bridge
ip address add 10.244.0.1/16 dev pods
ip link set pods up
"#;

/// The script that creates the network namespace `$1` with the address `$2`, and connects it to the
/// bridge.
const CREATE_POD: &str = r#"
set -e
ip netns add "$1"
ip link add "$1" type veth peer name eth0 netns "$1"
ip link set "$1" master pods up
ip -n "$1" link set lo up
ip -n "$1" address add "$2/16" dev eth0
ip -n "$1" link set eth0 up
ip -n "$1" route add default via 10.244.0.1
"#;

pub(super) fn create_bridge() -> Result<()> {
    run(CREATE_BRIDGE, &[FIRST_SERVICE_IP])
}

#[derive(Debug)]
pub(super) struct PodNetwork {
    /// Name of its network namespace.
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
}

impl PodNetwork {
    /// Creates the network namespace of a pod. Its name and address come from `number`, which must be unique.
    pub(super) fn create(number: u16) -> Result<Self> {
        // The addresses begin at 10.244.1.0, so that no pod gets that of the bridge.
        let [high, low] = number.to_be_bytes();
        let network = Self {
            name: format!("pod{number}"),
            address: Ipv4Addr::new(10, 244, high.saturating_add(1), low),
        };
        run(CREATE_POD, &[&network.name, &network.address.to_string()])?;
        Ok(network)
    }
}

fn run(script: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new("sh")
        .args(["-c", script, "sh"])
        .args(arguments)
        .output()
        .map_err(|source| Error::Spawn {
            name: "sh".to_owned(),
            source,
        })?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::Network {
        output: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}
