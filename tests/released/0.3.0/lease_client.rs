//! Crawlers that meet a rate limit and a ban with lease-client. The pool `eu` must have three exits, and a ProxySite must
//! block `blocked.example`. The sites are functions, which answer according to the exit of a request.

use lease_client::denial::Reason;
use lease_client::{Error, HeldLease, LeaseClient, PoolRef, ProxyLeaseSpec, RateRefusal, ReportResult};

#[allow(dead_code, reason = "the test brings its own client, so this is only compiled")]
#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = LeaseClient::infer().await?;
    recipe(client).await
}

/// The recipe "Rust" of docs/leasing.md.
async fn recipe(client: LeaseClient) -> Result<(), Error> {
    let client = client.on_notice(|notice| eprintln!("{notice}"));
    let spec = ProxyLeaseSpec {
        pool_ref: Some(PoolRef {
            name: "eu".to_owned(),
            namespace: None,
        }),
        target: Some("shop.example.com".to_owned()),
        wait_seconds: 60,
        ..ProxyLeaseSpec::default()
    };
    let lease = client.hold(spec).await?;

    // Ask again for each request, and give `proxy.url()` to your HTTP client.
    let proxy = lease.proxy().await?;
    println!("{}", proxy.endpoint);

    lease.release().await;
    Ok(())
}

fn spec(target: &str) -> ProxyLeaseSpec {
    ProxyLeaseSpec { target: Some(target.to_owned()), wait_seconds: 60, ..ProxyLeaseSpec::default() }
}

/// Repeats a request until `site` answers with a page instead of the status of a refusal.
async fn fetch(lease: &HeldLease, mut site: impl FnMut(&str) -> Result<&'static str, u16>) -> Result<&'static str, Error> {
    loop {
        let proxy = lease.proxy().await?;
        let result = match site(proxy.exit_ip.as_deref().unwrap()) {
            Ok(page) => return Ok(page),
            Err(429) => ReportResult::RateLimited,
            Err(_) => ReportResult::Banned,
        };
        lease.replace(&proxy, result).await?;
    }
}

pub(super) async fn crawl(client: kube::Client, namespace: &str) -> Result<(), Error> {
    let client = LeaseClient::new(client, namespace);
    recipe(client.clone()).await?;

    // This site refuses one request for its rate.
    let lease = client.hold(spec("limited.example")).await?;
    let mut answers = [Ok("first"), Err(429), Ok("second")].into_iter();
    for page in ["first", "second"] {
        assert_eq!(fetch(&lease, |_| answers.next().unwrap()).await?, page);
    }
    lease.release().await;

    // These sites always refuse the first exit that they have seen.
    let unpaced = ProxyLeaseSpec { keeps_pace: Some(false), ..spec("unpaced.example") };
    for (spec, status) in [(spec("banning.example"), 403), (unpaced, 429)] {
        let lease = client.hold(spec).await?;
        let mut refused: Option<String> = None;
        let page = fetch(&lease, |exit| if refused.get_or_insert(exit.to_owned()).as_str() == exit { Err(status) } else { Ok("page") });
        assert_eq!(page.await?, "page");
        lease.release().await;
    }

    // This crawler takes its turns itself, and gets another one after a 429.
    let manual = client.clone().with_manual_turns();
    let lease = manual.hold(spec("www.manual.example")).await?;
    let proxy = lease.proxy().await?;
    let pacer = proxy.pacer().unwrap();
    assert_eq!(pacer.domain(), "manual.example");
    let turn = pacer.wait_for_turn().await.unwrap();
    pacer.record_refusal(turn, RateRefusal::of_response(429, Some(1)).unwrap());
    loop {
        let proxy = lease.proxy().await?;
        let pacer = proxy.pacer().unwrap();
        if let Some(turn) = pacer.wait_for_turn().await {
            pacer.record_success(turn);
            break;
        }
        tokio::task::yield_now().await;
    }
    lease.release().await;

    let refused = client.hold(ProxyLeaseSpec { wait_seconds: 0, ..spec("blocked.example") }).await.unwrap_err();
    assert!(refused.denial().is_some_and(|denial| denial.has(Reason::SiteBlocked) && denial.is_permanent()), "{refused}");
    client.close().await;
    Ok(())
}
