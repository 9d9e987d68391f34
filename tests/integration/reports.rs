//! Tests that a proxy stays healthy although its probes fail, for as long as a crawler reports successful requests through it.

use std::time::Duration;

use crawl_api::conditions;
use crawl_api::lease::{LeasePhase, ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_report::{LeaseReport, ReportResult};
use crawl_api::proxy::{Proxy, ProxySpec};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use kube::Api;
use kube::api::PostParams;
use mock_cloud::faults::Behaviour;

use crate::support::{Environment, cluster_with_lease_apiserver, create, wait_until, zone_and_id};

/// Returns a value when the condition Healthy has this status and reason.
fn healthy(status: &'static str, reason: &'static str) -> impl Fn(Option<&Proxy>) -> Option<()> {
    move |proxy| {
        let condition = proxy?.condition(conditions::HEALTHY)?;
        (condition.status == status && condition.reason == reason).then_some(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_proxy_with_successful_reports_stays_healthy_while_its_target_fails() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "reports").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let found = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
    let accepting = wait_until(&endpoints, "p", "the proxy to accept leases", |endpoint| {
        endpoint?.status.as_ref()?.accepting.then_some(())
    });
    accepting.await;

    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    create(&leases, &ProxyLease::new("mine", ProxyLeaseSpec::default())).await;
    let report = async || {
        let report = LeaseReport::new(ReportResult::Ok, Some(200));
        let params = PostParams::default();
        let sent = leases.create_subresource("report", "mine", &params, &report);
        let answer: LeaseReport = sent.await.unwrap();
        assert_eq!(answer.spec, report.spec);
    };
    report().await;
    wait_until(&endpoints, "p", "the report to be shown", |endpoint| {
        let status = endpoint?.status.as_ref()?;
        status.last_success_report_time.as_ref().map(drop)
    })
    .await;

    let (zone, id) = zone_and_id(&found);
    let client = &env.cloud.client;
    let broken = client.set_behaviour(&zone, &id, &Behaviour::Dead).await;
    broken.unwrap();
    let kept = healthy("True", conditions::REASON_TRAFFIC_REPORTED);
    let kept = wait_until(&proxies, "p", "the reports to count", kept);
    let report_forever = async {
        loop {
            report().await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        () = kept => {},
        () = report_forever => {},
    }
    let lease = leases.get("mine").await.unwrap();
    assert_eq!(lease.status.unwrap().phase, LeasePhase::Bound);

    // The reports have stopped, so the failed probes decide again.
    let dead = healthy("False", conditions::REASON_CONNECTION_REFUSED);
    wait_until(&proxies, "p", "the probes to count", dead).await;
}
