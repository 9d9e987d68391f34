//! Runs real proxies for the instances of a fake cloud, with the help of mock-cloud.

use std::collections::BTreeMap;

use mock_cloud::client::Client;
use mock_cloud::model::{CreateInstance, Labels};

#[derive(Clone, Debug)]
pub struct Proxies {
    /// The proxies are instances of this mock cloud.
    pub cloud: Client,
    /// Port of all proxies.
    pub port: u16,
}

impl Proxies {
    /// Starts the proxy of an instance and returns its address.
    pub(crate) async fn start(
        &self,
        zone: &str,
        name: &str,
        labels: Labels,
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
