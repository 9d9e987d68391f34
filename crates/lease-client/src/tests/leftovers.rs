//! Tests which leases a client with a clean-up deletes, and how often it looks for them.

use std::time::Duration;

use crawl_api::names::{LABEL_CLIENT, LABEL_NETWORK};
use serde_json::{Value, json};

use super::hold;
use super::server::Server;
use crate::LeaseClient;

/// Returns the labels of a lease of this client.
async fn labels_of(client: &LeaseClient) -> Value {
    let lease = hold(client).await;
    let stored = client.get(lease.name()).await.unwrap();
    lease.release().await;
    json!(stored.object.metadata.labels)
}

fn add(server: &Server, name: &str, labels: &Value, holder: &Value) {
    let metadata = json!({"name": name, "uid": name, "labels": labels});
    let lease = json!({"metadata": metadata, "spec": {}, "status": {"holder": holder}});
    server.state().change(name, |stored| *stored = lease);
}

#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn only_the_leases_of_dead_processes_of_the_same_pod_are_deleted_before_the_first_lease() {
    for is_pod in [true, false] {
        let server = Server::default();
        let neighbour = server.client().with_cleanup();
        let alive = labels_of(&neighbour).await;
        let network = &alive[LABEL_NETWORK];
        let name = LeaseClient::new_name();
        let dead = json!({LABEL_CLIENT: name, LABEL_NETWORK: network});
        let elsewhere = json!({LABEL_CLIENT: name, LABEL_NETWORK: "other"});
        let unreadable = json!({LABEL_CLIENT: "No_Name", LABEL_NETWORK: network});
        let our_pod = json!({"username": "crawler", "podUID": "1"});
        let other_pod = json!({"username": "crawler", "podUID": "2"});
        let other_user = json!({"username": "other", "podUID": "1"});
        add(&server, "dead", &dead, &our_pod);
        add(&server, "alive", &alive, &our_pod);
        add(&server, "elsewhere", &elsewhere, &our_pod);
        add(&server, "unreadable", &unreadable, &our_pod);
        add(&server, "named", &json!({LABEL_CLIENT: name}), &our_pod);
        add(&server, "other-pod", &dead, &other_pod);
        add(&server, "other-user", &dead, &other_user);
        add(&server, "no-pod", &dead, &json!({"username": "crawler"}));
        let extra = is_pod.then(|| json!({"authentication.kubernetes.io/pod-uid": ["1"]}));
        server.state().user = json!({"username": "crawler", "extra": extra});
        server.state().log.clear();

        let _lease = hold(&server.client().with_cleanup()).await;

        let state = server.state();
        assert_eq!(state.has("dead"), !is_pod);
        let before_create = state.log.iter().take_while(|it| **it != "create");
        let deletes = before_create.filter(|it| **it == "delete").count();
        assert_eq!(deletes, usize::from(is_pod));
        assert_eq!(state.count("delete"), deletes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_released_lease_that_comes_back_is_released_again() {
    let server = Server::default();
    let client = server.client().with_cleanup();
    let labels = labels_of(&client).await;
    let held = hold(&client).await;
    let released = hold(&client).await;
    let name = released.name().to_owned();
    released.release().await;

    add(&server, &name, &labels, &Value::Null);
    client.suspect_restore();

    server.wait_until(|it| !it.has(&name)).await;
    assert!(server.state().has(held.name()));
}

#[tokio::test(start_paused = true)]
async fn a_role_that_cannot_list_gets_its_leases_and_is_not_asked_again() {
    let server = Server::default();
    server.state().forbidden = vec!["list"];
    let client = server.client().with_cleanup();
    let _leases = [hold(&client).await, hold(&client).await];
    tokio::time::sleep(Duration::from_mins(4)).await;
    // The other list is that of the shared watch.
    assert_eq!(server.state().count("list"), 2);
}

#[tokio::test(start_paused = true)]
async fn sweeps_become_rare_while_a_lease_waits_and_stop_afterwards() {
    let server = Server::default();
    let client = server.client().with_cleanup();
    client.sweep_before_create().await;
    let waiting = client.leftovers.as_ref().unwrap().note_waiting();
    tokio::time::sleep(Duration::from_mins(10)).await;
    let lists = server.state().count("list");
    assert!((20..=25).contains(&lists), "{lists}");

    drop(waiting);
    tokio::time::sleep(Duration::from_mins(10)).await;
    assert_eq!(server.state().count("list"), lists);
}
