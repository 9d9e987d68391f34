//! Tests the operator with the fake Compute Engine, whose instances are real proxies.

use std::process::Command;

use crawl_api::conditions as c;
use crawl_api::proxy::{Proxy, ProxySpec};
use serde_json::json;

use crate::support::fake_gce::FakeGce;
use crate::support::{Environment, create, provider_id, proxy, reason, wait_for, wait_until};

/// An image without cloud-init.
const DEBIAN: &str = "projects/debian-cloud/global/images/family/debian-12";

#[tokio::test(flavor = "multi_thread")]
async fn the_default_image_runs_cloud_init_and_other_defaults_replace_no_instance() {
    let mut env = Environment::new("gcp").await;
    let fake = FakeGce::start(&["--proxy-port", "3128"]).await;
    let credentials = env.cluster.dir().join("gcp-credentials.json");
    std::fs::write(&credentials, fake.user_credentials()).unwrap();
    let providers = env.cluster.dir().join("gcp-providers.yaml");
    env.set_flag("--providers-config", providers.to_str().unwrap());
    let start_operator = |image: Option<&str>| {
        let mut config = json!({
            "project": "p-1",
            "zones": ["europe-west1-b"],
            "credentialsFile": credentials,
            "endpoint": fake.url,
        });
        if let Some(image) = image {
            config["image"] = image.into();
            config["disk"] = json!({"type": "pd-standard"});
        }
        let text = json!({"providers": [{"name": "gcp", "type": "gcp", "gcp": config}]});
        std::fs::write(&providers, text.to_string()).unwrap();
        env.operator()
    };
    let mut with_cloud_init = ProxySpec::managed("gcp");
    with_cloud_init.cloud_init.get_or_insert_default().inline =
        Some("#cloud-config\npackages: [squid]\n".into());

    // The first operator is configured for Debian, and the second has the default image.
    let operator = start_operator(Some(DEBIAN));
    let old = env
        .create_ready_proxy("old", ProxySpec::managed("gcp"))
        .await;
    operator.process.kill9().unwrap();

    let _operator = start_operator(None);
    env.create_ready_proxy("new", with_cloud_init.clone()).await;

    // On Debian, nothing runs the cloud-init, so the Proxy gets a warning and never works.
    with_cloud_init.placement.get_or_insert_default().image = Some(DEBIAN.into());
    with_cloud_init.provisioning_timeout_seconds = 5;
    create(&env.proxies(), &proxy("debian", with_cloud_init)).await;
    env.wait_for_event("ProviderWarning", "has no cloud-init")
        .await;
    let refused = |proxy: Option<&Proxy>| {
        let healthy = proxy?.condition(c::HEALTHY)?;
        (healthy.status == "False" && healthy.message.contains(c::REASON_CONNECTION_REFUSED))
            .then_some(())
    };
    wait_until(&env.proxies(), "debian", "a failed probe", refused).await;

    let kept = env.wait_until_ready("old").await;
    assert_eq!(provider_id(&kept), provider_id(&old));
    assert_eq!(reason(&kept, c::WITHHELD), "");
    assert_eq!(fake.created().await.len(), 3);
    assert_eq!(fake.violations().await, json!([]));
}

/// As in `make gcp-smoke`, the operator runs on a workstation, where environment variables lead it to the credentials for Google and for Kubernetes.
#[tokio::test(flavor = "multi_thread")]
async fn the_operator_works_with_the_login_of_gcloud_and_a_missing_file_in_kubeconfig() {
    let env = Environment::new("gcp-login").await;
    let fake = FakeGce::start(&[]).await;
    let [login, providers, missing] =
        ["json", "yaml", "missing"].map(|end| env.cluster.dir().join(format!("gcp-login.{end}")));
    std::fs::write(&login, fake.user_credentials()).unwrap();
    let config = json!({"project": "p-1", "zones": ["europe-west1-b"], "endpoint": fake.url});
    let text = json!({"providers": [{"name": "gcp", "type": "gcp", "gcp": config}]});
    std::fs::write(&providers, text.to_string()).unwrap();
    let kubeconfigs = std::env::join_paths([missing.as_path(), env.cluster.kubeconfig_path()]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_proxy-operator"));
    command
        .args([
            "--no-leader-elect",
            "--controllers=proxies",
            "--bind-address=127.0.0.1:0",
        ])
        .args(["--namespaces", env.namespace, "--providers-config"])
        .arg(&providers)
        .env("GOOGLE_APPLICATION_CREDENTIALS", &login)
        .env("KUBECONFIG", kubeconfigs.unwrap());
    let _operator = env.cluster.spawn("gcp-login-operator", command).unwrap();
    let mut spec = ProxySpec::managed("gcp");
    spec.health_check.probe_url.clone_from(&fake.url);
    fake.apply(json!({"settings": {"bootMilliseconds": 3_600_000}}))
        .await;
    create(&env.proxies(), &proxy("a", spec)).await;
    wait_for("an instance", async || {
        (fake.created().await.len() == 1).then_some(())
    })
    .await;
}
