//! Tests how lease-client and `kubectl px lease hold` keep and release a lease while the fake lease
//! API fails, or lets the lease wait.

use std::time::Duration;

use lease_client::{LeaseClient, LeaseState, Notice, ProxyLeaseSpec, ReportResult};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::fake_lease_api::{Behaviour, FakeLeaseApi, bound_status, finish};

const TIMEOUT: Duration = Duration::from_mins(1);

async fn api_with_short_leases() -> FakeLeaseApi {
    FakeLeaseApi::start(Behaviour {
        ttl_seconds: 2,
        ..Behaviour::default()
    })
    .await
}

/// Holds the lease `shop-0`, and tries to release it while the API answers with this status code.
/// Then it ends the outage, and returns the client, which still has to repeat the release.
async fn fail_to_release(fake: &FakeLeaseApi, code: u16) -> LeaseClient {
    let (failed, has_failed) = watch::channel(false);
    let client = fake.client().on_notice(move |notice| {
        failed.send_modify(|failed| *failed |= matches!(notice, Notice::NotReleased { .. }));
    });
    let lease = client
        .hold_as("shop-0".to_owned(), ProxyLeaseSpec::default())
        .await
        .unwrap();
    fake.api.lock().outage = Some(code);
    lease.release().await;
    assert!(*has_failed.borrow());
    fake.api.lock().outage = None;
    client
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_release_is_repeated_when_the_api_returns() {
    // While kube-apiserver starts, it may know neither the roles nor the aggregated API.
    let cases = [503, 404, 403].map(async |code| {
        let fake = FakeLeaseApi::start(Behaviour::default()).await;
        let _client = fail_to_release(&fake, code).await;
        fake.wait_until("the lease is deleted", |api| api.leases.is_empty())
            .await;
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn closing_the_client_sends_the_releases_that_have_failed() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    fail_to_release(&fake, 403).await.close().await;
    assert!(fake.api.lock().leases.is_empty());
}

#[tokio::test]
async fn a_repeated_release_comes_before_a_new_lease_with_the_same_name() {
    // The release of shop-0 is still due when the name is used again. The client must delete the
    // old lease first, or the late release could end the new one.
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let client = fail_to_release(&fake, 403).await;
    let again = client.hold_as("shop-0".to_owned(), ProxyLeaseSpec::default());
    let _again = again.await.unwrap();
    let api = fake.api.lock();
    assert_eq!(api.deleted.len(), 1);
    assert_eq!(api.leases.len(), 1);
}

#[tokio::test]
async fn hold_releases_a_lease_that_it_believes_expired_while_the_command_goes_on() {
    // During the outage no renewal succeeds, so after its two seconds the plugin gives the lease
    // up and tries to delete it. The server still has it, so the delete must be repeated after the
    // outage, before the command ends.
    let fake = api_with_short_leases().await;
    let started = fake.path("started");
    let stop = fake.path("stop");
    let script = format!(": >{started}; until [ -e {stop} ]; do sleep 0.05; done");
    let child = fake.hold(&["--on-loss=warn", "--", "/bin/sh", "-c", &script]);
    fake.wait_for_file("started").await;
    fake.api.lock().outage = Some(503);
    fake.wait_until("a delete fails", |api| api.failed_deletes > 0)
        .await;
    fake.api.lock().outage = None;
    fake.wait_until("the lease is deleted", |api| api.leases.is_empty())
        .await;
    std::fs::write(&stop, "").unwrap();
    assert_eq!(finish(child).await.code, Some(0));
}

#[tokio::test]
async fn a_replaced_lease_waits_for_as_long_as_the_server_lets_it() {
    // After a ban the lease waits for another proxy, and the server answers its renewals with
    // LeasePending. That must not count as a loss, even after the TTL of two seconds.
    let fake = api_with_short_leases().await;
    let lease = fake.client().hold(ProxyLeaseSpec::default()).await.unwrap();
    let first = lease.proxy().await.unwrap();
    lease.replace(&first, ReportResult::Banned).await.unwrap();
    fake.api.lock().leases[0]["status"] = json!({"phase": "Pending", "lastToken": 1});
    let before = fake.api.lock().renewals;
    // The pauses between four renewals are longer than the time that the first proxy had left.
    tokio::select! {
        () = fake.wait_until("four renewals", |api| api.renewals >= before + 4) => {},
        error = lease.lost() => panic!("{error}"),
    }
    // The server gives the lease another proxy. `lastToken` rises with each one that it gets.
    let mut status = bound_status();
    status["lastToken"] = json!(2);
    fake.api.lock().leases[0]["status"] = status;
    let mut states = lease.watch();
    let has_other = |state: &LeaseState| state.grant().is_some_and(|grant| *grant != first);
    assert!(timeout(TIMEOUT, states.wait_for(has_other)).await.is_ok());
}

#[tokio::test]
async fn without_a_pace_a_refusal_for_rate_replaces_the_exit() {
    // No pace will slow the client down, so it asks for another exit.
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let spec = ProxyLeaseSpec {
        target: Some("shop.example.com".to_owned()),
        keeps_pace: Some(false),
        ..ProxyLeaseSpec::default()
    };
    let lease = fake.client().hold(spec).await.unwrap();
    let proxy = lease.proxy().await.unwrap();
    let replaced = lease.replace(&proxy, ReportResult::RateLimited);
    replaced.await.unwrap();
    lease.release().await;
    let api = fake.api.lock();
    let binding = json!({"proxyUID": "u", "token": 1});
    let report = json!({"result": "RateLimited", "then": "Replace", "binding": binding});
    assert_eq!(api.reports, [report]);
}

#[tokio::test]
async fn a_lease_for_a_command_announces_no_pace() {
    // The plugin does not see the command's requests, so it cannot promise to throttle them.
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let held = finish(fake.hold(&["--site=shop.example.com", "--", "true"])).await;
    assert_eq!(held.code, Some(0), "{held:?}");
    assert_eq!(
        fake.api.lock().creates[0].lease["spec"].get("keepsPace"),
        None
    );
}
