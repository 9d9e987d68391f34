//! Tests the server on an etcd that has reached its quota. Creates and renewals then get status
//! 507. Leases do not expire meanwhile, but can still end in all other ways.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::etcd::{EtcdStore, Options};
use aggregated_api::store::{Error, Op, Store};
use bytes::Bytes;
use devcluster::binaries::{Binaries, Binary};
use devcluster::ports::ReservedPort;
use devcluster::{Process, ProcessGroup, wait_for};
use runtime_kit::SteppedClock;
use serde_json::{Value, json};

use super::access::SECONDS_TO_REVOKE;
use super::binding_log::Log;
use super::logins::KEY;
use super::{Caller, Server};
use crate::lease;

const ALICE: Caller = Caller::named("alice");
const TIMEOUT: Duration = Duration::from_mins(2);
const MIB: u32 = 1 << 20;

/// An etcd of this test alone, with a quota in bytes.
struct Etcd {
    url: String,
    peer: String,
    process: Option<Process>,
    group: ProcessGroup,
    folder: tempfile::TempDir,
    _ports: [ReservedPort; 2],
}

impl Etcd {
    async fn start(quota: u32) -> Self {
        let ports = [(); 2].map(|()| ReservedPort::reserve().unwrap());
        let [url, peer] = ports
            .each_ref()
            .map(|port| format!("http://127.0.0.1:{}", port.number()));
        let folder = tempfile::tempdir().unwrap();
        let mut etcd = Self {
            url,
            peer,
            process: None,
            group: ProcessGroup::start(&folder.path().join("logs"), None).unwrap(),
            folder,
            _ports: ports,
        };
        etcd.serve(quota).await;
        etcd
    }

    /// Starts etcd, or restarts it with another quota.
    async fn serve(&mut self, quota: u32) {
        if let Some(process) = self.process.take() {
            process.kill9().unwrap();
        }
        let binaries = tokio::task::spawn_blocking(|| Binaries::ensure(&[Binary::Etcd]))
            .await
            .unwrap()
            .unwrap();
        let mut command = Command::new(binaries.get(Binary::Etcd).unwrap());
        let data = self.folder.path().join("data");
        command
            .arg("--name=test")
            .arg(format!("--data-dir={}", data.display()))
            .arg(format!("--listen-client-urls={}", self.url))
            .arg(format!("--advertise-client-urls={}", self.url))
            .arg(format!("--listen-peer-urls={}", self.peer))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer))
            .arg(format!("--initial-cluster=test={}", self.peer))
            .arg(format!("--quota-backend-bytes={quota}"))
            .arg("--log-level=warn");
        self.process = Some(self.group.spawn("etcd", command).unwrap());
        wait_for("etcd to serve", TIMEOUT, async || {
            let options = Options::new(&self.url, "/probe");
            Ok(EtcdStore::connect(options).await.ok())
        })
        .await
        .unwrap();
    }

    async fn store(&self, prefix: &str) -> EtcdStore {
        EtcdStore::connect(Options::new(&self.url, prefix))
            .await
            .unwrap()
    }

    /// Writes until the quota is exceeded.
    async fn fill(&self) {
        let store = self.store("/filler").await;
        for n in 0..200 {
            let value = Bytes::from(vec![7; 200_000]);
            let put = Op::Put(Arc::from(n.to_string()), value);
            match store.txn(Vec::new(), vec![put]).await {
                Ok(_) => {},
                Err(Error::NoSpace) => return,
                Err(error) => panic!("{error:?}"),
            }
        }
        panic!("the quota is never reached");
    }

    /// Clears the alarm that etcd has raised at its quota, as `etcdctl alarm disarm` does.
    fn disarm(&self) {
        let alarms = self.alarm(&json!({"action": "GET"}));
        let alarms = alarms["alarms"].as_array().unwrap();
        assert_eq!(alarms.len(), 1);
        for alarm in alarms {
            let mut disarm = alarm.clone();
            disarm["action"] = json!("DEACTIVATE");
            self.alarm(&disarm);
        }
    }

    fn alarm(&self, request: &Value) -> Value {
        let output = Command::new("curl")
            .args(["-sf", "-X", "POST", "-d", &request.to_string()])
            .arg(format!("{}/v3/maintenance/alarm", self.url))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

async fn wait_until_gone(server: &Server, name: &str) {
    let what = format!("{name} to be gone");
    server
        .until(&what, async || {
            server.get(name).await.is_none().then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_on_a_full_store_do_not_expire_but_can_end_and_free_their_slots() {
    tokio::time::timeout(2 * TIMEOUT, fill_and_empty())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_end_in_a_full_store_also_if_their_leases_have_finalizers() {
    let mut etcd = Etcd::start(4 * MIB).await;
    let store = Arc::new(etcd.store("/leases").await);
    let server = Server::start_on(store, SteppedClock::default()).await;
    server.proxy_with_key("a", KEY).await;
    let kept = server.lease_token(&ALICE, "kept", 3600).await;
    let released = server.lease_token(&ALICE, "released", 3600).await;
    let revoked = server.lease_token(&ALICE, "revoked", 3600).await;
    let finalizer = json!({"metadata": {"finalizers": ["example.com/keep"]}});
    assert_eq!(server.patch(&ALICE, "released", &finalizer).await.0, 200);
    server.bindings_with("a", &[kept, released, revoked]).await;
    etcd.fill().await;

    for (caller, name) in [(ALICE, "released"), (Caller::named("manager"), "revoked")] {
        let (code, body) = server.delete(&caller, name).await;
        assert_eq!(code, 200, "{body}");
        assert!(server.get(name).await.is_none());
    }
    let bindings = server.bindings_with("a", &[kept]).await;
    assert_eq!(bindings.revoked_tokens, [revoked]);

    etcd.serve(64 * MIB).await;
    etcd.disarm();
    let is_stored = async || {
        server.clock.advance(Duration::from_millis(200));
        let stored = server.endpoint("a").await?;
        (stored["status"]["bindings"] == json!(bindings)).then_some(())
    };
    server.until("the stored bindings", is_stored).await;
}

async fn fill_and_empty() {
    let mut etcd = Etcd::start(4 * MIB).await;
    let clock = SteppedClock::default();
    let server = Server::start_on(Arc::new(etcd.store("/leases").await), clock).await;
    let log = Log::of(&server);
    server.proxy("a", 4);
    for n in 0..4 {
        let object = lease(&format!("x{n}"), &json!({"ttlSeconds": 300}));
        let (code, body) = server.create(&ALICE, &object).await;
        assert_eq!(code, 201, "{body}");
    }
    server.proxy("b", 1);
    let waits = json!({"waitSeconds": 60, "selector": {"matchLabels": {"of": "no-proxy"}}});
    let bob = Caller::named("bob");
    let (code, body) = server.create(&bob, &lease("revoked", &json!({}))).await;
    assert_eq!(code, 201, "{body}");
    let (code, body) = server.create(&ALICE, &lease("waiting", &waits)).await;
    assert_eq!(code, 201, "{body}");
    server.context.beat().await;
    etcd.fill().await;
    let (code, refused) = server.renew(&ALICE, "x3").await;
    assert_eq!(code, 507, "{refused}");
    assert_eq!(refused["reason"], "InsufficientStorage");

    // A create is refused before it takes a slot. Otherwise deletes would have to wait.
    let (code, refused) = server.create(&ALICE, &lease("x4", &json!({}))).await;
    assert_eq!(code, 507, "{refused}");
    assert_eq!(server.active(), 5);

    // A delete succeeds, although the server cannot update its record of the proxy's grants.
    for name in ["x0", "x1"] {
        let (code, body) = server.delete(&ALICE, name).await;
        assert_eq!(code, 200, "{body}");
        assert!(server.get(name).await.is_none());
    }
    server.allow_users(|user| user.name == "alice");
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    wait_until_gone(&server, "revoked").await;

    // The wait of a lease ends, but the leases that nobody could renew outlast their ttl.
    server.pass_seconds_with_heartbeat(310).await;
    wait_until_gone(&server, "waiting").await;
    assert!(server.get("x2").await.is_some());

    // They end at the deadline of a drain, although their conditions cannot announce it.
    server.drain("a", 2);
    server.clock.advance(Duration::from_mins(15));
    let are_drained = async || {
        // With a faster clock, each release would stop waiting for etcd before that has answered.
        server.clock.advance(Duration::from_millis(10));
        server.list().await.is_empty().then_some(())
    };
    server.until("the end of the drain", are_drained).await;
    let causes = [
        "revoked AccessLost",
        "x0 Deleted",
        "x1 Deleted",
        "x2 DrainTimedOut",
        "x3 DrainTimedOut",
    ];
    log.expect(&server, &causes).await;

    // A new process can start on the full etcd.
    let server = server.restarted(Duration::from_mins(1)).await;
    server.proxy("a", 4);
    assert_eq!(server.active(), 0);
    let wanted = lease("y", &json!({}));
    let (code, refused) = server.create(&ALICE, &wanted).await;
    assert_eq!(code, 507, "{refused}");
    assert_eq!(refused["reason"], "InsufficientStorage");
    // The refused create left no slot taken, and a dry run gets the same answer.
    assert_eq!(server.active(), 0);
    let (code, dry) = server.create_at(&ALICE, &wanted, "?dryRun=All").await;
    assert_eq!(code, 507, "{dry}");

    // With a larger quota, all four slots can be leased again.
    etcd.serve(64 * MIB).await;
    etcd.disarm();
    // The server checks at most once a second whether the store has space again.
    server.clock.advance(Duration::from_secs(1));
    for n in 0..4 {
        let (code, body) = server
            .create(&ALICE, &lease(&format!("z{n}"), &json!({})))
            .await;
        assert_eq!(code, 201, "{body}");
    }
    assert_eq!(server.active(), 4);
}
