//! Runs real proxies for the instances of a fake cloud, with the help of mock-cloud.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mock_cloud::client::Client;
use mock_cloud::faults::Behaviour;
use mock_cloud::model::{CreateInstance, Labels, LeaseKey};
use runtime_kit::{Clock, SystemClock};
use serde_json::Value;

/// The file in which `config/cloud-init/squid-per-lease.yaml` stores the *lease key*, with which a
/// machine checks the login of each lease.
const KEY_FILE: &str = "/etc/lease-logins/key";

#[derive(Clone, Debug)]
pub struct Proxies {
    /// The proxies are instances of this mock cloud.
    pub cloud: Client,
    /// Port of all proxies.
    pub port: u16,
}

impl Proxies {
    /// Returns the address of a new instance, whose proxy listens after `delay`. The proxy checks a login for each
    /// lease if `user_data` has a lease key, and otherwise needs no password.
    pub async fn start(
        &self,
        zone: &str,
        name: &str,
        labels: Labels,
        user_data: &str,
        delay: Duration,
    ) -> Result<String, String> {
        let request = CreateInstance {
            name: name.into(),
            labels,
            metadata: BTreeMap::default(),
            cloud_init: None,
            port: self.port,
            auth: None,
            lease_key: lease_key(user_data),
        };
        let failed = |error: mock_cloud::client::Error| runtime_kit::chain(&error).to_string();
        self.cloud.create(zone, &request).await.map_err(failed)?;
        let instance = self.cloud.get(zone, name).await.map_err(failed)?;
        let cloud = self.cloud.clone();
        let zone = zone.to_owned();
        let id = instance.id;
        // The proxy refuses connections until `delay` has passed, like a machine that is still
        // booting.
        let closed = cloud.set_behaviour(&zone, &id, &Behaviour::Dead).await;
        closed.map_err(failed)?;
        tokio::spawn(async move {
            SystemClock::new().sleep(delay).await;
            if let Err(error) = cloud.set_behaviour(&zone, &id, &Behaviour::Normal).await {
                tracing::debug!(%error, id, "the instance has ended before its proxy could listen");
            }
        });
        let address = instance.ip.map(|ip| ip.to_string());
        address.ok_or_else(|| "the proxy has no address".into())
    }

    pub(crate) async fn stop(&self, zone: &str, name: &str) {
        if let Err(error) = self.cloud.delete(zone, name).await {
            let error = runtime_kit::chain(&error).to_string();
            tracing::warn!(error, name, "cannot stop a proxy");
        }
    }
}

/// Returns the key that this cloud-init would write to [`KEY_FILE`].
fn lease_key(user_data: &str) -> Option<LeaseKey> {
    let config: Value = serde_saphyr::from_str(user_data).ok()?;
    let files = config.get("write_files")?.as_array()?;
    let file = files.iter().find(|file| file["path"] == KEY_FILE)?;
    let key = STANDARD.decode(file["content"].as_str()?).ok()?;
    String::from_utf8(key).ok().map(LeaseKey)
}
