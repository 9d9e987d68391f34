//! Finds the namespace in which the operator and lease-apiserver run.

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use crate::secret_bindings::LEASE_APISERVER;
use crate::session::{Session, parse_namespace};

/// The namespace into which our manifests install the servers.
const USUAL: &str = "proxy-operator";

/// The flag `--operator-namespace`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct OperatorNamespace {
    /// Namespace of proxy-operator. By default, the APIService of the lease API names it, and
    /// otherwise it is proxy-operator.
    #[arg(long, value_name = "NAME", value_parser = parse_namespace)]
    operator_namespace: Option<String>,
}

impl OperatorNamespace {
    /// The namespace of the flag, or else the one that the cluster names.
    pub(crate) async fn find(&self, session: &Session) -> String {
        if let Some(namespace) = &self.operator_namespace {
            return namespace.clone();
        }
        // Many users may not read APIServices. The command's own requests report any other error.
        let service = session.lease_api_service().await.ok().flatten();
        service
            .and_then(namespace_of_lease_apiserver)
            .unwrap_or_else(|| USUAL.to_owned())
    }

    /// The namespace for a command that asks no cluster.
    pub(crate) fn without_cluster(&self) -> &str {
        self.operator_namespace.as_deref().unwrap_or(USUAL)
    }
}

/// A Service with another name is not that of our chart, and says nothing about the servers. The
/// demo has one that only leads to a local process.
fn namespace_of_lease_apiserver(api_service: APIService) -> Option<String> {
    let service = api_service.spec?.service?;
    let is_ours = service.name? == LEASE_APISERVER;
    service.namespace.filter(|_| is_ours)
}
