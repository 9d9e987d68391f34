//! Tests the provider `hetzner` against the fake Hetzner Cloud. The file begins with the fixture
//! through which the contract of all providers is tested, and goes on with the tests of this
//! provider only.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use providers::{Instance, InstanceState, Provider};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::provider_contract::suite::{
    self, FakeFixture, Fixture, InjectedFault, RefusedCall, build, cluster_tag, hang_create,
    hide_new_instances, refuse_read, request, request_in, wait_until_running,
};
use crate::support::fake_cloud::{FakeCloud, always_answer};
use crate::support::fake_hetzner::FakeHetzner;
use crate::support::wait_for;

pub(crate) struct HetznerFixture {
    fake: FakeHetzner,
    dir: TempDir,
    provider: Arc<dyn Provider>,
}

impl HetznerFixture {
    /// Starts the fake with `flags`, and builds a provider for it. `keys` are more lines of the
    /// provider's configuration.
    async fn with(flags: &[&str], keys: &str) -> Self {
        let fake = FakeHetzner::start(flags).await;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), "token-1\n").unwrap();
        let text = config(&fake, &dir.path().join("token"), keys);
        let provider = build(&text).await.unwrap();
        Self {
            fake,
            dir,
            provider,
        }
    }

    fn token(&self) -> PathBuf {
        self.dir.path().join("token")
    }
}

fn config(fake: &FakeHetzner, token: &Path, keys: &str) -> String {
    format!(
        "
providers:
- name: under-test
  type: hetzner
  hetzner:
    tokenFile: {}
    endpoint: {}
    locations: [fsn1, nbg1]
    sshKeys: [ops, 104857600, '2024']
    networks: [4711]
    firewalls: [38]
    labels: {{team: crawl}}
    {keys}
",
        token.display(),
        fake.url
    )
}

impl FakeFixture for HetznerFixture {
    async fn with_flags(flags: &[&str]) -> Self {
        Self::with(flags, "").await
    }

    fn fake(&self) -> &FakeCloud {
        &self.fake
    }

    async fn build_provider(&self) -> Arc<dyn Provider> {
        build(&config(&self.fake, &self.token(), "")).await.unwrap()
    }
}

impl Fixture for HetznerFixture {
    const ZONES: [&'static str; 2] = ["fsn1", "nbg1"];
    const HAS_SPOT: bool = false;

    async fn start() -> Self {
        Self::with(&[], "").await
    }

    fn provider(&self) -> &dyn Provider {
        self.provider.as_ref()
    }

    async fn inject(&self, fault: InjectedFault) {
        let script = match fault {
            InjectedFault::LostReply => return self.fake.run_script("lost-reply").await,
            InjectedFault::QuotaInOperation => {
                return self.fake.run_script("limit-in-action").await;
            },
            InjectedFault::StockoutInOperation => {
                return self.fake.run_script("stockout-in-action").await;
            },
            InjectedFault::QuotaAtOnce => return self.fake.run_script("limit-at-once").await,
            InjectedFault::CreateHangs => hang_create(),
            InjectedFault::Read(RefusedCall::Invalid) => refuse_read(422, "invalid_input"),
            InjectedFault::Read(RefusedCall::Unauthenticated) => refuse_read(401, "unauthorized"),
            InjectedFault::Read(RefusedCall::Forbidden) => refuse_read(403, "forbidden"),
            InjectedFault::Read(RefusedCall::Quota) => refuse_read(403, "resource_limit_exceeded"),
            InjectedFault::Read(RefusedCall::RateLimited) => {
                refuse_read(429, "rate_limit_exceeded")
            },
            InjectedFault::Read(RefusedCall::Unavailable) => refuse_read(503, "unavailable"),
        };
        self.fake.apply(script).await;
    }

    async fn stop(&self, instance: &Instance) {
        self.fake.switch_off(&instance.name).await;
    }

    async fn count_created(&self) -> usize {
        self.fake.created().await.len()
    }

    async fn count_received_creates(&self) -> usize {
        usize::try_from(self.fake.calls("create_server").await).unwrap()
    }

    /// Checks that all requests and responses were valid.
    async fn finish(self) {
        assert_eq!(self.fake.violations().await, json!([]));
    }
}

#[tokio::test]
async fn every_error_of_a_create_has_its_class() {
    for (script, class) in [
        ("limit-at-once", ErrorClass::Quota),
        ("stockout", ErrorClass::Quota),
        ("placement", ErrorClass::Quota),
        ("too-many-requests", ErrorClass::RateLimited),
        ("unauthorized", ErrorClass::Unauthenticated),
        ("forbidden", ErrorClass::Forbidden),
        ("invalid", ErrorClass::Invalid),
        ("conflict", ErrorClass::Transient),
        ("locked", ErrorClass::Transient),
        ("maintenance", ErrorClass::Transient),
        ("server-error", ErrorClass::Transient),
        ("error-page", ErrorClass::Transient),
        ("connection-drops", ErrorClass::Transient),
        ("lost-reply", ErrorClass::Transient),
    ] {
        let fixture = HetznerFixture::start().await;
        fixture.fake.run_script(script).await;
        let error = fixture.provider.create(&request("a")).await.unwrap_err();
        assert_eq!(error.class(), class, "{script}: {error}");
        let wanted = (script == "too-many-requests").then_some(Duration::from_secs(7));
        assert_eq!(error.retry_after(), wanted, "{script}");
        assert!(error.source().is_some(), "{script}");
        // The provider must not retry; the controllers decide.
        assert_eq!(fixture.fake.calls("create_server").await, 1, "{script}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn a_create_request_has_the_configuration_and_the_placement() {
    let fixture = HetznerFixture::start().await;
    let mut request = request_in("a", "nbg1");
    request.placement.machine_type = Some("cax11".into());
    request.placement.image = Some("ubuntu-24.04".into());
    request.placement.network = Some("4712".into());
    fixture.provider.create(&request).await.unwrap();
    let created = fixture.fake.created().await;
    assert_eq!(created.len(), 1);
    assert_eq!(
        created[0]["request"],
        json!({
            "name": "a",
            "location": "nbg1",
            "server_type": "cax11",
            "image": "ubuntu-24.04",
            "labels": {
                "crawl-cluster": "cluster-1", "crawl-proxy-uid": "uid-a", "team": "crawl",
            },
            "user_data": "#cloud-config\npackages: [squid]\n",
            "ssh_keys": ["ops", 104_857_600, "2024"],
            "networks": [4712],
            "firewalls": [{"firewall": 38}],
            "public_net": {"enable_ipv4": true, "enable_ipv6": true},
            "start_after_create": true,
        })
    );
    fixture.finish().await;
}

#[tokio::test]
async fn unsupported_fields_are_refused_without_a_call() {
    let fixture = HetznerFixture::start().await;
    let mut spot = request("a");
    spot.placement.spot = true;
    let error = fixture.provider.create(&spot).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid);
    assert_eq!(error.reason(), "InvalidSpec");
    assert!(error.to_string().contains("placement.spot"), "{error}");
    assert_eq!(fixture.fake.calls("create_server").await, 0);
    // Only the cloud can validate the server type.
    let mut unknown = request("a");
    unknown.placement.machine_type = Some("e2-micro".into());
    let error = fixture.provider.create(&unknown).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid);
    assert!(error.source().unwrap().to_string().contains("e2-micro"));
    fixture.finish().await;
}

#[tokio::test]
async fn a_new_server_that_is_off_counts_as_starting() {
    let fixture = HetznerFixture::start().await;
    let boot_within = async |milliseconds: u128| {
        let settings = json!({"bootMilliseconds": milliseconds});
        fixture.fake.apply(json!({"settings": settings})).await;
    };
    boot_within(3_600_000).await;
    let id = fixture.create("a").await.id;
    let created = Instant::now();
    wait_for("the server to be off", async || {
        // The fake shows "off" after half of the boot time.
        boot_within(created.elapsed().as_millis() * 2).await;
        let state = fixture.provider.get(&id).await.unwrap().unwrap().state;
        let is_ended = matches!(state, InstanceState::Stopping | InstanceState::Stopped);
        assert!(!is_ended, "{state:?}");
        (fixture.fake.calls("list_actions_for_server").await > 0).then_some(())
    })
    .await;
    boot_within(0).await;
    wait_until_running(fixture.provider(), &id).await;
    fixture.finish().await;
}

#[tokio::test]
async fn a_server_with_only_ipv6_has_the_first_address_of_its_network() {
    let fixture = HetznerFixture::with(&[], "ipv4: false").await;
    let id = fixture.create("a").await.id;
    let ip = wait_until_running(fixture.provider(), &id)
        .await
        .ip
        .unwrap();
    let address: std::net::Ipv6Addr = ip.parse().unwrap();
    assert_eq!(address.segments()[4..], [0, 0, 0, 1]);
    fixture.finish().await;
}

#[tokio::test]
async fn a_server_that_a_user_deleted_does_not_exist() {
    let fixture = HetznerFixture::start().await;
    let id = fixture.create("a").await.id;
    wait_until_running(fixture.provider(), &id).await;
    fixture.fake.remove("a").await;
    assert_eq!(fixture.provider.get(&id).await.unwrap(), None);
    assert_eq!(fixture.provider.list(&request("a").tags).await.unwrap(), []);
    fixture.provider.delete(&id).await.unwrap();
    fixture.finish().await;
}

#[tokio::test]
async fn the_error_for_a_protected_server_names_the_remedy() {
    let fixture = HetznerFixture::start().await;
    let id = fixture.create("a").await.id;
    fixture.fake.run_script("protected").await;
    let error = fixture.provider.delete(&id).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Forbidden);
    assert_eq!(error.reason(), "Forbidden");
    assert!(error.to_string().contains("delete protection"), "{error}");
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "group: slow"]
async fn an_unreachable_api_is_an_error_and_not_an_empty_list() {
    let fixture = HetznerFixture::start().await;
    fixture.provider.create(&request("a")).await.unwrap();
    fixture.fake.run_script("unreachable").await;
    let error = fixture.provider.list(&request("a").tags).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Transient);
    assert!(error.to_string().contains("no response"), "{error}");
    fixture.finish().await;
}

#[tokio::test]
async fn delayed_reads_cause_no_second_server() {
    let fixture = HetznerFixture::start().await;
    fixture.fake.apply(hide_new_instances()).await;
    let first = fixture.create("a").await;
    assert_eq!(fixture.provider.get(&first.id).await.unwrap(), None);
    assert_eq!(fixture.provider.list(&request("a").tags).await.unwrap(), []);
    // A controller that does not see the server creates it again, but the name is in use.
    let unseen = fixture.provider.create(&request("a")).await.unwrap_err();
    assert_eq!(unseen.class(), ErrorClass::Transient);
    assert!(
        unseen.to_string().contains("is not visible yet"),
        "{unseen}"
    );
    fixture.fake.run_script("eventually-consistent").await;
    let second = wait_for("the server to be visible", async || {
        fixture.provider.create(&request("a")).await.ok()
    })
    .await;
    assert_eq!(second.instance.id, first.id);
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

/// Names are unique in a project, not in a location.
#[tokio::test]
async fn a_name_belongs_to_one_server_in_all_locations() {
    let fixture = HetznerFixture::start().await;
    let first = fixture
        .provider
        .create(&request_in("a", "fsn1"))
        .await
        .unwrap();
    let second = fixture
        .provider
        .create(&request_in("a", "nbg1"))
        .await
        .unwrap();
    assert_eq!(second.instance.id, first.instance.id);
    assert_eq!(second.instance.zone, "fsn1");
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn every_page_of_a_list_is_read_once() {
    let fixture = HetznerFixture::start().await;
    suite::a_list_is_read_to_its_last_page(&fixture).await;
    // The list has five servers, and a page has two.
    assert_eq!(fixture.fake.calls("list_servers").await, 3);
    fixture.finish().await;
}

#[tokio::test]
async fn after_the_rate_limit_the_account_pauses_for_less_than_an_hour() {
    let fixture = HetznerFixture::start().await;
    fixture.fake.run_script("requests-used-up").await;
    // The limit is for the whole project. The provider reads the remaining requests from the
    // responses, and stops before the limit.
    let error = wait_for("the rate limit to be reached", async || {
        fixture.provider.check().await.err()
    })
    .await;
    assert_eq!(error.class(), ErrorClass::RateLimited);
    let wait = error.retry_after().unwrap();
    assert!(
        !wait.is_zero() && wait < Duration::from_hours(1),
        "{wait:?}"
    );
    fixture.finish().await;
}

#[tokio::test]
async fn a_revoked_token_is_reported_and_a_new_one_is_used_at_once() {
    let fixture = HetznerFixture::start().await;
    fixture.provider.check().await.unwrap();
    let tokens = json!({"token-2": "readWrite", "token-3": "read"});
    fixture.fake.accept_tokens(tokens).await;
    for _ in 0..2 {
        let error = fixture.provider.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Unauthenticated);
        assert_eq!(error.reason(), "CredentialsRejected");
        let text = runtime_kit::chain(&error).to_string();
        assert!(!text.contains("token-1"), "{text}");
    }
    // Replace the file by a rename, as a mounted Secret does.
    let replace = |token: &str| {
        let fresh = fixture.dir.path().join("fresh");
        std::fs::write(&fresh, token).unwrap();
        std::fs::rename(&fresh, fixture.token()).unwrap();
    };
    replace("token-2");
    fixture.provider.check().await.unwrap();
    fixture.provider.create(&request("a")).await.unwrap();
    // The error for a read-only token names the remedy.
    replace("token-3");
    fixture.provider.check().await.unwrap();
    let error = fixture.provider.create(&request("b")).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Forbidden);
    assert!(error.to_string().contains("Read & Write"), "{error}");
    // A missing file changes nothing. One without a token is an error.
    std::fs::remove_file(fixture.token()).unwrap();
    fixture.provider.check().await.unwrap();
    std::fs::write(fixture.token(), "two words").unwrap();
    let error = fixture.provider.check().await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unauthenticated);
    assert!(
        error.to_string().contains("does not contain a valid token"),
        "{error}"
    );
    fixture.finish().await;
}

#[tokio::test]
async fn an_invalid_token_is_reported_without_a_call() {
    let fake = FakeHetzner::start(&[]).await;
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    for (content, wanted) in [
        (None, "cannot read the token file"),
        (Some(""), "does not contain a valid token"),
        (Some("\n"), "does not contain a valid token"),
        (Some("hidden words"), "does not contain a valid token"),
        (
            Some("HCLOUD_TOKEN=hidden"),
            "does not contain a valid token",
        ),
        (Some("\"hidden\""), "does not contain a valid token"),
        (Some("hidden\u{7f}"), "does not contain a valid token"),
    ] {
        if let Some(content) = content {
            std::fs::write(&token, content).unwrap();
        }
        let built = build(&config(&fake, &token, "")).await;
        let error = built.map(|_| ()).unwrap_err();
        let whose = "provider under-test cannot be used";
        assert!(error.starts_with(whose), "{error}");
        assert!(error.contains(wanted), "{error}");
        assert!(!error.contains("hidden"), "{error}");
    }
    assert_eq!(fake.calls("list_server_types").await, 0);
}

/// The server is faulty: the next page is always page 1.
#[tokio::test]
async fn an_endless_list_is_an_error() {
    let address = always_answer(r#"{"servers": [], "meta": {"pagination": {"next_page": 1}}}"#);
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "token-1").unwrap();
    let text = format!(
        "providers: [{{name: under-test, type: hetzner, hetzner: {{tokenFile: {}, \
         endpoint: 'http://{address}', locations: [fsn1]}}}}]",
        token.display()
    );
    let provider = build(&text).await.unwrap();
    let error = provider.list_all_zones(&cluster_tag()).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Transient);
    assert!(
        error.to_string().contains("names page 1 after page 1"),
        "{error}"
    );
}

#[tokio::test]
async fn the_check_names_other_server_types_if_the_configured_one_is_sold_out() {
    let fixture = HetznerFixture::start().await;
    let script =
        json!({"settings": {"pageSize": 2}, "soldOut": [{"machineType": "cx23", "zone": "fsn1"}]});
    fixture.fake.apply(script).await;
    let remedy = "cx23 is out of stock in fsn1, so name another zone or machineType in a placement. In fsn1, you can \
                  order cax11, cx33, cpx12. You can order cx23 in nbg1";
    let error = fixture.provider.check().await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Quota);
    assert_eq!(error.to_string(), remedy);
    let error = fixture.provider.create(&request("a")).await.unwrap_err();
    assert!(error.to_string().ends_with(remedy), "{error}");
    fixture.finish().await;
}
