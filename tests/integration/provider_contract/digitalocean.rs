//! Tests the provider `digitalocean` against the fake DigitalOcean. The file begins with the fixture through which the contract
//! of all providers is tested, and goes on with the tests of this provider only.

use std::sync::Arc;

use providers::{Instance, Provider};
use regex::Regex;
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::provider_contract::suite::{
    FakeFixture, Fixture, InjectedFault, RefusedCall, build, hang_create, later_attempt,
    refuse_read, request, request_in,
};
use crate::support::fake_cloud::FakeCloud;
use crate::support::fake_digitalocean::{FakeDigitalOcean, TOKEN, ZONES, account};
use crate::support::repository;

const PAGE: &str = "docs/providers/digitalocean.md";

pub(crate) struct DigitalOceanFixture {
    fake: FakeDigitalOcean,
    dir: TempDir,
    provider: Arc<dyn Provider>,
}

/// Builds a provider for the API at `url`. `keys` override settings in the `digitalocean` block of its providers file.
pub(super) async fn build_for(url: &str, dir: &TempDir, keys: &Value) -> Arc<dyn Provider> {
    let mut entry = account("under-test", url, dir.path());
    // Tests poll faster than the real API allows.
    entry["callsPerHour"] = json!(100_000_000);
    let block = entry["digitalocean"].as_object_mut().unwrap();
    block.extend(keys.as_object().unwrap().clone());
    build(&json!({"providers": [entry]}).to_string())
        .await
        .unwrap()
}

impl DigitalOceanFixture {
    async fn provider_with(&self, keys: Value) -> Arc<dyn Provider> {
        build_for(&self.fake.url, &self.dir, &keys).await
    }
}

impl FakeFixture for DigitalOceanFixture {
    async fn with_flags(flags: &[&str]) -> Self {
        let fake = FakeDigitalOcean::start(flags).await;
        let dir = tempfile::tempdir().unwrap();
        let provider = build_for(&fake.url, &dir, &json!({})).await;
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
        self.provider_with(json!({})).await
    }
}

impl Fixture for DigitalOceanFixture {
    const ZONES: [&'static str; 2] = ZONES;
    const HAS_SPOT: bool = false;
    const UNIQUE_NAMES: bool = false;
    const IDEMPOTENT_CREATE: bool = false;
    const SHOWS_STOPPING: bool = false;
    const QUOTA_NAMES_ZONE: bool = false;
    const FAILED_OPERATION_CLASS: ErrorClass = ErrorClass::Transient;
    const REFUSED_READS: &'static [RefusedCall] = &[
        RefusedCall::Invalid,
        RefusedCall::Unauthenticated,
        RefusedCall::Forbidden,
        RefusedCall::Unavailable,
        RefusedCall::RateLimited,
    ];

    async fn start() -> Self {
        Self::with_flags(&[]).await
    }

    fn provider(&self) -> &dyn Provider {
        self.provider.as_ref()
    }

    async fn inject(&self, fault: InjectedFault) {
        let script = match fault {
            InjectedFault::LostReply => return self.fake.run_script("lost-reply").await,
            InjectedFault::QuotaInOperation | InjectedFault::StockoutInOperation => {
                return self.fake.run_script("errored-action").await;
            },
            InjectedFault::QuotaAtOnce => return self.fake.run_script("limit").await,
            InjectedFault::CreateHangs => hang_create(),
            InjectedFault::Read(RefusedCall::Invalid | RefusedCall::Quota) => {
                refuse_read(422, "unprocessable_entity")
            },
            InjectedFault::Read(RefusedCall::Unauthenticated) => refuse_read(401, "unauthorized"),
            InjectedFault::Read(RefusedCall::Forbidden) => refuse_read(403, "forbidden"),
            InjectedFault::Read(RefusedCall::RateLimited) => refuse_read(429, "too_many_requests"),
            InjectedFault::Read(RefusedCall::Unavailable) => refuse_read(500, "server_error"),
        };
        self.fake.apply(script).await;
    }

    async fn stop(&self, instance: &Instance) {
        self.fake.switch_off(&instance.id).await;
    }

    async fn count_created(&self) -> usize {
        self.fake.created().await.len()
    }

    async fn count_received_creates(&self) -> usize {
        usize::try_from(self.fake.calls("droplets_create").await).unwrap()
    }

    /// Checks that all requests and responses were valid.
    async fn finish(self) {
        assert_eq!(self.fake.violations().await, json!([]));
    }
}

#[tokio::test]
async fn a_create_request_has_the_defaults_or_else_the_placement() {
    let fixture = DigitalOceanFixture::start().await;
    fixture.create("a").await;
    let mut placed = request_in("b", "fra1");
    placed.placement.machine_type = Some("s-2vcpu-2gb".into());
    placed.placement.image = Some("7555620".into());
    placed.placement.network = Some("760e09ef-dc84-11e8-981e-3cfdfeaae000".into());
    let keys = json!({"regions": ["ams3", "fra1"], "sshKeys": ["512189"], "tags": ["team:crawl"]});
    fixture
        .provider_with(keys)
        .await
        .create(&placed)
        .await
        .unwrap();
    let created = fixture.fake.created().await;
    let mut wanted = json!({
        "name": "a",
        "region": "fra1",
        "size": "s-1vcpu-1gb",
        "image": "debian-13-x64",
        "ssh_keys": [512_189],
        "tags": ["crawl-proxy", "crawl-cluster:cluster-1", "crawl-instance:cluster-1:uid-a::::"],
        "user_data": "#cloud-config\npackages: [squid]\n",
        "with_droplet_agent": false,
    });
    assert_eq!(created[0]["request"], wanted);
    wanted["name"] = json!("b");
    wanted["size"] = json!("s-2vcpu-2gb");
    wanted["image"] = json!(7_555_620);
    wanted["vpc_uuid"] = json!(placed.placement.network);
    wanted["tags"] = json!([
        "team:crawl",
        "crawl-cluster:cluster-1",
        "crawl-instance:cluster-1:uid-b::::"
    ]);
    assert_eq!(created[1]["request"], wanted);
    fixture.finish().await;
}

#[tokio::test]
async fn unsupported_fields_are_refused_without_a_call() {
    let fixture = DigitalOceanFixture::start().await;
    let [mut spot, mut subnetwork, mut long] = ["a", "b", "c"].map(request);
    spot.placement.spot = true;
    subnetwork.placement.subnetwork = Some("eu".into());
    long.cloud_init = Some("x".repeat(64 * 1024 + 1));
    for (request, remedy) in [
        (spot, "set placement.spot to false"),
        (subnetwork, "remove placement.subnetwork"),
        (long, "shorten it"),
        (request_in("d", "nyc3"), "add it to digitalocean.regions"),
    ] {
        let error = fixture.provider.create(&request).await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid);
        assert!(error.to_string().contains(remedy), "{error}");
    }
    assert_eq!(fixture.fake.calls("droplets_list").await, 0);
    fixture.finish().await;
}

#[tokio::test]
async fn the_message_of_a_422_decides_its_class() {
    let fixture = DigitalOceanFixture::start().await;
    // A droplet that still boots cannot be deleted yet.
    let slow = json!({"settings": {"bootMilliseconds": 3_600_000}});
    fixture.fake.apply(slow).await;
    let id = fixture.create("a").await.id;
    let pending = fixture.provider.delete(&id).await.unwrap_err();
    assert_eq!(pending.class(), ErrorClass::Transient);
    fixture.fake.set_team(json!({"dropletLimit": 1})).await;
    // These creates are refused for the account's limit, for a size that the region lacks, and for
    // sizes or images that cannot be used. `zone` is the zone that the error names as exhausted.
    for (size, image, class, zone) in [
        ("s-1vcpu-1gb", "debian-13-x64", ErrorClass::Quota, None),
        (
            "s-1vcpu-512mb-10gb",
            "debian-13-x64",
            ErrorClass::Quota,
            Some("ams3"),
        ),
        ("cx23", "debian-13-x64", ErrorClass::Invalid, None),
        ("s-1vcpu-1gb", "debian-12-x64", ErrorClass::Invalid, None),
        ("s-1vcpu-1gb", "7555620", ErrorClass::Invalid, None),
    ] {
        let mut request = request_in("b", "ams3");
        request.placement.machine_type = Some(size.into());
        request.placement.image = Some(image.into());
        let error = fixture.provider.create(&request).await.unwrap_err();
        assert_eq!(error.class(), class, "{size} {image}");
        assert_eq!(error.exhausted_zone(), zone, "{size} {image}");
    }
    fixture.finish().await;
}

#[tokio::test]
async fn the_check_and_a_create_name_other_sizes_if_the_configured_one_is_sold_out() {
    let fixture = DigitalOceanFixture::start().await;
    let script = json!({"soldOut": [{"machineType": "s-1vcpu-1gb", "zone": "ams3"}]});
    fixture.fake.apply(script).await;
    let checked = fixture.provider.check().await.unwrap_err();
    let refused = fixture
        .provider
        .create(&request_in("a", "ams3"))
        .await
        .unwrap_err();
    for error in [checked, refused] {
        assert_eq!(error.class(), ErrorClass::Quota);
        let alternatives = "In ams3, you can order s-2vcpu-2gb. You can order s-1vcpu-1gb in fra1";
        assert!(error.to_string().ends_with(alternatives), "{error}");
    }
    fixture.finish().await;
}

#[tokio::test]
async fn a_droplet_without_its_tags_is_found_by_its_name() {
    let fixture = DigitalOceanFixture::start().await;
    fixture
        .fake
        .set_team(json!({"tagsLagMilliseconds": 3_600_000}))
        .await;
    fixture.inject(InjectedFault::LostReply).await;
    let request = later_attempt::<DigitalOceanFixture>("a", 1);
    fixture.provider.create(&request).await.unwrap_err();
    let restarted = fixture.build_provider().await;
    assert_eq!(restarted.list(&request.tags).await.unwrap(), []);
    let found = restarted.create(&request).await.unwrap().instance;
    assert_eq!(found.tags, request.tags);
    assert_eq!(fixture.count_received_creates().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn no_droplet_is_created_if_the_search_for_its_name_fails() {
    let fixture = DigitalOceanFixture::start().await;
    let fault = json!({"op": "list", "fault": {"type": "page", "status": 404}});
    fixture.fake.apply(json!({"faults": [fault]})).await;
    let error = fixture.provider.create(&request("a")).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Transient);
    assert_eq!(fixture.count_received_creates().await, 0);
    fixture.finish().await;
}

#[tokio::test]
async fn the_documented_scopes_are_enough_and_the_check_names_each_missing_one() {
    let fixture = DigitalOceanFixture::start().await;
    let page = std::fs::read_to_string(repository().join(PAGE)).unwrap();
    let scope = Regex::new("[a-z_]+:(?:create|read|delete)").unwrap();
    let scopes: Vec<_> = scope.find_iter(&page).map(|found| found.as_str()).collect();
    fixture
        .fake
        .set_team(json!({"tokens": {TOKEN: scopes}}))
        .await;
    fixture.provider.check().await.unwrap();
    let operation = fixture
        .provider
        .create(&request("a"))
        .await
        .unwrap()
        .operation;
    fixture
        .provider
        .operation_error(&operation.unwrap())
        .await
        .unwrap();
    // DigitalOcean grants the first two with droplet:read, and only a placement with a network needs the third.
    let unchecked = ["regions:read", "actions:read", "vpc:read"];
    for missing in scopes.iter().filter(|scope| !unchecked.contains(scope)) {
        let others: Vec<_> = scopes.iter().filter(|scope| *scope != missing).collect();
        fixture
            .fake
            .set_team(json!({"tokens": {TOKEN: others}}))
            .await;
        let error = fixture.provider.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Forbidden, "{missing}");
        assert!(
            error
                .to_string()
                .contains(&format!("lacks {missing}: create a token")),
            "{error}"
        );
    }
    fixture.fake.set_team(json!({"tokens": {}})).await;
    let error = fixture.provider.check().await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unauthenticated);
    assert!(!runtime_kit::chain(&error).to_string().contains(TOKEN));
    // The check has changed nothing.
    let created = fixture.fake.created().await;
    assert_eq!(created.len(), 1);
    assert_eq!(created[0]["deleted"], Value::Null);
    assert_eq!(fixture.fake.instance_tags().await.len(), 1);
    fixture.finish().await;
}

#[tokio::test]
async fn the_check_names_the_remedy_for_what_does_not_exist() {
    let fixture = DigitalOceanFixture::start().await;
    // Makes the check read further pages.
    fixture.fake.run_script("pages").await;
    for (keys, wanted) in [
        (
            json!({"image": "debian-12-x64"}),
            "does not exist: set digitalocean.image",
        ),
        (json!({"image": 7_555_620}), "is not in ams3: transfer it"),
        (json!({"size": "cx23"}), "s-1vcpu-1gb or s-2vcpu-2gb"),
        (json!({"regions": ["fsn1"]}), "choose digitalocean.regions"),
        (json!({"sshKeys": [512_189, 17]}), "has no SSH key 17"),
        (
            json!({"tags": ["other"]}),
            "no firewall applies to the tag other",
        ),
        (json!({"proxyPort": 1080}), "allow inbound tcp 1080"),
    ] {
        let error = fixture.provider_with(keys).await.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid);
        assert!(error.to_string().contains(wanted), "{error}");
    }
    let inbound = json!({"protocol": "tcp", "ports": "3000-3128", "sources": {"tags": ["k8s"]}});
    let outbound =
        json!({"protocol": "tcp", "ports": "all", "destinations": {"addresses": ["0.0.0.0/0"]}});
    let firewalls = json!([
        {"tags": ["crawl-proxy"], "inbound_rules": [inbound], "outbound_rules": null},
        {"tags": ["crawl-proxy"], "inbound_rules": null, "outbound_rules": [outbound]},
    ]);
    fixture.fake.set_team(json!({"firewalls": firewalls})).await;
    let error = fixture.provider.check().await.unwrap_err().to_string();
    assert!(error.ends_with("allow outbound udp 53 for DNS"), "{error}");
    fixture.finish().await;
}

/// The sample and the Helm values of the docs pass the check, with only the token file and the endpoint changed.
#[tokio::test]
async fn the_sample_and_the_documented_values_work() {
    let fixture = DigitalOceanFixture::start().await;
    let read = |path| std::fs::read_to_string(repository().join(path)).unwrap();
    let page = read(PAGE);
    let (_, values) = page.split_once("```yaml\n").unwrap();
    let (values, _) = values.split_once("```").unwrap();
    for text in [values, &read("config/providers/digitalocean.yaml")] {
        let file: Value = serde_saphyr::from_str(text).unwrap();
        let mut block = file["providers"][0]["digitalocean"].clone();
        block.as_object_mut().unwrap().remove("tokenFile").unwrap();
        fixture.provider_with(block).await.check().await.unwrap();
    }
    fixture.finish().await;
}

#[tokio::test]
async fn a_lack_of_stock_names_the_sizes_and_regions_that_can_be_ordered() {
    let fixture = DigitalOceanFixture::start().await;
    fixture.fake.run_script("stockout").await;
    let refused = fixture.provider().create(&request_in("a", "ams3")).await;
    let error = refused.unwrap_err();
    assert_eq!(error.exhausted_zone(), Some("ams3"));
    let message = error.to_string();
    for part in [
        "In ams3, you can order s-2vcpu-2gb",
        "order s-1vcpu-1gb in fra1",
    ] {
        assert!(message.contains(part), "{message}");
    }
    fixture.finish().await;
}
