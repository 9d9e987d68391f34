//! Tests Proxies and pools that refer to another object by an invalid name. The CRDs accept such names, so a condition
//! has to explain the mistake. A line break in a name must not begin a new line in any output.

use std::process::Command;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::progress::STALLED;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::json;

use crate::support::{Environment, create, kubectl, program, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_reference_is_named_and_its_text_begins_no_line() {
    let env = Environment::new("references").await;
    env.allow_secrets();
    let secret = "create secret generic list -n references --from-literal=a=b";
    kubectl(env.cluster, &secret.split(' ').collect::<Vec<_>>());
    let label = "label secret list -n references crawl.example.com/proxy-list=true";
    kubectl(env.cluster, &label.split(' ').collect::<Vec<_>>());
    let _operator = env.operator();
    let create_pool = async |name: &str, reference| {
        let spec = json!({
            "template": {"spec": {"mode": "External"}}, "external": {"listFrom": {"secretRef": reference}},
            "allowedNamespaces": {"names": ["team-*"]},
        });
        let pool = ProxyPool::new(name, serde_json::from_value(spec).unwrap());
        create(&env.pools(), &pool).await;
    };
    let message_of = async |name: &str, type_: &str| {
        wait_until(&env.pools(), name, type_, |pool| {
            Some(pool?.condition(type_)?.message.clone())
        })
        .await
    };

    create_pool("key", json!({"name": "list", "key": "a\nforged"})).await;
    let message = message_of("key", c::LIST_VALID).await;
    assert!(message.contains(r"a\nforged"), "{message}");
    assert!(!message.contains('\n'), "{message}");
    env.wait_for_event(c::REASON_INVALID_REFERENCE, r"a\nforged")
        .await;
    let events: Api<Event> = Api::namespaced(env.client.clone(), env.namespace);
    for event in events.list(&ListParams::default()).await.unwrap() {
        assert!(!event.note.unwrap_or_default().contains('\n'));
    }
    let doctor = Command::new(program("kubectl-px").await)
        .args(["doctor", "key", "-n", env.namespace])
        .env("KUBECONFIG", env.cluster.kubeconfig_path())
        .output();
    let doctor = String::from_utf8(doctor.unwrap().stdout).unwrap();
    assert!(doctor.contains(r"a\nforged"), "{doctor}");
    assert!(!doctor.contains("\nforged"), "{doctor}");

    // In a URL, this name would stand for the Secret `list`.
    create_pool("name", json!({"name": "list?x"})).await;
    let message = message_of("name", c::LIST_VALID).await;
    assert!(
        message.contains("spec.external.listFrom.secretRef.name"),
        "{message}"
    );
    let message = message_of("name", c::ALLOWED_NAMESPACES_VALID).await;
    assert!(
        message.contains("spec.allowedNamespaces.names[0]"),
        "{message}"
    );

    let spec = json!({"provider": "local", "auth": {"secretRef": {"name": "My Secret"}}});
    let proxy = Proxy::new("single", serde_json::from_value(spec).unwrap());
    create(&env.proxies(), &proxy).await;
    wait_until(&env.proxies(), "single", "the name of the field", |proxy| {
        let message = &proxy?.condition(STALLED)?.message;
        message.contains("spec.auth.secretRef.name").then_some(())
    })
    .await;
}
