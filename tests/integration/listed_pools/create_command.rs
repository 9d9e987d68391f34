//! Tests `kubectl px pool create`, which makes a pool from a file with a list of proxies.

use std::path::PathBuf;
use std::process::Command;

use crawl_api::conditions as c;
use serde_json::json;

use self::Ending::{Fails, Succeeds};
use super::{Server, has_ready_members};
use crate::support::{
    Environment, cluster_with_lease_apiserver, kubectl, patch, program, wait_for, wait_until,
};

/// A line of a list with a proxy that nothing listens for. No output may show its password.
const DEAD_PROXY: &str = "127.0.0.1:9:me:hunter2";

/// How a command is expected to end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Succeeds,
    Fails,
}

/// Somebody who runs the command in a namespace of their own.
struct User {
    env: Environment,
    plugin: PathBuf,
}

impl User {
    async fn new(namespace: &'static str) -> Self {
        Self {
            env: Environment::on(cluster_with_lease_apiserver().await, namespace).await,
            plugin: program("kubectl-px").await,
        }
    }

    fn file(&self, content: &str) -> String {
        let path = self
            .env
            .cluster
            .dir()
            .join(format!("{}.txt", self.env.namespace));
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Returns whether the command has succeeded, its output, and its errors.
    fn run(&self, list: &str, arguments: &str) -> (bool, String, String) {
        let mut command = Command::new(&self.plugin);
        command.env("KUBECONFIG", self.env.cluster.kubeconfig_path());
        command.args([
            "pool",
            "create",
            "-n",
            self.env.namespace,
            "--from-file",
            &self.file(list),
        ]);
        let output = command.args(arguments.split(' ')).output().unwrap();
        let [out, errors] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(!out.contains("hunter2"), "{out}");
        assert!(!errors.contains("hunter2"), "{errors}");
        (output.status.success(), out, errors)
    }

    /// Runs the command, and asserts how it ends and that it prints these phrases. Returns its standard output.
    fn expect(&self, list: &str, arguments: &str, ending: Ending, phrases: &[&str]) -> String {
        let (has_succeeded, out, errors) = self.run(list, arguments);
        let has_all = phrases
            .iter()
            .all(|phrase| out.contains(phrase) || errors.contains(phrase));
        assert_eq!(
            has_succeeded,
            ending == Succeeds,
            "{arguments}: {out}{errors}"
        );
        assert!(has_all, "{arguments}: {out}{errors}");
        out
    }

    fn kubectl(&self, line: &str) -> String {
        let line = format!("-n {} {line}", self.env.namespace);
        kubectl(self.env.cluster, &line.split(' ').collect::<Vec<_>>())
    }

    fn objects(&self) -> String {
        self.kubectl("get secrets,proxypools,rolebindings -o json")
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: more-crawls"]
async fn a_list_becomes_a_working_pool_and_can_be_changed() {
    let user = User::new("pool-create").await;
    let env = &user.env;
    let _operator = env.operator();
    let phrases = [
        "rolebinding/lease-apiserver-secrets created",
        "can now read all Secrets of namespace pool-create",
        "0 of 1 proxies work",
        "1 ConnectionRefused, such as http://127.0.0.1:9",
    ];
    user.expect(DEAD_PROXY, "vendor --price-per-gb 0.60", Fails, &phrases);

    let line = Server::start(env, "server").await.line();
    let phrases = [
        "secret/vendor configured",
        "proxypool/vendor unchanged",
        "1 of 1 proxies work",
    ];
    user.expect(&line, "vendor", Succeeds, &phrases);
    wait_until(&env.pools(), "vendor", "its member", has_ready_members(1)).await;
    let pool = env.pools().get("vendor").await.unwrap();
    assert_eq!(pool.spec.price_per_gb.as_deref(), Some("0.60"));

    let mixed = format!("{line}\n{DEAD_PROXY}\n{line}");
    user.expect(
        &mixed,
        "mixed",
        Succeeds,
        &["1 of 2 proxies work", "skips line 3"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_fallback_pool_has_a_condition_until_it_is_created() {
    let user = User::new("pool-fallback").await;
    let _operator = user.env.operator();
    let pools = user.env.pools();
    user.expect(DEAD_PROXY, "cheap --timeout 0", Succeeds, &[]);
    patch(
        &pools,
        "cheap",
        json!({"spec": {"fallbackPools": ["dear"]}}),
    )
    .await;
    let wait_until_missing_is = async |is_missing: bool| {
        wait_until(&pools, "cheap", "FallbackPoolsFound to change", |pool| {
            let found = pool?.condition(c::FALLBACK_POOLS_FOUND);
            if let Some(condition) = found {
                assert_eq!(condition.status, "False");
                assert!(condition.message.contains("dear"));
            }
            (found.is_some() == is_missing).then_some(())
        })
        .await;
    };
    wait_until_missing_is(true).await;
    user.expect(DEAD_PROXY, "dear --timeout 0", Succeeds, &[]);
    wait_until_missing_is(false).await;
    user.kubectl("delete proxypool dear");
    wait_until_missing_is(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_and_foreign_objects_are_refused_before_anything_changes() {
    let user = User::new("pool-refused").await;
    user.kubectl("create secret generic database --from-literal=key=value");
    user.kubectl("apply -f config/samples/proxypool_list.yaml");
    let before = user.objects();
    let invalid = format!("{DEAD_PROXY}\nhttp://me:hunter2@127.0.0.1:99999");
    // Two MiB are more than a Secret can hold.
    let large = "#".repeat(2 << 20);
    for (list, arguments, phrase) in [
        (invalid.as_str(), "new", "line 2: its port"),
        (large.as_str(), "new", "split it"),
        ("# nothing", "new", "has no proxies"),
        (DEAD_PROXY, "team/new", "name the namespace with -n"),
        (DEAD_PROXY, "new --price-per-gb -1", "such as 4.00"),
        (DEAD_PROXY, "new --probe-url localhost", "https://"),
        (DEAD_PROXY, "new -o yaml", "--dry-run"),
        (
            DEAD_PROXY,
            "new --operator-namespace default",
            "has no ServiceAccount",
        ),
        (DEAD_PROXY, "database", "secret/database exists"),
        (DEAD_PROXY, "vendor", "proxypool/vendor exists"),
        (
            DEAD_PROXY,
            "new --as nobody",
            "cannot get resource \"secrets\"",
        ),
    ] {
        user.expect(list, arguments, Fails, &[phrase]);
    }
    user.expect(DEAD_PROXY, "new --dry-run=server", Succeeds, &["dry run"]);
    assert_eq!(user.objects(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_not_bind_roles_learns_what_to_ask_for() {
    let user = User::new("pool-permissions").await;
    for line in [
        "create role write --verb=get,create --resource=secrets,proxypools",
        "create role see --verb=get --resource=rolebindings",
        "create rolebinding write --role=write --user=editor --user=reader",
        "create rolebinding see --role=see --user=reader",
    ] {
        user.kubectl(line);
    }
    wait_for("the roles to apply", async || {
        let (_, _, errors) = user.run(DEAD_PROXY, "new --as reader --dry-run=server");
        errors
            .contains("cannot create resource \"rolebindings\"")
            .then_some(())
    })
    .await;
    let before = user.objects();
    let ask = "has to run: kubectl create rolebinding";
    user.expect(DEAD_PROXY, "new --as reader", Fails, &[ask]);
    assert_eq!(user.objects(), before);
    let out = user.expect(DEAD_PROXY, "new --as editor --timeout 0", Succeeds, &[ask]);
    assert_eq!(out, "secret/new created\nproxypool/new created\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_manifests_can_be_applied_and_have_the_list_only_on_request() {
    let user = User::new("pool-manifests").await;
    let list = format!("# {}\n{DEAD_PROXY}", "long ".repeat(100));
    let arguments = "vendor --dry-run=client -o yaml --server 127.0.0.1:9 --price-per-gb 4.00 \
        --probe-url http://127.0.0.1:9/ok --default-scheme socks5";
    let yaml = user.expect(&list, arguments, Succeeds, &["--with-secret"]);
    assert!(!yaml.contains("kind: Secret"), "{yaml}");
    let yaml = user.expect(&list, &format!("{arguments} --with-secret"), Succeeds, &[]);
    user.kubectl(&format!("apply -f {}", user.file(&yaml)));
    let keys = "get secret vendor -o go-template={{range.data}}{{.|base64decode}}{{end}}";
    assert_eq!(user.kubectl(keys), format!("socks5{list}"));
    let settings = "get proxypool vendor -o jsonpath={.spec.pricePerGB},{..probeUrl}";
    assert_eq!(user.kubectl(settings), "4.00,http://127.0.0.1:9/ok");
    user.expect(&list, "vendor", Fails, &["did not create it"]);
}
