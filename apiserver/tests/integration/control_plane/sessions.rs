//! Tests that a sticky session keeps its exit while its leases come and go and the server is
//! killed, and that its next lease says so if the exit is gone.

use serde_json::{Value, json};

use super::TestCluster;
use crate::lease;

/// Gets a lease for a session, and releases it. Returns its status.
async fn visit(cluster: &TestCluster, session: &str) -> Value {
    let spec = json!({"target": "shop.example.com", "session": session, "waitSeconds": 60});
    cluster.apply(&lease("visit", &spec));
    let bound = || {
        let status = cluster.lease("visit")?["status"].take();
        (status["phase"] == "Bound").then_some(status)
    };
    let status = cluster.until("the lease to be bound", bound).await;
    cluster.kubectl(&["-n", "crawlers", "delete", "proxylease", "visit"]);
    status
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_session_keeps_its_exit_when_the_server_is_killed_and_says_when_it_moves() {
    let mut cluster = TestCluster::start().await;
    let proxies = ["a", "b", "c"];
    for (number, name) in proxies.iter().enumerate() {
        cluster.proxy(name, 3, &format!("203.0.113.{number}"), &json!({}));
        cluster.accepting(name).await;
    }
    // Each account is a session, and gets an exit of its own.
    let accounts = ["account-1", "account-2", "account-3"];
    let mut exits = Vec::new();
    for account in accounts {
        let status = visit(&cluster, account).await;
        exits.push(status["exitIP"].as_str().unwrap().to_owned());
    }
    let mut different = exits.clone();
    different.sort();
    different.dedup();
    assert_eq!(different.len(), accounts.len(), "{exits:?}");

    cluster.kill();
    cluster.serve();
    cluster.available().await;
    for (account, exit) in accounts.iter().zip(&exits) {
        assert_eq!(visit(&cluster, account).await["exitIP"], **exit);
    }

    // When the proxy of the first session is deleted, that session has to move.
    let status = visit(&cluster, accounts[0]).await;
    let proxy = status["proxy"]["name"].as_str().unwrap();
    cluster.kubectl(&["-n", "crawlers", "delete", "proxy", proxy]);
    let find_condition = async || {
        let status = visit(&cluster, accounts[0]).await;
        let conditions = status["conditions"].as_array().unwrap().clone();
        conditions
            .into_iter()
            .find(|condition| condition["type"] == "SessionMoved")
    };
    // The server learns of the deletion a moment later.
    let moved = devcluster::wait_for("the session to move", super::DEADLINE, async || {
        Ok(find_condition().await)
    });
    assert_eq!(moved.await.unwrap()["reason"], "ExitGone");
}
