//! Runs real proxies for the instances of a fake cloud, with the help of mock-cloud.

use std::collections::BTreeMap;
use std::time::Duration;

use mock_cloud::client::Client;
use mock_cloud::faults::Behaviour;
use mock_cloud::model::{CreateInstance, Labels};
use runtime_kit::{Clock, SystemClock};

#[derive(Clone, Debug)]
pub struct Proxies {
    /// The proxies are instances of this mock cloud.
    pub cloud: Client,
    /// Port of all proxies.
    pub port: u16,
}

impl Proxies {
    /// Returns the address of a new instance, whose proxy listens after `delay`.
    pub async fn start(
        &self,
        zone: &str,
        name: &str,
        labels: Labels,
        delay: Duration,
    ) -> Result<String, String> {
        let request = CreateInstance {
            name: name.into(),
            labels,
            metadata: BTreeMap::default(),
            cloud_init: None,
            port: self.port,
            auth: None,
        };
        let failed = |error: mock_cloud::client::Error| runtime_kit::chain(&error).to_string();
        self.cloud.create(zone, &request).await.map_err(failed)?;
        let instance = self.cloud.get(zone, name).await.map_err(failed)?;
        let (cloud, zone, id) = (self.cloud.clone(), zone.to_owned(), instance.id);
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
