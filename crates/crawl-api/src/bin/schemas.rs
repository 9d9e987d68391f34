//! Prints the schemas of all kinds as JSON. `make reference` turns them into the pages of docs/reference/kinds.

use crawl_api::cooldown::ProxyCooldown;
use crawl_api::leasable_pool::LeasablePool;
use crawl_api::lease::{LeaseRenewal, ProxyLease};
use crawl_api::lease_admission::LeaseAdmission;
use crawl_api::lease_credentials::LeaseCredentials;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::lease_report::LeaseReport;
use crawl_api::lease_review::LeaseReview;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::proxy_metrics::ProxyMetrics;
use crawl_api::site::ProxySite;
use crawl_api::usage::{PoolUsage, ProxyUsage};
use kube::CustomResourceExt;
use kube::core::schema::StructuralSchemaRewriter;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema};
use serde_json::json;

/// Returns the schema of the body of a subresource of `proxyleases`. The schema's title is the kind of the body.
fn body_schema<B: JsonSchema>() -> Schema {
    SchemaSettings::openapi3()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(StructuralSchemaRewriter)
        .into_generator()
        .into_root_schema_for::<B>()
}

fn main() -> Result<(), serde_json::Error> {
    let mut resources = crawl_api::crds::crds();
    resources.extend([
        ProxyLease::crd(),
        ProxyCooldown::crd(),
        ProxySite::crd(),
        ProxyEndpoint::crd(),
        ProxyMetrics::crd(),
        ProxyUsage::crd(),
        PoolUsage::crd(),
        LeasablePool::crd(),
        LeaseDemand::crd(),
        LeaseReview::crd(),
        LeaseAdmission::crd(),
    ]);
    let bodies = [
        body_schema::<LeaseRenewal>(),
        body_schema::<LeaseReport>(),
        body_schema::<LeaseCredentials>(),
    ];
    let all = json!({"resources": resources, "bodies": bodies});
    serde_json::to_writer(std::io::stdout(), &all)
}
