//! Registers an aggregated API server that listens on a local port.
//!
//! There is no Service network without kube-proxy. So the Service has the type ExternalName and
//! refers to `localhost`, and the APIService has the port.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::access::client_for;
use crate::cluster::{CA, Cluster, KUBECONFIG, PKI_FOLDER};
use crate::error::{Error, Result};
use crate::pki::{Authority, CertFiles, CertPair};
use crate::wait::{DEADLINE, wait_for};

const NAMESPACE: &str = "aggregated-apis";

/// What an aggregated API server needs to serve requests of the aggregator.
#[derive(Debug, Clone)]
pub struct Registered {
    /// Name of the APIService: `<version>.<group>`.
    pub name: String,
    /// Namespace of the Service.
    pub namespace: String,
    /// Name of the Service: the group with dashes for dots.
    pub service: String,
    /// Serving certificate and key.
    pub serving: CertPair,
    /// Files with `serving`.
    pub files: CertFiles,
    /// The CA certificate, which is also the `caBundle` of the APIService.
    pub ca: String,
    /// File with `ca`.
    pub ca_file: PathBuf,
}

/// Makes kube-apiserver forward requests for `/apis/<group>/<version>` to
/// `https://localhost:<port>`. The server must use the returned certificate. A second call replaces
/// the registration.
pub async fn register_apiservice(
    dir: &Path,
    group: &str,
    version: &str,
    port: u16,
) -> Result<Registered> {
    let client = client_for(&dir.join(KUBECONFIG)).await?;
    let pki = dir.join(PKI_FOLDER);
    let authority = Authority::load_or_create(&pki, CA)?;
    let apply = PatchParams::apply("devcluster").force();
    let service = group.replace('.', "-");
    let name = format!("{version}.{group}");

    let namespace = json!({
        "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": NAMESPACE },
    });
    Api::<Namespace>::all(client.clone())
        .patch(NAMESPACE, &apply, &Patch::Apply(namespace))
        .await
        .map_err(Error::api(format!("create namespace {NAMESPACE}")))?;
    let external = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": service },
        "spec": {
            "type": "ExternalName",
            "externalName": "localhost",
            "ports": [{ "name": "https", "port": port }],
        },
    });
    Api::<Service>::namespaced(client.clone(), NAMESPACE)
        .patch(&service, &apply, &Patch::Apply(external))
        .await
        .map_err(Error::api(format!("create Service {NAMESPACE}/{service}")))?;
    let registration = json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": { "name": name },
        "spec": {
            "group": group,
            "version": version,
            "groupPriorityMinimum": 1000,
            "versionPriority": 15,
            "service": { "namespace": NAMESPACE, "name": service, "port": port },
            "caBundle": ByteString(authority.pem().as_bytes().to_vec()),
        },
    });
    Api::<APIService>::all(client)
        .patch(&name, &apply, &Patch::Apply(registration))
        .await
        .map_err(Error::api(format!("create APIService {name}")))?;

    let serving = authority.serving_cert_for(&service, NAMESPACE)?;
    let files = serving.write(&pki, &name)?;
    Ok(Registered {
        name,
        namespace: NAMESPACE.to_owned(),
        service,
        serving,
        files,
        ca: authority.pem().to_owned(),
        ca_file: pki.join(format!("{CA}.crt")),
    })
}

impl Cluster {
    /// See [`register_apiservice`].
    pub async fn register_apiservice(
        &self,
        group: &str,
        version: &str,
        port: u16,
    ) -> Result<Registered> {
        register_apiservice(self.dir(), group, version, port).await
    }

    /// Waits until the APIService is available. After a timeout, the error has the aggregator's
    /// reason.
    pub async fn wait_apiservice_available(&self, group: &str, version: &str) -> Result<()> {
        self.wait_apiservice_available_within(group, version, DEADLINE)
            .await
    }

    /// Like [`Self::wait_apiservice_available`], with another timeout.
    pub async fn wait_apiservice_available_within(
        &self,
        group: &str,
        version: &str,
        timeout: Duration,
    ) -> Result<()> {
        let name = format!("{version}.{group}");
        let services: Api<APIService> = Api::all(self.client().await?);
        let mut last_problem = String::new();
        let waited = wait_for(
            &format!("APIService {name} to be available"),
            timeout,
            async || {
                self.check_running()?;
                let service = match services.get(&name).await {
                    Ok(service) => service,
                    Err(error) => {
                        last_problem = error.to_string();
                        return Ok(None);
                    },
                };
                let conditions = service
                    .status
                    .and_then(|status| status.conditions)
                    .unwrap_or_default();
                let available = conditions
                    .into_iter()
                    .find(|condition| condition.type_ == "Available");
                let Some(available) = available else {
                    return Ok(None);
                };
                if available.status == "True" {
                    let is_routed = self.aggregator_routes(group, version).await?;
                    return Ok(is_routed.then_some(()));
                }
                last_problem = available.message.unwrap_or_default();
                Ok(None)
            },
        )
        .await;
        match waited {
            Err(Error::Timeout { what, waited, .. }) => Err(Error::Timeout {
                what,
                waited,
                detail: format!(": {last_problem}"),
            }),
            outcome => outcome,
        }
    }

    /// Checks that kube-apiserver forwards requests. It returns 503 until its own watch has seen
    /// that the APIService is available (kube-aggregator, `pkg/apiserver/handler_proxy.go`,
    /// `updateAPIService`).
    async fn aggregator_routes(&self, group: &str, version: &str) -> Result<bool> {
        let client = self.client().await?;
        let answer = client
            .list_api_group_resources(&format!("{group}/{version}"))
            .await;
        Ok(match answer {
            Ok(_) => true,
            Err(kube::Error::Api(status)) => status.code != 503,
            Err(_) => false,
        })
    }
}
