//! Tests that an upgrade replaces no instance and changes no address.
//!
//! The file `fleet.json` of a release in `tests/released` has the objects that its operator left behind. A test creates them
//! again, each Proxy with an instance or a vendor's proxy, and then starts today's operator.

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{BootState, Proxy};
use crawl_api::{conditions as c, names};
use http::Method;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, ResourceExt};
use mock_cloud::model::{CreateInstance, Labels, LeaseKey, ProxyAuth};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::fake_gce::FakeGce;
use crate::support::{
    Cloud, Environment, Operator, create, deleted, patch, repository, wait_for, wait_until,
};

const ZONE: &str = "europe-west1-b";

/// The content of a `fleet.json`.
#[derive(Deserialize)]
struct Fleet {
    pools: Vec<ProxyPool>,
    proxies: Vec<Proxy>,
    secrets: Vec<Secret>,
}

/// An instance that the test has created for a recorded Proxy.
struct Instance {
    provider_id: String,
    ip: String,
}

/// Replaces the recorded UID of an object's owner with the UID that the owner got when it was
/// created again.
fn update_owner_uids(metadata: &mut ObjectMeta, owners: &[impl ResourceExt]) {
    for reference in metadata.owner_references.iter_mut().flatten() {
        let mut owners = owners.iter();
        let owner = owners.find(|owner| owner.name_any() == reference.name);
        reference.uid = owner.unwrap().uid().unwrap();
        let annotations = metadata.annotations.get_or_insert_default();
        if let Some(uid) = annotations.get_mut(names::ANNOTATION_GENERATED_FOR) {
            uid.clone_from(&reference.uid);
        }
    }
}

/// Creates a pool again. It keeps its status only if that remembers failed boots, and then without conditions, so that each
/// status or condition that a test waits for comes from today's operator.
async fn restore_pool(env: &Environment, recorded: &ProxyPool) -> ProxyPool {
    let mut pool = create(&env.pools(), recorded).await;
    pool.status = recorded
        .status
        .clone()
        .filter(|it| it.failed_boots.is_some());
    let Some(status) = &mut pool.status else {
        return pool;
    };
    status.conditions.clear();
    env.pools()
        .replace_status(&pool.name_any(), &PostParams::default(), &pool)
        .await
        .unwrap()
}

fn read_fleet(release: &str) -> Fleet {
    let file = repository().join(format!("tests/released/{release}/fleet.json"));
    serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
}

/// A record without its list. A listed proxy has a fixed address, so only one test of a release may serve it.
fn read_managed_fleet(release: &str) -> Fleet {
    let mut fleet = read_fleet(release);
    fleet.pools.retain(|it| it.name_any() != "listed");
    fleet.proxies.retain(Proxy::is_managed);
    fleet
        .secrets
        .retain(|it| !it.name_any().starts_with("list"));
    fleet
}

/// Creates the recorded objects and their instances. Also returns the processes that serve the listed proxies.
async fn restore_fleet(env: &Environment, gce: &FakeGce, mut fleet: Fleet) -> (Fleet, Vec<Cloud>) {
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    // Owners come first, because the objects that they own need their new UIDs.
    for pool in &mut fleet.pools {
        *pool = restore_pool(env, pool).await;
    }
    for proxy in &mut fleet.proxies {
        update_owner_uids(&mut proxy.metadata, &fleet.pools);
        // A create drops the status, so the recorded one is kept here, and written below.
        proxy.metadata = create(&env.proxies(), proxy).await.metadata;
    }
    for secret in &mut fleet.secrets {
        update_owner_uids(&mut secret.metadata, &fleet.proxies);
        *secret = create(&secrets, secret).await;
    }
    let namespaces: Api<Namespace> = Api::all(env.client.clone());
    let cluster_id = namespaces.get("kube-system").await.unwrap().uid().unwrap();
    let mut vendors = Vec::new();
    for proxy in &mut fleet.proxies {
        let secret_name = proxy.credentials_secret().unwrap();
        let login = secrets.get(&secret_name).await.unwrap();
        if proxy.is_managed() {
            let labels = instance_labels(proxy, &cluster_id);
            let instance = if proxy.spec.provider.as_deref() == Some("gcp") {
                create_at_gce(gce, &proxy.name_any(), labels, &login).await
            } else {
                create_at_mock(&env.cloud, proxy, labels, &login).await
            };
            point_status_at(proxy, instance);
        } else {
            vendors.push(start_vendor(env, proxy, &login).await);
        }
        let status = proxy.status.as_mut().unwrap();
        let accepted = status.credentials_secret.as_mut().unwrap();
        accepted.resource_version = login.resource_version().unwrap();
        let proxies = env.proxies();
        let name = proxy.name_any();
        let written = proxies
            .replace_status(&name, &PostParams::default(), proxy)
            .await;
        *proxy = written.unwrap();
    }
    (fleet, vendors)
}

/// Serves a listed proxy at its recorded address, as the first instance of another mock cloud.
async fn start_vendor(env: &Environment, proxy: &Proxy, login: &Secret) -> Cloud {
    let endpoint = proxy.status.as_ref().unwrap().endpoint.as_ref().unwrap();
    let name = format!("{}-{}", env.namespace, proxy.name_any());
    let vendor = Cloud::start(env.cluster, &name, &["--first-address", &endpoint.host]).await;
    create_at_mock(&vendor, proxy, Labels::new(), login).await;
    vendor
}

/// The labels that the released operator gave a Proxy's instance.
fn instance_labels(proxy: &Proxy, cluster_id: &str) -> Labels {
    let hash = proxy.annotations()[names::ANNOTATION_SPEC_HASH].replace(':', "-");
    Labels::from([
        (names::TAG_CLUSTER.into(), cluster_id.to_owned()),
        (names::TAG_PROXY_UID.into(), proxy.uid().unwrap()),
        (names::TAG_SPEC_HASH.into(), hash),
    ])
}

/// Changes a Proxy's recorded status so that it names the new instance.
fn point_status_at(proxy: &mut Proxy, instance: Instance) {
    let Instance { provider_id, ip } = instance;
    let status = proxy.status.as_mut().unwrap();
    status.provider_id = Some(provider_id);
    status.endpoint.as_mut().unwrap().host.clone_from(&ip);
    status.ip = Some(ip.clone());
    status.exit_ip = status.exit_ip.is_some().then_some(ip);
}

fn text_of(secret: &Secret, key: &str) -> Option<String> {
    let value = secret.data.as_ref()?.get(key)?;
    Some(String::from_utf8(value.0.clone()).unwrap())
}

/// Creates the instance of a recorded Proxy in a mock cloud.
async fn create_at_mock(cloud: &Cloud, proxy: &Proxy, labels: Labels, login: &Secret) -> Instance {
    let status = proxy.status.as_ref().unwrap();
    let text = |key| text_of(login, key);
    let request = CreateInstance {
        name: proxy.name_any(),
        labels,
        metadata: Labels::new(),
        cloud_init: None,
        port: status.endpoint.as_ref().unwrap().port,
        auth: text("username")
            .zip(text("password"))
            .map(|(username, password)| ProxyAuth { username, password }),
        lease_key: text("leaseKey").map(LeaseKey),
    };
    let zone = status.zone.as_deref().unwrap_or("local-a");
    let client = &cloud.client;
    let id = client.create(zone, &request).await.unwrap().instance.id;
    let ip = wait_for("an address", async || {
        client.get(zone, &id).await.unwrap().ip
    })
    .await;
    Instance {
        provider_id: format!("mock://{zone}/{id}"),
        ip: ip.to_string(),
    }
}

/// Creates an instance at Compute Engine, with the machine type, image and disk that were the defaults of 0.5.0.
async fn create_at_gce(gce: &FakeGce, name: &str, labels: Labels, login: &Secret) -> Instance {
    // The fake checks a login for each lease if the cloud-init has a key.
    let user_data = login.data.as_ref().unwrap().get("leaseKey").map(|key| {
        let files = json!({"write_files": [{"path": "/etc/lease-logins/key", "encoding": "b64", "content": key}]});
        json!({"key": "user-data", "value": format!("#cloud-config\n{files}")})
    });
    let body = json!({
        "name": name,
        "labels": labels,
        "metadata": {"items": user_data.as_slice()},
        "machineType": format!("zones/{ZONE}/machineTypes/e2-micro"),
        "disks": [{"boot": true, "autoDelete": true, "initializeParams": {
            "sourceImage": "projects/ubuntu-os-cloud/global/images/family/ubuntu-2404-lts-amd64",
            "diskType": format!("zones/{ZONE}/diskTypes/pd-standard"),
            "diskSizeGb": "10",
        }}],
        "networkInterfaces": [{
            "network": "global/networks/default",
            "accessConfigs": [{"type": "ONE_TO_ONE_NAT", "name": "External NAT"}],
        }],
    });
    let path = format!("compute/v1/projects/p-1/zones/{ZONE}/instances");
    gce.send(Method::POST, &path, body.to_string()).await;
    wait_for("an address", async || {
        let path = format!("{path}/{name}");
        let found = gce.send(Method::GET, &path, String::new()).await;
        let ip = found["networkInterfaces"][0]["accessConfigs"][0]["natIP"].as_str()?;
        let provider_id = format!("gce://p-1/{ZONE}/{}", found["id"].as_str()?);
        (found["status"] == "RUNNING").then(|| Instance {
            provider_id,
            ip: ip.to_owned(),
        })
    })
    .await
}

fn start_operator(env: &mut Environment, gce: &FakeGce) -> Operator {
    let credentials = env
        .cluster
        .dir()
        .join(format!("{}-credentials.json", env.namespace));
    std::fs::write(&credentials, gce.user_credentials()).unwrap();
    let providers = json!({"providers": [
        {"name": "local", "type": "mock", "mock": {"url": format!("http://{}", env.cloud.address)}},
        {"name": "gcp", "type": "gcp", "gcp": {
            "project": "p-1", "zones": [ZONE], "credentialsFile": credentials, "endpoint": gce.url}},
    ]});
    let file = env
        .cluster
        .dir()
        .join(format!("{}-providers.yaml", env.namespace));
    std::fs::write(&file, providers.to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
    env.operator()
}

/// A check for `wait_until` that passes when a pool has all its members, and each is up to date and ready.
fn is_up_to_date(pool: Option<&ProxyPool>) -> Option<()> {
    let pool = pool?;
    let status = pool.status.as_ref()?;
    let wanted = pool.replicas();
    let is_complete = status.replicas == wanted
        && status.updated_replicas == wanted
        && status.ready_replicas == wanted;
    is_complete.then_some(())
}

/// Waits until today's operator has found a pool as it was recorded: stopped by its failed boots, or else up to date.
async fn wait_for_pool(env: &Environment, recorded: &ProxyPool) {
    let name = recorded.name_any();
    let Some(status) = &recorded.status else {
        wait_until(
            &env.pools(),
            &name,
            "a pool that is up to date",
            is_up_to_date,
        )
        .await;
        return;
    };
    let stopped = |pool: Option<&ProxyPool>| {
        let pool = pool?;
        let is_stopped = pool.condition(c::WITHHELD)?.reason == c::REASON_BOOTS_FAILING;
        pool.status.clone().filter(|_| is_stopped)
    };
    let present = wait_until(&env.pools(), &name, "a pool that has stopped", stopped).await;
    assert_eq!(present.failed_boots, status.failed_boots);
}

fn has_failed_boot(proxy: &Proxy) -> bool {
    proxy
        .boot()
        .is_some_and(|boot| boot.state == BootState::Failed)
}

/// What an upgrade must not change.
fn identity(proxy: &Proxy) -> Value {
    let status = proxy.status.as_ref().unwrap();
    json!({
        "uid": proxy.uid(),
        "providerID": status.provider_id,
        "endpoint": status.endpoint,
        "credentials": status.credentials_secret,
        "login": proxy.present_login_kind(),
        "boot": proxy.boot(),
        "acceptsLeases": proxy.accepts_leases().is_ok(),
        "driftedSince": proxy.drifted_since(),
        "withheld": proxy.condition(c::WITHHELD),
    })
}

fn is_in_pool(proxy: &Proxy, pool: &str) -> bool {
    proxy.pool().unwrap().name == pool
}

/// Waits until today's operator has taken over each Proxy, and has probed it.
async fn wait_for_takeover(env: &Environment, operator: &Operator, proxies: &[Proxy]) {
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let namespace = env.namespace;
    for proxy in proxies {
        let name = proxy.name_any();
        if proxy.is_managed() && proxy.drifted_since().is_none() {
            // Today's operator keeps a copy of the password that each instance was started with.
            let copy = format!("{name}-instance-auth");
            wait_until(&secrets, &copy, "the copy", |copy| copy.map(drop)).await;
        }
        if !has_failed_boot(proxy) {
            let probes = format!(
                r#"proxy_operator_probes_total{{name="{name}",namespace="{namespace}",result="ProbeSucceeded"}}"#
            );
            operator.wait_for_increase(&probes, 1.0).await;
        }
    }
}

async fn assert_unchanged(env: &Environment, proxies: &[Proxy]) {
    for proxy in proxies {
        let now = env.proxies().get(&proxy.name_any()).await.unwrap();
        assert_eq!(identity(&now), identity(proxy));
    }
}

/// Asserts that the mock cloud has sold only the instances of these proxies, and this number of others.
async fn assert_further_instances(env: &Environment, restored: &[Proxy], further: usize) {
    let at_mock = env.cloud.client.created_instances(&Labels::new()).await;
    let is_local = |proxy: &&Proxy| proxy.spec.provider.as_deref() == Some("local");
    let expected = restored.iter().filter(is_local).count() + further;
    assert_eq!(at_mock.unwrap().len(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn pools_of_the_last_release_keep_their_instances_until_a_secret_changes() {
    upgrade_from("0.8.0", "upgrade").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn released_pools_without_records_of_boots_keep_their_instances() {
    upgrade_from("0.7.0", "upgrade-without-boots").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn released_pools_without_logins_for_each_lease_keep_their_instances() {
    upgrade_from("0.6.0", "upgrade-without-logins").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn released_pools_without_copies_of_their_passwords_keep_their_instances() {
    upgrade_from("0.5.0", "upgrade-without-copies").await;
}

async fn upgrade_from(release: &str, namespace: &'static str) {
    let mut env = Environment::new(namespace).await;
    env.allow_secrets();
    let gce = FakeGce::start(&["--proxy-port", "3128"]).await;
    let (fleet, _vendors) = restore_fleet(&env, &gce, read_fleet(release)).await;
    let before = fleet.proxies;
    let operator = start_operator(&mut env, &gce);

    wait_for_takeover(&env, &operator, &before).await;
    for pool in &fleet.pools {
        wait_for_pool(&env, pool).await;
    }
    let after = env.proxies().list(&ListParams::default()).await.unwrap();
    let identities = |proxies: &[Proxy]| proxies.iter().map(identity).collect::<Vec<_>>();
    assert_eq!(identities(&after.items), identities(&before));
    for (now, recorded) in after.items.iter().zip(&before) {
        let key = names::ANNOTATION_TEMPLATE_HASH;
        assert_eq!(now.annotations().get(key), recorded.annotations().get(key));
    }
    assert_further_instances(&env, &before, 0).await;

    // A changed Secret replaces the members from before the upgrade too, even after the pool has changed their spec in place.
    let change = json!({"spec": {"template": {"spec": {"maxLeases": 7}}}});
    patch(&env.pools(), "shared", change).await;
    let is_shared = |proxy: &Proxy| is_in_pool(proxy, "shared");
    let (shared, others): (Vec<_>, Vec<_>) = before.into_iter().partition(is_shared);
    for name in shared.iter().map(ResourceExt::name_any) {
        let is_changed = |proxy: Option<&Proxy>| (proxy?.spec.max_leases == 7).then_some(());
        wait_until(&env.proxies(), &name, "the change", is_changed).await;
    }
    let change = json!({"stringData": {"password": "second"}});
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    patch(&secrets, "login", change).await;
    for proxy in &shared {
        wait_until(&env.proxies(), &proxy.name_any(), "its deletion", deleted).await;
        assert_eq!(env.instances_of(proxy).await.len(), 1);
    }
    assert_unchanged(&env, &others).await;
    let at_gce = gce.instances().await;
    assert_eq!(at_gce.len(), 1);
    assert_eq!(at_gce[0].deleted, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_released_pool_moves_to_the_built_in_template_with_its_instance() {
    let mut env = Environment::new("upgrade-to-built-in").await;
    env.allow_secrets();
    let gce = FakeGce::start(&["--proxy-port", "3128"]).await;
    let mut fleet = read_managed_fleet("0.8.0");
    // The edit is there before the operator, as when one commit brings both.
    let pool = fleet.pools.iter_mut().find(|it| it.name_any() == "gce");
    pool.unwrap().spec.template.spec.cloud_init = None;
    let (fleet, _vendors) = restore_fleet(&env, &gce, fleet).await;
    let operator = start_operator(&mut env, &gce);

    let member = fleet.proxies.iter().find(|it| is_in_pool(it, "gce"));
    let has_moved = |proxy: Option<&Proxy>| {
        let proxy = proxy?;
        let is_observed = proxy.status.as_ref()?.observed_generation == proxy.metadata.generation;
        (is_observed && proxy.spec.cloud_init.is_none()).then_some(())
    };
    let name = member.unwrap().name_any();
    wait_until(&env.proxies(), &name, "no cloudInit", has_moved).await;
    wait_for_takeover(&env, &operator, &fleet.proxies).await;
    wait_until(&env.pools(), "gce", "its update", is_up_to_date).await;
    assert_unchanged(&env, &fleet.proxies).await;
    let at_gce = gce.instances().await;
    assert_eq!(at_gce.len(), 1);
    assert_eq!(at_gce[0].deleted, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn rolling_updates_of_every_release_continue_and_replace_only_outdated_members() {
    for (release, namespace) in [
        ("0.5.0", "upgrade-rolling-5"),
        ("0.6.0", "upgrade-rolling-6"),
        ("0.7.0", "upgrade-rolling-7"),
        ("0.8.0", "upgrade-rolling-8"),
    ] {
        Box::pin(upgrade_during_updates(release, namespace)).await;
    }
}

/// The pools that [`begin_updates`] puts into a rolling update.
const ROLLING_POOLS: [&str; 2] = ["generated", "shared"];

/// Turns a record into that of two rolling updates, which a limit holds up. The template of `generated` has been edited. In
/// `shared`, one member is still from an earlier content of a Secret. Returns the names of the two outdated members.
fn begin_updates(fleet: &mut Fleet) -> [String; 2] {
    for pool in &mut fleet.pools {
        let name = pool.name_any();
        if ROLLING_POOLS.contains(&name.as_str()) {
            pool.spec.limits = serde_json::from_value(json!({"replicas": 0})).unwrap();
        }
        if name == "generated" {
            let auth = pool.spec.template.spec.auth.as_mut().unwrap();
            auth.allowed_cidrs = vec!["192.0.2.0/24".into(), "127.0.0.0/8".into()];
        }
    }
    let old = fleet.proxies.iter_mut().find(|it| is_in_pool(it, "shared"));
    let old = old.unwrap();
    let copy = format!("{}-instance-auth", old.name_any());
    let copy = fleet.secrets.iter_mut().find(|it| it.name_any() == copy);
    for annotations in copy
        .map(ResourceExt::annotations_mut)
        .into_iter()
        .chain([old.annotations_mut()])
    {
        annotations.insert(
            names::ANNOTATION_SPEC_HASH.into(),
            "v1:0123456789abcdef".into(),
        );
    }
    let message = "a Secret of cloudInit or auth has changed since the instance was created";
    let drifted = c::ConditionUpdate::new(c::DRIFTED, true, c::REASON_SECRET_CHANGED, message);
    let conditions = &mut old.status.as_mut().unwrap().conditions;
    let since = conditions[0].last_transition_time.0;
    c::set(conditions, drifted, Some(1), since);
    ROLLING_POOLS.map(|pool| {
        let first = fleet.proxies.iter().find(|it| is_in_pool(it, pool));
        first.unwrap().name_any()
    })
}

async fn upgrade_during_updates(release: &str, namespace: &'static str) {
    let mut env = Environment::new(namespace).await;
    env.allow_secrets();
    let gce = FakeGce::start(&["--proxy-port", "3128"]).await;
    let mut fleet = read_managed_fleet(release);
    let outdated = begin_updates(&mut fleet);
    let (fleet, _vendors) = restore_fleet(&env, &gce, fleet).await;
    let before = fleet.proxies;
    let operator = start_operator(&mut env, &gce);

    wait_for_takeover(&env, &operator, &before).await;
    let has_one_outdated = |pool: Option<&ProxyPool>| {
        let pool = pool?;
        let status = pool.status.as_ref()?;
        let is_complete = status.ready_replicas == pool.replicas();
        (is_complete && status.updated_replicas == pool.replicas() - 1).then_some(())
    };
    for pool in ROLLING_POOLS {
        wait_until(&env.pools(), pool, "an outdated member", has_one_outdated).await;
    }
    assert_unchanged(&env, &before).await;
    assert_further_instances(&env, &before, 0).await;

    for (pool, member) in ROLLING_POOLS.into_iter().zip(&outdated) {
        patch(&env.pools(), pool, json!({"spec": {"limits": null}})).await;
        wait_until(&env.proxies(), member, "its deletion", deleted).await;
        wait_until(&env.pools(), pool, "its update", is_up_to_date).await;
    }
    assert_further_instances(&env, &before, outdated.len()).await;
    let mut others = before;
    others.retain(|it| !outdated.contains(&it.name_any()));
    assert_unchanged(&env, &others).await;
}
