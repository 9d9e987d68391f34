//! A crawler that selects proxies with a flat selector, and counts pages with the status 401. The pool `eu` must exist.

use crawl_api::usage::ProxyUsage;
use lease_client::{Error, LeaseClient, ProxyLeaseSpec, RequestCounts, Traffic};
use serde_json::{from_value, json};

pub(super) async fn crawl(cluster: kube::Client, namespace: &str) -> Result<(), Error> {
    let client = LeaseClient::new(cluster.clone(), namespace);

    let nowhere: ProxyLeaseSpec = from_value(json!({"selector": {"geo": "nowhere"}})).unwrap();
    assert!(client.hold(nowhere).await.is_err(), "no proxy has this label");

    let spec = json!({"selector": {"crawl.example.com/pool": "eu"}, "target": "locked.example", "waitSeconds": 60});
    let lease = client.hold(from_value(spec).unwrap()).await?;
    let proxy = lease.proxy().await?;
    assert!(!proxy.is_on_trial);
    let mut counts = RequestCounts::new(Traffic { ok: 10, errors: 0, bytes: 1000 }, 0);
    counts.error_pages = Some(8);
    counts.error_status = Some(401);
    lease.count_through(&proxy, counts);
    lease.release().await;
    client.close().await;

    // The pages with an error status are a part of all pages.
    let days = kube::Api::<ProxyUsage>::namespaced(cluster, namespace).list(&Default::default()).await.unwrap().items;
    let totals = days.into_iter().map(|day| day.status.unwrap().total);
    assert_eq!(totals.fold((0, 0), |(pages, errors), total| (pages + total.pages, errors + total.errors)), (10, 0));
    Ok(())
}
