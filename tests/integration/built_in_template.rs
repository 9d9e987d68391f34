//! Tests the templates that are built into the operator, on fake clouds whose machines are real proxies.

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::logins::LoginKind;
use crawl_api::proxy::{BuiltInTemplate, Proxy, ProxyStatus};
use crawl_api::{conditions as c, names};
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::lease_credentials::request_through;
use crate::support::fake_cloud::{FakeCloud, account_of, without_limits};
use crate::support::{
    Environment, cluster_with_lease_apiserver, create, provider_id, proxy, ready, replaced,
    wait_for, wait_until,
};

const ALLOWLIST: &str = include_str!("../../config/cloud-init/squid-allowlist.yaml");
const PER_LEASE_OF_0_8_0: &str = include_str!("../released/0.8.0/squid-per-lease.yaml");

/// Starts a fake cloud, and returns it with its entry of the providers file, which has its name.
async fn start_cloud(env: &Environment, cloud: &'static str) -> (FakeCloud, Value) {
    let fake = FakeCloud::start(cloud, &["--proxy-port", "3128"]).await;
    let folder = env.cluster.dir().join(format!("{}-{cloud}", env.namespace));
    std::fs::create_dir(&folder).unwrap();
    let mut account = account_of(cloud, &fake.url, &folder);
    if matches!(cloud, "ec2" | "digitalocean") {
        account = without_limits(account, 1);
    }
    account["name"] = json!(cloud);
    (fake, account)
}

fn use_providers(env: &mut Environment, accounts: &[Value]) {
    let file = env.cluster.dir().join(format!("{}.yaml", env.namespace));
    std::fs::write(&file, json!({"providers": accounts}).to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
}

/// Creates a Proxy at the fake Hetzner Cloud that has these further fields, and is probed every second.
async fn create_at_hetzner(env: &Environment, name: &str, mut spec: Value) {
    spec["provider"] = json!("hetzner");
    let spec = serde_json::from_value(spec).unwrap();
    create(&env.proxies(), &proxy(name, spec)).await;
}

/// The cloud-init of the newest server of a Proxy at the fake Hetzner Cloud.
async fn user_data(fake: &FakeCloud, name: &str) -> Option<String> {
    let servers = fake.created().await;
    let is_ours = |server: &&Value| server["labels"][names::TAG_NAME] == name;
    let server = servers.iter().rfind(is_ours).unwrap();
    server["request"]["user_data"].as_str().map(str::to_owned)
}

fn status(proxy: &Proxy) -> &ProxyStatus {
    proxy.status.as_ref().unwrap()
}

fn template(proxy: &Proxy) -> Option<(&str, bool)> {
    let BuiltInTemplate { name, outdated, .. } = status(proxy).built_in_template.as_ref()?;
    Some((name, *outdated))
}

/// Changes the spec, and returns the Proxy once the operator has seen that and kept its machine.
async fn edit_harmlessly(env: &Environment, before: &Proxy, spec: Value) -> Proxy {
    let name = before.name_any();
    env.patch(&name, json!({"spec": spec})).await;
    let is_seen = |proxy: &&Proxy| status(proxy).observed_generation == proxy.metadata.generation;
    let seen = |proxy: Option<&Proxy>| proxy.filter(is_seen).cloned();
    let after = wait_until(&env.proxies(), &name, "the edit to be seen", seen).await;
    assert_eq!(status(&after).termination, None, "{spec}");
    assert_eq!(provider_id(&after), provider_id(before), "{spec}");
    assert_eq!(status(&after).login, status(before).login, "{spec}");
    after
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_with_only_a_provider_gives_a_leased_page_at_each_cloud() {
    let mut env = Environment::on(cluster_with_lease_apiserver().await, "one-line").await;
    env.allow_secrets();
    env.allow_secrets_for_leases();
    let clouds = ["gce", "ec2", "hetzner", "digitalocean"];
    let started = clouds.map(|cloud| start_cloud(&env, cloud));
    let (fakes, accounts): (Vec<_>, Vec<_>) =
        futures::future::join_all(started).await.into_iter().unzip();
    use_providers(&mut env, &accounts);
    let _operator = env.operator();
    for cloud in clouds {
        let spec = serde_json::from_value(json!({"provider": cloud})).unwrap();
        create(&env.proxies(), &Proxy::new(cloud, spec)).await;
    }

    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let mut exits = Vec::new();
    for cloud in clouds {
        let proxy = env.wait_until_ready(cloud).await;
        assert_eq!(proxy.spec.auth, None);
        assert_eq!(status(&proxy).login, Some(LoginKind::PerLease));
        assert_eq!(template(&proxy), Some(("squid-per-lease", false)));
        let anonymous = format!("http://{}:3128", proxy.endpoint().unwrap().host);
        let refusal = request_through(&env, &anonymous).await.unwrap_err();
        assert!(refusal.contains("407"), "{cloud}: {refusal}");
        exits.push(proxy.exit_ip().unwrap().to_owned());
    }
    let mut count = 0;
    wait_for("a page through each proxy", async || {
        count += 1;
        let wanted = ProxyLease::new(&format!("lease-{count}"), ProxyLeaseSpec::default());
        let lease = leases.create(&PostParams::default(), &wanted).await.ok()?;
        let url = lease.status.unwrap().proxy_url.unwrap();
        let exit = request_through(&env, &url).await.unwrap();
        exits.retain(|unused| *unused != exit);
        exits.is_empty().then_some(())
    })
    .await;
    for fake in fakes {
        assert_eq!(fake.created().await.len(), 1);
        assert_eq!(fake.violations().await, json!([]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn auth_chooses_the_template_and_nothing_unsafe_or_useless_is_bought() {
    let mut env = Environment::new("chosen-template").await;
    let (fake, account) = start_cloud(&env, "hetzner").await;
    use_providers(&mut env, &[account]);
    let _operator = env.operator();
    let refusal = async |name: &str, reason: &str| {
        let refused = |proxy: Option<&Proxy>| {
            let provisioned = proxy?.condition(c::PROVISIONED)?;
            (provisioned.reason == reason).then(|| provisioned.message.clone())
        };
        wait_until(&env.proxies(), name, reason, refused).await
    };

    create_at_hetzner(&env, "empty", json!({"auth": {}})).await;
    let message = refusal("empty", c::REASON_SECRET_FORBIDDEN).await;
    assert!(message.contains("kubectl create rolebinding"), "{message}");
    assert_eq!(fake.created().await.len(), 0);
    env.allow_secrets();

    let halves = json!({"allowedCIDRs": ["0.0.0.0/1", "128.0.0.0/1"]});
    for (name, spec, field) in [
        ("socks", json!({"scheme": "socks5"}), "scheme"),
        ("tls", json!({"scheme": "https"}), "scheme"),
        ("crowded", json!({"maxLeases": 1001}), "maxLeases"),
        ("open", json!({"auth": halves}), "auth.allowedCIDRs"),
    ] {
        create_at_hetzner(&env, name, spec).await;
        let message = refusal(name, c::REASON_CLOUD_INIT_INVALID).await;
        assert!(message.contains(field), "{message}");
    }

    let networks = json!({"allowedCIDRs": ["127.0.0.0/8"]});
    create_at_hetzner(&env, "password", json!({"auth": {"generate": true}})).await;
    create_at_hetzner(&env, "networks", json!({"auth": networks})).await;
    let own_image = json!({"placement": {"image": "ubuntu-24.04"}});
    create_at_hetzner(&env, "own-image", own_image).await;
    let default_image = json!({"placement": {"image": "debian-12"}});
    create_at_hetzner(&env, "named-image", default_image).await;
    let per_lease = Some(("squid-per-lease", "/etc/lease-logins/key"));
    for (name, wanted, login) in [
        ("empty", per_lease, Some(LoginKind::PerLease)),
        ("named-image", per_lease, Some(LoginKind::PerLease)),
        (
            "password",
            Some(("squid", "proxy_auth REQUIRED")),
            Some(LoginKind::Shared),
        ),
        (
            "networks",
            Some(("squid-allowlist", "src 127.0.0.0/8\n")),
            None,
        ),
        ("own-image", None, None),
    ] {
        let proxy = env.wait_until_ready(name).await;
        assert_eq!(status(&proxy).login, login, "{name}");
        assert_eq!(template(&proxy), wanted.map(|(name, _)| (name, false)));
        match (user_data(&fake, name).await, wanted) {
            (Some(sent), Some((_, part))) => assert!(sent.contains(part), "{name}: {sent}"),
            (sent, wanted) => assert_eq!((sent, wanted), (None, None), "{name}"),
        }
    }
    assert_eq!(fake.created().await.len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_stays_through_edits_that_would_give_it_the_same_template() {
    let mut env = Environment::new("same-template").await;
    env.allow_secrets();
    let (fake, account) = start_cloud(&env, "hetzner").await;
    use_providers(&mut env, &[account]);
    let _operator = env.operator();
    let proxies = env.proxies();
    let copied = json!({
        "cloudInit": {"inline": PER_LEASE_OF_0_8_0},
        "auth": {"generate": true, "perLease": true},
    });
    create_at_hetzner(&env, "moved", copied.clone()).await;
    let untidy = json!({
        "cloudInit": {"inline": ALLOWLIST.replace('\n', "\r\n") + "\r\n"},
        "auth": {"allowedCIDRs": ["198.51.100.0/24", "127.0.0.0/8"]},
    });
    create_at_hetzner(&env, "tidied", untidy).await;

    let tidied = env.wait_until_ready("tidied").await;
    let expected = ALLOWLIST
        .replace("{{proxy.port}}", "3128")
        .replace("{{proxy.allowedCIDRs}}", "127.0.0.0/8 198.51.100.0/24");
    assert_eq!(user_data(&fake, "tidied").await, Some(expected));
    let swapped = json!({"auth": {"allowedCIDRs": ["127.0.0.0/8", "198.51.100.0/24"]}});
    edit_harmlessly(&env, &tidied, swapped).await;
    edit_harmlessly(&env, &tidied, json!({"cloudInit": {"inline": ALLOWLIST}})).await;
    let built_in = edit_harmlessly(&env, &tidied, json!({"cloudInit": null})).await;
    assert_eq!(template(&built_in), Some(("squid-allowlist", false)));

    let moved = env.wait_until_ready("moved").await;
    assert_eq!(template(&moved), None);
    let only_provider = json!({"cloudInit": null, "auth": null});
    edit_harmlessly(&env, &moved, only_provider.clone()).await;
    let moved_back = edit_harmlessly(&env, &moved, copied).await;
    assert_eq!(template(&moved_back), None);
    let built_in = edit_harmlessly(&env, &moved, only_provider).await;
    assert_eq!(template(&built_in), Some(("squid-per-lease", true)));

    // `kubectl replace` removes the annotation, and the machine's tag has the hash from before the move.
    let copied_hash = |proxy: Option<&Proxy>| status(proxy?).spec_hash.clone();
    let hash = wait_until(&proxies, "moved", "a copy of the hash", copied_hash).await;
    let removal = json!({"metadata": {"annotations": {names::ANNOTATION_SPEC_HASH: null}}});
    env.patch("moved", removal).await;
    let annotation = |proxy: Option<&Proxy>| {
        proxy?
            .annotations()
            .get(names::ANNOTATION_SPEC_HASH)
            .cloned()
    };
    let restored = wait_until(&proxies, "moved", "the hash", annotation).await;
    assert_eq!(restored, hash);
    assert_eq!(fake.created().await.len(), 2);

    let narrowed =
        json!({"auth": {"generate": true, "perLease": true, "allowedCIDRs": ["127.0.0.0/8"]}});
    env.patch("moved", json!({"spec": narrowed})).await;
    let renewed = wait_until(&proxies, "moved", "another machine", replaced(&moved)).await;
    assert_eq!(template(&renewed), Some(("squid-per-lease", false)));
    assert_eq!(status(&renewed).spec_hash, None);
}

/// A machine of a provider with another image has no cloud-init, like one that 0.8.0 has created without `cloudInit`.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_keeps_its_login_when_its_successor_would_get_another() {
    let mut env = Environment::new("kept-login").await;
    env.allow_secrets();
    let (fake, with_default_image) = start_cloud(&env, "hetzner").await;
    let mut with_own_image = with_default_image.clone();
    with_own_image["hetzner"]["image"] = json!("ubuntu-24.04");
    // A change of this field shows when an operator has reconciled the Proxy.
    let max_leases = |count: i32| json!({"maxLeases": count});

    use_providers(&mut env, std::slice::from_ref(&with_own_image));
    let operator = env.operator();
    create_at_hetzner(&env, "bare", json!({})).await;
    create_at_hetzner(&env, "password", json!({"auth": {"generate": true}})).await;
    let bare = env.wait_until_ready("bare").await;
    let password = env.wait_until_ready("password").await;
    assert_eq!(status(&bare).login, None);
    drop(operator);
    // Release 0.8.0 stored this hash for a Proxy that names only its provider.
    let released = json!({names::ANNOTATION_SPEC_HASH: "v1:6e44958b18f0f155"});
    env.patch("bare", json!({"metadata": {"annotations": released}}))
        .await;

    use_providers(&mut env, &[with_default_image]);
    let operator = env.operator();
    for before in [&bare, &password] {
        let kept = edit_harmlessly(&env, before, max_leases(6)).await;
        assert_eq!(template(&kept), None);
    }
    env.patch(
        "bare",
        json!({"spec": {"placement": {"machineType": "cpx12"}}}),
    )
    .await;
    let successor = wait_until(&env.proxies(), "bare", "a successor", replaced(&bare)).await;
    assert_eq!(status(&successor).login, Some(LoginKind::PerLease));
    drop(operator);

    use_providers(&mut env, &[with_own_image]);
    let _operator = env.operator();
    let kept = edit_harmlessly(&env, &successor, max_leases(7)).await;
    assert_eq!(template(&kept), Some(("squid-per-lease", false)));
    wait_until(&env.proxies(), "bare", "a passed probe", ready).await;
    assert_eq!(fake.created().await.len(), 3);
}
