//! A crawler that asks for its proxy before each request, and so always has a login that works. The pool `eu` must have two
//! proxies with a login for each lease.

use lease_client::{Error, LeaseClient, PoolRef, ProxyLeaseSpec, ReportResult};

pub(super) async fn crawl(cluster: kube::Client, namespace: &str) -> Result<(), Error> {
    let client = LeaseClient::new(cluster, namespace).on_notice(|notice| eprintln!("{notice}"));
    let spec = |target: &str| ProxyLeaseSpec {
        pool_ref: Some(PoolRef { name: "eu".to_owned(), namespace: None }),
        target: Some(target.to_owned()),
        wait_seconds: 60,
        ..ProxyLeaseSpec::default()
    };
    let lease = client.hold(spec("shop.example.com")).await?;
    let first = lease.proxy().await?;
    assert_eq!(lease.refresh_credentials(&first).await?.url(), first.url());

    lease.replace(&first, ReportResult::Banned).await?;
    let second = lease.proxy().await?;
    // The pool has only two proxies, so this lease shares one with an earlier binding.
    let other = client.hold(spec("news.example.org")).await?;
    let third = other.proxy().await?;
    let passwords = [first, second, third].map(|proxy| proxy.credentials.clone().unwrap().password);
    assert!(passwords[0] != passwords[1] && passwords[0] != passwords[2] && passwords[1] != passwords[2]);

    lease.release().await;
    other.release().await;
    client.close().await;
    Ok(())
}
