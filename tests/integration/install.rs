//! Installs the system as the docs say, on a control plane whose pods run as processes. The servers have only the flags,
//! files and permissions that the manifest gives them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use devcluster::binaries::{Binaries, Binary};
use devcluster::node::{self, Node};
use devcluster::{Cluster, Options};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};
use serde_json::Value;

use crate::docs::{Commands, code_blocks};
use crate::metrics_page;
use crate::support::{program, repository, wait_for};

const OPERATOR_NAMESPACE: &str = "proxy-operator";

/// Starts this test program again in new network and mount namespaces, where it runs only the next test.
#[tokio::test]
#[ignore = "group: install; needs: namespaces"]
async fn the_installation_works_as_the_docs_say() {
    program("lease-apiserver").await;
    // Helm cannot be downloaded in a network namespace.
    Binaries::ensure(&[Binary::Helm]).unwrap();
    let this_program = std::env::current_exe().unwrap();
    let mut command = tokio::process::Command::from(node::isolated(this_program));
    command.args(["install::in_namespaces_of_its_own", "--exact"]);
    command.args(["--ignored", "--nocapture"]);
    let output = command.output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("1 passed"), "{text}");
}

/// All steps share one cluster, and each needs the state that the earlier ones have left. `docs.take` removes the block of
/// commands with this text from the two pages, and in the end no block may be left.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "the_installation_works_as_the_docs_say runs it in network and mount namespaces of its own"]
async fn in_namespaces_of_its_own() {
    let audit = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(with_audit_log(audit.path())).await.unwrap();
    let cluster = Arc::new(cluster);
    let _node = Node::start(Arc::clone(&cluster), programs()).await.unwrap();
    let mut docs = Commands::of(&["docs/start/install.md", "docs/operate/upgrade.md"]);
    run(
        &cluster,
        &docs.take("kubectl apply -f manifests/install.yaml"),
    );
    run(&cluster, &docs.take("kubectl apply -f config/crd\nkubectl"));

    // The quick start installs `manifests/demo.yaml`. It creates the namespace `crawlers` with the pool `eu` and the lease
    // `shop-0`, which the later steps use.
    the_quick_start_ends_with_a_usable_lease(&cluster, &mut docs);
    the_first_pods_have_ended(&cluster).await;
    run(&cluster, &docs.take("kubectl create rolebinding crawlers"));
    all_ports_accept_ipv6(&cluster).await;
    all_metrics_are_documented(&cluster);
    the_commands_for_cooldowns_work(&cluster);
    the_commands_for_lists_of_vendors_work(&cluster);

    // No lease request may fail during these two steps.
    let load = Load::start(&cluster).await;
    applying_the_manifest_again_changes_no_pod(&cluster).await;
    a_deleted_certificate_is_replaced(&cluster).await;
    load.finish().await;
    no_container_has_been_restarted(&cluster).await;
    the_audit_log_has_leases_but_no_routine_requests(&cluster, audit.path());

    // The manifest is uninstalled, but the pool stays. The chart takes its place. The lease `restricted` of that step
    // must survive the outage. Purging comes last, because it removes everything.
    uninstalling_keeps_proxies(&cluster, &mut docs);
    the_step_back_removes_only_the_finalizer_for_logins(&cluster, &mut docs);
    the_chart_can_restrict_the_servers_to_a_namespace(&cluster, &mut docs);
    the_runbook_deletes_a_namespace_in_an_outage(&cluster);
    purging_deletes_all_proxies_and_their_machines(&cluster, &mut docs);
    docs.assert_empty();
}

/// Lets kube-apiserver log every request into `folder`, except for those that the rules of the manual leave out.
fn with_audit_log(folder: &Path) -> Options {
    let mut blocks = code_blocks("docs/operate/monitoring.md").into_iter();
    let (_, rules) = blocks
        .find(|(_, text)| text.contains("level: None"))
        .unwrap();
    let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages: [RequestReceived]\nrules:";
    let policy = format!("{head}\n{rules}- level: Metadata\n");
    std::fs::write(folder.join("policy.yaml"), policy).unwrap();
    let folder = folder.display();
    Node::cluster_options()
        .apiserver_arg(format!("--audit-policy-file={folder}/policy.yaml"))
        .apiserver_arg(format!("--audit-log-path={folder}/log"))
}

/// The folder with our programs.
fn programs() -> &'static Path {
    let operator = Path::new(env!("CARGO_BIN_EXE_proxy-operator"));
    operator.parent().unwrap()
}

/// Runs a script as the administrator, in the folder of the repository. Returns its standard output.
///
/// The docs' placeholder `NAMESPACE` becomes `crawlers`. They also use some files that are not in the repository, which a
/// step has to write into the folder of the cluster first.
fn run(cluster: &Cluster, script: &str) -> String {
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    let mut script = script.replace("NAMESPACE", "crawlers");
    for name in ["my-values.yaml", "proxies.txt"] {
        script = script.replace(name, &path(name));
    }
    let kubectl = cluster.kubectl_path().unwrap().parent().unwrap();
    let helm = Binaries::ensure(&[Binary::Helm]).unwrap();
    let folders = [
        kubectl,
        helm.get(Binary::Helm).unwrap().parent().unwrap(),
        programs(),
        Path::new("/usr/bin"),
        Path::new("/bin"),
    ];
    let output = Command::new("timeout")
        .args(["180", "bash", "-e", "-u", "-o", "pipefail", "-c", &script])
        .current_dir(repository())
        .env_clear()
        .env("PATH", std::env::join_paths(folders).unwrap())
        .env("HOME", cluster.dir())
        .env("KUBECONFIG", cluster.kubeconfig_path())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{script}\n{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

async fn pods(cluster: &Cluster) -> Vec<Pod> {
    let pods: Api<Pod> = Api::namespaced(cluster.client().await.unwrap(), OPERATOR_NAMESPACE);
    pods.list(&ListParams::default()).await.unwrap().items
}

fn the_quick_start_ends_with_a_usable_lease(cluster: &Cluster, docs: &mut Commands) {
    run(cluster, &docs.take("kubectl apply -f manifests/demo.yaml"));
    run(cluster, &docs.take("kubectl create namespace crawlers"));
    let printed = run(cluster, &docs.take("kubectl wait --for=jsonpath"));
    let proxy = printed.lines().last().unwrap();

    // The echo target in the operator's pod answers with the address that it sees.
    let operator = pod_address(cluster, "proxy-operator");
    let request = format!("curl -sSk -x '{proxy}' https://{operator}:8444/ip");
    let seen = run(cluster, &request);
    assert_eq!(seen.trim(), pod_address(cluster, "mock-cloud"));
}

/// Waits until the pods of `manifests/install.yaml` are gone, which the quick start has replaced.
async fn the_first_pods_have_ended(cluster: &Cluster) {
    let rollout = "kubectl rollout status deployment proxy-operator -n proxy-operator";
    run(cluster, rollout);
    wait_for("the first pods to end", async || {
        let pods = pods(cluster).await;
        let mut ending = pods.iter().map(|pod| &pod.metadata.deletion_timestamp);
        ending.all(Option::is_none).then_some(())
    })
    .await;
}

fn pod_address(cluster: &Cluster, name: &str) -> String {
    let selector = format!("-l app.kubernetes.io/name={name}");
    let path = "jsonpath='{.items[0].status.podIP}'";
    let script = format!("kubectl get pods -n {OPERATOR_NAMESPACE} {selector} -o {path}");
    run(cluster, &script)
}

fn all_metrics_are_documented(cluster: &Cluster) {
    // Some metrics exist only after a report, or after a create was denied.
    run(
        cluster,
        "kubectl px lease report shop-0 -n crawlers --result OK
        ! kubectl create lease denied -n crawlers -l no=proxy
        kubectl create serviceaccount prometheus -n crawlers
        kubectl create clusterrolebinding prometheus --clusterrole=crawl-metrics-reader \
            --serviceaccount=crawlers:prometheus",
    );
    let scrape = |server: &str, port: u16| {
        let pods =
            format!("kubectl get pods -n {OPERATOR_NAMESPACE} -l app.kubernetes.io/name={server}");
        let script = format!(
            "token=$(kubectl create token prometheus -n crawlers)
            for pod in $({pods} -o jsonpath='{{.items[*].status.podIP}}'); do
                curl -fsSk -H \"Authorization: Bearer $token\" https://$pod:{port}/metrics
            done"
        );
        run(cluster, &script)
    };
    metrics_page::check(&[
        ("proxy-operator", scrape("proxy-operator", 8443)),
        ("lease-apiserver", scrape("lease-apiserver", 6443)),
    ]);
}

/// Runs the commands of docs/sites/bans.md. They name no namespace, so `crawlers` becomes the default, also for all later
/// steps.
fn the_commands_for_cooldowns_work(cluster: &Cluster) {
    let context = "kubectl config set-context --current --namespace=crawlers";
    run(cluster, context);
    let proxy = "$(kubectl get proxies -o jsonpath='{.items[0].metadata.name}')";
    for script in Commands::of(&["docs/sites/bans.md"]).take_all() {
        run(cluster, &script.replace("eu-1", proxy));
    }
    // All instances have the same exit. So the lease gets another proxy when that exit's cooldown has ended.
    run(
        cluster,
        "kubectl wait --for=condition=Bound --timeout=1m proxylease shop-0",
    );
}

/// Runs the commands of three pages with the example list of vendors.md. In the end, the Secret must have the list's URL in
/// place of the list.
fn the_commands_for_lists_of_vendors_work(cluster: &Cluster) {
    let mut blocks = code_blocks("docs/fleet/vendors.md").into_iter();
    let (_, list) = blocks.find(|(language, _)| language.is_empty()).unwrap();
    std::fs::write(cluster.dir().join("proxies.txt"), list).unwrap();
    let pages = [
        "docs/fleet/credentials.md",
        "docs/fleet/pools.md",
        "docs/fleet/vendors.md",
    ];
    for script in Commands::of(&pages).take_all() {
        run(cluster, &script);
    }
    let get = "kubectl get secret vendor -n NAMESPACE -o jsonpath='{.data}'";
    let keys = run(cluster, get);
    assert!(keys.contains("\"list-url\""), "{keys}");
    assert!(!keys.contains("\"proxies\""), "{keys}");
}

/// Clients that create, list and delete leases all the time.
struct Load {
    stop: Arc<AtomicBool>,
    requests: Arc<AtomicU32>,
    clients: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    async fn start(cluster: &Cluster) -> Self {
        let file = Kubeconfig::read_from(cluster.kubeconfig_path()).unwrap();
        let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
            .await
            .unwrap();
        config.default_retry = false;
        let stop = Arc::new(AtomicBool::new(false));
        let requests = Arc::<AtomicU32>::default();
        let clients = (0..4).map(|number| {
            let client = Client::try_from(config.clone()).unwrap();
            let leases = Api::<ProxyLease>::namespaced(client, "crawlers");
            let stop = Arc::clone(&stop);
            let requests = Arc::clone(&requests);
            tokio::spawn(async move {
                let spec: ProxyLeaseSpec =
                    serde_json::from_value(serde_json::json!({"poolRef": {"name": "eu"}})).unwrap();
                let name = format!("load-{number}");
                let lease = ProxyLease::new(&name, spec);
                while !stop.load(Ordering::Relaxed) {
                    let created = leases.create(&PostParams::default(), &lease).await;
                    created.unwrap();
                    leases.list(&ListParams::default()).await.unwrap();
                    leases
                        .delete(&name, &DeleteParams::default())
                        .await
                        .unwrap();
                    requests.fetch_add(3, Ordering::Relaxed);
                }
            })
        });
        let clients = clients.collect();
        Self {
            stop,
            requests,
            clients,
        }
    }

    /// Panics if a request has failed.
    async fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        assert!(self.requests.load(Ordering::Relaxed) > 0);
    }
}

async fn applying_the_manifest_again_changes_no_pod(cluster: &Cluster) {
    let uids = async || {
        let pods = pods(cluster).await;
        pods.iter().map(ResourceExt::uid).collect::<Vec<_>>()
    };
    let before = uids().await;
    let output = run(cluster, "kubectl apply -f manifests/demo.yaml");
    assert!(!output.contains("created"), "{output}");
    assert_eq!(uids().await, before);
}

async fn a_deleted_certificate_is_replaced(cluster: &Cluster) {
    let secrets: Api<Secret> = Api::namespaced(cluster.client().await.unwrap(), OPERATOR_NAMESPACE);
    let name = "lease-apiserver-tls";
    secrets
        .delete(name, &DeleteParams::default())
        .await
        .unwrap();
    let stored = wait_for("a new certificate", async || {
        let secret = secrets.get_opt(name).await.unwrap()?;
        Some(secret.data?.remove("tls.crt")?.0)
    })
    .await;
    let stored = String::from_utf8(stored).unwrap();
    let address = pod_address(cluster, "lease-apiserver");
    let served =
        format!("openssl s_client -connect {address}:6443 </dev/null 2>/dev/null | openssl x509");
    wait_for("the new certificate to be served", async || {
        (run(cluster, &served).trim() == stored.trim()).then_some(())
    })
    .await;
}

/// Connects to each port of each pod over IPv6, which no other step uses.
async fn all_ports_accept_ipv6(cluster: &Cluster) {
    if !Path::new("/proc/net/if_inet6").exists() {
        return; // The other steps have shown that the servers work on a kernel without IPv6.
    }
    for pod in pods(cluster).await {
        // The network namespace of a pod is named after the end of its address.
        let address = pod.status.unwrap().pod_ip.unwrap();
        let (_, number) = address.rsplit_once('.').unwrap();
        let spec = pod.spec.unwrap();
        let containers = spec
            .init_containers
            .into_iter()
            .flatten()
            .chain(spec.containers);
        for port in containers.flat_map(|container| container.ports.unwrap()) {
            let connect = format!("bash -c ': </dev/tcp/::1/{}'", port.container_port);
            run(
                cluster,
                &format!("nsenter --net=/run/netns/pod{number} {connect}"),
            );
        }
    }
}

async fn no_container_has_been_restarted(cluster: &Cluster) {
    for pod in pods(cluster).await {
        let status = pod.status.clone().unwrap_or_default();
        let containers = status.container_statuses.into_iter().flatten();
        let restarts: i32 = containers.map(|container| container.restart_count).sum();
        assert_eq!(restarts, 0, "{}", pod.name_any());
    }
}

fn the_audit_log_has_leases_but_no_routine_requests(cluster: &Cluster, folder: &Path) {
    // Act as a crawler, because lease-apiserver sends no SubjectAccessReview for an administrator.
    run(
        cluster,
        "flags='-n crawlers --as=system:serviceaccount:crawlers:default'
        kubectl create lease audited --pool eu --wait 60s $flags
        kubectl px lease renew audited $flags
        kubectl px lease report audited --result OK $flags
        kubectl delete proxylease audited $flags",
    );
    let log = std::fs::read_to_string(folder.join("log")).unwrap();
    // The last line may be incomplete.
    let events = log.lines().flat_map(serde_json::from_str::<Value>);
    let requests: BTreeSet<_> = events
        .map(|event| {
            let username = event["user"]["username"].as_str().unwrap_or_default();
            let user = username.rsplit(':').next().unwrap();
            let verb = &event["verb"];
            let object = &event["objectRef"];
            let resource = &object["resource"];
            let subresource = &object["subresource"];
            format!("{user} {verb} {resource} {subresource}").replace('"', "")
        })
        .collect();
    // A request reads `USER VERB RESOURCE SUBRESOURCE`, with `null` for no subresource. Each row is
    // a part of that text.
    for (request, is_logged) in [
        ("create proxyleases null", true),
        ("delete proxyleases null", true),
        ("lease-apiserver create secrets", true),
        ("lease-apiserver patch apiservices", true),
        ("proxyleases renew", false),
        ("proxyleases report", false),
        ("lease-apiserver create subjectaccessreviews", false),
        ("lease-apiserver list namespaces", false),
        ("lease-apiserver get apiservices", false),
        ("proxy-operator update leases", false),
    ] {
        let is_found = requests.iter().any(|found| found.contains(request));
        assert_eq!(is_found, is_logged, "{request} in {requests:#?}");
    }
}

/// Proxies still exist after the uninstallation, and the documented patch lets one of them be deleted without an operator.
fn uninstalling_keeps_proxies(cluster: &Cluster, docs: &mut Commands) {
    run(cluster, &docs.take("hack/uninstall.sh\n"));
    let first = "kubectl get proxies -n crawlers -o jsonpath='{.items[0].metadata.name}'";
    let name = run(cluster, first);
    // The operator no longer runs, so nobody removes the finalizer.
    let delete = format!("kubectl delete proxy {name} -n crawlers --wait=false");
    run(cluster, &delete);
    let patch = docs.take("kubectl patch proxy NAME ");
    run(cluster, &patch.replace("NAME ", &format!("{name} ")));
    assert_ne!(run(cluster, first), name);
}

fn the_step_back_removes_only_the_finalizer_for_logins(cluster: &Cluster, docs: &mut Commands) {
    let proxy = "{apiVersion: crawl.example.com/v1alpha1, kind: Proxy,
        metadata: {name: vm, finalizers: [example.com/other, crawl.example.com/logins]},
        spec: {mode: External, endpoint: {host: vm.example, port: 3128}}}";
    run(
        cluster,
        &format!("kubectl create -n crawlers -f - <<<'---\n{proxy}'"),
    );
    run(cluster, &docs.take("kubectl get proxies.crawl"));
    let finalizers = "kubectl get proxy vm -n crawlers -o jsonpath='{.metadata.finalizers[*]}'";
    assert_eq!(run(cluster, finalizers).trim(), "example.com/other");
    run(
        cluster,
        r#"kubectl patch proxy vm -n crawlers --type=merge -p '{"metadata":{"finalizers":null}}'
        kubectl delete proxy vm -n crawlers"#,
    );
}

fn the_chart_can_restrict_the_servers_to_a_namespace(cluster: &Cluster, docs: &mut Commands) {
    let values = "{demo: {enabled: true}, namespaces: [crawlers], networkPolicy: {enabled: true}}";
    std::fs::write(cluster.dir().join("my-values.yaml"), values).unwrap();
    run(cluster, &docs.take("helm install"));
    run(
        cluster,
        &docs.take("kubectl apply -f config/crd\nhelm upgrade"),
    );
    run(
        cluster,
        "kubectl wait --for=condition=Available --timeout=2m -n proxy-operator deployment --all
        kubectl wait --for=condition=Available --timeout=1m apiservice v1alpha1.leases.crawl.example.com
        kubectl create lease restricted -n crawlers --pool eu --wait 60s",
    );
    let refused = run(cluster, "! kubectl create lease elsewhere -n default 2>&1");
    let why = "lease-apiserver does not work in namespace \"default\"";
    assert!(refused.contains(why), "{refused}");
    for server in ["proxy-operator", "lease-apiserver"] {
        let may_list = |scope: &str| {
            let user = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:{server}");
            let ask = "kubectl auth can-i list proxies.crawl.example.com";
            run(cluster, &format!("{ask} --as={user} {scope} || true"))
        };
        assert_eq!(may_list("-n crawlers").trim(), "yes", "{server}");
        assert_eq!(may_list("-n default").trim(), "no", "{server}");
        assert_eq!(may_list("--all-namespaces").trim(), "no", "{server}");
    }
}

fn the_runbook_deletes_a_namespace_in_an_outage(cluster: &Cluster) {
    let findings = run(
        cluster,
        "kubectl scale deployment lease-apiserver -n proxy-operator --replicas=0
        kubectl wait --for=condition=Available=false --timeout=2m apiservice v1alpha1.leases.crawl.example.com
        kubectl create namespace unrelated
        kubectl delete namespace unrelated --wait=false
        kubectl wait --for=condition=NamespaceDeletionDiscoveryFailure --timeout=1m namespace unrelated
        ! kubectl px doctor",
    );
    assert!(
        findings.contains("no namespace of the cluster can be deleted"),
        "{findings}"
    );
    assert!(
        findings.contains("its Deployment has 0 replicas"),
        "{findings}"
    );
    let runbook = crate::docs::read("docs/operate/runbook.md");
    let way_out = runbook
        .split('`')
        .find(|part| part.starts_with("kubectl delete apiservice"));
    run(cluster, way_out.unwrap());
    run(
        cluster,
        "kubectl wait --for=delete --timeout=2m namespace unrelated
        kubectl scale deployment lease-apiserver -n proxy-operator --replicas=1
        helm upgrade proxy-operator charts/proxy-operator -n proxy-operator --reuse-values
        kubectl wait --for=condition=Available --timeout=2m apiservice v1alpha1.leases.crawl.example.com
        kubectl get --raw /apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases/restricted",
    );
}

fn purging_deletes_all_proxies_and_their_machines(cluster: &Cluster, docs: &mut Commands) {
    let purge = docs.take("hack/uninstall.sh --purge");
    run(cluster, &format!("echo yes | {purge}"));
    // No namespace waits for a missing API.
    run(cluster, "kubectl delete namespace crawlers");
    let kinds = "crds,apiservices,clusterroles,flowschemas,prioritylevelconfigurations";
    let remaining = run(cluster, &format!("kubectl get {kinds} -o name"));
    assert!(!remaining.contains("crawl"), "{remaining}");
}
