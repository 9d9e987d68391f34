//! Tests probes through gateways, which give their clients different exits. At a *session gateway*, a session ID in the
//! login chooses the exit. A *rotating* gateway chooses another exit for each connection.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crawl_api::proxy::{Exit, ExitMode};
use serde_json::json;

use super::{Harness, fake_proxies, http_endpoint, proxy};
use crate::health::MonitoredProxy;
use crawl_api::proxy_credentials::Credentials;

/// The user name in the head of a CONNECT request.
fn username(head: &str) -> String {
    let login = head.split("Basic ").nth(1).unwrap();
    let login = STANDARD.decode(login.lines().next().unwrap()).unwrap();
    let login = String::from_utf8(login).unwrap();
    login.strip_suffix(":secret").unwrap().to_owned()
}

#[tokio::test]
async fn each_probe_of_a_session_gateway_has_a_session_of_its_own_and_its_exit_is_not_published() {
    let mut harness = Harness::new().await;
    let (gateway, mut heads) = fake_proxies::recording().await;
    let exit = json!({"mode": "Session", "session": {
        "usernameTemplate": "{{username}}-s-{{session}}", "length": 12, "alphabet": "0123456789",
    }});
    let verdict = harness
        .first_verdict(MonitoredProxy {
            credentials: Some(Credentials {
                username: "customer-x".into(),
                password: "secret".into(),
            }),
            exit: serde_json::from_value(exit).unwrap(),
            ..proxy("one", http_endpoint(gateway))
        })
        .await;
    assert_eq!(verdict.reason, "ProbeSucceeded", "{verdict:?}");
    assert_eq!(verdict.exit_ip, None);
    assert!(verdict.message.ends_with("the gateway has many exits"));
    harness.probe_again().await;
    harness.probe_again().await;
    let mut sessions = HashSet::new();
    for _ in 0..3 {
        let username = username(&heads.recv().await.unwrap());
        let session = username.strip_prefix("customer-x-s-").unwrap();
        assert_eq!(session.len(), 12);
        assert!(
            session.bytes().all(|byte| byte.is_ascii_digit()),
            "{session}"
        );
        sessions.insert(session.to_owned());
    }
    assert_eq!(sessions.len(), 3);
    assert_eq!(harness.engine.verdict("one"), Some(verdict), "unchanged");
}

#[tokio::test]
async fn the_exit_of_a_rotating_gateway_is_not_published() {
    let mut harness = Harness::new().await;
    let (gateway, _heads) = fake_proxies::recording().await;
    let verdict = harness
        .first_verdict(MonitoredProxy {
            exit: Exit {
                mode: ExitMode::Rotating,
                session: None,
            },
            ..proxy("one", http_endpoint(gateway))
        })
        .await;
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.exit_ip, None);
}

#[test]
fn probes_use_the_password_template() {
    let exit = json!({"mode": "Session", "session": {
        "passwordTemplate": "{{password}}_s-{{session}}", "length": 4, "alphabet": "77",
    }});
    let gateway = MonitoredProxy {
        credentials: Some(Credentials {
            username: "me".into(),
            password: "secret".into(),
        }),
        exit: serde_json::from_value(exit).unwrap(),
        ..proxy("one", http_endpoint("127.0.0.1:1".parse().unwrap()))
    };
    let url = "https://example.com/".parse().unwrap();
    let sent = gateway.probe_credentials(&url).unwrap();
    assert_eq!(&*sent.username, "me");
    // The alphabet has only the digit 7, so the random session is always 7777.
    assert_eq!(&*sent.password, "secret_s-7777");
}
