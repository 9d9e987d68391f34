//! Tests who may use a Secret as a pool's list of proxies, and that the passwords of a list go only to their own proxies.

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{Server, create_pool, has_ready_members, list_valid, member_at, write_list};
use crate::support::{
    Environment, create, patch, reason, start_cluster, try_kubectl, wait_for, wait_until,
};

/// The admission policy that checks whether the author of a pool may read its list.
const POLICY: &str = "proxy-operator-list-secrets";
/// The label that lets any pool use a Secret as its list.
const LABEL: &str = "crawl.example.com/proxy-list=true";
/// The annotation with which a pool passes the policy, but may then use only a Secret with
/// [`LABEL`].
const ANNOTATION: &str = "crawl.example.com/require-list-label";
/// This user has only the role `crawl-fleet-owner`.
const AS_OWNER: &str = "--as=owner";

fn run(env: &Environment, args: &[&str]) -> Result<String, String> {
    let (ok, text) = try_kubectl(env.cluster, &[&["-n", env.namespace], args].concat());
    if ok { Ok(text) } else { Err(text) }
}

/// Creates the pool `search` as the fleet owner. Its list is the Secret `search`.
#[expect(
    clippy::unwrap_in_result,
    reason = "the error is only the refusal of kubectl"
)]
fn create_as_owner(
    env: &Environment,
    annotations: &Value,
    flags: &[&str],
) -> Result<String, String> {
    let pool = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": "ProxyPool",
        "metadata": {"name": "search", "annotations": annotations},
        "spec": {
            "external": {"listFrom": {"secretRef": {"name": "search", "key": "url"}}},
            "template": {"spec": {"mode": "External"}},
        },
    });
    let file = env.cluster.dir().join("search.json");
    std::fs::write(&file, pool.to_string()).unwrap();
    let create = [
        "create",
        AS_OWNER,
        "--validate=false",
        "-f",
        file.to_str().unwrap(),
    ];
    run(env, &[&create, flags].concat())
}

fn patch_as_owner(env: &Environment, pool: &str, change: &Value) -> Result<String, String> {
    let change = change.to_string();
    run(
        env,
        &[
            "patch",
            "proxypool",
            pool,
            AS_OWNER,
            "--type=merge",
            "-p",
            &change,
        ],
    )
}

/// The operator reads a list with its own permissions, so a pool could reveal a Secret to an author who may not read it.
/// The policy refuses such a pool, unless its annotation restricts it to Secrets that have the label.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_list_is_used_only_if_the_author_of_the_pool_may_read_it_or_it_has_the_label() {
    // The test deletes the policy, so it cannot share a control plane.
    let cluster = Box::leak(Box::new(start_cluster().await));
    let env = Environment::on(cluster, "listed-permissions").await;
    env.allow_secrets();
    let _operator = env.operator();
    let pools = env.pools();
    run(&env, &["apply", "-f", "config/rbac/users.yaml"]).unwrap();
    let role = "--clusterrole=crawl-fleet-owner";
    run(
        &env,
        &["create", "rolebinding", "owner", role, "--user=owner"],
    )
    .unwrap();
    let server = Server::start(&env, "server").await;
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let unrelated = json!({"metadata": {"name": "search"}, "stringData": {"url": server.line()}});
    create(&secrets, &serde_json::from_value(unrelated).unwrap()).await;

    // The fleet owner may not read Secrets. The policy takes a moment to apply, so dry runs wait for it.
    let refusal = wait_for("the refusal of the pool", async || {
        let created = create_as_owner(&env, &json!({}), &["--dry-run=server"]);
        created.err().filter(|text| text.contains(POLICY))
    })
    .await;
    for part in ["spec.external.listFrom.secretRef.name", LABEL, ANNOTATION] {
        assert!(refusal.contains(part), "{refusal}");
    }
    create_as_owner(&env, &json!({ANNOTATION: "true"}), &[]).unwrap();
    let not_permitted = || list_valid(c::REASON_SECRET_REF_NOT_PERMITTED);
    let message = wait_until(&pools, "search", "a missing label", not_permitted()).await;
    assert!(message.contains(LABEL), "{message}");
    // The pool has no member, so the only Proxy is the server itself.
    let proxies = run(&env, &["get", "proxies", "-o=name"]).unwrap();
    assert_eq!(proxies.lines().count(), 1);
    // Once the pool exists, its author can neither remove the annotation nor turn it off.
    for value in [json!(null), json!("false")] {
        let change = json!({"metadata": {"annotations": {ANNOTATION: value}}});
        let refusal = patch_as_owner(&env, "search", &change).unwrap_err();
        assert!(refusal.contains(POLICY));
    }
    run(&env, &["label", "secret", "search", LABEL]).unwrap();
    wait_until(&pools, "search", "its member", has_ready_members(1)).await;

    // An administrator needs no label. The fleet owner can change this pool, but not what it reads.
    create_pool(&env, &server.line()).await;
    wait_until(&pools, "vendor", "its member", has_ready_members(1)).await;
    patch_as_owner(&env, "vendor", &json!({"spec": {"leasePolicy": "Pack"}})).unwrap();
    for reference in [
        json!({"name": "server-proxy-auth"}),
        json!({"key": "other"}),
    ] {
        let change = json!({"spec": {"external": {"listFrom": {"secretRef": reference}}}});
        let refusal = patch_as_owner(&env, "vendor", &change).unwrap_err();
        assert!(refusal.contains(POLICY));
    }

    // Without the policy, as before an upgrade, nobody has checked the author. So the operator demands the label, ignores the
    // changed list, and keeps the member that it has.
    let member = member_at(&env, &server.endpoint).await.unwrap();
    run(&env, &["delete", "validatingadmissionpolicy", POLICY]).unwrap();
    write_list(&secrets, "http://127.0.0.1:9").await;
    let message = wait_until(&pools, "vendor", "a missing label", not_permitted()).await;
    assert!(message.contains(LABEL), "{message}");
    let kept = env.proxies().get(&member.name_any()).await.unwrap();
    assert_eq!(kept.uid(), member.uid());
    assert_eq!(kept.accepts_leases(), Ok(()));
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

    // Version 0.2.0 wrote the Secret without this annotation, so the operator has to add it.
    let secret = format!("{name}-proxy-auth");
    let issued_for = "crawl.example.com/issued-for";
    let earlier = json!({"metadata": {"annotations": {issued_for: null}}});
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
