//! Tests who may use a Secret as a pool's list of proxies, and that the passwords of a list go only to their own proxies.

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use serde_json::json;
use tokio::net::TcpListener;

use super::{Server, create_pool, has_ready_members, list_valid, member_at};
use crate::support::{Environment, kubectl, patch, reason, wait_for, wait_until};

const LABEL: &str = "crawl.example.com/proxy-list";

/// The operator reads a list with its own permissions, so without the label a pool could reveal any Secret to its author.
#[tokio::test(flavor = "multi_thread")]
async fn a_pool_whose_secret_lacks_the_label_keeps_its_members_and_names_the_command() {
    let env = Environment::new("listed-permissions").await;
    env.allow_secrets();
    let _operator = env.operator();
    let pools = env.pools();
    let server = Server::start(&env, "server").await;
    let secrets = create_pool(&env, &server.line()).await;
    wait_until(&pools, "vendor", "its member", has_ready_members(1)).await;
    let member = member_at(&env, &server.endpoint).await.unwrap();

    let added = "http://127.0.0.1:9";
    let change = json!({"metadata": {"labels": {LABEL: null}}, "stringData": {"proxies": added}});
    patch(&secrets, "vendor", change).await;
    let not_permitted = list_valid(c::REASON_SECRET_REF_NOT_PERMITTED);
    let message = wait_until(&pools, "vendor", "a missing label", not_permitted).await;
    let kept = env.proxies().get(&member.name_any()).await.unwrap();
    assert_eq!(kept.uid(), member.uid());
    assert_eq!(kept.accepts_leases(), Ok(()));
    assert!(member_at(&env, added).await.is_none());

    let (_, rest) = message.split_once("`kubectl ").unwrap();
    let (command, _) = rest.split_once('`').unwrap();
    kubectl(env.cluster, &command.split(' ').collect::<Vec<_>>());
    wait_for("the new member", async || member_at(&env, added).await).await;
}

/// Somebody who may edit Proxies points a member at a listener of their own, to catch its password from a probe. The
/// member's Secret names the endpoint that it was issued for, so the operator sends no probe until that endpoint is back.
#[tokio::test(flavor = "multi_thread")]
async fn the_password_of_a_line_goes_to_no_other_endpoint() {
    let env = Environment::new("listed-endpoint").await;
    env.allow_secrets();
    let _operator = env.operator();
    let proxies = env.proxies();
    let server = Server::start(&env, "server").await;
    let secrets = create_pool(&env, &server.line()).await;
    wait_until(&env.pools(), "vendor", "its member", has_ready_members(1)).await;
    let member = member_at(&env, &server.endpoint).await.unwrap();
    let name = member.name_any();
    // Take the member out of its pool, so that its endpoint can be edited.
    let detach = json!({"ownerReferences": null, "labels": null});
    env.patch(&name, json!({"metadata": detach})).await;

    // Version 0.2.0 stored only the host in the Secret, so the operator has to add this annotation.
    let secret = format!("{name}-proxy-auth");
    let issued_for = "crawl.example.com/issued-for";
    let host = &member.endpoint().unwrap().host;
    let annotations = json!({issued_for: null, "crawl.example.com/allowed-hosts": host});
    let earlier = json!({"metadata": {"annotations": annotations}});
    patch(&secrets, &secret, earlier).await;
    wait_until(&secrets, &secret, "the annotation", |secret| {
        (secret?.annotations().get(issued_for)? == &server.endpoint).then_some(())
    })
    .await;

    // Neither another host nor another port of the same host may get the password.
    for ip in ["127.0.0.2", &member.endpoint().unwrap().host] {
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        env.patch(
            &name,
            json!({"spec": {"endpoint": {"host": ip, "port": port}}}),
        )
        .await;
        let is_refused = |proxy: Option<&Proxy>| {
            let proxy = proxy.filter(|proxy| proxy.endpoint().is_none())?;
            let message = &proxy.condition(c::PROVISIONED)?.message;
            let refused = reason(proxy, c::PROVISIONED) == c::REASON_SECRET_REF_NOT_PERMITTED;
            (refused && message.contains(&format!("{ip}:{port}"))).then_some(())
        };
        tokio::select! {
            biased;
            _ = listener.accept() => panic!("a probe has reached {ip}:{port}"),
            () = wait_until(&proxies, &name, "the endpoint to be refused", is_refused) => {},
        }
    }
    env.patch(&name, json!({"spec": {"endpoint": member.endpoint()}}))
        .await;
    env.wait_until_ready(&name).await;
}
