//! Tests that the server still understands two things that release 0.7.0 first stored: the identity of a lease's holder,
//! and the bindings of a proxy that has a login for each lease.
//!
//! Beside such a store, `worker.json` has the identity that holds two of its leases, as Kubernetes reported it.
//! `logins.json` has what the old server gave to the leases of the proxy `p5`.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::auth::User;
use serde::Deserialize;
use serde_json::json;

use super::{CRAWLER, Caller, Fixture, Server, stores_since, token};
use crate::in_process::access::SECONDS_TO_REVOKE;
use crate::lease;

const WORKERS_LEASES: [&str; 2] = ["lease-4", "lease-14"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Logins {
    pub(super) key: String,
    /// The proxy URL of each lease, by the name of the lease.
    urls: BTreeMap<String, String>,
    /// The token of the proxy's newest binding, which has ended.
    ended_token: i64,
}

#[derive(Deserialize)]
struct Identity {
    username: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Fixture {
    /// Returns `None` for a store from before 0.7.0.
    pub(super) fn logins(&self) -> Option<Logins> {
        let file = self.folder.path().join("logins.json");
        file.exists()
            .then(|| serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap())
    }

    fn worker(&self) -> User {
        let text = std::fs::read(self.folder.path().join("worker.json")).unwrap();
        let identity: Identity = serde_json::from_slice(&text).unwrap();
        User {
            name: identity.username,
            uid: identity.uid,
            groups: identity.groups,
            extra: identity.extra,
        }
    }
}

/// Runs `check` with a server on each store, and with one on each restored backup.
#[expect(
    clippy::print_stdout,
    reason = "a failing test shows which store it has opened"
)]
async fn check_stores_and_backups(check: impl AsyncFn(&Fixture, Server)) {
    for name in stores_since("96a04aba") {
        let fixture = Fixture::unpack(name);
        println!("the store {name}");
        check(&fixture, fixture.start().await).await;
        println!("the backup {name}");
        let restored = Arc::new(fixture.restore_released_backup());
        check(&fixture, fixture.start_on(restored).await).await;
    }
}

/// The user name and the password in a proxy URL.
fn login(url: &str) -> &str {
    url.split_once('@').unwrap().0
}

#[tokio::test]
#[ignore = "group: slow"]
async fn the_holders_in_released_stores_are_checked_with_their_whole_identity() {
    check_stores_and_backups(async |fixture: &Fixture, server: Server| {
        let worker = fixture.worker();
        let name = worker.name.clone();
        // The worker keeps its leases only if no part of its identity is missing.
        server.allow_users(move |user| user.name != worker.name || *user == worker);
        server.pass_seconds(SECONDS_TO_REVOKE).await;
        assert_eq!(server.active(), 20);

        server.allow_users(move |user| user.name != name);
        server.pass_seconds(SECONDS_TO_REVOKE).await;
        for lease in WORKERS_LEASES {
            server.assert_revoked(lease, "may not create").await;
        }
        assert_eq!(server.active(), 20 - WORKERS_LEASES.len());
    })
    .await;
}

#[tokio::test]
#[ignore = "group: slow"]
async fn the_live_logins_in_released_stores_stay_and_the_ended_ones_never_return() {
    check_stores_and_backups(async |fixture: &Fixture, server: Server| {
        let logins = fixture.logins().unwrap();
        assert!(!logins.urls.is_empty());
        let mut live = Vec::new();
        for (name, url) in &logins.urls {
            let (code, answer) = server.credentials(&Caller::named("manager"), name).await;
            assert_eq!(code, 201, "{answer}");
            let present = answer["status"]["proxyURL"].as_str().unwrap();
            assert_eq!(login(present), login(url));
            live.push(token(&server.get(name).await.unwrap()));
        }
        live.sort_unstable();
        let bindings = server.bindings_with("p5", &live).await;
        assert!(!bindings.admits(logins.ended_token));

        // The five free slots include that of the ended binding.
        let mut new_tokens = Vec::new();
        for number in 0..5 {
            let new = lease(&format!("new-{number}"), &json!({}));
            let (_, new) = server.create(&CRAWLER, &new).await;
            if new["status"]["proxy"]["name"] == "p5" {
                new_tokens.push(token(&new));
            }
        }
        assert!(*new_tokens.iter().min().unwrap() > logins.ended_token);
    })
    .await;
}
