//! Runs the startup, liveness and readiness probes of containers, as a kubelet does. It supports
//! HTTP and TCP probes, and any other kind fails.

use std::net::Ipv4Addr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Whether the probe succeeds now. A container without this probe counts as a success.
pub(super) async fn succeeds(
    probe: Option<&Probe>,
    container: &Container,
    address: Ipv4Addr,
) -> bool {
    let Some(probe) = probe else {
        return true;
    };
    let (port, path) = match (&probe.http_get, &probe.tcp_socket) {
        (Some(http), _) => (&http.port, Some(http.path.as_deref().unwrap_or("/"))),
        (None, Some(tcp)) => (&tcp.port, None),
        (None, None) => return false,
    };
    let Some(port) = find_port(container, port) else {
        return false;
    };
    let attempt = async {
        let mut stream = TcpStream::connect((address, port)).await?;
        let Some(path) = path else {
            return Ok(true);
        };
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let status = response.split(' ').nth(1).unwrap_or_default();
        Ok::<_, std::io::Error>(status.starts_with(['2', '3']))
    };
    let limit = Duration::from_secs(probe.timeout_seconds.unwrap_or(1).unsigned_abs().into());
    matches!(timeout(limit, attempt).await, Ok(Ok(true)))
}

fn find_port(container: &Container, port: &IntOrString) -> Option<u16> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let port = container
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_ref() == Some(name))?;
            port.container_port
        },
    };
    u16::try_from(number).ok()
}
