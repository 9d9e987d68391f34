//! Tests of credentials: rotation, changed Secrets, and changed credentials of a cloud.

use crawl_api::proxy::{Auth, CloudInit, Proxy, ProxySpec, SecretRef};
use crawl_api::{conditions, names};
use data_encoding::BASE64;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde_json::json;

use crate::support::fake_cloud::FakeCloud;
use crate::support::fake_ec2;
use crate::support::fake_gce::{FakeGce, key_file};
use crate::support::{
    Environment, Operator, create, kubectl, patch, proxy, ready, reason, replaced, wait_until,
};

const CLOUD_INIT: &str = "#cloud-config\n# {{proxy.usernamePlain}} {{proxy.passwordBase64}}\n";

async fn env(namespace: &'static str) -> Environment {
    let env = Environment::new(namespace).await;
    env.allow_secrets();
    env
}

fn secrets(env: &Environment) -> Api<Secret> {
    Api::namespaced(env.client.clone(), env.namespace)
}

fn has_instance(proxy: Option<&Proxy>) -> Option<()> {
    proxy?.status.as_ref()?.provider_id.as_ref().map(drop)
}

/// A Secret that managed proxies may use.
fn secret_for_instances(name: &str, password: &str) -> Secret {
    let secret = json!({
        "metadata": {"name": name, "annotations": {names::ANNOTATION_ALLOWED_HOSTS: "*"}},
        "stringData": {"username": "me", "password": password},
    });
    serde_json::from_value(secret).unwrap()
}

/// The settings of a Proxy that takes its login from this Secret.
fn login_from(secret: &str) -> Auth {
    Auth {
        secret_ref: Some(SecretRef {
            name: secret.into(),
        }),
        ..Auth::default()
    }
}

fn with_generated_credentials() -> ProxySpec {
    let mut spec = ProxySpec::managed("local");
    spec.auth = Some(Auth {
        generate: true,
        rotate_seconds: Some(86_400),
        ..Auth::default()
    });
    spec.cloud_init = Some(CloudInit {
        inline: Some(CLOUD_INIT.into()),
        ..CloudInit::default()
    });
    spec
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_credentials_are_rotated_with_the_instance() {
    let env = env("rotation").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let secrets = secrets(&env);
    let before = env
        .create_ready_proxy("p", with_generated_credentials())
        .await;
    let old = secrets.get("p-proxy-auth").await.unwrap();

    // Make the credentials look older than the day after which they are rotated.
    let long_ago = json!({"metadata": {"annotations": {
        names::ANNOTATION_ROTATED_AT: "2001-01-01T00:00:00Z"}}});
    patch(&secrets, "p-proxy-auth", long_ago).await;
    let after = wait_until(&proxies, "p", "another instance", replaced(&before)).await;
    assert_ne!(
        after.metadata.annotations.unwrap()[names::ANNOTATION_SPEC_HASH],
        before.metadata.annotations.unwrap()[names::ANNOTATION_SPEC_HASH]
    );
    let new = secrets.get("p-proxy-auth").await.unwrap();
    assert_ne!(new.data, old.data);
    assert_eq!(
        new.metadata.uid, old.metadata.uid,
        "the Secret itself stays"
    );
}

/// All proxies with the Secret share a disruption budget, so the second replacement begins only
/// after the first has its new instance.
#[tokio::test(flavor = "multi_thread")]
async fn a_changed_secret_replaces_instances_one_by_one() {
    let env = env("shared").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let secrets = secrets(&env);
    create(&secrets, &secret_for_instances("shared", "first")).await;
    let mut spec = with_generated_credentials();
    spec.auth = Some(login_from("shared"));
    let names = ["a", "b"];
    let mut before = Vec::new();
    for name in names {
        create(&proxies, &proxy(name, spec.clone())).await;
    }
    for name in names {
        before.push(env.wait_until_ready(name).await);
    }
    patch(
        &secrets,
        "shared",
        json!({"stringData": {"password": "second"}}),
    )
    .await;
    let mut replacements = Vec::new();
    for (name, old) in names.iter().zip(&before) {
        wait_until(&proxies, name, "another instance", replaced(old)).await;
        let instances = env.instances_of(old).await;
        assert_eq!(instances.len(), 2, "{instances:?}");
        replacements.push((instances[0].deleted_at.unwrap(), instances[1].created_at));
    }
    replacements.sort();
    let (_, first_ended) = replacements[0];
    let (second_began, _) = replacements[1];
    assert!(first_ended <= second_began, "two at once: {replacements:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_changed_secret_of_an_external_proxy_applies_at_once() {
    let env = env("changed").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let secrets = secrets(&env);
    let managed = env
        .create_ready_proxy("managed", with_generated_credentials())
        .await;
    // The external proxy points at the managed proxy's machine, at first with a wrong password.
    let right = secrets.get("managed-proxy-auth").await.unwrap().data;

    let wrong = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "vendor"},
        "stringData": {"username": "me", "password": "wrong"}});
    create(&secrets, &serde_json::from_value(wrong).unwrap()).await;
    let mut spec = ProxySpec::external(managed.endpoint().unwrap().clone());
    spec.auth = Some(login_from("vendor"));
    create(&proxies, &proxy("external", spec)).await;
    // The condition shows the command that allows the host.
    let proposed_arguments = |found: Option<&Proxy>| {
        let condition = found?.condition(conditions::PROVISIONED)?;
        if condition.reason != conditions::REASON_SECRET_REF_NOT_PERMITTED {
            return None;
        }
        let (_, arguments) = condition.message.split_once("kubectl ")?;
        Some(arguments.replace('\'', ""))
    };
    let arguments = wait_until(&proxies, "external", "the command", proposed_arguments).await;
    kubectl(env.cluster, &arguments.split(' ').collect::<Vec<_>>());
    let refused = |found: Option<&Proxy>| {
        (reason(found?, conditions::HEALTHY) == conditions::REASON_PROXY_AUTH_FAILED).then_some(())
    };
    wait_until(
        &proxies,
        "external",
        "its credentials to be refused",
        refused,
    )
    .await;

    // Only the watch of Secrets can cause this: the operator does not reconcile an unchanged
    // External proxy.
    patch(&secrets, "vendor", json!({"data": right})).await;
    wait_until(
        &proxies,
        "external",
        "the new credentials to be used",
        ready,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_open_proxy_is_created() {
    let env = env("relay").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let secrets = secrets(&env);
    let spec = ProxySpec {
        auth: None,
        ..with_generated_credentials()
    };
    create(&proxies, &proxy("open", spec)).await;
    create(
        &secrets,
        &secret_for_instances("mine", "ends with a line break\n"),
    )
    .await;
    let mut spec = with_generated_credentials();
    spec.auth = Some(login_from("mine"));
    create(&proxies, &proxy("odd", spec)).await;
    for (name, message) in [("open", "auth.generate"), ("odd", "control characters")] {
        let refused = |found: Option<&Proxy>| {
            let condition = found?.condition(conditions::PROVISIONED)?;
            let invalid = condition.reason == conditions::REASON_CLOUD_INIT_INVALID;
            (invalid && condition.message.contains(message)).then_some(())
        };
        wait_until(&proxies, name, "the refusal", refused).await;
        let status = proxies.get(name).await.unwrap().status.unwrap();
        assert_eq!(status.provider_id, None);
    }
    patch(
        &secrets,
        "mine",
        json!({"stringData": {"password": "'\"$`\\;%@: #"}}),
    )
    .await;
    env.wait_until_ready("odd").await;
}

/// New credentials of a cloud apply without a restart. Proxies that were refused before are
/// reconciled at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_proxy_is_tried_again_when_the_clouds_credentials_change() {
    let mut env = env("provider-key").await;
    let fake = FakeGce::start(&[]).await;
    fake.accept_keys(&["key-2"]).await;
    let key = env.cluster.dir().join("key.json");
    std::fs::write(&key, key_file("key-1")).unwrap();
    let providers = env.cluster.dir().join("gcp-providers.yaml");
    let text = format!(
        "providers:\n- name: gcp\n  type: gcp\n  gcp:\n    project: p-1\n    zones: [europe-west1-b]\n    \
         credentialsFile: {}\n    endpoint: {}\n",
        key.display(),
        fake.url
    );
    std::fs::write(&providers, text).unwrap();
    env.set_flag("--providers-config", providers.to_str().unwrap());
    let _operator = env.operator();
    let proxies = env.proxies();
    create(&proxies, &proxy("p", ProxySpec::managed("gcp"))).await;
    wait_until(&proxies, "p", "a refusal", |proxy| {
        let provisioned = reason(proxy?, conditions::PROVISIONED);
        (provisioned == conditions::REASON_CREDENTIALS_REJECTED).then_some(())
    })
    .await;
    assert_eq!(fake.created().await.len(), 0);
    // Replace the file by a rename, as a mounted Secret does.
    let fresh = env.cluster.dir().join("fresh.json");
    std::fs::write(&fresh, key_file("key-2")).unwrap();
    std::fs::rename(&fresh, &key).unwrap();
    wait_until(&proxies, "p", "an instance", has_instance).await;
    assert_eq!(fake.created().await.len(), 1);
}

/// Starts a fake cloud that refuses its first two creates with an error that quotes the password. `code` is its name for
/// being unavailable.
async fn start_cloud_that_quotes(cloud: &'static str, code: &str, password: &str) -> FakeCloud {
    let fake = FakeCloud::start(cloud, &[]).await;
    let message = format!("cannot take '{password}'");
    let fault = json!({"type": "refuse", "status": 503, "reason": code, "message": message});
    let rule = json!({"op": "create", "times": 2, "fault": fault});
    fake.apply(json!({"faults": [rule]})).await;
    fake
}

/// Returns each place where a secret could show, with its text.
async fn visible_texts(env: &Environment, operator: &Operator) -> Vec<(&'static str, String)> {
    let get = |kind| kubectl(env.cluster, &["get", kind, "-n", "unseen", "-o", "yaml"]);
    let log = operator.process.log();
    assert!(log.contains("TRACE"), "the log has all levels");
    let mut texts = vec![
        ("log", log),
        ("events", get("events")),
        ("proxies", get("proxies")),
    ];
    for path in ["/metrics", "/providers", "/proxies/unseen/local"] {
        let (code, text) = operator.get(path).await;
        assert_eq!(code, 200, "{path}: {text}");
        texts.push((path, text));
    }
    texts
}

/// The operator logs at the level `trace`, and each cloud has errors that quote the password.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_not_in_logs_status_events_or_responses() {
    const PASSWORD: &str = "correct-horse-battery";
    const TOKEN: &str = "a-token-of-a-project";
    let mut env = env("unseen").await;
    let hetzner_cloud = start_cloud_that_quotes("hetzner", "unavailable", PASSWORD).await;
    let gce_cloud = start_cloud_that_quotes("gce", "backendError", PASSWORD).await;
    let ec2_cloud = start_cloud_that_quotes("ec2", "Unavailable", PASSWORD).await;
    let write_file = |name: &str, text: &str| {
        let path = env.cluster.dir().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let key = key_file("key-1");
    let mut ec2 = fake_ec2::account("ec2", &ec2_cloud.url, env.cluster.dir());
    ec2["ec2"]["consistencyDelaySeconds"] = 1.into();
    let providers = json!({"providers": [
        ec2,
        {"name": "local", "type": "mock", "mock": {"url": format!("http://{}", env.cloud.address)}},
        {"name": "hetzner", "type": "hetzner", "hetzner": {
            "tokenFile": write_file("unseen-token", TOKEN), "locations": ["fsn1"],
            "endpoint": hetzner_cloud.url}},
        {"name": "gcp", "type": "gcp", "gcp": {
            "project": "p-1", "zones": ["europe-west1-b"],
            "credentialsFile": write_file("unseen-key", &key), "endpoint": gce_cloud.url}},
    ]});
    let providers_file = write_file("unseen-providers.yaml", &providers.to_string());
    env.set_flag("--providers-config", providers_file.to_str().unwrap());
    env.set_flag("--log-level", "trace");
    let operator = env.operator();
    let proxies = env.proxies();
    let secrets = secrets(&env);
    create(&secrets, &secret_for_instances("mine", PASSWORD)).await;
    create(&proxies, &proxy("local", with_generated_credentials())).await;
    for provider in ["hetzner", "gcp", "ec2"] {
        let spec = ProxySpec {
            provider: Some(provider.into()),
            auth: Some(login_from("mine")),
            ..with_generated_credentials()
        };
        create(&proxies, &proxy(provider, spec)).await;
        let refused = |found: Option<&Proxy>| {
            let provisioned = found?.condition(conditions::PROVISIONED)?;
            provisioned.message.contains("not shown").then_some(())
        };
        wait_until(&proxies, provider, "the refusal", refused).await;
        wait_until(&proxies, provider, "an instance", has_instance).await;
    }
    env.wait_until_ready("local").await;

    let data = secrets.get("local-proxy-auth").await.unwrap().data.unwrap();
    let generated_password = String::from_utf8(data["password"].0.clone()).unwrap();
    let username = String::from_utf8(data["username"].0.clone()).unwrap();
    // One line from within the private key, whose line breaks are escaped in the JSON file.
    let key_line = key.split("\\n").nth(3).unwrap().to_owned();
    let hidden = [
        TOKEN.to_owned(),
        key_line,
        fake_ec2::SECRET_KEY.into(),
        PASSWORD.into(),
        BASE64.encode(PASSWORD.as_bytes()),
        BASE64.encode(format!("{username}:{generated_password}").as_bytes()),
        BASE64.encode(generated_password.as_bytes()),
        generated_password,
        // The start of every signed token.
        "eyJ".into(),
    ];
    for (place, text) in visible_texts(&env, &operator).await {
        for secret in &hidden {
            let found = text.lines().find(|line| line.contains(secret.as_str()));
            assert_eq!(found, None, "{secret} in {place}");
        }
    }
}
