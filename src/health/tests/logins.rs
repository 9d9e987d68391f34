//! Tests how the engine keeps a machine's list of logins up to date. The machine is one of the mock cloud.
//!
//! With `auth.perLease`, each use of a proxy by a lease is a *binding*. It has a growing number, its *token*, from which its login
//! is derived. The list names the highest token so far and the live ones. The machine accepts the live tokens and those that are
//! newer than its list, and answers the others with 407.

use crawl_api::logins::{Bindings, SigningKey};
use mock_cloud::model::LeaseKey;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::*;
use crate::health::{LastList, LoginSettings};

const KEY: &str = "0123456789abcdef0123456789abcdef";

fn key() -> SigningKey {
    SigningKey::new(KEY).unwrap()
}

fn with_logins(proxy: MonitoredProxy) -> MonitoredProxy {
    let logins = LoginSettings {
        key: key(),
        allowed_targets: Vec::new(),
        denied_targets: Vec::new(),
        outlives_proxy: true,
    };
    let health_check = HealthCheck {
        // The tests advance the clock while requests are under way.
        timeout_seconds: 100_000,
        ..proxy.health_check.clone()
    };
    MonitoredProxy {
        logins: Some(logins),
        health_check,
        ..proxy
    }
}

impl Harness {
    /// Creates a machine that checks logins with [`KEY`], and returns its address.
    async fn machine_with_key(&self) -> Endpoint {
        let client = self.cloud.client();
        let request = CreateInstance {
            name: "vm".into(),
            labels: Labels::new(),
            metadata: Labels::new(),
            cloud_init: None,
            port: 3128,
            auth: None,
            lease_key: Some(LeaseKey(KEY.into())),
        };
        client.create(ZONE, &request).await.unwrap();
        let instance = client.get(ZONE, "vm").await.unwrap();
        http_endpoint(SocketAddr::from((instance.ip.unwrap(), instance.port)))
    }

    /// Lets the lease API say that the proxy has given out the tokens up to `last_token`, and which of them are `live`.
    fn set_bindings(&self, uid: &str, last_token: i64, live: &[i64]) {
        let bindings = Bindings::new(last_token, live.to_vec());
        *self.reports.bindings.lock() = Some([(uid.to_owned(), bindings)].into());
    }

    /// The status with which the machine answers a CONNECT of a binding.
    async fn status(&self, machine: &Endpoint, uid: &str, token: i64) -> u16 {
        let login = proxy_dial::basic_auth(&key().binding_login(uid, token)).unwrap();
        let login = login.to_str().unwrap();
        let target = self.echo;
        let request = format!("CONNECT {target} HTTP/1.1\r\nProxy-Authorization: {login}\r\n\r\n");
        let address = (&*machine.host, machine.port);
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let head = fake_proxies::read_head(&mut stream).await.unwrap();
        let head = String::from_utf8_lossy(&head);
        let status = head.split(' ').nth(1).unwrap();
        status.parse().unwrap()
    }

    /// Lets time pass until the condition holds.
    async fn run_until(&self, mut holds: impl AsyncFnMut() -> bool) {
        until(async || {
            self.clock.advance(Duration::from_secs(1));
            holds().await
        })
        .await;
    }

    async fn wait_for_status(&self, machine: &Endpoint, uid: &str, token: i64, wanted: u16) {
        self.run_until(async || self.status(machine, uid, token).await == wanted)
            .await;
    }

    /// Says that the Proxy was deleted, and lets time pass until the engine has finished with its last list.
    async fn end_logins(&self, uid: &str) -> LastList {
        self.run_until(async || self.engine.end_logins(uid) != Some(LastList::Sending))
            .await;
        self.engine.end_logins(uid).unwrap()
    }

    /// Waits until the proxy is healthy, and its list is outdated for the `wanted` reason, or up to date for `None`.
    async fn wait_for_outdated(&self, uid: &str, wanted: Option<&str>) {
        self.run_until(async || {
            let verdict = self.engine.verdict(uid).unwrap();
            let reason = verdict.outdated_logins.as_ref().map(|it| &*it.reason);
            verdict.healthy == Some(true) && reason == wanted
        })
        .await;
    }
}

#[tokio::test]
async fn a_machine_refuses_ended_bindings_and_keeps_its_list_while_the_lease_api_is_down() {
    let harness = Harness::new().await;
    let machine = harness.machine_with_key().await;
    harness.set_bindings("p", 8, &[7]);
    let monitored = with_logins(proxy("p", machine.clone()));
    harness.engine.upsert(monitored);
    harness.wait_for_status(&machine, "p", 8, 407).await;

    *harness.reports.bindings.lock() = None;
    harness
        .wait_for_outdated("p", Some("LeaseAPIUnavailable"))
        .await;
    // The machine still has its list: 7 is live, 8 has ended, and 9 is newer than the list.
    for (token, status) in [(7, 200), (8, 407), (9, 200)] {
        assert_eq!(harness.status(&machine, "p", token).await, status);
    }

    harness.set_bindings("p", 9, &[9]);
    harness.wait_for_status(&machine, "p", 7, 407).await;
    harness.wait_for_outdated("p", None).await;
}

#[tokio::test]
async fn a_denied_target_is_refused_for_leases_but_not_for_probes() {
    let harness = Harness::new().await;
    let machine = harness.machine_with_key().await;
    harness.set_bindings("p", 1, &[1]);
    let mut monitored = with_logins(proxy("p", machine.clone()));
    monitored.logins.as_mut().unwrap().denied_targets = vec!["127.0.0.1".into()];
    harness.engine.upsert(monitored.clone());
    harness.wait_for_status(&machine, "p", 1, 403).await;
    let before = harness.ended_probes();
    harness
        .run_until(async || harness.ended_probes() > before + 1)
        .await;
    assert_eq!(harness.engine.verdict("p").unwrap().healthy, Some(true));

    monitored.logins.as_mut().unwrap().denied_targets.clear();
    harness.engine.upsert(monitored);
    harness.wait_for_status(&machine, "p", 1, 200).await;
}

#[tokio::test]
async fn the_reason_why_a_machine_cannot_save_its_list_is_quoted() {
    let cases = [
        (
            "HTTP/1.1 500 Internal Server Error\r\n\r\nNo space left\x1b[2J on device\n",
            r"it answers with 500 Internal Server Error: No space left\u{1b}[2J on device",
        ),
        (
            "HTTP/1.1 503 Service Unavailable\r\nX-Squid-Error: ERR_CONNECT_FAIL\r\n\r\n<html>",
            "it answers with 503 Service Unavailable (x-squid-error: ERR_CONNECT_FAIL)",
        ),
    ];
    for (answer, wanted) in cases {
        let harness = Harness::new().await;
        // The probes pass, because the condition is shown only for a healthy machine.
        let (address, _) = fake_proxies::proxy(move |mut stream| async move {
            let head = fake_proxies::read_head(&mut stream).await?;
            let response = if head.starts_with(b"PUT") {
                answer
            } else {
                "HTTP/1.1 204 No Content\r\n\r\n"
            };
            stream.write_all(response.as_bytes()).await?;
            stream.shutdown().await
        })
        .await;
        harness.set_bindings("p", 0, &[]);
        let monitored = proxy_with_url("p", http_endpoint(address), "http://127.0.0.1:1/");
        harness.engine.upsert(with_logins(monitored));
        let outdated = || harness.engine.verdict("p").unwrap().outdated_logins.clone();
        harness.run_until(async || outdated().is_some()).await;
        let message = outdated().unwrap().message;
        assert!(message.ends_with(wanted), "{message}");
    }
}

#[tokio::test]
async fn a_machine_that_takes_no_list_stays_healthy() {
    let harness = Harness::new().await;
    let address = fake_proxies::responding("HTTP/1.1 204 No Content\r\n\r\n").await;
    harness.set_bindings("p", 0, &[]);
    let monitored = proxy_with_url("p", http_endpoint(address), "http://127.0.0.1:1/");
    harness.engine.upsert(with_logins(monitored));
    harness
        .wait_for_outdated("p", Some("ListNotAccepted"))
        .await;
}

#[tokio::test]
async fn a_leader_whose_clock_is_behind_continues_above_the_serial_of_the_machine() {
    let earlier = Harness::new().await;
    let machine = earlier.machine_with_key().await;
    earlier.clock.advance(Duration::from_hours(24 * 365));
    earlier.set_bindings("p", 2, &[2]);
    let monitored = with_logins(proxy("p", machine.clone()));
    earlier.engine.upsert(monitored.clone());
    earlier.wait_for_status(&machine, "p", 1, 407).await;

    // The earlier leader's clock stands still from here on.
    let later = Harness::new().await;
    later.set_bindings("p", 2, &[]);
    later.engine.upsert(monitored);
    later.wait_for_status(&machine, "p", 2, 407).await;
}

#[tokio::test]
async fn a_leader_whose_clock_is_behind_ends_the_logins_of_a_proxy_that_was_deleted_before_its_start()
 {
    let earlier = Harness::new().await;
    let machine = earlier.machine_with_key().await;
    earlier.clock.advance(Duration::from_hours(24 * 365));
    earlier.set_bindings("p", 2, &[2]);
    let monitored = with_logins(proxy("p", machine.clone()));
    earlier.engine.upsert(monitored.clone());
    earlier.wait_for_status(&machine, "p", 1, 407).await;

    let later = Harness::new().await;
    later.engine.upsert(monitored);
    assert_eq!(later.engine.end_logins("p"), Some(LastList::Sending));
    assert_eq!(later.end_logins("p").await, LastList::Confirmed);
    assert_eq!(later.status(&machine, "p", 2).await, 407);
}

#[tokio::test]
async fn logins_end_although_the_secret_has_got_a_wrong_key() {
    let harness = Harness::new().await;
    let machine = harness.machine_with_key().await;
    harness.set_bindings("p", 3, &[2, 3]);
    let mut monitored = with_logins(proxy("p", machine.clone()));
    harness.engine.upsert(monitored.clone());
    harness.wait_for_status(&machine, "p", 1, 407).await;

    monitored.logins.as_mut().unwrap().key = SigningKey::new(&"x".repeat(32)).unwrap();
    harness.engine.upsert(monitored);
    harness.set_bindings("p", 3, &[3]);
    harness.wait_for_status(&machine, "p", 2, 407).await;
    let accepted = harness.engine.accepted_key("p");
    assert_eq!(accepted, Some((machine.clone(), key())));
    assert_eq!(harness.end_logins("p").await, LastList::Confirmed);
    assert_eq!(harness.status(&machine, "p", 3).await, 407);
}

#[tokio::test]
async fn the_last_list_is_given_up_after_fifteen_attempts() {
    let harness = Harness::new().await;
    let attempts = Arc::new(parking_lot::Mutex::new(0));
    let counted = Arc::clone(&attempts);
    let (address, _) = fake_proxies::proxy(move |mut stream| {
        let counted = Arc::clone(&counted);
        async move {
            let head = fake_proxies::read_head(&mut stream).await?;
            *counted.lock() += usize::from(head.starts_with(b"PUT"));
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
            stream.shutdown().await
        }
    })
    .await;
    let monitored = proxy_with_url("p", http_endpoint(address), "http://127.0.0.1:1/");
    harness.engine.upsert(with_logins(monitored));
    // The engine has not run yet, so it sends no other list.
    assert_eq!(harness.engine.end_logins("p"), Some(LastList::Sending));
    let result = harness.end_logins("p").await;
    assert!(matches!(result, LastList::GivenUp(_)), "{result:?}");
    assert_eq!(*attempts.lock(), 15);
}

#[tokio::test]
async fn the_logins_of_a_deleted_proxy_end_and_those_of_its_successor_work() {
    let harness = Harness::new().await;
    let machine = harness.machine_with_key().await;
    harness.set_bindings("old", 5, &[5]);
    let old = with_logins(proxy("old", machine.clone()));
    harness.engine.upsert(old);
    harness.wait_for_status(&machine, "old", 4, 407).await;

    harness.engine.remove("old");
    harness.wait_for_status(&machine, "old", 5, 407).await;
    assert_eq!(harness.status(&machine, "old", 6).await, 407);

    // The lease API does not know the new Proxy yet.
    let new = with_logins(proxy("new", machine.clone()));
    harness.engine.upsert(new);
    harness.wait_for_status(&machine, "new", 5, 200).await;
    assert_eq!(harness.status(&machine, "old", 5).await, 407);
}
