//! Tests when real passes read their Secrets, against the fakes of `steady_tests`. The tests play the watch.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crawl_api::proxy::{Auth, Phase, Proxy};
use kube::api::ObjectMeta;
use kube::runtime::watcher::Event;
use providers::InstanceState;
use serde_json::json;

use super::steady_tests::{Cloud, POLL_INTERVAL, Server, new_proxy, settled_on};
use super::{Context, reconcile};

const NAMESPACE: &str = "fleet";
/// The Secret with the generated password of the Proxy.
const SECRET: &str = "p-proxy-auth";

/// A ready Proxy with a generated password, whose Secret is watched and was just read.
struct Fleet {
    server: Arc<Server>,
    cloud: Arc<Cloud>,
    ctx: Arc<Context>,
}

impl Fleet {
    async fn start() -> Self {
        let mut proxy = new_proxy("p");
        proxy.spec.auth = Some(Auth {
            generate: true,
            ..Auth::default()
        });
        let server = Arc::new(Server::default());
        server.put(&proxy);
        let (_client, server, cloud, ctx) = settled_on(server).await;
        let fleet = Self { server, cloud, ctx };
        // The fake gives a new Secret no resourceVersion.
        fleet.show(&Event::Apply(metadata(None)));
        fleet.pass().await;
        fleet
    }

    fn show(&self, event: &Event<ObjectMeta>) {
        self.ctx.secrets.record_event(NAMESPACE, event);
    }

    async fn pass(&self) {
        let pass = reconcile(self.proxy(), Arc::clone(&self.ctx));
        let _next = pass.await.unwrap();
    }

    /// Runs a pass each minute, and returns the number of reads of Secrets.
    async fn reads_in_minutes(&self, minutes: usize) -> usize {
        let before = self.server.secret_reads.load(Ordering::Relaxed);
        for _ in 0..minutes {
            self.cloud.clock.advance(POLL_INTERVAL);
            self.pass().await;
        }
        self.server.secret_reads.load(Ordering::Relaxed) - before
    }

    fn proxy(&self) -> Arc<Proxy> {
        self.server.read("p")
    }

    fn status_has(&self, text: &str) -> bool {
        json!(self.proxy().status).to_string().contains(text)
    }

    /// Gives the Secret another password and the version 2, without an event of the watch.
    fn change_password(&self) {
        let mut secrets = self.server.secrets.lock();
        let secret = secrets.get_mut(&format!("/{SECRET}")).unwrap();
        secret["data"]["password"] = json!("b3RoZXI=");
        secret["metadata"]["resourceVersion"] = json!("2");
    }

    fn forbid_secrets(&self) {
        self.server.forbids_secrets.store(true, Ordering::Relaxed);
    }
}

fn metadata(version: Option<&str>) -> ObjectMeta {
    ObjectMeta {
        name: Some(SECRET.into()),
        resource_version: version.map(Into::into),
        ..ObjectMeta::default()
    }
}

#[tokio::test]
async fn an_unchanged_secret_is_read_every_nine_minutes() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.reads_in_minutes(63).await, 7);
}

#[tokio::test]
async fn the_polls_of_a_starting_instance_read_no_secret() {
    let fleet = Fleet::start().await;
    let mut starting = Proxy::clone(&fleet.proxy());
    starting.status.as_mut().unwrap().endpoint = None;
    fleet.server.put(&starting);
    fleet.cloud.instance.lock().as_mut().unwrap().state = InstanceState::Provisioning;
    assert_eq!(fleet.reads_in_minutes(3).await, 0);
    assert_eq!(fleet.proxy().phase(), Phase::Provisioning);
}

#[tokio::test]
async fn a_withdrawn_permission_is_noticed_within_ten_minutes() {
    let fleet = Fleet::start().await;
    fleet.forbid_secrets();
    fleet.reads_in_minutes(9).await;
    assert!(fleet.status_has("SecretForbidden"));
}

#[tokio::test]
async fn a_change_that_the_watch_shows_is_noticed_in_the_next_pass() {
    let fleet = Fleet::start().await;
    fleet.change_password();
    fleet.show(&Event::Apply(metadata(Some("2"))));
    fleet.pass().await;
    let shown = fleet.proxy().status.clone().unwrap().credentials_secret;
    assert_eq!(shown.unwrap().resource_version, "2");
}

#[tokio::test]
async fn a_secret_is_not_reused_after_its_deletion_or_a_list_that_lacks_it() {
    for event in [Event::Delete(metadata(None)), Event::Init] {
        let fleet = Fleet::start().await;
        fleet.show(&event);
        assert_eq!(fleet.reads_in_minutes(2).await, 2, "{event:?}");
    }
}

#[tokio::test]
async fn a_secret_is_not_reused_while_the_watch_shows_another_version() {
    let fleet = Fleet::start().await;
    fleet.show(&Event::Apply(metadata(Some("2"))));
    assert_eq!(fleet.reads_in_minutes(2).await, 2);
}

#[tokio::test]
async fn each_pass_reads_the_secret_while_the_watch_is_down() {
    let fleet = Fleet::start().await;
    for _ in 0..5 {
        fleet.ctx.secrets.record_watch_error(NAMESPACE);
        assert_eq!(fleet.reads_in_minutes(1).await, 1);
    }
    // No further error comes, so the watch has resumed.
    fleet.reads_in_minutes(2).await;
    assert_eq!(fleet.reads_in_minutes(5).await, 0);
}

#[tokio::test]
async fn no_instance_is_replaced_on_the_strength_of_a_reused_secret() {
    let fleet = Fleet::start().await;
    fleet.forbid_secrets();
    let mut changed = Proxy::clone(&fleet.proxy());
    changed.spec.port = 3200;
    changed.metadata.generation = Some(2);
    fleet.server.put(&changed);
    fleet.pass().await;
    fleet.pass().await;
    assert!(fleet.status_has("SecretForbidden"));
    assert_ne!(fleet.proxy().phase(), Phase::Replacing);
}

#[tokio::test]
async fn a_pass_is_repeated_if_it_would_act_on_a_secret_whose_change_the_watch_has_not_shown() {
    let fleet = Fleet::start().await;
    fleet.change_password();
    // An instance that has passed no probe is deleted as soon as it is stopped.
    let mut unproven = Proxy::clone(&fleet.proxy());
    let boot = unproven.status.as_mut().unwrap().boot.as_mut().unwrap();
    boot.state = crawl_api::proxy::BootState::Pending;
    fleet.server.put(&unproven);
    fleet.cloud.instance.lock().as_mut().unwrap().state = InstanceState::Stopped;
    fleet.cloud.clock.advance(POLL_INTERVAL);
    fleet.pass().await;
    assert!(fleet.cloud.instance.lock().is_some());
    fleet.pass().await;
    assert!(fleet.cloud.instance.lock().is_none());
}
