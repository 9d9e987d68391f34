//! Tests the admission policies that add the forwarder as a sidecar to pods with the label `crawl.example.com/connect`, and the
//! examples of docs/crawlers/sidecar.md. The pods are only admitted by kube-apiserver here, and `make test-node` runs them.

use std::collections::BTreeMap;

use devcluster::Cluster;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::{chart, find, printed, render, template};
use crate::docs::{Commands, code_blocks};
use crate::support::{kubectl, start_cluster, wait_for};

const LABEL: &str = "crawl.example.com/connect";
/// The address of the sidecar, which the containers get as their proxy.
const PROXY: &str = "http://127.0.0.1:3129";
/// The hosts that the containers reach without the sidecar by default, as in `NO_PROXY`.
const DIRECT: &str = "localhost,127.0.0.1,::1,.svc,.cluster.local,kubernetes.default,10.96.0.1,\
    169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,metadata.google.internal";

/// The pods of one namespace. Its methods create a pod as a dry run, to see what admission makes of
/// it.
struct Pods(Api<Pod>);

impl Pods {
    async fn of(cluster: &Cluster, namespace: &str) -> Self {
        Self(Api::namespaced(cluster.client().await.unwrap(), namespace))
    }

    /// The pod after admission, or why it is refused.
    async fn try_admit(&self, pod: &Value) -> Result<Value, String> {
        let dry_run = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let pod: Pod = serde_json::from_value(pod.clone()).unwrap();
        let admitted = self.0.create(&dry_run, &pod).await;
        admitted
            .map(|pod| json!(pod))
            .map_err(|error| error.to_string())
    }

    async fn admit(&self, pod: &Value) -> Value {
        self.try_admit(pod).await.unwrap()
    }

    async fn assert_refused(&self, pod: &Value, reason: &str) {
        let error = self.try_admit(pod).await.unwrap_err();
        assert!(error.contains(reason), "{pod}: {error}");
    }
}

/// A pod with the label, and with `changes` in its spec.
fn labelled(changes: Value) -> Value {
    let mut pod = json!({
        "metadata": {"name": "crawler", "labels": {LABEL: "eu"}},
        "spec": {"serviceAccountName": "crawler", "containers": [container("main", json!([]))]},
    });
    let Value::Object(changes) = changes else {
        panic!("{changes}")
    };
    pod["spec"].as_object_mut().unwrap().extend(changes);
    pod
}

fn container(name: &str, env: Value) -> Value {
    let mut container = json!({"name": name, "image": "crawler"});
    container["env"] = env;
    container
}

/// The variables as the kubelet passes them: it expands `$(NAME)` in order, and the last definition wins.
/// A variable with `valueFrom` gets the value `from-source`.
fn environment(container: &Value) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from([("KUBERNETES_SERVICE_HOST".to_owned(), "10.96.0.1".to_owned())]);
    for variable in container["env"].as_array().into_iter().flatten() {
        let written = if variable.get("valueFrom").is_some() {
            "from-source"
        } else {
            variable["value"].as_str().unwrap_or_default()
        };
        let mut value = written.to_owned();
        for (name, known) in &all {
            value = value.replace(&format!("$({name})"), known);
        }
        all.insert(variable["name"].as_str().unwrap().to_owned(), value);
    }
    all
}

/// `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. Each must be the same in lower case.
fn proxy_variables(container: &Value) -> [String; 3] {
    let all = environment(container);
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].map(|name| {
        assert_eq!(all[name], all[&name.to_lowercase()], "{container}");
        all[name].clone()
    })
}

fn no_proxy(container: &Value) -> String {
    let [_, _, no_proxy] = proxy_variables(container);
    no_proxy
}

fn names(list: &Value) -> Vec<&str> {
    let items = list.as_array().into_iter().flatten();
    items.map(|item| item["name"].as_str().unwrap()).collect()
}

/// Renders one template of the chart with these values, and applies it.
fn apply(cluster: &Cluster, template_file: &str, values: &[&str]) {
    let file = cluster.dir().join("policy.yaml");
    let only = format!("--show-only=templates/{template_file}");
    std::fs::write(&file, printed(template(&chart(), values).arg(only))).unwrap();
    kubectl(cluster, &["apply", "-f", file.to_str().unwrap()]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: install; needs: pinned-kubernetes"]
async fn pods_with_the_label_get_the_sidecar_or_are_refused() {
    // The policies concern the whole cluster.
    let cluster = start_cluster().await;
    let mut docs = Commands::of(&["docs/crawlers/sidecar.md"]);
    let mut run_documented = |beginning| {
        for line in docs.take(beginning).lines() {
            let after_kubectl: Vec<_> = line.split(' ').skip(1).collect();
            kubectl(&cluster, &after_kubectl);
        }
    };
    kubectl(&cluster, &["create", "namespace", "crawlers"]);
    run_documented("kubectl create serviceaccount");
    let pods = Pods::of(&cluster, "crawlers").await;
    let plain = labelled(json!({}));
    // This pod is created before any policy exists, for `check_existing_pod`.
    let unchanged = wait_for("the ServiceAccount", async || {
        pods.try_admit(&plain).await.ok()
    })
    .await;
    let mut existing: Pod = serde_json::from_value(unchanged).unwrap();
    existing.metadata.name = Some("existing".into());
    pods.0
        .create(&PostParams::default(), &existing)
        .await
        .unwrap();

    // First there is only the check, as on a cluster without MutatingAdmissionPolicy.
    apply(&cluster, "sidecar-check.yaml", &[]);
    wait_for("the check", async || pods.try_admit(&plain).await.err()).await;
    pods.assert_refused(&plain, "the sidecar is not injected")
        .await;

    run_documented("kubectl apply");
    docs.assert_empty();
    wait_for("the injection", async || pods.try_admit(&plain).await.ok()).await;
    check_containers(&pods).await;
    check_annotations(&pods).await;
    check_own_variables(&pods).await;
    check_large_pod(&pods).await;
    check_examples(&pods).await;
    check_refusals(&pods).await;
    check_existing_pod(&pods).await;
    // These two come last, in this order. `check_restricted` makes the namespace refuse ordinary pods.
    // `check_values` lets it accept them again, but leaves the injection of sidecars off in it.
    check_restricted(&cluster, &pods).await;
    check_values(&cluster, &pods).await;
}

/// Checks that the sidecar comes first, and that the other containers get the proxy variables.
async fn check_containers(pods: &Pods) {
    let several = labelled(json!({
        "automountServiceAccountToken": false,
        "initContainers": [container("seeds", Value::Null)],
        "containers": [container("a", json!([{"name": "A", "value": "1"}])), container("b", Value::Null)],
    }));
    let admitted = pods.admit(&several).await;
    let spec = &admitted["spec"];
    assert_eq!(names(&spec["initContainers"]), ["px-forwarder", "seeds"]);
    assert_eq!(environment(&spec["containers"][0])["A"], "1");
    for container in [
        &spec["initContainers"][1],
        &spec["containers"][0],
        &spec["containers"][1],
    ] {
        assert_eq!(proxy_variables(container), [PROXY, PROXY, DIRECT]);
        assert_eq!(container["volumeMounts"], Value::Null, "it gets no token");
    }
    let sidecar = &spec["initContainers"][0];
    assert_eq!(sidecar["restartPolicy"], "Always");
    assert_eq!(names(&sidecar["env"]), ["POD_NAME", "PX_POOL"]);
    assert_eq!(environment(sidecar)["PX_POOL"], "eu");
    assert_eq!(names(&sidecar["volumeMounts"]), names(&spec["volumes"]));

    // Kubernetes' own token volume is the model for ours.
    let usual = pods.admit(&labelled(json!({}))).await;
    assert_eq!(
        usual["spec"]["volumes"][0]["projected"],
        spec["volumes"][0]["projected"]
    );
    assert_eq!(usual["spec"]["initContainers"][0], *sidecar);

    // A pod that already has the sidecar, as after a restore from a backup, stays as it is.
    assert_eq!(pods.admit(&admitted).await["spec"], *spec);

    let mut without_label = several;
    without_label["metadata"]["labels"].take();
    let untouched = pods.admit(&without_label).await;
    assert_eq!(names(&untouched["spec"]["initContainers"]), ["seeds"]);
    assert_eq!(names(&untouched["spec"]["containers"][0]["env"]), ["A"]);
}

/// Checks that a pod's annotations configure its sidecar.
async fn check_annotations(pods: &Pods) {
    let mut annotated = labelled(json!({}));
    annotated["metadata"]["annotations"] = json!({
        "crawl.example.com/session": "\" + $(POD_NAME)",
        "crawl.example.com/site": "shop.example.com",
        "crawl.example.com/selector": "geo in (de,at)",
        "crawl.example.com/no-proxy": "redis,10.0.0.0/8",
    });
    let spec = pods.admit(&annotated).await["spec"].take();
    let sidecar = environment(&spec["initContainers"][0]);
    // The quote must arrive as text, and `$(POD_NAME)` must be expanded. That variable has a
    // `valueFrom`, so `environment` gives it the value `from-source`.
    assert_eq!(sidecar["PX_SESSION"], "\" + from-source");
    assert_eq!(sidecar["PX_SITE"], "shop.example.com");
    assert_eq!(sidecar["PX_SELECTOR"], "geo in (de,at)");
    assert_eq!(
        no_proxy(&spec["containers"][0]),
        format!("{DIRECT},redis,10.0.0.0/8")
    );
}

/// Checks that a container keeps the proxy variables that it sets itself, and that its `NO_PROXY`
/// is extended.
async fn check_own_variables(pods: &Pods) {
    let source = json!({"configMapKeyRef": {"name": "a", "key": "b"}});
    let own = "http://account-7:x@127.0.0.1:3128";
    let extended = format!("redis,{DIRECT}");
    let from_source = format!("from-source,{DIRECT}");
    // Each case has the container's own variables, and its `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` after admission.
    for (env, expected) in [
        (
            json!([{"name": "https_proxy", "value": own}]),
            [PROXY, own, DIRECT],
        ),
        (
            json!([{"name": "HTTP_PROXY", "value": ""}, {"name": "HTTPS_PROXY"}]),
            ["", "", DIRECT],
        ),
        (
            json!([{"name": "HTTP_PROXY", "valueFrom": source}]),
            ["from-source", PROXY, DIRECT],
        ),
        (
            json!([{"name": "NO_PROXY", "value": "redis"}]),
            [PROXY, PROXY, &extended],
        ),
        (
            json!([{"name": "no_proxy", "value": "redis"}, {"name": "NO_PROXY", "value": "redis"}]),
            [PROXY, PROXY, &extended],
        ),
        (
            json!([{"name": "no_proxy", "value": ""}]),
            [PROXY, PROXY, DIRECT],
        ),
        (
            json!([{"name": "no_proxy", "value": "*"}]),
            [PROXY, PROXY, "*"],
        ),
        (
            json!([{"name": "no_proxy", "valueFrom": source}]),
            [PROXY, PROXY, &from_source],
        ),
    ] {
        let pod = labelled(json!({"containers": [container("main", env)]}));
        let admitted = pods.admit(&pod).await;
        assert_eq!(
            proxy_variables(&admitted["spec"]["containers"][0]),
            expected,
            "{pod}"
        );
    }
}

/// A large pod must fit into the budget that Kubernetes gives the policy's CEL expressions.
async fn check_large_pod(pods: &Pods) {
    let env: Vec<_> = (0..200)
        .map(|n| json!({"name": format!("V{n}"), "value": "x"}))
        .collect();
    let containers: Vec<_> = (0..20)
        .map(|n| container(&format!("c{n}"), json!(env)))
        .collect();
    let large = pods
        .admit(&labelled(json!({"containers": containers})))
        .await;
    // The policy adds three variables, each in upper and lower case.
    assert_eq!(
        names(&large["spec"]["containers"][19]["env"]).len(),
        200 + 6
    );
}

/// The page shows a pod with the label, and one with a sidecar that is written out by hand. Both must end up the same.
async fn check_examples(pods: &Pods) {
    let mut admitted = Vec::new();
    for (language, text) in code_blocks("docs/crawlers/sidecar.md") {
        if language == "yaml" {
            let mut pod =
                serde_saphyr::from_str::<Value>(&text).unwrap()["spec"]["template"].take();
            pod["metadata"]["name"] = json!("example");
            admitted.push(pods.admit(&pod).await["spec"].take());
        }
    }
    let [injected, snippet] = &admitted[..] else {
        panic!("{admitted:?}")
    };
    assert_eq!(
        injected["containers"][0]["env"],
        snippet["containers"][0]["env"]
    );
    for field in [
        "name",
        "image",
        "restartPolicy",
        "command",
        "args",
        "startupProbe",
        "resources",
    ] {
        assert_eq!(
            injected["initContainers"][0][field], snippet["initContainers"][0][field],
            "{field}"
        );
    }
}

async fn check_refusals(pods: &Pods) {
    for value in ["", "true", "false", "EU", "eu_1", "eu..1"] {
        let mut pod = labelled(json!({}));
        pod["metadata"]["labels"][LABEL] = json!(value);
        pods.assert_refused(&pod, "it must be the name of a ProxyPool")
            .await;
    }
    pods.assert_refused(&labelled(json!({"hostNetwork": true})), "spec.hostNetwork")
        .await;
    let mut pod = labelled(json!({}));
    pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 3128}]);
    pods.assert_refused(&pod, "the ports 3128 and 3129").await;
}

/// The pod `existing` got the label before the policies existed. It may be updated, but gets no sidecar and no new label.
async fn check_existing_pod(pods: &Pods) {
    let label = async |labels: Value| {
        let change = Patch::Merge(json!({"metadata": {"labels": labels}}));
        pods.0
            .patch("existing", &PatchParams::default(), &change)
            .await
    };
    let updated = label(json!({"other": "label"})).await.unwrap();
    assert_eq!(updated.spec.unwrap().init_containers, None);
    assert!(label(json!({LABEL: "us"})).await.is_err());
    label(json!({LABEL: null})).await.unwrap();
    let error = label(json!({LABEL: "eu"})).await.unwrap_err().to_string();
    assert!(error.contains("set it in the pod template"), "{error}");
}

/// Checks that the sidecar meets the Pod Security Standard `restricted`.
async fn check_restricted(cluster: &Cluster, pods: &Pods) {
    let enforce = "pod-security.kubernetes.io/enforce";
    kubectl(
        cluster,
        &[
            "label",
            "namespace",
            "crawlers",
            &format!("{enforce}=restricted"),
        ],
    );
    let mut pod = labelled(json!({}));
    wait_for("Pod Security", async || pods.try_admit(&pod).await.err()).await;
    // Nothing is set for the whole pod, so the sidecar must meet the standard by itself.
    pod["spec"]["containers"][0]["securityContext"] = json!({
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "runAsNonRoot": true,
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    assert_eq!(
        names(&pods.admit(&pod).await["spec"]["initContainers"]),
        ["px-forwarder"]
    );
}

/// Checks that the chart's values reach the sidecar. They limit the injection to the namespace
/// `default`, so the pods in `elsewhere` are refused.
async fn check_values(cluster: &Cluster, elsewhere: &Pods) {
    kubectl(
        cluster,
        &["create", "serviceaccount", "crawler", "-n", "default"],
    );
    let values = [
        r#"sidecar={"inject": true, "noProxy": [".corp"], "extraArgs": ["--site=\"a\\"]}"#,
        r#"sidecar.resources={"limits": {"cpu": 1}}"#,
        r#"image.repository="registry.example.com/px""#,
        r#"namespaces=["default"]"#,
        "openshift=true",
    ];
    apply(cluster, "sidecar-injection.yaml", &values);
    let pods = Pods::of(cluster, "default").await;
    let pod = labelled(json!({}));
    let spec = wait_for("the new image", async || {
        let spec = pods.try_admit(&pod).await.ok()?["spec"].take();
        let image = spec["initContainers"][0]["image"].as_str()?;
        image
            .starts_with("registry.example.com/px:")
            .then(|| spec.clone())
    })
    .await;
    let sidecar = &spec["initContainers"][0];
    assert_eq!(sidecar["args"][1], "--site=\"a\\");
    assert_eq!(
        sidecar["resources"]["limits"],
        json!({"cpu": "1", "memory": "256Mi"})
    );
    assert_eq!(sidecar["securityContext"]["runAsUser"], Value::Null);
    assert_eq!(no_proxy(&spec["containers"][0]), format!("{DIRECT},.corp"));
    // Remove the label of `check_restricted`. Otherwise Pod Security would refuse the pod first.
    kubectl(
        cluster,
        &[
            "label",
            "namespace",
            "crawlers",
            "pod-security.kubernetes.io/enforce-",
        ],
    );
    wait_for("the refusal in another namespace", async || {
        let error = elsewhere.try_admit(&pod).await.err()?;
        error.contains("the sidecar is not injected").then_some(())
    })
    .await;
}

#[test]
fn the_policy_has_the_version_that_the_cluster_serves() {
    assert!(!render(&[]).contains("MutatingAdmissionPolicy"));
    for version in ["v1beta1", "v1"] {
        let version = format!("admissionregistration.k8s.io/{version}");
        let served = format!("--api-versions={version}/MutatingAdmissionPolicy");
        let all = printed(template(&chart(), &[]).arg(&served));
        let policy = find(&all, "MutatingAdmissionPolicy", "proxy-operator-sidecar");
        assert_eq!(policy["apiVersion"], version);
        for off in ["sidecar.inject=false", "proxies.enabled=false"] {
            let all = printed(template(&chart(), &[off]).arg(&served));
            assert!(!all.contains("proxy-operator-sidecar"), "{off}");
        }
    }
}
