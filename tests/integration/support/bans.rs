//! Lets a test report a ban as a crawler would, so that a pool's member gets a cooldown for a site.

use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::{AfterReport, LeaseReport, ReportResult};
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::wait_for;

/// Leases a member for a site as soon as one is free, and reports a ban. Returns the name of the member. A pool of another
/// namespace is written as `NAMESPACE/NAME`.
pub(crate) async fn ban_member(client: &Client, namespace: &str, pool: &str, site: &str) -> String {
    let leases: Api<ProxyLease> = Api::namespaced(client.clone(), namespace);
    let pool = match pool.split_once('/') {
        Some((namespace, name)) => json!({"namespace": namespace, "name": name}),
        None => json!({"name": pool}),
    };
    let spec = json!({"poolRef": pool, "target": site});
    let mut lease = ProxyLease::new("", serde_json::from_value(spec).unwrap());
    lease.metadata.name = None;
    lease.metadata.generate_name = Some("ban-".into());
    let params = PostParams::default();
    let lease = wait_for("a lease", async || {
        leases.create(&params, &lease).await.ok()
    })
    .await;
    let name = lease.name_any();
    let mut report = LeaseReport::new(ReportResult::Banned, Some(403));
    report.spec.then = Some(AfterReport::Release);
    let sent = leases.create_subresource("report", &name, &params, &report);
    let answer: LeaseReport = sent.await.unwrap();
    assert!(answer.status.unwrap().counted);
    lease.status.unwrap().proxy.unwrap().name
}
