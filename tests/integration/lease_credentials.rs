//! Tests that a lease on a proxy with a password can be used at once, and that the password is shown nowhere else.

use std::process::Command;

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_credentials::LeaseCredentials;
use crawl_api::proxy::{Auth, ProxySpec};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;

use crate::support::{
    Environment, cluster_with_lease_apiserver, echo, kubectl, try_kubectl, wait_for,
};

/// Sends a request through a proxy. Returns the address that the target saw, or the error of curl.
pub(crate) async fn request_through(env: &Environment, proxy_url: &str) -> Result<String, String> {
    let echo = echo(env.cluster).await;
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--fail", "--max-time", "10"])
        .args(["--noproxy", "", "--proxy", proxy_url, "--cacert"])
        .arg(echo.ca_file())
        .arg(format!("{}/ip", echo.url()))
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap().trim().to_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

fn url(lease: &ProxyLease) -> String {
    let status = lease.status.clone().unwrap_or_default();
    status.proxy_url.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_on_a_protected_proxy_works_at_once_and_hides_the_password_from_others() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "protected").await;
    env.allow_secrets();
    let operator = env.operator();
    let mut spec = ProxySpec::managed("local");
    spec.auth = Some(Auth {
        generate: true,
        ..Auth::default()
    });
    let proxy = env.create_ready_proxy("p", spec).await;
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let wanted = ProxyLease::new("mine", ProxyLeaseSpec::default());

    // Without the permission to read the Secret, the refusal says how to give it.
    let params = PostParams::default();
    let command = wait_for("the refusal", async || {
        let refused = leases
            .create(&params, &wanted)
            .await
            .unwrap_err()
            .to_string();
        let (_, command) = refused.split_once("kubectl ")?;
        let account = "proxy-operator:lease-apiserver";
        let (command, _) = command.split_once(account)?;
        Some(format!("{command}{account}"))
    })
    .await;
    kubectl(env.cluster, &command.split(' ').collect::<Vec<_>>());
    let created = wait_for("a lease", async || {
        leases.create(&params, &wanted).await.ok()
    })
    .await;

    let exit_ip = proxy.exit_ip().unwrap();
    assert_eq!(
        request_through(&env, &url(&created)).await.unwrap(),
        exit_ip
    );
    let stored = leases.get("mine").await.unwrap();
    let refused = request_through(&env, &url(&stored)).await.unwrap_err();
    assert!(refused.contains("407"), "{refused}");
    let request = LeaseCredentials::default();
    let sent = leases.create_subresource("credentials", "mine", &params, &request);
    let credentials: LeaseCredentials = sent.await.unwrap();
    assert_eq!(credentials.status.unwrap().proxy_url, url(&created));

    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let data = secrets.get("p-proxy-auth").await.unwrap().data.unwrap();
    let password = String::from_utf8(data["password"].0.clone()).unwrap();
    assert!(url(&created).contains(&password));
    let kubectl = |args: &[&str]| {
        let args = [args, &["-n", env.namespace]].concat();
        let (_, output) = try_kubectl(env.cluster, &args);
        output
    };
    let watch = "/apis/leases.crawl.example.com/v1alpha1/proxyleases?watch=1&timeoutSeconds=1";
    let mut shown = vec![
        ("leases", kubectl(&["get", "proxyleases", "-o", "yaml"])),
        ("table", kubectl(&["get", "proxyleases", "-o", "wide"])),
        ("watch", kubectl(&["get", "--raw", watch])),
        (
            "endpoints",
            kubectl(&["get", "proxyendpoints", "-o", "yaml"]),
        ),
        ("proxies", kubectl(&["get", "proxies", "-o", "yaml"])),
        ("events", kubectl(&["get", "events", "-o", "yaml"])),
        ("operator", operator.process.log()),
    ];
    for process in ["lease-apiserver", "kube-apiserver"] {
        let file = env.cluster.log_folder().join(format!("{process}.log"));
        shown.push((process, std::fs::read_to_string(file).unwrap()));
    }
    for (place, text) in shown {
        if matches!(place, "leases" | "watch") {
            assert!(text.contains("mine"), "the lease is not in {place}");
        }
        assert!(!text.contains(&password), "the password is in {place}");
    }
}
