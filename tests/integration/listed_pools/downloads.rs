//! Tests pools that download their list of proxies from a vendor.

use crawl_api::conditions as c;
use crawl_api::proxy::ProxySpec;
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::{Server, create_pool_with_keys, has_ready_members, list_valid, member_at};
use crate::support::{Environment, deleted, kubectl, wait_until};

/// The vendor's API key, which is a part of the list's URL. No log, event or status may show it.
const KEY: &str = "the-api-key";

/// Starts a vendor that serves this list, and creates a pool that downloads it. The sender changes the response.
async fn create_pool_with_url(
    env: &Environment,
    list: String,
) -> watch::Sender<(StatusCode, String)> {
    let (respond, response) = watch::channel((StatusCode::OK, list));
    let vendor =
        axum::Router::new().fallback(move || std::future::ready(response.borrow().clone()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/{KEY}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, vendor).into_future());
    let keys = json!({"list-url": url, "authorization": KEY, "refresh-seconds": "5"});
    create_pool_with_keys(env, keys).await;
    respond
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_list_is_refreshed_from_its_url_and_a_bad_download_removes_nothing() {
    let mut env = Environment::new("listed-url").await;
    env.allow_secrets();
    env.set_flag("--log-level", "trace");
    let operator = env.operator();
    let pools = env.pools();
    let mut lines = Vec::new();
    for name in ["a", "b"] {
        let proxy = env
            .create_ready_proxy(name, ProxySpec::managed("local"))
            .await;
        lines.push(proxy.endpoint().unwrap().to_string().replace("http://", ""));
    }
    let [line_a, line_b] = &lines[..] else {
        panic!()
    };
    let respond = create_pool_with_url(&env, line_a.clone()).await;
    wait_until(&pools, "vendor", "the first proxy", has_ready_members(1)).await;
    let member = member_at(&env, &format!("http://{line_a}")).await.unwrap();

    for (status, body, cause) in [
        (StatusCode::BAD_GATEWAY, line_b.clone(), "502 Bad Gateway"),
        (StatusCode::OK, String::new(), "is empty"),
        (
            StatusCode::OK,
            format!("{KEY} is unknown at\n{line_b}"),
            "line 1",
        ),
    ] {
        respond.send_replace((status, body));
        wait_until(&pools, "vendor", cause, |pool| {
            list_valid(c::REASON_DOWNLOAD_FAILED)(pool).filter(|message| message.contains(cause))
        })
        .await;
        let kept = env.proxies().get(&member.name_any()).await.unwrap();
        assert_eq!(kept.uid(), member.uid());
        assert!(!kept.spec.drain);
    }
    let objects = kubectl(
        env.cluster,
        &[
            "get",
            "events,proxypools",
            "-n",
            env.namespace,
            "-o",
            "yaml",
        ],
    );

    respond.send_replace((StatusCode::OK, format!("{line_a}\r\n{line_b}")));
    wait_until(&pools, "vendor", "both proxies", has_ready_members(2)).await;
    for text in [objects, operator.process.log()] {
        assert_eq!(text.lines().find(|line| line.contains(KEY)), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn working_members_stay_until_their_successors_pass_a_probe() {
    let env = Environment::new("listed-successors").await;
    env.allow_secrets();
    let _operator = env.operator();
    let proxies = env.proxies();
    let pools = env.pools();
    let start = |name| Server::start(&env, name);
    let (old_a, old_b, new_a, new_b) = tokio::join!(start("a"), start("b"), start("c"), start("d"));
    let respond = create_pool_with_url(&env, format!("{}\n{}", old_a.line(), old_b.line())).await;
    wait_until(&pools, "vendor", "both proxies", has_ready_members(2)).await;
    let mut members = Vec::new();
    for server in [&old_a, &old_b] {
        members.push(member_at(&env, &server.endpoint).await.unwrap());
    }

    // The vendor's error has a URL in it, which could be taken for a proxy.
    let billing = env.cluster.free_port().unwrap();
    let error = json!({"message": "key expired", "url": format!("https://127.0.0.1:{billing}")});
    let masked = [&old_a, &old_b]
        .map(|server| server.line_with("xxxx"))
        .join("\n");
    for (body, cause) in [
        (error.to_string(), "no proxy of the list has passed a probe"),
        (masked, "new password"),
        (old_a.line(), "the list has become shorter"),
    ] {
        respond.send_replace((StatusCode::OK, body));
        wait_until(&pools, "vendor", cause, |pool| {
            list_valid("ListUnconfirmed")(pool).filter(|message| message.contains(cause))
        })
        .await;
        for member in &members {
            let kept = proxies.get(&member.name_any()).await.unwrap();
            assert_eq!(kept.uid(), member.uid());
            assert_eq!(kept.accepts_leases(), Ok(()));
        }
    }
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let secret = secrets
        .get(&members[1].credentials_secret().unwrap())
        .await
        .unwrap();
    assert_eq!(
        secret.data.unwrap()["password"].0,
        old_b.password.as_bytes()
    );

    respond.send_replace((
        StatusCode::OK,
        format!("{}\n{}", new_a.line(), new_b.line()),
    ));
    for member in &members {
        let name = member.name_any();
        wait_until(&proxies, &name, "an old member to be deleted", deleted).await;
    }
    wait_until(&pools, "vendor", "the new proxies", has_ready_members(2)).await;
    wait_until(&pools, "vendor", "a valid list", list_valid("ListRead")).await;
}
