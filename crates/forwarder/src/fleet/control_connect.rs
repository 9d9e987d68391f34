//! Tests whether a proxy opens any tunnel, after a connection through it has failed.
//!
//! The test, a *control CONNECT*, asks for a tunnel to the target of the proxy's health check. If that fails too, the proxy
//! is at fault, and not the site. A `Grant` is the proxy that a lease has got, with its address and credentials.

use lease_client::Grant;
use tokio::time::timeout;

use crate::config::Config;
use crate::destination::Destination;

/// Whether the proxy opens a tunnel to the target of its health check. If it has no such target, that counts as a success.
pub(super) async fn control_connect(config: &Config, grant: &Grant) -> bool {
    match probe_target(grant) {
        Some(to) => opens_tunnel(config, grant, &to).await,
        None => true,
    }
}

/// Returns the target of the proxy's health check, if it has one that its target lists allow.
pub(super) fn probe_target(grant: &Grant) -> Option<Destination> {
    let to = Destination::parse(grant.probe_target.as_ref()?, None).ok()?;
    grant.allows(&to.host).then_some(to)
}

/// Whether the proxy opens a tunnel to this destination in time, or refuses it only because of its port.
pub(super) async fn opens_tunnel(config: &Config, grant: &Grant, to: &Destination) -> bool {
    let open = async {
        let mut connection = config.dialer.connect(&grant.endpoint).await?;
        let credentials = grant.credentials.as_ref();
        connection.open_tunnel(&to.target, credentials).await
    };
    match timeout(config.connect_timeout, Box::pin(open)).await {
        // Many proxies allow tunnels only to port 443, and the health check needs none for an http:// URL.
        Ok(Err(error)) => {
            let is_forbidden = error
                .status()
                .is_some_and(|status| matches!(status.as_u16(), 403 | 405));
            is_forbidden && to.target.port() != 443
        },
        opened => opened.is_ok(),
    }
}
