//! Tests the provider `ec2` against the fake EC2. The file begins with the fixture through which the contract of all providers
//! is tested, and goes on with the tests of this provider only.

use std::sync::Arc;

use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;
use data_encoding::BASE64;
use fake_clouds::ec2::{ACCESS_KEY, CLOSED_GROUP, FOREIGN_GROUP, GROUP, OPEN_GROUP, subnet};
use http::Method;
use providers::{GoneCause, Instance, InstanceState, Provider};
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::provider_contract::suite::{
    FakeFixture, Fixture, InjectedFault, RefusedCall, build, cluster_tag, hang_create,
    hide_new_instances, later_attempt, refuse_read, request, request_in, wait_until_deleted,
    wait_until_running,
};
use crate::support::fake_cloud::FakeCloud;
use crate::support::fake_ec2::{self, ZONES};

pub(crate) struct Ec2Fixture {
    fake: FakeCloud,
    dir: TempDir,
    entry: Value,
    provider: Arc<dyn Provider>,
}

/// Builds a provider whose rate limits do not slow a test down.
pub(super) async fn build_entry(mut entry: Value) -> Arc<dyn Provider> {
    entry["callsPerHour"] = 3_600_000_000_u32.into();
    entry["createsPerMinute"] = 60_000.into();
    let file = json!({"providers": [entry]});
    build(&file.to_string()).await.unwrap()
}

impl Ec2Fixture {
    /// Builds a provider with other values for these keys of the `ec2` block in its providers file.
    async fn provider_with(&self, keys: Value) -> Arc<dyn Provider> {
        let mut entry = self.entry.clone();
        for (key, value) in keys.as_object().unwrap() {
            entry["ec2"][key] = value.clone();
        }
        build_entry(entry).await
    }

    /// Lets something happen to an instance without the operator. `event` is `interrupt`, `stop` or `forget`.
    async fn cause(&self, event: &str, instance: &Instance) {
        let id = instance.id.rsplit('/').next().unwrap();
        let path = format!("{event}?instance={id}");
        self.fake.call(Method::POST, &path, String::new()).await;
    }

    /// Makes this the only action that the account's policy forbids.
    async fn deny(&self, action: &str) {
        let actions = json!([action]).to_string();
        self.fake.call(Method::PUT, "denied", actions).await;
    }

    /// Lifts the last [`Self::deny`], by forbidding an action that does not exist.
    async fn allow_all(&self) {
        self.deny("Nothing").await;
    }

    async fn last_request(&self) -> Value {
        self.fake.created().await.pop().unwrap()["request"].take()
    }
}

/// Provider settings with a single zone, which has this security group and this subnet.
fn one_region(group: &str, subnet: &str) -> Value {
    let zones = json!([{"name": ZONES[0], "subnet": subnet}]);
    json!({"regions": [{"name": "eu-west-1", "securityGroups": [group], "zones": zones}]})
}

/// A script with which the next create is refused at once.
fn refuse_create(status: u16, code: &str) -> Value {
    let fault = json!({"type": "refuse", "status": status, "reason": code, "message": "no"});
    json!({"faults": [{"op": "create", "times": 1, "fault": fault}]})
}

/// A script with which the next create is accepted, and then fails in its operation.
fn fail_operation(code: &str) -> Value {
    let fault = json!({"type": "failOperation", "status": 200, "code": code, "message": "no"});
    json!({"faults": [{"op": "create", "times": 1, "fault": fault}]})
}

impl FakeFixture for Ec2Fixture {
    async fn with_flags(flags: &[&str]) -> Self {
        let fake = FakeCloud::start("ec2", flags).await;
        let dir = tempfile::tempdir().unwrap();
        let entry = fake_ec2::account("under-test", &fake.url, dir.path());
        Self {
            provider: build_entry(entry.clone()).await,
            fake,
            dir,
            entry,
        }
    }

    fn fake(&self) -> &FakeCloud {
        &self.fake
    }

    async fn build_provider(&self) -> Arc<dyn Provider> {
        self.provider_with(json!({})).await
    }
}

impl Fixture for Ec2Fixture {
    const ZONES: [&'static str; 2] = ZONES;
    const RECLAIMS_SPOT: bool = true;
    const UNIQUE_NAMES: bool = false;
    const QUOTA_NAMES_ZONE: bool = false;

    async fn start() -> Self {
        Self::with_flags(&[]).await
    }

    fn provider(&self) -> &dyn Provider {
        self.provider.as_ref()
    }

    async fn inject(&self, fault: InjectedFault) {
        let script = match fault {
            InjectedFault::LostReply => return self.fake.run_script("lost-reply").await,
            InjectedFault::QuotaInOperation => fail_operation("Client.VolumeLimitExceeded"),
            InjectedFault::StockoutInOperation => {
                fail_operation("Server.InsufficientInstanceCapacity")
            },
            InjectedFault::QuotaAtOnce => refuse_create(400, "VcpuLimitExceeded"),
            InjectedFault::CreateHangs => hang_create(),
            InjectedFault::Read(refusal) => match refusal {
                RefusedCall::Invalid => refuse_read(400, "InvalidParameterValue"),
                RefusedCall::Unauthenticated => refuse_read(401, "AuthFailure"),
                RefusedCall::Forbidden => refuse_read(403, "UnauthorizedOperation"),
                RefusedCall::Quota => refuse_read(400, "ResourceLimitExceeded"),
                RefusedCall::RateLimited => refuse_read(503, "RequestLimitExceeded"),
                RefusedCall::Unavailable => refuse_read(503, "Unavailable"),
            },
        };
        self.fake.apply(script).await;
    }

    async fn stop(&self, instance: &Instance) {
        self.cause("interrupt", instance).await;
    }

    async fn count_created(&self) -> usize {
        self.fake.created().await.len()
    }

    async fn count_received_creates(&self) -> usize {
        usize::try_from(self.fake.calls("RunInstances").await).unwrap()
    }

    /// Checks that all requests and responses were valid.
    async fn finish(self) {
        assert_eq!(self.fake.violations().await, json!([]));
    }
}

#[tokio::test]
async fn every_error_of_a_create_has_its_class() {
    use ErrorClass::{AlreadyExists, Forbidden, Invalid, Quota, RateLimited, Transient};
    let fixture = Ec2Fixture::start().await;
    let no_role = "AuthFailure.ServiceLinkedRoleCreationNotPermitted";
    // A row has EC2's status and code, the class, whether the error names an exhausted zone, and a part of the remedy.
    let errors = [
        (
            500,
            "InsufficientInstanceCapacity",
            Quota,
            true,
            "out of stock",
        ),
        (
            400,
            "InsufficientFreeAddressesInSubnet",
            Quota,
            true,
            "larger subnet",
        ),
        (400, "Unsupported", Quota, true, "machineType"),
        (400, "MaxSpotInstanceCountExceeded", Quota, false, "Quotas"),
        (400, "IdempotentParameterMismatch", AlreadyExists, false, ""),
        (400, "InvalidKeyPair.NotFound", Invalid, false, "keyName"),
        (403, no_role, Forbidden, false, "create-service-linked-role"),
        (500, "InternalError", Transient, false, ""),
        // The account pauses after this one.
        (503, "RequestLimitExceeded", RateLimited, false, ""),
    ];
    for (status, code, class, names_zone, remedy) in errors {
        let script = refuse_create(status, code);
        fixture.fake.apply(script).await;
        let error = fixture.provider.create(&request("a")).await.unwrap_err();
        assert_eq!(error.class(), class, "{code}");
        assert_eq!(
            error.exhausted_zone(),
            names_zone.then_some(ZONES[0]),
            "{code}"
        );
        let text = runtime_kit::chain(&error).to_string();
        assert!(text.contains(code), "{text}");
        assert!(text.contains(remedy), "{text}");
    }
    // The provider must not retry; the controllers decide.
    assert_eq!(fixture.count_received_creates().await, errors.len());
    fixture.finish().await;
}

#[tokio::test]
async fn a_create_request_has_the_configuration_and_the_placement() {
    let fixture = Ec2Fixture::start().await;
    let keys = json!({"keyName": "ops", "tags": {"team": "crawl"}});
    let mut request = request_in("a", ZONES[1]);
    request.placement.spot = true;
    let provider = fixture.provider_with(keys).await;
    provider.create(&request).await.unwrap();
    let mut sent = fixture.last_request().await;
    assert_eq!(sent["ClientToken"].take().as_str().unwrap().len(), 64);
    let tags = json!([
        {"Key": "Name", "Value": "a"},
        {"Key": "crawl-cluster", "Value": "cluster-1"},
        {"Key": "crawl-proxy-uid", "Value": "uid-a"},
        {"Key": "team", "Value": "crawl"},
    ]);
    let tagged = [
        "instance",
        "volume",
        "network-interface",
        "spot-instances-request",
    ];
    let wanted = json!({
        "ClientToken": null, "MinCount": "1", "MaxCount": "1", "KeyName": "ops",
        // Debian's newest image for arm64 without backports.
        "ImageId": "ami-00000000000000002",
        "InstanceType": "t4g.nano",
        "InstanceMarketOptions": {"MarketType": "spot"},
        "Placement": {"AvailabilityZone": ZONES[1]},
        "NetworkInterface": [{
            "DeviceIndex": "0", "SubnetId": subnet(ZONES[1]), "SecurityGroupId": [GROUP],
            "AssociatePublicIpAddress": "true", "DeleteOnTermination": "true",
        }],
        "BlockDeviceMapping": [
            {"DeviceName": "/dev/xvda", "Ebs": {"DeleteOnTermination": "true", "VolumeSize": "8"}},
        ],
        "MetadataOptions": {"HttpTokens": "required", "HttpPutResponseHopLimit": "1"},
        "UserData": BASE64.encode(request.cloud_init.unwrap().as_bytes()),
        "TagSpecification": tagged.map(|kind| json!({"ResourceType": kind, "Tag": tags})),
    });
    assert_eq!(sent, wanted);
    fixture.finish().await;
}

#[tokio::test]
async fn an_account_on_the_free_plan_is_told_which_type_to_set() {
    let fixture = Ec2Fixture::start().await;
    let message = "The specified instance type is not eligible for Free Tier. For a list of Free Tier instance types, run \
                   'describe-instance-types' with the filter 'free-tier-eligible=true'.";
    let fault = json!({"type": "refuse", "status": 400, "reason": "InvalidParameterCombination", "message": message});
    fixture
        .fake
        .apply(json!({"faults": [{"op": "create", "fault": fault}]}))
        .await;
    let error = fixture.provider.create(&request("a")).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid);
    assert!(error.to_string().contains("to t4g.micro"), "{error}");
    fixture.finish().await;
}

/// Without an image in the placement, the provider chooses one for the type's architecture. Only the burstable `t` types
/// have CPU credits, so the setting must not be sent for another type.
#[tokio::test]
async fn the_image_and_the_credits_fit_the_instance_type() {
    let fixture = Ec2Fixture::start().await;
    let provider = fixture
        .provider_with(json!({"cpuCredits": "standard"}))
        .await;
    let older = "ami-00000000000000001";
    let amd64 = "ami-00000000000000004";
    for (kind, image, wanted, credits) in [
        ("t3.nano", None, amd64, Some("standard")),
        ("c7g.medium", Some(older), older, None),
    ] {
        let mut request = request("a");
        request.placement.machine_type = Some(kind.into());
        request.placement.image = image.map(Into::into);
        provider.create(&request).await.unwrap();
        let sent = fixture.last_request().await;
        assert_eq!(sent["ImageId"], wanted);
        assert_eq!(sent["CreditSpecification"]["CpuCredits"].as_str(), credits);
        assert_eq!(sent["InstanceMarketOptions"], Value::Null);
    }
    fixture.finish().await;
}

#[tokio::test]
async fn a_wrong_placement_is_refused_before_the_create() {
    let fixture = Ec2Fixture::start().await;
    // `bytes` is the length of the cloud-init, of which EC2 takes 16 KiB. The image with the number 4 is for amd64, and the
    // default type is not.
    for (placement, bytes, wanted) in [
        (json!({"zone": "eu-west-1c"}), 1, "ec2.regions"),
        (json!({"network": "vpc-1"}), 1, "placement.network"),
        (json!({"machineType": "cx23"}), 1, "placement.machineType"),
        (json!({"image": "debian-12-*"}), 1, "OWNER/NAME"),
        (json!({"image": "ami-00000000000000004"}), 1, "is arm64"),
        (json!({}), 16_385, "cloudInit"),
    ] {
        let mut request = request("a");
        request.placement = serde_json::from_value(placement).unwrap();
        request.cloud_init = Some("#".repeat(bytes));
        let error = fixture.provider.create(&request).await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid, "{error}");
        assert!(error.to_string().contains(wanted), "{error}");
    }
    assert_eq!(fixture.count_received_creates().await, 0);
    fixture.finish().await;
}

#[tokio::test]
async fn the_check_names_the_remedy_for_each_mistake() {
    let fixture = Ec2Fixture::start().await;
    let own = subnet(ZONES[0]);
    for (keys, wanted) in [
        (json!({"image": "self/proxy-*"}), "ec2.image"),
        (json!({"instanceType": "t9.nano"}), "ec2.instanceType"),
        (one_region("sg-1", &own), "securityGroups"),
        (one_region(CLOSED_GROUP, &own), "security-group-ingress"),
        (one_region(FOREIGN_GROUP, &own), "name a security group"),
        (one_region(GROUP, "subnet-1"), "correct the subnet"),
        (one_region(GROUP, &subnet("c")), "is not in eu-west-1a"),
    ] {
        let error = fixture.provider_with(keys).await.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid, "{error}");
        assert!(error.to_string().contains(wanted), "{error}");
    }

    // The check must miss each action of the documented policy. It needs an instance to try the permission to delete, and
    // must leave that instance running.
    let instance = fixture.create("a").await;
    for action in super::ec2_moto::documented_actions() {
        // Tags are a part of `RunInstances`.
        let action = action.replace("CreateTags", "RunInstances");
        fixture.deny(action.strip_prefix("ec2:").unwrap()).await;
        let error = fixture.provider.check().await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Forbidden, "{error}");
        let remedy = format!("allow {action}");
        assert!(error.to_string().contains(&remedy), "{error}");
    }
    fixture.allow_all().await;
    fixture.provider.check().await.unwrap();
    wait_until_running(fixture.provider(), &instance.id).await;
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn a_closed_port_gets_a_warning() {
    let fixture = Ec2Fixture::start().await;
    // `wanted` is a part of the expected warning, or `None` for no warning.
    for (group, port, has_password, wanted) in [
        (GROUP, 3128, false, None),
        (GROUP, 80, true, Some("opens port 80")),
        (CLOSED_GROUP, 3128, true, Some("opens port 3128")),
        (OPEN_GROUP, 3128, true, None),
    ] {
        let keys = one_region(group, &subnet(ZONES[0]));
        let provider = fixture.provider_with(keys).await;
        let mut request = request("a");
        request.port = port;
        request.auth = has_password.then(|| {
            ProxySecret::Password(Credentials {
                username: "u".into(),
                password: "p".into(),
            })
        });
        provider.create(&request).await.unwrap();
        match (provider.warning(&request), wanted) {
            (Some(warning), Some(wanted)) => assert!(warning.contains(wanted), "{warning}"),
            (warning, wanted) => assert_eq!(warning.as_deref(), wanted),
        }
    }
    fixture.finish().await;
}

#[tokio::test]
async fn an_open_proxy_is_refused_before_it_is_bought() {
    let fixture = Ec2Fixture::start().await;
    let keys = one_region(OPEN_GROUP, &subnet(ZONES[0]));
    let provider = fixture.provider_with(keys).await;
    let admitting = |networks: &str| {
        let mut request = request("a");
        request.allowed_cidrs = networks.split_whitespace().map(str::to_owned).collect();
        request
    };
    for networks in ["", "0.0.0.0/0", "0.0.0.0/1 128.0.0.0/1"] {
        let error = provider.create(&admitting(networks)).await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid);
        assert!(error.to_string().contains("auth.allowedCIDRs"), "{error}");
    }
    assert_eq!(fixture.count_created().await, 0);
    let limited = admitting("198.51.100.0/24");
    provider.create(&limited).await.unwrap();
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

/// EC2 recognises a repeated create by its client token, which is the same for one attempt of a Proxy. So a repeat returns
/// the first instance even while reads do not show it, and fails once that instance is deleted.
#[tokio::test]
async fn an_attempt_has_one_instance_even_while_reads_lag_or_after_it_is_gone() {
    let fixture = Ec2Fixture::start().await;
    let provider = fixture.provider();
    let request = later_attempt::<Ec2Fixture>("a", 1);
    fixture.fake.apply(hide_new_instances()).await;
    let first = provider.create(&request).await.unwrap().instance;
    assert_eq!(provider.get(&first.id).await.unwrap(), None);
    let again = provider.create(&request).await.unwrap().instance;
    assert_eq!(again.id, first.id);
    fixture.fake.apply(json!({"settings": {}})).await;
    provider.delete(&first.id).await.unwrap();
    wait_until_deleted(provider, &first.id).await;
    let used_up = provider.create(&request).await.unwrap_err();
    assert_eq!(used_up.class(), ErrorClass::AlreadyExists);
    assert_eq!(fixture.count_created().await, 1);
    fixture.finish().await;
}

#[tokio::test]
async fn a_delete_is_forbidden_only_if_the_instance_exists() {
    let fixture = Ec2Fixture::start().await;
    let provider = fixture.provider();
    let instance = fixture.create("a").await;
    let state = async || {
        provider
            .get(&instance.id)
            .await
            .unwrap()
            .map(|found| found.state)
    };
    fixture.cause("stop", &instance).await;
    assert_eq!(state().await, Some(InstanceState::Stopped));
    fixture.deny("TerminateInstances").await;
    let error = provider.delete(&instance.id).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Forbidden);
    fixture.allow_all().await;
    provider.delete(&instance.id).await.unwrap();
    wait_until_deleted(provider, &instance.id).await;
    assert_eq!(state().await, Some(InstanceState::Gone(GoneCause::Other)));
    // An instance that EC2 has forgotten has no tags, so the IAM policy does not allow its
    // deletion. The provider must take that refusal for success.
    fixture.cause("forget", &instance).await;
    assert_eq!(state().await, None);
    provider.delete(&instance.id).await.unwrap();
    fixture.finish().await;
}

/// One of the two regions answers with a page that is not from EC2. A listing of all zones reports that region, and a
/// search that finds nothing in the other fails, because the instance might be in the unreadable one.
#[tokio::test]
async fn a_region_that_cannot_be_read_is_not_taken_for_empty() {
    let fixture = Ec2Fixture::start().await;
    fixture.create("a").await;
    let fault = json!({"type": "page", "status": 200});
    let rule = json!({"op": "list", "zone": "us-east-2", "fault": fault});
    fixture.fake.apply(json!({"faults": [rule]})).await;
    let listing = fixture
        .provider
        .list_all_zones(&cluster_tag())
        .await
        .unwrap();
    assert_eq!(listing.instances.len(), 1);
    assert_eq!(listing.calls, 2);
    assert_eq!(listing.unreadable_zones[0].zone, "us-east-2");
    let error = fixture.provider.list(&request("b").tags).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Transient);
    fixture.finish().await;
}

#[tokio::test]
async fn a_new_key_is_used_at_once() {
    let fixture = Ec2Fixture::start().await;
    let id = fixture.create("a").await.id;
    let replace = |key: &str| {
        let fresh = fixture.dir.path().join("fresh");
        std::fs::write(&fresh, fake_ec2::credentials(key, fake_ec2::SECRET_KEY)).unwrap();
        std::fs::rename(&fresh, fixture.provider.credentials_file().unwrap()).unwrap();
    };
    replace("revoked");
    let error = fixture.provider.console(&id).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Unauthenticated);
    replace(ACCESS_KEY);
    let console = fixture.provider.console(&id).await.unwrap();
    assert_eq!(console.as_deref(), Some("Cloud-init finished\n"));
    fixture.finish().await;
}
