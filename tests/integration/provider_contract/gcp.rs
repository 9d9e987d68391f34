//! Tests the provider `gcp` against the fake Compute Engine. The file begins with the fixture through which the contract of all
//! providers is tested, and goes on with the tests of this provider only.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use providers::{Instance, InstanceState, Provider};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;
use tempfile::TempDir;

use crate::provider_contract::suite::{
    FakeFixture, Fixture, InjectedFault, RefusedCall, build, cluster_tag, hang_create,
    hide_new_instances, refuse_read, request, request_in, wait_until_deleted,
};
use crate::support::fake_cloud::{FakeCloud, always_answer};
use crate::support::fake_gce::{FakeGce, key_file};
use crate::support::wait_for;

pub(crate) struct GcpFixture {
    fake: FakeGce,
    dir: TempDir,
    provider: Arc<dyn Provider>,
}

impl GcpFixture {
    /// Another provider for the same project, whose settings name a disk type.
    async fn with_disk_type(&self, disk_type: &str) -> Arc<dyn Provider> {
        let config = config(&self.fake, &self.key());
        let config = format!("{config}    disk: {{type: {disk_type}}}\n");
        build(&config).await.unwrap()
    }

    fn key(&self) -> PathBuf {
        self.dir.path().join("key.json")
    }
}

fn config(fake: &FakeGce, key: &std::path::Path) -> String {
    format!(
        "
providers:
- name: under-test
  type: gcp
  callsPerHour: 10000000
  createsPerMinute: 100000
  gcp:
    project: p-1
    zones: [europe-west1-b, europe-west1-c]
    credentialsFile: {}
    endpoint: {}
    networkTags: [crawl-proxy]
    ipv6: true
    serviceAccount: {{email: machine@p-1.iam.gserviceaccount.com}}
    labels: {{team: crawl}}
",
        key.display(),
        fake.url
    )
}

impl FakeFixture for GcpFixture {
    async fn with_flags(flags: &[&str]) -> Self {
        let fake = FakeGce::start(flags).await;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key.json"), key_file("key-1")).unwrap();
        let text = config(&fake, &dir.path().join("key.json"));
        let provider = build(&text).await.unwrap();
        Self {
            fake,
            dir,
            provider,
        }
    }

    fn fake(&self) -> &FakeCloud {
        &self.fake
    }

    async fn build_provider(&self) -> Arc<dyn Provider> {
        build(&config(&self.fake, &self.key())).await.unwrap()
    }
}

impl Fixture for GcpFixture {
    const ZONES: [&'static str; 2] = ["europe-west1-b", "europe-west1-c"];

    async fn start() -> Self {
        Self::with_flags(&[]).await
    }

    fn provider(&self) -> &dyn Provider {
        self.provider.as_ref()
    }

    async fn inject(&self, fault: InjectedFault) {
        let script = match fault {
            InjectedFault::LostReply => return self.fake.run_script("lost-reply").await,
            InjectedFault::QuotaInOperation => {
                return self.fake.run_script("quota-in-operation").await;
            },
            InjectedFault::StockoutInOperation => return self.fake.run_script("stockout").await,
            InjectedFault::QuotaAtOnce => return self.fake.run_script("quota-at-once").await,
            InjectedFault::CreateHangs => hang_create(),
            InjectedFault::Read(RefusedCall::Invalid) => refuse_read(400, "invalid"),
            InjectedFault::Read(RefusedCall::Unauthenticated) => refuse_read(401, "authError"),
            InjectedFault::Read(RefusedCall::Forbidden) => refuse_read(403, "forbidden"),
            InjectedFault::Read(RefusedCall::Quota) => refuse_read(403, "quotaExceeded"),
            InjectedFault::Read(RefusedCall::RateLimited) => refuse_read(429, "rateLimitExceeded"),
            InjectedFault::Read(RefusedCall::Unavailable) => refuse_read(503, "backendError"),
        };
        self.fake.apply(script).await;
    }

    async fn stop(&self, instance: &Instance) {
        let Instance { zone, name, .. } = instance;
        self.fake.preempt("p-1", zone, name).await;
    }

    async fn count_created(&self) -> usize {
        self.fake.created().await.len()
    }

    async fn count_received_creates(&self) -> usize {
        usize::try_from(self.fake.calls("compute.instances.insert").await).unwrap()
    }

    /// Checks that all requests and responses were valid.
    async fn finish(self) {
        assert_eq!(self.fake.violations().await, json!([]));
    }
}

#[tokio::test]
async fn every_error_of_a_create_has_its_class() {
    for (script, class) in [
        ("quota-at-once", ErrorClass::Quota),
        ("rate-limited", ErrorClass::RateLimited),
        ("too-many-operations", ErrorClass::RateLimited),
        ("too-many-requests", ErrorClass::RateLimited),
        ("unauthenticated", ErrorClass::Unauthenticated),
        ("forbidden", ErrorClass::Forbidden),
        ("api-disabled", ErrorClass::Forbidden),
        ("invalid", ErrorClass::Invalid),
        ("policy-at-once", ErrorClass::Invalid),
        ("not-ready", ErrorClass::Transient),
        ("error-page", ErrorClass::Transient),
        ("request-timeout", ErrorClass::Transient),
        ("backend-error", ErrorClass::Transient),
        ("connection-drops", ErrorClass::Transient),
        ("lost-reply", ErrorClass::Transient),
    ] {
        let fixture = GcpFixture::start().await;
        fixture.fake.run_script(script).await;
        let error = fixture.provider.create(&request("a")).await.unwrap_err();
        assert_eq!(error.class(), class, "{script}: {error}");
        let wanted = (script == "too-many-requests").then_some(Duration::from_secs(7));
        assert_eq!(error.retry_after(), wanted, "{script}");
        // The provider must not retry; the controllers decide.
        assert_eq!(
            fixture.fake.calls("compute.instances.insert").await,
            1,
            "{script}"
        );
        fixture.finish().await;
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_failing_zone_is_reported_and_does_not_hide_others() {
    let fixture = GcpFixture::start().await;
    for (name, zone) in [("a", "europe-west1-b"), ("b", "europe-west1-c")] {
        fixture
            .provider
            .create(&request_in(name, zone))
            .await
            .unwrap();
    }
    // With the second script, the request times out.
    for script in ["zone-broken", "zone-unreachable"] {
        fixture.fake.run_script(script).await;
        let listing = fixture
            .provider
            .list_all_zones(&cluster_tag())
            .await
            .unwrap();
        let names: Vec<_> = listing
            .instances
            .iter()
            .map(|instance| instance.name.as_str())
            .collect();
        assert_eq!(names, ["a"], "{script}");
        let unreadable_zones: Vec<_> = listing
            .unreadable_zones
            .iter()
            .map(|unreadable| unreadable.zone.as_str())
            .collect();
        assert_eq!(unreadable_zones, ["europe-west1-c"], "{script}");
        assert_eq!(
            listing.unreadable_zones[0].error.class(),
            ErrorClass::Transient,
            "{script}"
        );
    }
    fixture.fake.run_script("zone-broken").await;
    let found = fixture.provider.list(&request("a").tags).await.unwrap();
    assert_eq!(found.len(), 1);
    // The instance may be in the zone that cannot be read, so it must not be created again.
    let unknown = fixture.provider.list(&request("b").tags).await.unwrap_err();
    assert_eq!(unknown.class(), ErrorClass::Transient);
    fixture.finish().await;
}

#[tokio::test]
async fn delayed_reads_cause_no_second_instance() {
    let fixture = GcpFixture::start().await;
    fixture.fake.apply(hide_new_instances()).await;
    let first = fixture.create("a").await;
    assert_eq!(fixture.provider.get(&first.id).await.unwrap(), None);
    assert_eq!(fixture.provider.list(&request("a").tags).await.unwrap(), []);
    fixture.fake.run_script("eventually-consistent").await;
    // A controller that does not see the instance creates it again: first with the same request ID,
    // and with another one when the first operation has ended.
    let second = wait_for("the instance to be visible", async || {
        match fixture.provider.create(&request("a")).await {
            Ok(created) => {
                assert_eq!(created.instance.id, first.id);
                (created.instance.state == InstanceState::Running).then_some(created)
            },
            Err(error) => {
                assert_eq!(error.class(), ErrorClass::Transient, "{error}");
                None
            },
        }
    })
    .await;
    assert_eq!(second.instance.id, first.id);
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn a_revoked_key_is_reported_and_a_new_one_is_used_at_once() {
    let fixture = GcpFixture::start().await;
    fixture.provider.check().await.unwrap();
    fixture.fake.accept_keys(&["key-2"]).await;
    for _ in 0..2 {
        let error = fixture.provider.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Unauthenticated);
        assert_eq!(error.reason(), "CredentialsRejected");
    }
    // Replace the file by a rename, as a mounted Secret does.
    let fresh = fixture.dir.path().join("fresh.json");
    std::fs::write(&fresh, key_file("key-2")).unwrap();
    std::fs::rename(&fresh, fixture.key()).unwrap();
    fixture.provider.check().await.unwrap();
    fixture.provider.create(&request("a")).await.unwrap();
    // A missing file changes nothing. An invalid one is an error.
    std::fs::remove_file(fixture.key()).unwrap();
    fixture.provider.check().await.unwrap();
    std::fs::write(fixture.key(), "{").unwrap();
    let error = fixture.provider.check().await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unauthenticated);
    assert!(error.to_string().contains("is not JSON"), "{error}");
    fixture.finish().await;
}

#[tokio::test]
async fn invalid_credentials_are_reported_without_a_call() {
    let fake = FakeGce::start(&[]).await;
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key.json");
    for (content, wanted) in [
        (None, "cannot read the credentials file"),
        (Some("not JSON"), "is not JSON"),
        (Some("{}"), "is of the type \"\""),
        (Some(r#"{"type": "other"}"#), "is of the type \"other\""),
        (Some(r#"{"type": "service_account"}"#), "cannot be used"),
    ] {
        if let Some(content) = content {
            std::fs::write(&key, content).unwrap();
        }
        let error = build(&config(&fake, &key)).await.map(|_| ()).unwrap_err();
        assert!(
            error.starts_with("provider under-test cannot be used"),
            "{error}"
        );
        assert!(error.contains(wanted), "{error}");
        assert!(error.contains("key.json"), "{error}");
    }
    assert_eq!(fake.calls("compute.instances.list").await, 0);
}

#[tokio::test]
async fn the_end_of_a_console_is_read() {
    let fixture = GcpFixture::start().await;
    let created = fixture.provider.create(&request("a")).await.unwrap();
    let Instance { id, zone, name, .. } = created.instance;
    let read = async || fixture.provider.console(&id).await.unwrap();
    assert_eq!(read().await.as_deref(), Some(""));
    let text = format!("{}the end\n", "boot\n".repeat(100_000));
    fixture.fake.write_console("p-1", &zone, &name, &text).await;
    let tail = read().await.unwrap();
    // The provider reads only the last 256 KiB.
    assert_eq!(tail, text[text.len() - 256 * 1024..]);
    fixture.provider.delete(&id).await.unwrap();
    wait_until_deleted(fixture.provider(), &id).await;
    assert_eq!(read().await, None);
    fixture.finish().await;
}

#[tokio::test]
async fn a_refused_token_request_is_repeated_and_a_rejected_token_is_replaced() {
    let fake = FakeGce::start(&[]).await;
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key.json");
    std::fs::write(&key, fake.user_credentials()).unwrap();
    fake.set_token_status(403).await;
    let provider = build(&config(&fake, &key)).await.unwrap();
    for status in [403, 400, 401] {
        fake.set_token_status(status).await;
        let error = provider.check().await.unwrap_err();
        assert_eq!(error.reason(), "CredentialsRejected", "{status}");
    }
    fake.set_token_status(200).await;
    provider.check().await.unwrap();
    let tokens = fake.calls("token").await;
    provider.check().await.unwrap();
    assert_eq!(fake.calls("token").await, tokens, "a good token is kept");

    fake.accept_keys(&[]).await;
    for _ in 0..2 {
        provider.check().await.unwrap_err();
    }
    // The first check used the kept token, and the second fetched a new one.
    assert_eq!(fake.calls("token").await, tokens + 1);
}

#[tokio::test]
async fn a_retired_image_family_is_an_invalid_spec() {
    let fixture = GcpFixture::start().await;
    let mut request = request("a");
    let image = "projects/ubuntu-os-cloud/global/images/family/ubuntu-1604-lts";
    request.placement.image = Some(image.into());
    let error = fixture.provider.create(&request).await.unwrap_err();
    assert_eq!(error.reason(), "InvalidSpec");
    let text = runtime_kit::chain(&error).to_string();
    assert!(text.contains(image), "{text}");
    fixture.finish().await;
}

#[tokio::test]
async fn an_organisation_policy_is_an_invalid_spec_whose_message_names_the_constraint() {
    let fixture = GcpFixture::start().await;
    let provider = &fixture.provider;
    fixture.fake.run_script("policy-at-once").await;
    let at_once = provider.create(&request("a")).await.unwrap_err();
    fixture.fake.run_script("policy-in-operation").await;
    let operation = provider
        .create(&request("b"))
        .await
        .unwrap()
        .operation
        .unwrap();
    let failed = async || provider.operation_error(&operation).await.unwrap();
    for error in [at_once, wait_for("the end of the operation", failed).await] {
        let text = runtime_kit::chain(&error).to_string();
        assert_eq!(error.reason(), "InvalidSpec", "{text}");
        for part in ["compute.vmExternalIpAccess", "organisation policies"] {
            assert!(text.contains(part), "{text}");
        }
    }
    assert_eq!(fixture.count_created().await, 0);
    fixture.finish().await;
}

#[tokio::test]
async fn every_machine_series_gets_a_disk_unless_the_settings_name_one_that_does_not_fit() {
    let fixture = GcpFixture::start().await;
    let standard = fixture.with_disk_type("pd-standard").await;
    for machine_type in ["c3-standard-4", "c4a-standard-1", "n4-standard-2"] {
        let mut request = request(machine_type);
        request.placement.machine_type = Some(machine_type.into());
        let error = standard.create(&request).await.unwrap_err();
        assert_eq!(error.reason(), "InvalidSpec", "{machine_type}");
        fixture.provider.create(&request).await.unwrap();
    }
    fixture.finish().await;
}

/// With another disk in the providers file, the request has another ID, so only the name shows the repetition.
#[tokio::test]
async fn a_create_that_is_repeated_with_other_settings_finds_the_instance_with_the_old_disk() {
    let fixture = GcpFixture::start().await;
    let old = fixture.with_disk_type("pd-standard").await;
    let first = old.create(&request("a")).await.unwrap();
    let second = fixture.provider.create(&request("a")).await.unwrap();
    assert_eq!(second.instance.id, first.instance.id);
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn an_endless_list_is_an_error() {
    let fixture = GcpFixture::start().await;
    let address = always_answer(r#"{"items": [], "nextPageToken": "again"}"#);
    let text = config(&fixture.fake, &fixture.key());
    let text = text.replace(&fixture.fake.url, &format!("http://{address}"));
    let provider = build(&text).await.unwrap();
    let error = provider.list(&cluster_tag()).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Transient);
    assert!(
        error.to_string().contains("the same page comes again"),
        "{error}"
    );
}
