//! Tests leases on proxies that need a password. The password is never stored in the lease. Its
//! holder gets it in the response to the create, and from the subresource `credentials`. A request
//! returns its status code and its body.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const OTHER: Caller = Caller::named("system:serviceaccount:crawlers:other");
const MANAGER: Caller = Caller::named("manager");
/// The URL of the proxy `a` with its login, as the holder gets it.
const URL: &str = "http://me:p%40ss@a:3128";
/// The URL of that proxy without its login, as the stored lease has it.
const STORED_URL: &str = "http://a:3128";

/// Starts a server with the proxy `a`, which needs a password. `secret` takes the hosts that may
/// use the password, and the password. `protected_proxy` takes a name and the version of that
/// Secret.
async fn server_with_protected_proxy() -> Server {
    let server = Server::start().await;
    server.secret("a", "p@ss");
    server.protected_proxy("a", 1).await;
    server
}

fn url(lease: &Value) -> &str {
    lease["status"]["proxyURL"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn only_the_response_to_a_create_has_the_password() {
    let server = server_with_protected_proxy().await;
    let shop = lease("shop", &json!({}));
    let (code, preview) = server.create_at(&CRAWLER, &shop, "?dryRun=All").await;
    assert_eq!((code, url(&preview)), (201, STORED_URL), "{preview}");
    let (code, created) = server.create(&CRAWLER, &shop).await;
    assert_eq!((code, url(&created)), (201, URL), "{created}");

    let stored = server.get("shop").await.unwrap();
    assert_eq!(url(&stored), STORED_URL);
    let mut without_password = created.clone();
    without_password["status"]["proxyURL"] = json!(STORED_URL);
    assert_eq!(without_password, stored, "nothing else differs");
    assert_eq!(server.list().await, [stored]);

    let (code, repeated) = server.create(&CRAWLER, &shop).await;
    assert_eq!((code, repeated), (201, created));
    let (_, preview) = server.create_at(&CRAWLER, &shop, "?dryRun=All").await;
    assert_eq!(url(&preview), STORED_URL);
    // An object that is written back does not store the password.
    let labels = json!({"metadata": {"labels": {"a": "b"}}, "status": {"proxyURL": URL}});
    let (code, patched) = server.patch(&CRAWLER, "shop", &labels).await;
    assert_eq!((code, url(&patched)), (200, STORED_URL));
}

/// Waits until the stored lease `shop` has this proxy, and returns its condition `Bound`.
async fn bound_condition(server: &Server, proxy: &str) -> Value {
    let read = async || {
        let status = server.get("shop").await?["status"].take();
        let conditions = status["conditions"].as_array()?;
        let bound = conditions
            .iter()
            .find(|condition| condition["type"] == "Bound");
        bound.filter(|_| status["proxy"]["name"] == proxy).cloned()
    };
    server.until("the lease to have the proxy", read).await
}

/// Whether a condition tells the user how to get the password. It also asserts that the condition
/// does not reveal it.
fn says_where_the_password_is(condition: &Value) -> bool {
    let message = condition["message"].as_str().unwrap();
    assert!(!message.contains("p@ss") && !message.contains("p%40ss"));
    ["password", "create -o yaml", "subresource credentials"]
        .iter()
        .all(|words| message.contains(words))
}

#[tokio::test]
async fn a_lease_says_where_the_password_of_its_present_proxy_is() {
    let server = server_with_protected_proxy().await;
    let shop = lease("shop", &json!({"target": "shop.example.com"}));
    server.create(&CRAWLER, &shop).await;
    let first = bound_condition(&server, "a").await;
    assert!(says_where_the_password_is(&first), "{first}");

    // Bans move the lease to a proxy without a password, and then to another one that has one.
    let ban = json!({"result": "Banned", "then": "Replace"});
    server.proxy("open", 5);
    assert_eq!(server.report(&CRAWLER, "shop", &ban).await.0, 201);
    let second = bound_condition(&server, "open").await;
    assert_eq!(second["message"], "holds a slot of proxy crawlers/open");

    server.secret("*", "p@ss");
    server.protected_proxy("b", 1).await;
    assert_eq!(server.report(&CRAWLER, "shop", &ban).await.0, 201);
    let third = bound_condition(&server, "b").await;
    assert!(says_where_the_password_is(&third), "{third}");
    let (_, repeated) = server.create(&CRAWLER, &shop).await;
    assert_eq!(url(&repeated), "http://me:p%40ss@b:3128");
}

#[tokio::test]
async fn a_renewal_shows_that_the_proxy_has_got_a_password() {
    let server = Server::start().await;
    server.proxy("a", 5);
    server.create(&CRAWLER, &lease("shop", &json!({}))).await;
    let before = bound_condition(&server, "a").await;
    assert!(!says_where_the_password_is(&before), "{before}");

    server.secret("a", "p@ss");
    server.protected_proxy("a", 2).await;
    assert_eq!(server.renew(&CRAWLER, "shop").await.0, 201);
    let after = bound_condition(&server, "a").await;
    assert!(says_where_the_password_is(&after), "{after}");
    assert_eq!(after["lastTransitionTime"], before["lastTransitionTime"]);
}

#[tokio::test]
async fn only_the_holder_and_managers_get_the_credentials() {
    let server = server_with_protected_proxy().await;
    server.create(&CRAWLER, &lease("shop", &json!({}))).await;
    for caller in [&CRAWLER, &MANAGER] {
        let (code, credentials) = server.credentials(caller, "shop").await;
        assert_eq!(code, 201, "{credentials}");
        assert_eq!(credentials["kind"], "LeaseCredentials");
        let expected =
            json!({"proxyURL": URL, "username": "me", "password": "p@ss", "lastToken": 1});
        assert_eq!(credentials["status"], expected);
    }
    let (code, refused) = server.credentials(&OTHER, "shop").await;
    assert_eq!((code, &refused["reason"]), (403, &json!("Forbidden")));
    let (code, preview) = server.credentials(&CRAWLER, "shop?dryRun=All").await;
    assert_eq!((code, preview.get("status")), (201, None));

    // The Secret changes, and the operator has probed the proxy with the new password.
    server.secret("a", "new");
    server.protected_proxy("a", 2).await;
    let (_, credentials) = server.credentials(&CRAWLER, "shop").await;
    assert_eq!(credentials["status"]["password"], "new");
}

#[tokio::test]
async fn each_lease_on_a_gateway_has_a_session_of_its_own_and_keeps_it() {
    // A gateway chooses its exit by a random text in the login, which vendors call a session.
    let server = Server::start().await;
    server.secret("a", "p@ss");
    let session = json!({"usernameTemplate": "{{username}}-session-{{session}}", "alphabet": "xyz", "length": 32});
    let session = serde_json::from_value(session).unwrap();
    server.gateway("a", 1, Some(session)).await;
    let mut sessions = BTreeSet::new();
    for name in ["first", "second"] {
        let (_, created) = server.create(&CRAWLER, &lease(name, &json!({}))).await;
        let (_, credentials) = server.credentials(&CRAWLER, name).await;
        assert_eq!(credentials["status"]["proxyURL"], url(&created));
        let username = credentials["status"]["username"].as_str().unwrap();
        assert!(url(&created).contains(username));
        let session = username.strip_prefix("me-session-").unwrap();
        assert!(session.len() == 32, "{session}");
        sessions.insert(session.to_owned());
    }
    assert_eq!(sessions.len(), 2);
}

#[tokio::test]
async fn the_session_may_be_in_the_password() {
    let server = Server::start().await;
    // The password itself looks like a placeholder, which must not be filled in.
    server.secret("a", "p{{session}}");
    let session = json!({"passwordTemplate": "{{password}}_session-{{session}}"});
    let session = serde_json::from_value(session).unwrap();
    server.gateway("a", 1, Some(session)).await;
    let mut sessions = BTreeSet::new();
    for name in ["first", "second"] {
        let (_, created) = server.create(&CRAWLER, &lease(name, &json!({}))).await;
        let (_, credentials) = server.credentials(&CRAWLER, name).await;
        assert_eq!(credentials["status"]["username"], "me");
        let password = credentials["status"]["password"].as_str().unwrap();
        let session = password.strip_prefix("p{{session}}_session-").unwrap();
        assert!(url(&created).contains(&format!("_session-{session}@")));
        sessions.insert(session.to_owned());
    }
    assert_eq!(sessions.len(), 2);
}

#[tokio::test]
async fn a_proxy_without_a_password_has_a_url_too() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let (_, created) = server.create(&CRAWLER, &lease("shop", &json!({}))).await;
    assert_eq!(url(&created), STORED_URL);
    let (code, credentials) = server.credentials(&CRAWLER, "shop").await;
    let expected = json!({"proxyURL": STORED_URL, "lastToken": 1});
    assert_eq!((code, &credentials["status"]), (201, &expected));
}

#[tokio::test]
async fn a_lease_that_waited_gets_its_credentials_when_it_is_bound() {
    let server = Server::start().await;
    let (_, waiting) = server
        .create(&CRAWLER, &lease("shop", &json!({"waitSeconds": 60})))
        .await;
    assert_eq!(waiting["status"]["phase"], "Pending");
    let (code, refused) = server.credentials(&CRAWLER, "shop").await;
    assert_eq!((code, &refused["reason"]), (409, &json!("LeasePending")));
    server.secret("a", "p@ss");
    server.protected_proxy("a", 1).await;
    server
        .until("the lease to be bound", async || {
            let lease = server.get("shop").await?;
            (lease["status"]["phase"] == "Bound").then_some(())
        })
        .await;
    let (_, credentials) = server.credentials(&CRAWLER, "shop").await;
    assert_eq!(credentials["status"]["proxyURL"], URL);
}

#[tokio::test]
async fn a_proxy_whose_secret_cannot_be_read_is_not_leased() {
    let server = Server::start().await;
    server.protected_proxy("a", 1).await;
    let shop = lease("shop", &json!({}));
    let denial_message = async || {
        let (code, refused) = server.create(&CRAWLER, &shop).await;
        assert_eq!(
            (code, &refused["reason"]),
            (409, &json!("NoProxyAvailable"))
        );
        let cause = &refused["details"]["causes"][0]["reason"];
        assert_eq!(cause, "CredentialsUnavailable");
        refused["message"].as_str().unwrap().to_owned()
    };
    let message = denial_message().await;
    let command = "kubectl create rolebinding lease-apiserver-secrets -n crawlers \
                   --clusterrole=lease-apiserver-secrets \
                   --serviceaccount=proxy-operator:lease-apiserver";
    assert!(message.ends_with(command), "{message}");
    assert_eq!(server.active(), 0);

    // This Secret allows only another host. Otherwise, whoever may create proxies could read any
    // Secret through a lease.
    server.secret("other.example", "p@ss");
    let retry = async || {
        server.clock.advance(Duration::from_secs(6));
        server.credentials_read().await;
    };
    retry().await;
    server
        .until("the Secret to be read", async || {
            let message = denial_message().await;
            message.contains("does not allow its use").then_some(())
        })
        .await;

    server.secret("a", "p@ss");
    retry().await;
    let granted = async || {
        let (code, created) = server.create(&CRAWLER, &shop).await;
        (code == 201).then_some(created)
    };
    let created = server.until("a lease", granted).await;
    assert_eq!(url(&created), URL);
}
