//! A crawler that lets the server judge its refusals, and one that rotates. The pool `eu` must have three exits.

use std::time::Duration;

use crawl_api::rotation::{Crawl, RotationOutcome};
use lease_client::{Error, LeaseClient, PoolRef, ProxyLeaseSpec, RateRefusal, Traffic};

fn spec(target: &str) -> ProxyLeaseSpec {
    let pool_ref = Some(PoolRef { name: "eu".to_owned(), namespace: None });
    ProxyLeaseSpec { pool_ref, target: Some(target.to_owned()), wait_seconds: 60, ..ProxyLeaseSpec::default() }
}

pub(super) async fn crawl(client: kube::Client, namespace: &str) -> Result<(), Error> {
    let client = LeaseClient::new(client, namespace);

    // This site responds with 403 to the first exit that it has seen.
    let lease = client.hold(spec("refusing.example")).await?;
    let mut proxy = lease.proxy().await?;
    assert_eq!(proxy.pool.as_deref(), Some("eu"));
    assert!(proxy.fallback_pools.is_empty() && !proxy.can_rotate);
    let refused = proxy.exit_ip.clone();
    while proxy.exit_ip == refused {
        lease.report_refusal(&proxy, RateRefusal::observed(Some(403), None)).await?;
        proxy = lease.proxy().await?;
    }

    // It also has a page that is forbidden to everybody, which is only counted.
    lease.count_refusal();
    assert_eq!(lease.proxy().await?.exit_ip, proxy.exit_ip);
    lease.release().await;

    let mut crawl = Crawl::default();
    crawl.id = LeaseClient::new_name();
    let lease = client.hold(ProxyLeaseSpec { crawl: Some(crawl), ..spec("rotating.example") }).await?;
    let first = lease.proxy().await?;
    assert!(first.can_rotate);
    assert_eq!(lease.preview_offer(&first, true).await?.outcome, RotationOutcome::Kept, "nobody waits");
    loop {
        lease.count(Traffic { ok: 10, errors: 0, bytes: 1000 });
        let rotation = lease.offer_exit(&first, false).await?;
        if rotation.outcome == RotationOutcome::Exchanged {
            break;
        }
        tokio::time::sleep(Duration::from_millis(rotation.retry_after_milliseconds.max(100).into())).await;
    }
    assert_ne!(lease.proxy().await?.exit_ip, first.exit_ip);
    lease.release().await;
    client.close().await;
    Ok(())
}
