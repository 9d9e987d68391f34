//! Kills the operator in typical situations. Afterwards each Proxy must have exactly one instance,
//! and a deleted Proxy none.

use crawl_api::conditions;
use crawl_api::proxy::{Proxy, ProxySpec};
use kube::ResourceExt;
use kube::api::DeleteParams;
use mock_cloud::faults::Fault;

use crate::support::{Environment, Operator, create, deleted, proxy, reason, wait_for, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_killed_during_the_create_creates_one_instance() {
    let env = Environment::new("killed").await;
    let proxies = env.proxies();

    // Kill the operator as soon as the cloud has received the request.
    let first = env.operator();
    let received = create(&proxies, &proxy("received", ProxySpec::managed("local"))).await;
    wait_for("the create to reach the cloud", async || {
        let calls = env.cloud.client.calls().await.unwrap();
        (!calls.is_empty()).then_some(())
    })
    .await;
    first.process.kill9().unwrap();

    // Lose the reply to the create, and kill the operator during the backoff.
    let cloud = &env.cloud.client;
    cloud.add_create_faults(1, Fault::LostReply).await.unwrap();
    let second = env.operator();
    let lost = create(&proxies, &proxy("lost", ProxySpec::managed("local"))).await;
    wait_until(&proxies, "lost", "the failure to be reported", |proxy| {
        (reason(proxy?, conditions::PROVISIONED) == "ProviderError").then_some(())
    })
    .await;
    second.process.kill9().unwrap();

    // Let the create hang, and kill the operator.
    cloud.add_create_faults(1, Fault::Hang).await.unwrap();
    let third = env.operator();
    let hanging = create(&proxies, &proxy("hanging", ProxySpec::managed("local"))).await;
    wait_for("the hanging create", async || {
        let calls = cloud.calls().await.unwrap();
        let hangs = calls.iter().any(|call| call.fault == Some(Fault::Hang));
        hangs.then_some(())
    })
    .await;
    third.process.kill9().unwrap();

    let _fourth = env.operator();
    for proxy in [&received, &lost, &hanging] {
        env.wait_until_ready(&proxy.name_any()).await;
        let instances = env.instances_of(proxy).await;
        assert_eq!(instances.len(), 1, "{}: {instances:?}", proxy.name_any());
    }
}

/// Waits until the operator logs that it has decided on one of these actions for this generation of the Proxy. With a fast
/// cloud, it may skip the first one.
async fn wait_for_action(operator: &Operator, proxy: &Proxy, generation: u32, actions: &[&str]) {
    let uid = proxy.uid().unwrap();
    let decided = format!(
        "uid=\"{uid}\" generation={generation}}}: proxy_operator::proxy::controller: decided"
    );
    wait_for(&format!("one of {actions:?}"), async || {
        let log = operator.process.log();
        let is_logged = |action: &&str| log.contains(&format!("{decided} action={action}"));
        actions.iter().any(is_logged).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_killed_after_any_step_leaves_no_extra_instance() {
    let env = Environment::new("steps").await;
    let proxies = env.proxies();
    let mut created = Vec::new();
    for (name, actions) in [
        ("finalizer", &["AddFinalizer"][..]),
        ("create", &["Create"][..]),
        ("await", &["AwaitRunning", "PublishEndpoint"][..]),
        ("publish", &["PublishEndpoint"][..]),
    ] {
        let operator = env.operator();
        let proxy = create(&proxies, &proxy(name, ProxySpec::managed("local"))).await;
        wait_for_action(&operator, &proxy, 1, actions).await;
        operator.process.kill9().unwrap();
        created.push(proxy);
    }
    let operator = env.operator();
    for proxy in &created {
        env.wait_until_ready(&proxy.name_any()).await;
        let instances = env.instances_of(proxy).await;
        assert_eq!(instances.len(), 1, "{}: {instances:?}", proxy.name_any());
    }
    operator.process.kill9().unwrap();

    // Three of the four Proxies are deleted, which raises their generation to 2. Each deletion is interrupted at another step.
    for (proxy, actions) in created.iter().zip([
        &["Delete(ObjectDeleted)"][..],
        &["AwaitGone", "RemoveFinalizer"][..],
        &["RemoveFinalizer"][..],
    ]) {
        let operator = env.operator();
        proxies
            .delete(&proxy.name_any(), &DeleteParams::default())
            .await
            .unwrap();
        wait_for_action(&operator, proxy, 2, actions).await;
        operator.process.kill9().unwrap();
    }
    let _last = env.operator();
    for proxy in &created[..3] {
        wait_until(
            &proxies,
            &proxy.name_any(),
            "the object to be deleted",
            deleted,
        )
        .await;
        let instances = env.instances_of(proxy).await;
        assert_eq!(instances.len(), 1);
        assert!(instances[0].deleted_at.is_some(), "{instances:?}");
    }
    let kept = env.instances_of(&created[3]).await;
    assert!(kept[0].deleted_at.is_none());
}
