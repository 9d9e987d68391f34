//! Tests the operator with the fake Hetzner Cloud, whose servers are real proxies.

use crawl_api::conditions as c;
use crawl_api::proxy::{Phase, Placement, Proxy, ProxySpec};
use http::Method;
use kube::api::DeleteParams;
use serde_json::json;

use crate::support::fake_hetzner::FakeHetzner;
use crate::support::{
    Environment, create, deleted, provider_id, proxy, ready, replaced, wait_until,
};

/// Port of the proxies.
const PORT: u16 = 3128;

fn managed(placement: Placement) -> ProxySpec {
    let mut spec = ProxySpec::managed("hetzner");
    spec.port = PORT;
    spec.placement = Some(placement);
    spec
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_on_hetzner_cloud_is_created_replaced_and_deleted() {
    let mut env = Environment::new("hetzner").await;
    env.allow_secrets();
    let fake = FakeHetzner::start(&["--proxy-port", &PORT.to_string()]).await;
    let token = env.cluster.dir().join("hetzner-token");
    std::fs::write(&token, "a-secret-token\n").unwrap();
    let providers = env.cluster.dir().join("hetzner-providers.yaml");
    let text = json!({"providers": [{
        "name": "hetzner",
        "type": "hetzner",
        "hetzner": {
            "tokenFile": token,
            "locations": ["fsn1", "nbg1"],
            "endpoint": fake.url,
        },
    }]});
    std::fs::write(&providers, text.to_string()).unwrap();
    env.set_flag("--providers-config", providers.to_str().unwrap());
    let operator = env.operator();
    let proxies = env.proxies();

    let in_nuremberg = managed(Placement {
        zone: Some("nbg1".into()),
        ..Placement::default()
    });
    create(&proxies, &proxy("p", in_nuremberg)).await;
    let first = wait_until(&proxies, "p", "the proxy to be ready", ready).await;
    let id = provider_id(&first);
    assert!(id.starts_with("hcloud://nbg1/"), "{id}");
    let created = fake.created().await;
    assert_eq!(created.len(), 1);
    assert_eq!(created[0]["labels"]["crawl-namespace"], "hetzner");
    assert_eq!(created[0]["labels"]["crawl-name"], "p");

    let change = json!({"spec": {"placement": {"zone": "fsn1"}}});
    env.patch("p", change).await;
    let second = wait_until(&proxies, "p", "another server", replaced(&first)).await;
    let id = provider_id(&second);
    assert!(id.starts_with("hcloud://fsn1/"), "{id}");
    // Both have the same name, so the first one was deleted before.
    let created = fake.created().await;
    assert_eq!(created.len(), 2);
    assert_eq!(created[0]["name"], created[1]["name"]);

    let name = created[1]["name"].as_str().unwrap();
    fake.switch_off(name).await;
    let timeout = json!({"spec": {"unhealthyTimeoutSeconds": 2}});
    env.patch("p", timeout).await;
    wait_until(&proxies, "p", "another server", replaced(&second)).await;

    let spot = managed(Placement {
        spot: true,
        ..Placement::default()
    });
    create(&proxies, &proxy("spot", spot)).await;
    let refused = |proxy: Option<&Proxy>| {
        let proxy = proxy.filter(|proxy| proxy.phase() == Phase::Failed)?;
        proxy.condition(c::PROVISIONED).cloned()
    };
    let provisioned = wait_until(&proxies, "spot", "a refusal", refused).await;
    assert_eq!(provisioned.reason, c::REASON_INVALID_SPEC);
    let message = provisioned.message;
    assert!(message.contains("placement.spot"), "{message}");

    for name in ["p", "spot"] {
        proxies
            .delete(name, &DeleteParams::default())
            .await
            .unwrap();
        wait_until(&proxies, name, "the object to be deleted", deleted).await;
    }
    assert_eq!(fake.created().await.len(), 3);
    let left = fake.send(Method::GET, "v1/servers", String::new()).await;
    assert_eq!(left["servers"], json!([]));
    assert_eq!(fake.violations().await, json!([]));
    let logs = operator.process.log();
    assert!(!logs.contains("a-secret-token"));
}
