//! Tests of pools whose members come from a list of endpoints in a Secret.

mod create_command;
mod downloads;
mod permissions;

use crawl_api::conditions as c;
use crawl_api::lease::{LeasePhase, PoolRef, ProxyLease, ProxyLeaseSpec};
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Auth, CloudInit, Proxy, ProxySpec};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::support::{
    Environment, cluster_with_lease_apiserver, create, deleted, kubectl, patch, ready, reason,
    wait_for, wait_until,
};

/// Creates the Secret `vendor` with this list, and a pool `vendor` with the proxies in it.
async fn create_pool(env: &Environment, list: &str) -> Api<Secret> {
    create_pool_with_keys(env, json!({"proxies": list})).await
}

async fn create_pool_with_keys(env: &Environment, keys: Value) -> Api<Secret> {
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let labels = json!({"crawl.example.com/proxy-list": "true"});
    let secret = json!({"metadata": {"name": "vendor", "labels": labels}, "stringData": keys});
    create(&secrets, &serde_json::from_value(secret).unwrap()).await;
    let pool = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": "ProxyPool",
        "metadata": {"name": "vendor"},
        "spec": {
            "external": {"listFrom": {"secretRef": {"name": "vendor"}}},
            "template": {"spec": {
                "mode": "External",
                "healthCheck": {"intervalSeconds": 1, "timeoutSeconds": 1},
            }},
        },
    });
    create(&env.pools(), &serde_json::from_value(pool).unwrap()).await;
    secrets
}

async fn write_list(secrets: &Api<Secret>, list: &str) {
    patch(secrets, "vendor", json!({"stringData": {"proxies": list}})).await;
}

/// Returns a check that passes when the condition ListValid has this reason, and gives its message.
fn list_valid(reason: &'static str) -> impl Fn(Option<&ProxyPool>) -> Option<String> {
    move |pool| {
        let condition = pool?.condition(c::LIST_VALID)?;
        (condition.reason == reason).then(|| condition.message.clone())
    }
}

/// Returns a check that passes when a pool has `count` members, and all of them are ready.
fn has_ready_members(count: i32) -> impl Fn(Option<&ProxyPool>) -> Option<()> {
    move |pool| {
        let status = pool?.status.as_ref()?;
        let counts = [
            status.desired_replicas,
            status.replicas,
            status.ready_replicas,
        ];
        (counts == [count; 3]).then_some(())
    }
}

/// The member of the pool `vendor` that has this endpoint.
async fn member_at(env: &Environment, endpoint: &str) -> Option<Proxy> {
    let label = format!("{}=vendor", names::LABEL_POOL);
    let params = ListParams::default().labels(&label);
    let members = env.proxies().list(&params).await.unwrap();
    let has_endpoint =
        |proxy: &Proxy| proxy.spec.endpoint.as_ref().unwrap().to_string() == endpoint;
    members.into_iter().find(has_endpoint)
}

/// A proxy of a vendor. It needs a password.
struct Server {
    endpoint: String,
    username: String,
    password: String,
}

impl Server {
    async fn start(env: &Environment, name: &str) -> Self {
        let mut spec = ProxySpec::managed("local");
        spec.auth = Some(Auth {
            generate: true,
            ..Auth::default()
        });
        spec.cloud_init = Some(CloudInit {
            inline: Some("# {{proxy.usernamePlain}} {{proxy.passwordPlain}}".into()),
            ..CloudInit::default()
        });
        let proxy = env.create_ready_proxy(name, spec).await;
        let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
        let secret = secrets.get(&format!("{name}-proxy-auth")).await.unwrap();
        let data = secret.data.unwrap();
        let field = |key: &str| String::from_utf8(data[key].0.clone()).unwrap();
        Self {
            endpoint: proxy.endpoint().unwrap().to_string(),
            username: field("username"),
            password: field("password"),
        }
    }

    /// The proxy's line in a list: its URL with the login.
    fn line(&self) -> String {
        self.line_with(&self.password)
    }

    fn line_with(&self, password: &str) -> String {
        let login = format!("://{}:{password}@", self.username);
        self.endpoint.replacen("://", &login, 1)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_line_drains_its_proxy_and_a_returned_one_keeps_it() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "listed").await;
    env.allow_secrets();
    let _operator = env.operator();
    let proxies = env.proxies();
    let pools = env.pools();
    let mut lines = Vec::new();
    for name in ["a", "b"] {
        let proxy = env
            .create_ready_proxy(name, ProxySpec::managed("local"))
            .await;
        lines.push(proxy.endpoint().unwrap().to_string());
    }
    let [line_a, line_b] = &lines[..] else {
        panic!()
    };
    let secrets = create_pool(&env, &format!("# two\n{line_a}\n{line_b}\n")).await;
    wait_until(&pools, "vendor", "both proxies", has_ready_members(2)).await;

    let leased = member_at(&env, line_a).await.unwrap();
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let spec = ProxyLeaseSpec {
        pool_ref: Some(PoolRef {
            name: "vendor".into(),
            namespace: None,
        }),
        ..ProxyLeaseSpec::default()
    };
    // Take two leases, so that each member has one.
    for name in ["first", "second"] {
        wait_for("a lease", async || {
            let lease = ProxyLease::new(name, spec.clone());
            leases.create(&PostParams::default(), &lease).await.ok()
        })
        .await;
    }
    let draining = |proxy: Option<&Proxy>| {
        let condition = proxy?.condition(c::DRAINED)?;
        condition
            .message
            .contains("1 lease has not ended")
            .then_some(())
    };
    // Removing the first line drains its member, and revokes no lease.
    write_list(&secrets, line_b).await;
    let name = leased.name_any();
    wait_until(&proxies, &name, "its lease to be waited for", draining).await;
    wait_until(&pools, "vendor", "the other proxy", has_ready_members(1)).await;
    env.wait_for_event("MembersUnlisted", &name).await;
    for name in ["first", "second"] {
        let lease = leases.get(name).await.unwrap();
        assert_eq!(lease.status.unwrap().phase, LeasePhase::Bound);
    }

    // The line returns during the drain, so the same Proxy serves again.
    write_list(&secrets, &format!("{line_a}\n{line_b}")).await;
    let back = wait_until(&proxies, &name, "the proxy to be ready", ready).await;
    assert_eq!(back.uid(), leased.uid());
    assert_eq!(back.accepts_leases(), Ok(()));

    // The line is removed again, and its member is deleted when the leases end.
    write_list(&secrets, line_b).await;
    wait_until(&proxies, &name, "its lease to be waited for", draining).await;
    for name in ["first", "second"] {
        leases.delete(name, &DeleteParams::default()).await.unwrap();
    }
    wait_until(&proxies, &name, "the proxy to be deleted", deleted).await;
    wait_until(&pools, "vendor", "the other proxy", has_ready_members(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_of_a_list_are_used_and_never_shown() {
    const WRONG: &str = "a-wrong-password";
    let mut env = Environment::new("listed-auth").await;
    env.allow_secrets();
    env.set_flag("--log-level", "trace");
    let operator = env.operator();
    let proxies = env.proxies();
    let pools = env.pools();
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let server = Server::start(&env, "server").await;
    let endpoint = server.endpoint.clone();
    let password = server.password.clone();
    let line = |password: &str| server.line_with(password);

    let list = format!("{0}\n{0}\nftp://me:{WRONG}@h:1\n", line(WRONG));
    create_pool(&env, &list).await;
    let message = "2 of 3 lines are not used: line 2: it repeats line 1; line 3: its scheme is not \
                   http, https or socks5";
    let invalid = list_valid(c::REASON_INVALID_LINES);
    assert_eq!(
        wait_until(&pools, "vendor", "the wrong lines", invalid).await,
        message
    );
    env.wait_for_event(c::REASON_INVALID_LINES, message).await;
    let member = wait_for("the member", async || member_at(&env, &endpoint).await).await;
    let name = member.name_any();
    wait_until(&proxies, &name, "its password to be refused", |proxy| {
        let refused = reason(proxy?, c::HEALTHY) == c::REASON_PROXY_AUTH_FAILED;
        refused.then_some(())
    })
    .await;

    write_list(&secrets, &line(&password)).await;
    let now = wait_until(&proxies, &name, "the new password to be used", ready).await;
    assert_eq!(now.uid(), member.uid());
    wait_until(&pools, "vendor", "a valid list", list_valid("ListRead")).await;

    // The pool remembers the Secrets of its members, so it has to notice that somebody has deleted one.
    let owned = format!("{name}-proxy-auth");
    secrets
        .delete(&owned, &DeleteParams::default())
        .await
        .unwrap();
    wait_until(
        &secrets,
        &owned,
        "the Secret to be written again",
        |secret| secret.map(drop),
    )
    .await;

    write_list(&secrets, "# sold out").await;
    wait_until(&pools, "vendor", "an empty list", list_valid("ListEmpty")).await;
    let params = DeleteParams::default();
    secrets.delete("vendor", &params).await.unwrap();
    let missing = list_valid(c::REASON_SECRET_NOT_FOUND);
    wait_until(&pools, "vendor", "a missing list", missing).await;
    let kept = proxies.get(&name).await.unwrap();
    assert_eq!(kept.uid(), member.uid());
    assert!(!kept.spec.drain);

    let get = |what| {
        kubectl(
            env.cluster,
            &["get", what, "-n", env.namespace, "-o", "yaml"],
        )
    };
    for (place, text) in [
        ("log", operator.process.log()),
        ("events", get("events")),
        ("proxies", get("proxies")),
        ("pools", get("proxypools")),
    ] {
        for secret in [WRONG, &password] {
            let found = text.lines().find(|line| line.contains(secret));
            assert_eq!(found, None, "{secret} in {place}");
        }
    }

    // The Secret of a member goes with it.
    assert!(secrets.get_opt(&owned).await.unwrap().is_some());
    pools.delete("vendor", &params).await.unwrap();
    wait_until(&secrets, &owned, "the Secret to be deleted", deleted).await;
}
