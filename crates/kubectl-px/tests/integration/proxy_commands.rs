//! `kubectl px cordon`, `uncordon`, `drain`, `resume`, `doctor` and `autoscaler` on a real API server with our CRDs. No
//! operator runs; the test writes the status.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;

use crawl_api::conditions::{self, ConditionUpdate};
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy, ProxySpec, ProxyStatus};
use devcluster::{Cluster, Options};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

const NAMESPACE: &str = "default";

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    let plugins = Path::new(env!("CARGO_BIN_EXE_kubectl-px"))
        .parent()
        .expect("a folder");
    let mut command = Command::new(cluster.kubectl_path().expect("kubectl"));
    command
        .arg("px")
        .args(args)
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", plugins.display()))
        .env("KUBECONFIG", cluster.kubeconfig_path());
    command
}

/// Runs `kubectl px`, and returns its exit code, its standard output and its standard error.
fn px(cluster: &Cluster, args: &[&str]) -> (Option<i32>, String, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command(cluster, args).output().expect("kubectl runs");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    (status.code(), text(stdout), text(stderr))
}

/// Runs `kubectl px`, expects the exit code 0, and returns the standard output.
fn succeeds(cluster: &Cluster, args: &[&str]) -> String {
    let (code, stdout, stderr) = px(cluster, args);
    assert_eq!(code, Some(0), "{args:?}: {stderr}");
    stdout
}

/// Runs `kubectl px`, expects the exit code 1, and returns the standard output and the standard
/// error.
fn fails(cluster: &Cluster, args: &[&str]) -> (String, String) {
    let (code, stdout, stderr) = px(cluster, args);
    assert_eq!(code, Some(1), "{args:?}: {stdout}{stderr}");
    (stdout, stderr)
}

fn install_crds(cluster: &Cluster) {
    let crds = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/crd");
    let crds = crds.to_str().expect("a path");
    for args in [
        &["apply", "-f", crds][..],
        &[
            "wait",
            "--for=condition=Established",
            "crd",
            "--all",
            "--timeout=60s",
        ],
    ] {
        let output = cluster.kubectl(args).expect("kubectl runs");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

/// Creates a ready Proxy in this zone, with the label of this pool.
async fn create(api: &Api<Proxy>, name: &str, pool: &str, zone: &str) -> Proxy {
    let mut proxy = Proxy::new(name, ProxySpec::managed("local"));
    proxy
        .labels_mut()
        .insert(names::LABEL_POOL.into(), pool.into());
    api.create(&PostParams::default(), &proxy)
        .await
        .expect("created");
    let status = ProxyStatus {
        phase: Phase::Ready,
        zone: Some(zone.into()),
        ..ProxyStatus::default()
    };
    write_status(api, name, &status).await
}

async fn write_status(api: &Api<Proxy>, name: &str, status: &ProxyStatus) -> Proxy {
    // The operator always writes the generation. Without it, the status would count as the default of the CRD.
    let mut status = status.clone();
    status.observed_generation.get_or_insert(1);
    let patch = Patch::Merge(json!({"status": status}));
    api.patch_status(name, &PatchParams::default(), &patch)
        .await
        .expect("written")
}

/// A command that gets an address in place of a name lists the proxies there. `drain` also names the
/// proxies of other pools that share the address. This step deletes its proxies again.
async fn proxies_with_one_address_are_named(cluster: &Cluster, api: &Api<Proxy>) {
    // The name, the pool and the port of four proxies on one host.
    let proxies = [
        ("vm-1", "first", 3128),
        ("vm-2", "second", 3128),
        ("vm-3", "third", 3129),
        ("vm-4", "first", 3128),
    ];
    for (name, pool, port) in proxies {
        let mut status = create(api, name, pool, "a").await.status.expect("a status");
        let endpoint = json!({"host": "127.0.8.1", "port": port});
        status.endpoint = serde_json::from_value(endpoint).expect("an endpoint");
        write_status(api, name, &status).await;
    }
    for verb in ["drain", "doctor", "forgive"] {
        for (address, names) in [
            ("127.0.8.1", ": vm-1, vm-2, vm-3, vm-4\n"),
            ("127.0.8.1:3129", ": vm-3\n"),
        ] {
            let (_, stderr) = fails(cluster, &[verb, address]);
            assert!(
                stderr.ends_with(names) && !stderr.contains(".."),
                "{stderr}"
            );
        }
    }
    // Only vm-2 is named, because vm-3 has another port, and vm-4 is in the same pool as vm-1.
    let (_, _, stderr) = px(cluster, &["drain", "vm-1"]);
    assert!(stderr.ends_with("address and port: vm-2\n"), "{stderr}");
    // vm-1 is drained by now, so no proxy at this address and port is left to name.
    let (_, _, stderr) = px(cluster, &["drain", "vm-2", "vm-4"]);
    assert_eq!(stderr, "");
    for (name, ..) in proxies {
        api.delete(name, &DeleteParams::default())
            .await
            .expect("deleted");
    }
}

/// A copy of the status with one more condition. `generation` is its `observedGeneration`.
fn with_condition(
    status: &ProxyStatus,
    type_: &'static str,
    value: bool,
    reason: &str,
    generation: Option<i64>,
) -> ProxyStatus {
    let mut status = status.clone();
    let update = ConditionUpdate::new(type_, value, reason, "2 leases are left");
    let at = Timestamp::from_second(1_900_000_000).expect("a time");
    conditions::set(&mut status.conditions, update, generation, at);
    status
}

#[tokio::test(flavor = "multi_thread")]
async fn proxies_are_cordoned_drained_resumed_and_examined() {
    let cluster = Cluster::start(Options::default())
        .await
        .expect("a control plane");
    let (_, stderr) = fails(&cluster, &["cordon", "eu-1"]);
    assert!(
        stderr.contains("the server doesn't have the kinds of crawl.example.com"),
        "{stderr}"
    );
    install_crds(&cluster);
    let client = cluster.client().await.expect("a client");
    let api: Api<Proxy> = Api::namespaced(client.clone(), NAMESPACE);
    for (name, pool, zone) in [
        ("eu-1", "eu", "a"),
        ("eu-2", "eu", "b"),
        ("us-1", "us", "a"),
    ] {
        create(&api, name, pool, zone).await;
    }
    let pools: Api<ProxyPool> = Api::namespaced(client, NAMESPACE);

    // The steps share the cluster, and each builds on what the earlier ones have left.
    Box::pin(proxies_are_selected_by_name_pool_zone_and_label(
        &cluster, &api,
    ))
    .await;
    Box::pin(proxies_with_one_address_are_named(&cluster, &api)).await;
    let ready = Box::pin(a_drain_waits_for_the_status_or_its_timeout(&cluster, &api)).await;
    Box::pin(the_doctor_examines_one_proxy(&cluster, &api, &ready)).await;
    the_doctor_examines_the_installation(&cluster);
    let us = Box::pin(resuming_annotates_pools_and_proxies(&cluster, &api, &pools)).await;
    Box::pin(the_doctor_examines_one_pool(&cluster, &pools, us)).await;
    names_are_completed(&cluster);
    autoscalers_are_imported_changed_and_explained(&cluster);
    flux_would_keep_what_the_plugin_has_written(&cluster);
    the_namespace_of_the_servers_is_found(&cluster);
}

/// Before each apply, Flux removes the fields of every manager whose name begins with `kubectl`.
fn flux_would_keep_what_the_plugin_has_written(cluster: &Cluster) {
    succeeds(cluster, &["drain", "eu-1"]);
    let managers = "-o=jsonpath={.metadata.managedFields[*].manager}";
    for object in ["proxy/eu-1", "proxypool/us", "autoscaler/shop"] {
        let output = cluster.kubectl(&["get", object, "--show-managed-fields", managers]);
        let managers = String::from_utf8(output.expect("kubectl runs").stdout).expect("text");
        let managers: Vec<_> = managers.split(' ').collect();
        assert!(managers.contains(&"px"), "{object}: {managers:?}");
        let is_undone = managers.iter().any(|name| name.starts_with("kubectl"));
        assert!(!is_undone, "{object}: {managers:?}");
    }
}

/// This step comes last, because its APIService has no server.
fn the_namespace_of_the_servers_is_found(cluster: &Cluster) {
    let api_service = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": names::LEASES_API_SERVICE},
        "spec": {
            "group": "leases.crawl.example.com", "version": "v1alpha1", "groupPriorityMinimum": 1000, "versionPriority": 15,
            "service": {"name": "lease-apiserver", "namespace": "crawl-system"},
        },
    });
    let file = cluster.dir().join("apiservice.json");
    std::fs::write(&file, api_service.to_string()).expect("written");
    for args in [
        ["create", "namespace", "crawl-system"],
        ["create", "-f", file.to_str().expect("a path")],
    ] {
        let output = cluster.kubectl(&args).expect("kubectl runs");
        assert!(output.status.success(), "{output:?}");
    }
    for (args, namespace) in [
        (&["version"][..], "crawl-system"),
        (&["doctor"], "crawl-system"),
        (&["version", "--operator-namespace=default"], "default"),
        (&["doctor", "--operator-namespace=default"], "default"),
    ] {
        let (_, text, stderr) = px(cluster, args);
        let expected = format!(" in namespace {namespace}");
        assert!(text.contains(&expected), "{args:?}: {text}{stderr}");
    }
}

/// Needs eu-1 and us-1 in zone a, and eu-2 in zone b. It leaves none of them cordoned or drained.
async fn proxies_are_selected_by_name_pool_zone_and_label(cluster: &Cluster, api: &Api<Proxy>) {
    let spec = async |name: &str| api.get(name).await.expect("found").spec;
    let text = succeeds(cluster, &["cordon", "eu-1"]);
    assert_eq!(text, "proxy.crawl.example.com/eu-1 cordoned\n");
    assert_eq!(
        succeeds(cluster, &["cordon", "--pool", "eu"]),
        "proxy.crawl.example.com/eu-1 already cordoned\nproxy.crawl.example.com/eu-2 cordoned\n"
    );
    assert!(!spec("us-1").await.cordoned);
    assert_eq!(
        succeeds(cluster, &["drain", "--zone", "a", "-o", "name"]),
        "proxy.crawl.example.com/eu-1\nproxy.crawl.example.com/us-1\n"
    );
    assert!(spec("us-1").await.drain && !spec("eu-2").await.drain);
    let list = succeeds(
        cluster,
        &[
            "uncordon",
            "-l",
            "crawl.example.com/pool in (eu,us)",
            "-o",
            "json",
        ],
    );
    let list: Value = serde_json::from_str(&list).expect("JSON");
    assert_eq!(list["items"].as_array().map(Vec::len), Some(3));
    for name in ["eu-1", "eu-2", "us-1"] {
        assert!(
            !spec(name).await.cordoned && !spec(name).await.drain,
            "{name}"
        );
    }
    let (_, stderr) = fails(cluster, &["cordon", "nobody"]);
    assert!(stderr.contains("\"nobody\" not found"), "{stderr}");
    let (_, stderr) = fails(cluster, &["drain", "--zone", "c"]);
    assert!(stderr.contains("in these zones: a, b."), "{stderr}");
    // Zone b exists, so selecting nothing in it is no typo and no error.
    succeeds(cluster, &["drain", "-l", "geo=none", "--zone", "b"]);
    let (_, stderr) = fails(cluster, &["cordon"]);
    assert!(stderr.contains("select proxies by name"), "{stderr}");
    let (_, stderr) = fails(cluster, &["cordon", "eu-1", "--as", "jane"]);
    assert!(stderr.contains("Error from server (Forbidden)"), "{stderr}");
}

/// Returns the status that eu-1 had before it was drained, which is that of a ready proxy.
async fn a_drain_waits_for_the_status_or_its_timeout(
    cluster: &Cluster,
    api: &Api<Proxy>,
) -> ProxyStatus {
    let waiting = command(cluster, &["drain", "eu-1", "--wait"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("kubectl runs");
    // The test plays the operator: once the command has set spec.drain, it writes the condition.
    while !api.get("eu-1").await.expect("found").spec.drain {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let draining = api.get("eu-1").await.expect("found");
    let generation = draining.metadata.generation;
    let status = draining.status.expect("a status");
    let drained = with_condition(
        &status,
        conditions::DRAINED,
        true,
        conditions::REASON_NO_LEASES,
        generation,
    );
    write_status(api, "eu-1", &drained).await;
    let output = tokio::task::spawn_blocking(|| waiting.wait_with_output())
        .await
        .expect("waited")
        .expect("ended");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(
        stderr.contains("proxy.crawl.example.com/eu-1 drained (NoLeases)"),
        "{stderr}"
    );
    let (_, stderr) = fails(cluster, &["drain", "eu-2", "--wait", "--timeout", "1s"]);
    assert!(stderr.contains("not drained within 1s"), "{stderr}");

    status
}

/// Leaves us-1 with an exceeded quota and a withheld action, and the Lease of an operator.
async fn the_doctor_examines_one_proxy(cluster: &Cluster, api: &Api<Proxy>, ready: &ProxyStatus) {
    let failing = with_condition(
        ready,
        conditions::PROVISIONED,
        false,
        conditions::REASON_QUOTA_EXCEEDED,
        None,
    );
    let failing = with_condition(
        &failing,
        conditions::WITHHELD,
        true,
        conditions::REASON_MASS_EXTERNAL_DELETION,
        None,
    );
    write_status(api, "us-1", &failing).await;
    let (text, _) = fails(cluster, &["doctor", "us-1"]);
    assert!(
        text.contains("health unknown, last known as Ready"),
        "{text}"
    );
    assert!(text.contains("NEXT\ninstall it"), "{text}");
    let (text, _) = fails(cluster, &["doctor"]);
    assert!(text.contains("no replica is the leader"), "{text}");
    assert!(text.contains("last known: "), "{text}");
    assert!(!text.contains("are ready"), "{text}");

    let lease = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testing/operator-lease.yaml"
    );
    for args in [
        ["create", "namespace", "proxy-operator", "-o=name"],
        ["create", "-n=proxy-operator", "-f", lease],
    ] {
        let output = cluster.kubectl(&args).expect("kubectl runs");
        assert!(output.status.success(), "{output:?}");
    }
    let text = succeeds(cluster, &["doctor", "us-1"]);
    for part in [
        "OBJECT",
        "CLOUD",
        "PROBES",
        "LEASES",
        "local: QuotaExceeded",
        "zone a",
        "LIVE\nto see the instance and the probes right now, add --operator-url",
        "Withheld=True since 2030-03-17T17:46:40Z",
        "NEXT\n",
        "kubectl px resume --proxy us-1 -n default",
    ] {
        assert!(text.contains(part), "{part:?} not in {text}");
    }
    let views: Value =
        serde_json::from_str(&succeeds(cluster, &["doctor", "us-1", "-o", "json"])).expect("JSON");
    assert_eq!(views["proxy"]["metadata"]["name"], "us-1");
    assert!(
        views["next"]["action"]
            .as_str()
            .is_some_and(|text| text.contains("resume"))
    );
}

/// No lease-apiserver runs.
fn the_doctor_examines_the_installation(cluster: &Cluster) {
    let (text, stderr) = fails(cluster, &["doctor"]);
    for part in [
        "FAIL  APIService",
        "test is the leader",
        "QuotaExceeded: default/us-1",
        "MassExternalDeletion: default/us-1",
        "find out who deleted the instances",
        "3 of 3 are ready",
        "only the operator can do that",
        "--operator-url",
    ] {
        assert!(text.contains(part), "{part:?} not in {text}{stderr}");
    }
    let (text, _) = fails(cluster, &["doctor", "-o", "json"]);
    let findings: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(findings["findings"][0]["level"], "fail");
}

/// Creates the pool `us`, and returns it as it is after it was resumed.
async fn resuming_annotates_pools_and_proxies(
    cluster: &Cluster,
    api: &Api<Proxy>,
    pools: &Api<ProxyPool>,
) -> ProxyPool {
    let pool = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": "us"},
        "spec": {"replicas": 0, "template": {"spec": {"provider": "local"}}}});
    let pool: ProxyPool = serde_json::from_value(pool).expect("a pool");
    pools
        .create(&PostParams::default(), &pool)
        .await
        .expect("created");
    // The member us-1 waits after a mass deletion, and nothing holds eu-1 back.
    assert_eq!(
        px(cluster, &["resume", "us", "--proxy", "us-1"]),
        (
            Some(0),
            "proxypool.crawl.example.com/us resumed\nproxy.crawl.example.com/us-1 resumed\n".into(),
            String::new()
        )
    );
    for (paused, result) in [(true, "still paused"), (false, "not paused")] {
        let patch = Patch::Merge(json!({"spec": {"paused": paused}}));
        let params = PatchParams::default();
        api.patch("eu-1", &params, &patch).await.expect("patched");
        let (code, stdout, _) = px(cluster, &["resume", "--proxy", "eu-1"]);
        let expected = format!("proxy.crawl.example.com/eu-1 {result}\n");
        assert_eq!((code, stdout), (Some(0), expected));
    }
    let has_resume_time = |annotations: &std::collections::BTreeMap<String, String>| {
        annotations[names::ANNOTATION_RESUME]
            .parse::<Timestamp>()
            .is_ok()
    };
    let us = pools.get("us").await.expect("found");
    assert!(has_resume_time(us.annotations()));
    assert!(has_resume_time(
        api.get("us-1").await.expect("found").annotations()
    ));
    let (_, stderr) = fails(cluster, &["resume", "nowhere"]);
    assert!(stderr.contains("\"nowhere\" not found"), "{stderr}");

    us
}

/// No lease-apiserver runs, so the dry run of a lease fails. The pool wants no members, but us-1
/// has its label, and is listed as one.
async fn the_doctor_examines_one_pool(cluster: &Cluster, pools: &Api<ProxyPool>, us: ProxyPool) {
    let update = ConditionUpdate::new(
        conditions::WITHHELD,
        true,
        conditions::REASON_REPLICA_LIMIT,
        "limits.replicas is 5, and replicas 8",
    );
    let mut status = us.status.unwrap_or_default();
    status.observed_generation = us.metadata.generation;
    conditions::set(&mut status.conditions, update, None, Timestamp::UNIX_EPOCH);
    let patch = Patch::Merge(json!({"status": status}));
    pools
        .patch_status("us", &PatchParams::default(), &patch)
        .await
        .expect("written");
    let (text, _) = fails(cluster, &["doctor", "--pool", "default/us"]);
    for part in [
        "LEASES\nFAIL  leases  pool default/us grants no lease",
        "proxypool.crawl.example.com/us, 0 of 0 members are ready",
        "MEMBERS\n1 Ready\nus-1 has no condition Ready yet",
        "Withheld=True since 1970-01-01T00:00:00Z, ReplicaLimit: limits.replicas is 5",
        "NEXT\nraise limits.replicas",
    ] {
        assert!(text.contains(part), "{part:?} not in {text}");
    }
    let (text, _) = fails(cluster, &["doctor", "us", "-o", "json"]);
    let view: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(view["members"][0]["metadata"]["name"], "us-1");
    let (_, stderr) = fails(cluster, &["doctor", "nowhere"]);
    assert!(stderr.contains("no proxy and no pool is named"), "{stderr}");
}

/// The last line of each answer, ":4", tells the shell to add no file names.
fn names_are_completed(cluster: &Cluster) {
    let complete = |words: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_kubectl_complete-px"))
            .args(words)
            .env("KUBECONFIG", cluster.kubeconfig_path())
            .output()
            .expect("it runs");
        String::from_utf8(output.stdout).expect("text")
    };
    assert_eq!(complete(&["drain", ""]), "eu-1\neu-2\nus-1\n:4\n");
    assert_eq!(complete(&["drain", "--pool", "u"]), "us\n:4\n");
    assert_eq!(complete(&["why", "--pool", "default/"]), "default/us\n:4\n");
    assert_eq!(complete(&["doctor", "us"]), "us-1\nus\n:4\n");
    assert_eq!(complete(&["drain", "-n", "kube-system", ""]), ":4\n");
}

/// Needs the HPA `shop` with the metric `orders`. The import prints its manifests even if Prometheus
/// fails, and then says what went wrong.
fn hpas_are_compared_with_autoscalers_on_recorded_load(cluster: &Cluster) {
    // A fake Prometheus returns two hours of a load that rises by 10 each minute.
    let values: Vec<_> = (0..120)
        .map(|minute| json!([minute * 60, (minute * 10).to_string()]))
        .collect();
    let data = json!({"result": [{"metric": {}, "values": values}]});
    let load = json!({"status": "success", "data": data, "warnings": ["store 2 is down"]});
    let (prometheus, request) = answer_once("200 OK", &load);
    let import = ["as", "import", "hpa/shop", "--prometheus-url", &prometheus];
    let (status, yaml, stderr) = px(cluster, &import);
    assert_eq!(status, Some(0), "{stderr}");
    assert!(yaml.contains("dryRun: true"), "{yaml}");
    assert!(stderr.contains("HPA at the same cost"), "{stderr}");
    assert!(stderr.contains("store 2 is down"), "{stderr}");
    let request = request.join().expect("a request");
    let query =
        "GET /api/v1/query_range?query=sum%28orders%7Bnamespace%3D%7E%22default%7C%22%7D%29&start=";
    assert!(request.starts_with(query), "{request}");

    let nothing = json!({"status": "success", "data": {"result": []}});
    let invalid = json!({"status": "error", "error": "unknown function"});
    for (status, answer, message) in [
        (
            "200 OK",
            nothing,
            "no load of the metric orders: the query has no result",
        ),
        (
            "400 Bad Request",
            invalid,
            "error: Prometheus returned 400: unknown function",
        ),
        (
            "500 Internal Server Error",
            load.clone(),
            "error: Prometheus returned 500",
        ),
        (
            "302 Found",
            load,
            "error: Prometheus returned 302: it redirects",
        ),
    ] {
        let (prometheus, _request) = answer_once(status, &answer);
        let import = ["as", "import", "hpa/shop", "--prometheus-url", &prometheus];
        let (_, yaml, stderr) = px(cluster, &import);
        assert!(yaml.contains("dryRun: true"), "{yaml}");
        assert!(stderr.contains(message), "{stderr}");
    }
}

/// Starts a server for one request. Returns its address, and the start of the request.
fn answer_once(status: &'static str, answer: &Value) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let body = answer.to_string();
    let server = std::thread::spawn(move || {
        let (mut connection, _) = listener.accept().expect("a connection");
        let mut request = [0; 4096];
        let length = connection.read(&mut request).expect("a request");
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        );
        connection
            .write_all(response.as_bytes())
            .expect("it is sent");
        String::from_utf8_lossy(&request[..length]).into_owned()
    });
    (format!("http://{address}"), server)
}

/// Turns an HPA with at most 9 replicas into an Autoscaler, and then boosts, pauses and resumes
/// that. `as` is short for `autoscaler`.
fn autoscalers_are_imported_changed_and_explained(cluster: &Cluster) {
    let scale = ["autoscale", "deployment", "shop", "--max", "9"];
    cluster
        .kubectl(&["create", "deployment", "shop", "--image=shop"])
        .expect("kubectl runs");
    cluster.kubectl(&scale).expect("kubectl runs");
    let (_, stderr) = fails(cluster, &["as", "import", "hpa/shop"]);
    assert!(
        stderr.contains("keep the HPA shop: it scales on cpu alone"),
        "{stderr}"
    );

    let metrics = json!([{"type": "External", "external": {
        "metric": {"name": "orders"}, "target": {"type": "AverageValue", "averageValue": "100"}}}]);
    let change = json!({"spec": {"metrics": metrics}}).to_string();
    let patch = ["patch", "hpa", "shop", "--type=merge", "-p", &change];
    assert!(
        cluster
            .kubectl(&patch)
            .expect("kubectl runs")
            .status
            .success()
    );
    let (_, yaml, stderr) = px(cluster, &["as", "import", "hpa/shop"]);
    assert!(
        yaml.contains("dryRun: true") && yaml.contains("\n---\n"),
        "{yaml}"
    );
    let hint =
        "kubectl px autoscaler import hpa/shop -n default --prometheus-url http://localhost:9090";
    assert!(stderr.contains(hint), "{stderr}");
    hpas_are_compared_with_autoscalers_on_recorded_load(cluster);
    assert_eq!(
        succeeds(cluster, &["as", "import", "hpa/shop", "--create"]),
        "metricprofile.autoscale.example.com/default-shop-orders created\n\
         autoscaler.autoscale.example.com/shop created (dryRun)\n"
    );

    let boost = ["as", "boost", "shop", "--for", "1h", "--min"];
    let text = succeeds(cluster, &[&boost[..], &["5"]].concat());
    assert!(
        text.contains("Deployment shop needs at least 5 replicas until"),
        "{text}"
    );
    let (_, stderr) = fails(cluster, &[&boost[..], &["10"]].concat());
    assert!(stderr.contains("may not be above maxReplicas"), "{stderr}");
    let end = ["boost", "shop", "--end"];
    for (command, field, value, again) in [
        (&end[..], "boost", json!(null), "not boosted"),
        (&["pause", "shop"], "paused", json!(true), "already paused"),
        (&["resume", "shop"], "paused", json!(false), "not paused"),
    ] {
        succeeds(cluster, &[&["autoscaler"], command].concat());
        assert_eq!(
            succeeds(cluster, &[&["autoscaler"], command].concat()),
            format!("autoscaler.autoscale.example.com/shop {again}\n")
        );
        let output = cluster.kubectl(&["get", "autoscaler", "shop", "-o", "json"]);
        let scaler = output.expect("kubectl runs").stdout;
        let scaler: Value = serde_json::from_slice(&scaler).expect("JSON");
        assert_eq!(scaler["spec"][field], value, "{command:?}");
    }
    let text = succeeds(cluster, &["as", "why", "shop"]);
    assert!(
        text.starts_with("The operator has not seen the last change yet."),
        "{text}"
    );
}
