//! Tests sticky sessions. All leases with the same `spec.session` get the same exit, and a lease
//! that cannot have it says why in its condition `SessionMoved`. A request returns its status code
//! and its body.

use std::time::Duration;

use crawl_api::proxy::ExitSession;
use runtime_kit::clock::Clock;
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const EXITS: [(&str, &str); 3] = [
    ("a", "203.0.113.1"),
    ("b", "203.0.113.2"),
    ("c", "203.0.113.3"),
];

async fn server() -> Server {
    let server = Server::start().await;
    add_proxies(&server);
    server
}

fn add_proxies(server: &Server) {
    for (name, exit) in EXITS {
        server.proxy_with_exit(name, 2, exit);
    }
}

/// The spec of a lease of this session.
fn spec(session: &str) -> Value {
    json!({"target": "shop.example.com", "session": session})
}

async fn create(server: &Server, name: &str, spec: &Value) -> Value {
    let (code, created) = server.create(&CRAWLER, &lease(name, spec)).await;
    assert_eq!(code, 201, "{created}");
    created
}

async fn delete(server: &Server, name: &str) {
    assert_eq!(server.delete(&CRAWLER, name).await.0, 200);
}

/// Reason of the condition `SessionMoved`.
fn reason_of_move(lease: &Value) -> Option<&str> {
    let conditions = lease["status"]["conditions"].as_array()?;
    let moved = conditions
        .iter()
        .find(|condition| condition["type"] == "SessionMoved")?;
    moved["reason"].as_str()
}

async fn wait_until_bound(server: &Server, name: &str) -> Value {
    let is_bound = async || {
        let lease = server.get(name).await?;
        (lease["status"]["phase"] == "Bound").then_some(lease)
    };
    server.until("the lease to be bound", is_bound).await
}

#[tokio::test]
async fn a_session_returns_to_its_exit_after_a_release_and_a_restart() {
    let server = server().await;
    let first = create(&server, "x", &spec("account-1")).await;
    let exit = &first["status"]["exitIP"];
    delete(&server, "x").await;
    let other = create(&server, "other", &spec("account-2")).await;
    assert_ne!(&other["status"]["exitIP"], exit);
    let again = create(&server, "x", &spec("account-1")).await;
    assert_eq!(&again["status"]["exitIP"], exit);
    assert_eq!(reason_of_move(&again), None);

    // The lease expires.
    server.clock.advance(Duration::from_mins(6));
    let expired = async || (server.active() == 0).then_some(());
    server.until("the lease to expire", expired).await;
    let server = server.restarted(Duration::from_hours(3)).await;
    add_proxies(&server);
    let again = create(&server, "y", &spec("account-1")).await;
    assert_eq!(&again["status"]["exitIP"], exit);
}

#[tokio::test]
async fn a_session_that_has_moved_says_so_and_one_that_may_not_is_refused_with_advice() {
    let server = server().await;
    let first = create(&server, "x", &spec("account-1")).await;
    delete(&server, "x").await;
    let exit = first["status"]["exitIP"].as_str().unwrap();
    let until = server.clock.now() + Duration::from_hours(2);
    let until = until.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let cooldown = json!({"exitIP": exit, "target": "shop.example.com", "until": until});
    let owner = Caller::named("owner");
    assert_eq!(server.create_cooldown(&owner, &cooldown).await.0, 201);

    // The session's exit is in a cooldown. With the policy `Required`, a lease is denied or waits.
    let mut required = spec("account-1");
    required["sessionPolicy"] = json!("Required");
    let (code, refused) = server.create(&CRAWLER, &lease("x", &required)).await;
    assert_eq!(
        (code, &refused["reason"]),
        (409, &json!("NoProxyAvailable"))
    );
    let message = refused["message"].as_str().unwrap();
    assert!(
        message.contains("1 InCooldown, 2 OtherExit") && message.contains("sessionPolicy"),
        "{message}"
    );
    required["waitSeconds"] = json!(3600);
    let waiting = create(&server, "waiting", &required).await;
    assert_eq!(waiting["status"]["phase"], "Pending");

    // With the default policy, a lease gets another exit for the time being.
    let substitute = create(&server, "x", &spec("account-1")).await;
    assert_eq!(reason_of_move(&substitute), Some("ExitUnavailable"));
    assert_ne!(substitute["status"]["exitIP"], exit);
    delete(&server, "x").await;

    // When the cooldown is deleted, leases of both kinds get the session's own exit.
    let cooldowns = server.cooldowns().await;
    let name = cooldowns[0]["metadata"]["name"].as_str().unwrap();
    assert_eq!(server.delete_cooldown(&owner, name).await.0, 200);
    let waited = wait_until_bound(&server, "waiting").await;
    assert_eq!(waited["status"]["exitIP"], exit);
    let back = create(&server, "x", &spec("account-1")).await;
    assert_eq!(back["status"]["exitIP"], exit);
    assert_eq!(reason_of_move(&back), None);
}

#[tokio::test]
async fn a_replaced_exit_is_that_of_the_session_from_then_on() {
    let server = server().await;
    let first = create(&server, "x", &spec("account-1")).await;
    let ban = json!({"result": "Banned", "then": "Replace"});
    assert_eq!(server.report(&CRAWLER, "x", &ban).await.0, 201);
    let second = wait_until_bound(&server, "x").await;
    assert_ne!(second["status"]["exitIP"], first["status"]["exitIP"]);
    assert_eq!(reason_of_move(&second), Some("ExitReplaced"));
    delete(&server, "x").await;
    for cooldown in server.cooldowns().await {
        let name = cooldown["metadata"]["name"].as_str().unwrap();
        let owner = Caller::named("owner");
        assert_eq!(server.delete_cooldown(&owner, name).await.0, 200);
    }
    let third = create(&server, "x", &spec("account-1")).await;
    assert_eq!(third["status"]["exitIP"], second["status"]["exitIP"]);
}

#[tokio::test]
async fn a_session_returns_to_an_exit_that_was_rate_limited() {
    let server = server().await;
    let first = create(&server, "x", &spec("account-1")).await;
    let limited = json!({"result": "RateLimited", "then": "Replace"});
    assert_eq!(server.report(&CRAWLER, "x", &limited).await.0, 201);
    let second = wait_until_bound(&server, "x").await;
    assert_ne!(second["status"]["exitIP"], first["status"]["exitIP"]);
    assert_eq!(reason_of_move(&second), Some("ExitUnavailable"));
    delete(&server, "x").await;
    server.clock.advance(Duration::from_mins(3));
    let third = create(&server, "x", &spec("account-1")).await;
    assert_eq!(third["status"]["exitIP"], first["status"]["exitIP"]);
}

#[tokio::test]
async fn a_session_has_one_exit_at_a_gateway_until_a_ban() {
    let server = Server::start().await;
    server.secret("a", "p@ss");
    let template = json!({"usernameTemplate": "{{username}}-session-{{session}}"});
    let template: ExitSession = serde_json::from_value(template).unwrap();
    server.gateway("a", 1, Some(template)).await;
    // A gateway chooses the exit by a text in the login, so the same URL means the same exit.
    let url = async |name: &str, session: &str| {
        let created = create(&server, name, &spec(session)).await;
        let (_, credentials) = server.credentials(&CRAWLER, name).await;
        assert_eq!(
            credentials["status"]["proxyURL"],
            created["status"]["proxyURL"]
        );
        created["status"]["proxyURL"].as_str().unwrap().to_owned()
    };
    let first = url("x", "account-1").await;
    assert_eq!(url("y", "account-1").await, first);
    assert_ne!(url("other", "account-2").await, first);
    let ban = json!({"result": "Banned"});
    for name in ["x", "y"] {
        assert_eq!(server.report(&CRAWLER, name, &ban).await.0, 201);
        delete(&server, name).await;
    }
    let second = url("x", "account-1").await;
    assert_ne!(second, first);
    assert_eq!(url("y", "account-1").await, second, "one ban counts once");
}

#[tokio::test]
async fn fields_of_sessions_are_checked() {
    let server = server().await;
    for (spec, field) in [
        (json!({"sessionPolicy": "Required"}), "spec.sessionPolicy"),
        (json!({"sessionTTLSeconds": 3600}), "spec.sessionTTLSeconds"),
        (
            json!({"session": "a", "sessionTTLSeconds": 1}),
            "spec.sessionTTLSeconds",
        ),
        (json!({"session": ""}), "spec.session"),
    ] {
        let (code, refused) = server.create(&CRAWLER, &lease("x", &spec)).await;
        assert_eq!(code, 422, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["field"], field, "{refused}");
    }
    // A repeated create may write the default.
    create(&server, "x", &spec("account-1")).await;
    let mut same = spec("account-1");
    same["sessionTTLSeconds"] = json!(86_400);
    create(&server, "x", &same).await;
    let (code, _) = server
        .create(&CRAWLER, &lease("x", &spec("account-2")))
        .await;
    assert_eq!(code, 409);
}

#[tokio::test]
async fn a_dry_run_says_the_same_as_the_create_if_the_exit_is_gone() {
    let server = server().await;
    let first = create(&server, "x", &spec("account-1")).await;
    delete(&server, "x").await;
    let uid = first["status"]["proxy"]["uid"].as_str().unwrap();
    server
        .context
        .allocator
        .observe_proxy_deletion(uid, "ProxyGone");
    let mut required = spec("account-1");
    required["sessionPolicy"] = json!("Required");
    required["waitSeconds"] = json!(60);
    for query in ["?dryRun=All", ""] {
        let (code, refused) = server
            .create_at(&CRAWLER, &lease("x", &required), query)
            .await;
        assert_eq!(code, 409, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["reason"], "SessionExitGone");
        let (_, made) = server
            .create_at(&CRAWLER, &lease("x", &spec("account-1")), query)
            .await;
        assert_eq!(reason_of_move(&made), Some("ExitGone"), "{query}");
    }
}
