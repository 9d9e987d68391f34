//! Tests that the mock cloud keeps its state across restarts and crashes. Most tests run it as a
//! process, and kill that.

use std::{os::unix::fs::MetadataExt, path::Path, process::Stdio, time::Duration};

use crate::common::{
    DEADLINE, ZONE, connect, exchange, request, running, start, wait_for, with_auth,
};
use mock_cloud::{
    Config, StartError, StateError,
    client::Client,
    faults::{Behaviour, FailWith},
    model::{ErrorCode, Labels, ListInstances},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::timeout,
};

/// Starts `mock-cloud serve` without delays, with its state in this directory.
async fn spawn(state: &Path) -> (Child, Client) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_mock-cloud"))
        .args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--provision-delay",
            "0s",
        ])
        .args(["--delete-delay", "0s", "--state"])
        .arg(state)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = timeout(DEADLINE, lines.next_line())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let url = line.strip_prefix("listening on ").unwrap();
    (child, Client::with_base(url.to_owned()))
}

/// Restarts the cloud and checks that it still has these instances.
async fn check_instances_after_restart(
    mut child: Child,
    state: &Path,
    names: impl IntoIterator<Item = String>,
) {
    child.kill().await.unwrap();
    let (mut child, client) = spawn(state).await;
    for name in names {
        let instance = client.get(ZONE, &name).await;
        instance.expect("an answered create is kept");
    }
    child.kill().await.unwrap();
}

#[tokio::test]
async fn instances_keep_their_addresses_after_kill_9() {
    let state = tempfile::tempdir().unwrap();
    let (mut child, client) = spawn(state.path()).await;
    let (plain, proxy) = running(&client, &request("plain")).await;
    let (locked, _) = running(&client, &with_auth("locked")).await;
    client.create(ZONE, &request("gone")).await.unwrap();
    client.delete(ZONE, "gone").await.unwrap();
    client
        .set_behaviour(ZONE, "locked", &Behaviour::RejectAuth)
        .await
        .unwrap();
    client.fail_next_creates(1, FailWith::Quota).await.unwrap();
    let calls = client.calls().await.unwrap();

    child.kill().await.unwrap();
    tokio::net::TcpStream::connect(proxy)
        .await
        .expect_err("the proxies end with the cloud");

    let (mut child, client) = spawn(state.path()).await;
    assert_eq!(client.get(ZONE, "plain").await.unwrap(), plain);
    assert_eq!(client.get(ZONE, "locked").await.unwrap(), locked);
    let gone = client.get(ZONE, "gone").await.unwrap_err();
    assert_eq!(gone.code(), Some(ErrorCode::NotFound));
    let target = crate::common::target().await;
    let get = format!("GET http://{target}/ HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let answer = exchange(proxy, &get).await;
    assert!(answer.contains(&plain.ip.unwrap().to_string()), "{answer}");
    let refused = client
        .create(ZONE, &request("new"))
        .await
        .expect_err("the fault is kept");
    assert_eq!(refused.code(), Some(ErrorCode::QuotaExceeded));
    // The three creates and the delete from before the kill are still recorded.
    assert_eq!(client.calls().await.unwrap()[..4], calls);
    let created = client.create(ZONE, &request("new")).await.unwrap();
    assert_ne!(created.instance.id, plain.id, "IDs are never reused");
    assert_eq!(
        client
            .created_instances(&Labels::new())
            .await
            .unwrap()
            .len(),
        4
    );
    child.kill().await.unwrap();
}

#[tokio::test]
async fn sigterm_closes_all_ports() {
    let state = tempfile::tempdir().unwrap();
    let (mut child, client) = spawn(state.path()).await;
    let (_, proxy) = running(&client, &request("one")).await;
    let _open = connect(proxy).await;
    let id = child.id().unwrap().to_string();
    let sent = Command::new("kill")
        .args(["-TERM", &id])
        .status()
        .await
        .unwrap();
    assert!(sent.success());
    let status = timeout(DEADLINE, child.wait()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
    tokio::net::TcpStream::connect(proxy).await.unwrap_err();
}

#[tokio::test]
async fn answered_creates_survive_kill_9_under_load() {
    let state = tempfile::tempdir().unwrap();
    let (mut child, client) = spawn(state.path()).await;
    // Each worker sends the names of its answered creates, until the cloud is killed.
    let (done, mut answered) = tokio::sync::mpsc::unbounded_channel();
    let mut tasks = tokio::task::JoinSet::new();
    for worker in 0..4 {
        let client = client.clone();
        let done = done.clone();
        tasks.spawn(async move {
            for index in 0.. {
                let name = format!("w{worker}-{index}");
                if client.create(ZONE, &request(&name)).await.is_err() {
                    break;
                }
                done.send(name).expect("the test listens");
            }
        });
    }
    drop(done);
    let mut names = Vec::new();
    for _ in 0..40 {
        names.push(answered.recv().await.unwrap());
    }
    child.kill().await.unwrap();
    tasks.join_all().await;
    while let Some(name) = answered.recv().await {
        names.push(name);
    }
    check_instances_after_restart(child, state.path(), names).await;
}

#[tokio::test]
async fn a_client_that_disconnects_during_a_call_does_not_break_the_next_write() {
    let state = tempfile::tempdir().unwrap();
    let (child, client) = spawn(state.path()).await;
    for index in 0..100 {
        let time_limit = Duration::from_micros(100 * (index % 20));
        let disconnecting = client.clone().timeout(time_limit);
        let name = format!("disconnected-{index}");
        // The call may or may not have been carried out.
        drop(disconnecting.create(ZONE, &request(&name)).await);
        let name = format!("answered-{index}");
        client.create(ZONE, &request(&name)).await.unwrap();
    }
    let names = (0..100).map(|index| format!("answered-{index}"));
    check_instances_after_restart(child, state.path(), names).await;
}

#[tokio::test]
async fn only_one_cloud_can_use_a_directory() {
    let state = tempfile::tempdir().unwrap();
    let config = || Config {
        directory: Some(state.path().to_owned()),
        ..Config::default()
    };
    let cloud = start(config()).await;
    let any = ([127, 0, 0, 1], 0).into();
    let clock = runtime_kit::SystemClock::shared();
    let second = mock_cloud::start(config(), any, clock.clone())
        .await
        .unwrap_err();
    assert!(
        matches!(second, StartError::Open(StateError::InUse(_))),
        "{second:?}"
    );
    cloud.stop().await;
    wait_for(async || mock_cloud::start(config(), any, clock.clone()).await.ok())
        .await
        .stop()
        .await;
}

#[tokio::test]
async fn a_damaged_state_is_reported_with_its_path_and_not_overwritten() {
    let state = tempfile::tempdir().unwrap();
    let path = state.path().join("state.json");
    std::fs::write(&path, b"{\"half\":").unwrap();
    let config = Config {
        directory: Some(state.path().to_owned()),
        ..Config::default()
    };
    let clock = runtime_kit::SystemClock::shared();
    let any = ([127, 0, 0, 1], 0).into();
    let error = mock_cloud::start(config, any, clock).await.unwrap_err();
    assert!(
        runtime_kit::chain(&error)
            .to_string()
            .contains("state.json"),
        "{error}"
    );
    assert_eq!(std::fs::read(&path).unwrap(), b"{\"half\":");
}

async fn names(client: &Client) -> Vec<String> {
    let instances = client.list(&ListInstances::default()).await.unwrap();
    instances.into_iter().map(|found| found.name).collect()
}

#[tokio::test]
async fn the_state_of_version_0_2_0_is_read_completely() {
    let state = tempfile::tempdir().unwrap();
    // This state has the instance `kept`, the deleted instance `gone`, the IDs 1 to 5 in use, and a
    // quota fault for the next delete.
    let released = include_str!("state_of_0_2_0.json");
    std::fs::write(state.path().join("state.json"), released).unwrap();
    let (mut child, client) = spawn(state.path()).await;
    let selection = ListInstances {
        zone: None,
        labels: Labels::from([("pool".to_owned(), "eu".to_owned())]),
    };
    let kept = client.get("local-a", "kept").await.unwrap();
    assert_eq!(kept.ip, Some([127, 31, 79, 1].into()));
    assert_eq!(client.list(&selection).await.unwrap(), [kept]);
    assert_eq!(client.operation("5").await.unwrap().target, "gone");
    assert_eq!(client.calls().await.unwrap().len(), 3);
    let created = client.created_instances(&Labels::new()).await.unwrap();
    let deleted: Vec<_> = created.iter().map(|it| it.deleted_at.is_some()).collect();
    assert_eq!(deleted, [false, true]);
    let refused = client.delete("local-a", "kept").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::QuotaExceeded));
    let new = client.create(ZONE, &request("new")).await.unwrap();
    assert_eq!(new.instance.id, "6");
    child.kill().await.unwrap();
}

#[tokio::test]
async fn the_bytes_written_grow_only_as_fast_as_the_instances() {
    let state = tempfile::tempdir().unwrap();
    let path = state.path().join("state.json");
    let (child, client) = spawn(state.path()).await;
    let all = || (0..100).map(|index| format!("instance-{index}"));
    let mut written = 0;
    let mut replaced = 0;
    let mut inode = 0;
    let mut length = 0;
    for name in all() {
        client.create(ZONE, &request(&name)).await.unwrap();
        let file = std::fs::metadata(&path).unwrap();
        // A new inode means that the whole file was written again.
        if file.ino() != inode {
            replaced += 1;
            length = 0;
        }
        written += file.len() - length;
        inode = file.ino();
        length = file.len();
    }
    assert!(replaced > 1, "the changes are merged from time to time");
    assert!(written < 3 * length, "{written} bytes for {length}");
    check_instances_after_restart(child, state.path(), all()).await;
}

#[tokio::test]
async fn an_interrupted_write_loses_only_its_own_changes() {
    let state = tempfile::tempdir().unwrap();
    let path = state.path().join("state.json");
    let (mut child, client) = spawn(state.path()).await;
    for name in ["first", "second", "interrupted"] {
        client.create(ZONE, &request(name)).await.unwrap();
    }
    child.kill().await.unwrap();
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 10]).unwrap();

    let (child, client) = spawn(state.path()).await;
    assert_eq!(names(&client).await, ["first", "second"]);
    client.create(ZONE, &request("later")).await.unwrap();
    let all = names(&client).await;
    check_instances_after_restart(child, state.path(), all).await;
}

#[tokio::test]
async fn a_failed_write_is_refused_and_the_next_one_stores_everything() {
    let state = tempfile::tempdir().unwrap();
    let (child, client) = spawn(state.path()).await;
    client.create(ZONE, &request("first")).await.unwrap();
    std::fs::remove_file(state.path().join("state.json")).unwrap();
    let refused = client.create(ZONE, &request("second")).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::BackendError));

    let all = names(&client).await;
    assert_eq!(all, ["first", "second"]);
    check_instances_after_restart(child, state.path(), all).await;
}
