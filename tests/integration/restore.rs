//! Tests restores from a backup, as docs/operate/backup.md describes them.

use std::collections::BTreeSet;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, ProxySpec};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use mock_cloud::model::Labels;
use serde_json::{Value, json};

use crate::support::{
    Environment, Operator, cluster_with_lease_apiserver, create, kubectl, patch, pool_spec,
    provider_id, proxy, ready, reason, wait_for, wait_until,
};

const KINDS: &str = "proxypools,proxies,secrets";
/// The annotation that marks a generated Secret with the UID of its Proxy.
const GENERATED_FOR: &str = "crawl.example.com/generated-for";
/// The pool of each Proxy of the fleet, in the order of their names. The one without a pool is `single`.
const POOLS_OF_PROXIES: [Option<&str>; 5] =
    [Some("eu"), Some("eu"), None, Some("vendor"), Some("vendor")];

/// Runs kubectl in the test's namespace.
fn run(env: &Environment, args: &[&str]) -> String {
    kubectl(env.cluster, &[&["-n", env.namespace], args].concat())
}

fn secrets(env: &Environment) -> Api<Secret> {
    Api::namespaced(env.client.clone(), env.namespace)
}

/// The spec of a managed proxy with a generated password, which is probed every second.
fn with_password() -> ProxySpec {
    let mut spec = proxy("", ProxySpec::managed("local")).spec;
    spec.auth.get_or_insert_default().generate = true;
    spec
}

/// Starts an operator that deletes orphaned instances within seconds.
fn start_operator(env: &Environment, flags: &[&str]) -> Operator {
    let collect = [
        "--no-leader-elect",
        "--gc-allow-namespaced",
        "--gc-interval=500ms",
        "--gc-min-age=1s",
    ];
    env.operator_with(&[&collect, flags].concat())
}

/// Starts a single proxy, a pool of two, and a pool from a list of two. Then the operator is killed, and the
/// instances keep running.
async fn start_fleet_and_kill_operator(env: &Environment) {
    env.allow_secrets();
    let operator = env.operator();
    create(&env.proxies(), &proxy("single", with_password())).await;
    let mut spec = pool_spec(2);
    spec.template.spec = with_password();
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    let port = env.cluster.free_port().unwrap();
    let lines =
        format!("--from-literal=proxies=http://a:x@127.0.0.1:{port}\nhttp://b:y@127.0.0.1:{port}");
    run(env, &["create", "secret", "generic", "vendor", &lines]);
    run(
        env,
        &[
            "label",
            "secret",
            "vendor",
            "crawl.example.com/proxy-list=true",
        ],
    );
    let spec = json!({
        "external": {"listFrom": {"secretRef": {"name": "vendor"}}},
        "template": {"spec": {"mode": "External"}},
    });
    let spec = serde_json::from_value(spec).unwrap();
    create(&env.pools(), &ProxyPool::new("vendor", spec)).await;
    wait_for_fleet(env).await;
    operator.process.kill9().unwrap();
}

/// The objects of a namespace, without the fields that Velero removes (`resetMetadataAndStatus`).
struct Backup(Vec<Value>);

impl Backup {
    fn take(env: &Environment) -> Self {
        let list: Value = serde_json::from_str(&run(env, &["get", KINDS, "-o=json"])).unwrap();
        let mut objects = list["items"].as_array().unwrap().clone();
        for object in &mut objects {
            object.as_object_mut().unwrap().remove("status");
            for field in [
                "uid",
                "resourceVersion",
                "generation",
                "creationTimestamp",
                "ownerReferences",
            ] {
                object["metadata"].as_object_mut().unwrap().remove(field);
            }
        }
        Self(objects)
    }

    /// Restores the objects of one kind. It overwrites those that exist, which is harder on the
    /// operator than skipping them.
    fn restore(&self, env: &Environment, kind: &str) {
        let items: Vec<_> = self.0.iter().filter(|item| item["kind"] == kind).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        let file = env
            .cluster
            .dir()
            .join(format!("{}-backup.json", env.namespace));
        std::fs::write(&file, list.to_string()).unwrap();
        run(
            env,
            &[
                "apply",
                "--server-side",
                "--force-conflicts",
                "--validate=false",
                "-f",
                file.to_str().unwrap(),
            ],
        );
    }

    fn names(&self, kind: &str) -> BTreeSet<String> {
        let items = self.0.iter().filter(|item| item["kind"] == kind);
        items
            .map(|item| item["metadata"]["name"].as_str().unwrap().to_owned())
            .collect()
    }

    fn has_password_of(&self, secret: &Secret) -> bool {
        self.0.iter().any(|item| item["data"] == json!(secret.data))
    }
}

/// Whether a Proxy owns its Secret, accepts the password that is in it now, and is as ready as it can be.
async fn is_settled(env: &Environment, proxy: &Proxy) -> bool {
    let status = proxy.status.as_ref();
    let Some(accepted) = status.and_then(|status| status.credentials_secret.as_ref()) else {
        return false;
    };
    let Ok(secret) = secrets(env).get(&accepted.name).await else {
        return false;
    };
    let Some(owner) = secret.owner_references().first() else {
        return false;
    };
    let owns_secret = proxy.metadata.uid.as_ref() == Some(&owner.uid);
    let has_present_password =
        secret.metadata.resource_version.as_ref() == Some(&accepted.resource_version);
    // Nothing listens at the endpoints of the list, so only managed proxies become ready.
    let is_starting = proxy.is_managed() && ready(Some(proxy)).is_none();
    owns_secret && has_present_password && !is_starting
}

/// Waits until the fleet has its size, each object has its owner, and the instances accept the passwords in their
/// Secrets. Returns the names of the Proxies.
async fn wait_for_fleet(env: &Environment) -> BTreeSet<String> {
    wait_for("the whole fleet", async || {
        let proxies = env.proxies().list(&ListParams::default()).await.unwrap();
        let pools: Vec<Option<&str>> = proxies
            .iter()
            .map(|proxy| proxy.pool().map(|pool| pool.name.as_str()))
            .collect();
        if pools != POOLS_OF_PROXIES {
            return None;
        }
        for proxy in &proxies {
            if !is_settled(env, proxy).await {
                return None;
            }
        }
        Some(proxies.iter().map(ResourceExt::name_any).collect())
    })
    .await
}

async fn wait_for_instances(env: &Environment, count: usize) {
    wait_for(&format!("{count} instances"), async || {
        let all = env.cloud.client.created_instances(&Labels::new()).await;
        let existing = all
            .unwrap()
            .into_iter()
            .filter(|instance| instance.deleted_at.is_none());
        (existing.count() == count).then_some(())
    })
    .await;
}

/// The fleet is restored into another cluster that uses the same cloud, with the Proxies before their pools, so that the
/// pools adopt them. They get new instances and passwords. The old instances stay until `--gc-previous-clusters` names
/// their cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_gets_the_same_members_and_deletes_old_instances_only_when_told() {
    let old = Environment::new("restore-new").await;
    start_fleet_and_kill_operator(&old).await;
    let backup = Backup::take(&old);
    let mut new = Environment::on(cluster_with_lease_apiserver().await, "restore-new").await;
    // `Environment::new` has written this file, which leads the new operator to the old cluster's cloud.
    let providers = old.cluster.dir().join("restore-new-providers.yaml");
    new.set_flag("--providers-config", providers.to_str().unwrap());
    new.allow_secrets();
    new.allow_secrets_for_leases();
    let operator = start_operator(&new, &[]);
    backup.restore(&new, "Secret");
    backup.restore(&new, "Proxy");
    for name in backup.names("Proxy") {
        let seen = |proxy: Option<&Proxy>| proxy?.has_status().then_some(());
        wait_until(&new.proxies(), &name, "a status", seen).await;
    }
    backup.restore(&new, "ProxyPool");
    assert_eq!(wait_for_fleet(&new).await, backup.names("Proxy"));
    new.wait_for_event("Restored", "docs/operate/backup.md")
        .await;
    let secret = secrets(&new).get("single-proxy-auth").await.unwrap();
    assert!(
        !backup.has_password_of(&secret),
        "the old instance accepts it"
    );

    let sweeps = r#"proxy_operator_gc_sweeps_total{result="done"}"#;
    operator.wait_for_increase(sweeps, 2.0).await;
    // Both clusters use the same cloud, which has the three instances of each.
    wait_for_instances(&old, 6).await;
    operator.process.kill9().unwrap();
    let namespaces: Api<Namespace> = Api::all(old.client.clone());
    let id = namespaces.get("kube-system").await.unwrap().uid().unwrap();
    let _operator = start_operator(&new, &["--gc-previous-clusters", &id]);
    wait_for_instances(&old, 3).await;
    for proxy in old.proxies().list(&ListParams::default()).await.unwrap() {
        let instances = old.instances_of(&proxy).await;
        assert!(
            instances
                .iter()
                .all(|instance| instance.deleted_at.is_some())
        );
    }
}

/// The pools are restored first, and start members of their own before their former ones return. The fleet must still end
/// with its old size, and with one instance for each of its three managed proxies.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_restore_in_reverse_order_ends_with_as_many_proxies_and_instances_as_before() {
    let env = Environment::new("restore-reverse").await;
    start_fleet_and_kill_operator(&env).await;
    let backup = Backup::take(&env);
    // Lose all objects while their instances keep running. No operator is there to remove the finalizers.
    for name in backup.names("Proxy") {
        env.patch(&name, json!({"metadata": {"finalizers": null}}))
            .await;
    }
    run(&env, &["delete", KINDS, "--all"]);

    let _operator = start_operator(&env, &[]);
    backup.restore(&env, "ProxyPool");
    let full =
        |pool: Option<&ProxyPool>| (pool?.status.as_ref()?.ready_replicas == 2).then_some(());
    wait_until(&env.pools(), "eu", "new members", full).await;
    backup.restore(&env, "Proxy");
    env.wait_until_ready("single").await;
    backup.restore(&env, "Secret");
    wait_for_fleet(&env).await;
    let secret = secrets(&env).get("single-proxy-auth").await.unwrap();
    assert!(
        !backup.has_password_of(&secret),
        "the new instance never had it"
    );
    wait_for_instances(&env, 3).await;
}

/// The operator restores the annotation and the owner of a Secret that it has generated, and keeps the password and the
/// instance. It never touches a foreign Secret, even if that has the name which it would give its own.
#[tokio::test(flavor = "multi_thread")]
async fn only_generated_secrets_are_marked_and_their_instances_stay() {
    let env = Environment::new("restore-marks").await;
    env.allow_secrets();
    let _operator = env.operator();
    let secrets = secrets(&env);
    let foreign = json!({
        "metadata": {"name": "oauth2-proxy-auth"},
        "stringData": {"username": "u", "password": "p"},
    });
    let foreign = create(&secrets, &serde_json::from_value(foreign).unwrap()).await;
    // The generated Secret of this Proxy would be named `oauth2-proxy-auth`, too.
    create(&env.proxies(), &proxy("oauth2", with_password())).await;
    let refused = |proxy: Option<&Proxy>| {
        (reason(proxy?, c::PROVISIONED) == c::REASON_SECRET_REF_NOT_PERMITTED).then_some(())
    };
    wait_until(&env.proxies(), "oauth2", "a refusal", refused).await;

    let before = env.create_ready_proxy("p", with_password()).await;
    let generated = secrets.get("p-proxy-auth").await.unwrap();
    // Release 0.1.0 wrote the Secret without the annotation, and `kubectl replace` from a backup leaves it without an owner.
    for field in ["annotations", "ownerReferences"] {
        patch(&secrets, "p-proxy-auth", json!({"metadata": {field: null}})).await;
        let marked = wait_until(&secrets, "p-proxy-auth", field, |secret| {
            let secret = secret?;
            let owner_uid = &secret.owner_references().first()?.uid;
            let marked_uid = secret.annotations().get(GENERATED_FOR)?;
            (marked_uid == owner_uid).then(|| secret.clone())
        });
        assert_eq!(marked.await.data, generated.data);
    }
    assert_eq!(
        provider_id(&env.wait_until_ready("p").await),
        provider_id(&before)
    );
    assert_eq!(secrets.get("oauth2-proxy-auth").await.unwrap(), foreign);
}
