//! Tests how an AutoScaler treats its workload: how often it reads it, how it scales custom kinds (here flocks, nests and swarms),
//! and what its status says when the API server refuses a change.

use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::{Value, json};

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use super::wait_for_queries;
use crate::support::{cluster, kubectl, try_kubectl, wait_for};

const GROUP: &str = "birds.example.org";
/// Whether a kind has a scale subresource.
const WITH_SCALE: bool = true;
const WITHOUT_SCALE: bool = false;

/// Runs kubectl with these arguments in the test's namespace, and returns its output.
fn run(environment: &Environment, command: &str) -> String {
    let (is_ok, output) = try_run(environment, command);
    assert!(is_ok, "{command}: {output}");
    output
}

/// Runs kubectl, and returns whether it has succeeded, and its output.
fn try_run(environment: &Environment, command: &str) -> (bool, String) {
    let args: Vec<_> = ["-n", environment.namespace]
        .into_iter()
        .chain(command.split(' '))
        .collect();
    try_kubectl(environment.cluster, &args)
}

fn apply(environment: &Environment, objects: &[Value]) {
    let cluster = environment.cluster;
    let namespace = environment.namespace;
    let file = cluster.dir().join(format!("{namespace}-objects.json"));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(&file, list.to_string()).unwrap();
    // To validate a List, kubectl downloads the whole OpenAPI v2 document, which a busy server cannot send in time.
    kubectl(
        cluster,
        &[
            "apply",
            "--validate=false",
            "-n",
            namespace,
            "-f",
            file.to_str().unwrap(),
        ],
    );
}

/// The CRD of a kind that keeps its replicas in `spec.size.wanted`, and allows at most 12. Its
/// scale subresource has no selector.
fn definition(kind: &str, scope: &str, has_scale: bool) -> Value {
    let open = |properties| json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties});
    let size = open(json!({"wanted": {"type": "integer", "maximum": 12}}));
    let schema = open(json!({"spec": open(json!({"size": size}))}));
    let mut version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    if has_scale {
        let scale = json!({"specReplicasPath": ".spec.size.wanted", "statusReplicasPath": ".status.size.flying"});
        version["subresources"] = json!({"scale": scale});
    }
    let plural = format!("{}s", kind.to_lowercase());
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}")},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    })
}

/// Gives the operator these verbs on these resources of the group, and nothing else there.
fn allow(environment: &Environment, resources: &[&str], verbs: &[&str]) {
    let api_version = "rbac.authorization.k8s.io/v1";
    let role = json!({
        "apiVersion": api_version, "kind": "Role", "metadata": {"name": "flocks"},
        "rules": [{"apiGroups": [GROUP], "resources": resources, "verbs": verbs}],
    });
    let binding = json!({
        "apiVersion": api_version, "kind": "RoleBinding", "metadata": {"name": "flocks"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "flocks"},
        "subjects": [{"kind": "ServiceAccount", "name": "proxy-operator", "namespace": "proxy-operator"}],
    });
    apply(environment, &[role, binding]);
}

/// Waits until the condition is false for this reason, and checks its message.
async fn assert_stopped(environment: &Environment, name: &str, [type_, reason, words]: [&str; 3]) {
    let message = environment
        .wait_for_condition(name, type_, "False", reason)
        .await;
    assert!(message.contains(words), "{name}: {message}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_poll_needs_one_read_unless_the_workload_has_changed() {
    const READS: &str = r#"rest_client_requests_total{code="200",method="GET"}"#;
    let environment = Environment::new(
        cluster().await,
        "scale-reads",
        2,
        QueryAnswer::number(200.0),
    )
    .await;
    let operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    wait_for_queries(&environment, 1).await;
    // Writes of the statuses cause further reads at first, so a few polls are tried.
    for (is_changed, expected) in [(false, 1.0), (true, 2.0)] {
        let mut counts = Vec::new();
        while !counts.contains(&expected) {
            assert!(counts.len() < 6, "{counts:?} reads, and never {expected}");
            let before = operator.metric(READS).await;
            if is_changed {
                let label = format!("label deployment shop change-{}=yes", counts.len());
                run(&environment, &label);
            }
            wait_for_queries(&environment, 1).await;
            counts.push(operator.metric(READS).await - before);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_custom_kind_is_scaled_only_through_its_subresource_or_the_status_says_why_not() {
    let environment = Environment::new(
        cluster().await,
        "scale-kinds",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let definitions = [
        definition("Flock", "Namespaced", WITH_SCALE),
        definition("Nest", "Namespaced", WITHOUT_SCALE),
        definition("Sky", "Cluster", WITH_SCALE),
    ];
    apply(&environment, &definitions);
    let names = ["flocks", "nests", "skys"].map(|plural| format!("crd/{plural}.{GROUP}"));
    run(
        &environment,
        &format!(
            "wait --for=condition=Established --timeout=1m {}",
            names.join(" ")
        ),
    );
    wait_for("the discovery of flocks", async || {
        let (is_known, _) = try_run(&environment, "get flocks");
        is_known.then_some(())
    })
    .await;
    let api_version = format!("{GROUP}/v1");
    // In a Flock, `spec.replicas` and `status.readyReplicas` count something else than its size.
    let flock = |name, spec| {
        let status = json!({"size": {"flying": 2}, "observedGeneration": 1, "readyReplicas": 50});
        json!({"apiVersion": api_version, "kind": "Flock", "metadata": {"name": name}, "spec": spec, "status": status})
    };
    let geese = flock("geese", json!({"replicas": 50, "size": {"wanted": 2}}));
    apply(&environment, &[geese, flock("sizeless", json!({}))]);

    let kinds = ["Flock", "Nest", "Sky", "Dodo"].map(|kind| format!("{kind}.{GROUP}"));
    let flags = ["--no-leader-elect", "--scalable-kinds", &kinds.join(",")];
    let _operator = environment.operator_with(&flags).await;
    let create = async |kind: &str, name: &str| {
        let target = json!({"apiVersion": api_version, "kind": kind, "name": name});
        environment
            .create_scaler(name, json!({"targetRef": target}))
            .await;
    };
    let available = "TargetAvailable";
    let able = "AbleToScale";
    create("Flock", "geese").await;
    assert_stopped(
        &environment,
        "geese",
        [available, "Forbidden", "flocks/scale"],
    )
    .await;
    allow(&environment, &["flocks/scale"], &["get"]);
    assert_stopped(&environment, "geese", [able, "Forbidden", "cannot update"]).await;
    allow(&environment, &["flocks/scale"], &["get", "update"]);

    for (kind, name, reason, words) in [
        ("Nest", "nest", "KindNotScalable", "no scale subresource"),
        ("Sky", "sky", "KindNotScalable", "has no namespace"),
        (
            "Dodo",
            "dodo",
            "KindNotAllowed",
            "the cluster has no kind Dodo",
        ),
        ("Egg", "egg", "KindNotAllowed", "--scalable-kinds"),
        ("Flock", "missing", "TargetNotFound", "no Flock missing"),
        ("Flock", "sizeless", "TargetUnreadable", ".spec.size.wanted"),
    ] {
        create(kind, name).await;
        assert_stopped(&environment, name, [available, reason, words]).await;
    }

    let ready = environment.wait_for_status("geese", "nine geese", |status| {
        (status.applied_replicas == Some(9)).then_some(status.ready_replicas)
    });
    assert_eq!(ready.await, None);
    let sizes = "get flock geese -o=jsonpath={.spec.size.wanted},{.spec.replicas}";
    assert_eq!(run(&environment, sizes), "9,50");

    environment.prometheus.set(QueryAnswer::number(1500.0));
    assert_stopped(
        &environment,
        "geese",
        [able, "ScaleRefused", "less than or equal to 12"],
    )
    .await;
    environment.prometheus.set(QueryAnswer::number(900.0));
    environment
        .wait_for_condition("geese", able, "True", "ReadyToScale")
        .await;
}

/// The pods of these workloads never become ready, so their average stays above the target.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn replicas_of_a_custom_kind_that_are_not_ready_do_not_multiply_an_average() {
    let environment = Environment::new(
        cluster().await,
        "scale-average",
        2,
        QueryAnswer::number(150.0),
    )
    .await;
    environment
        .change_profile(json!({"kind": "PerReplicaAverage"}))
        .await;
    apply(
        &environment,
        &[definition("Swarm", "Namespaced", WITH_SCALE)],
    );
    wait_for("the discovery of swarms", async || {
        let (is_known, _) = try_run(&environment, "get swarms");
        is_known.then_some(())
    })
    .await;
    allow(
        &environment,
        &["swarms", "swarms/scale"],
        &["get", "update"],
    );
    let api_version = format!("{GROUP}/v1");
    // Each swarm has a name, whether its AutoScaler is a dry run, and a status.
    let swarms = [
        ("reporting", false, json!({"readyReplicas": 4})),
        ("silent", false, json!({})),
        ("dry", true, json!({})),
    ];
    for (name, dry_run, status) in &swarms {
        let swarm = json!({
            "apiVersion": api_version, "kind": "Swarm", "metadata": {"name": name},
            "spec": {"size": {"wanted": 4}}, "status": status,
        });
        apply(&environment, &[swarm]);
        let target = json!({"apiVersion": api_version, "kind": "Swarm", "name": name});
        let spec = json!({"targetRef": target, "dryRun": dry_run});
        environment.create_scaler(name, spec).await;
    }
    let kind = format!("Swarm.{GROUP}");
    let flags = ["--no-leader-elect", "--scalable-kinds", &kind];
    let assert_all_want = async |replicas: u32| {
        for (name, ..) in &swarms {
            let wanted = environment.wait_for_status(name, "the increase", |status| {
                let desired = status.desired_replicas?;
                (desired >= replicas).then_some(desired)
            });
            wanted.await;
        }
        wait_for_queries(&environment, 3 * swarms.len()).await;
        for (name, ..) in &swarms {
            let status = environment.scalers().get(name).await.unwrap().status;
            assert_eq!(status.unwrap().desired_replicas, Some(replicas), "{name}");
        }
    };

    let operator = environment.operator_with(&flags).await;
    // Four replicas with an average of 150 need six replicas of 100.
    assert_all_want(6).await;
    // Another autoscaler does what the dry run proposes.
    let six = json!({"spec": {"size": {"wanted": 6}}});
    run(
        &environment,
        &format!("patch swarm dry --type=merge -p={six}"),
    );
    for name in ["silent", "dry"] {
        let note = environment
            .wait_for_condition(name, "MetricsAvailable", "True", "SomeReplicasMissing")
            .await;
        assert!(note.contains("only the 4 of 6 replicas"), "{name}: {note}");
    }
    // More load on the four that are ready still adds replicas.
    environment.prometheus.set(QueryAnswer::number(200.0));
    assert_all_want(8).await;

    // A new operator also waits for the replicas that are not ready, and adds no more.
    assert!(operator.process.terminate().await.unwrap().success());
    let _operator = environment.operator_with(&flags).await;
    wait_for_queries(&environment, 3 * swarms.len()).await;
    let sizes = "get swarm reporting silent -o=jsonpath={.items[*].spec.size.wanted}";
    assert_eq!(run(&environment, sizes), "8 8");

    // Like a Deployment, this kind leaves the field out once no replica is ready.
    let none = json!({"status": {"readyReplicas": null}});
    run(
        &environment,
        &format!("patch swarm reporting --type=merge -p={none}"),
    );
    let problem = [
        "MetricsAvailable",
        "MetricsPartiallyUnavailable",
        "no replica is ready",
    ];
    assert_stopped(&environment, "reporting", problem).await;
}

/// Waits until the API server refuses a command, because it learns of policies and quotas a little later.
async fn wait_until_refused(environment: &Environment, command: &str, words: &str) {
    let command = format!("{command} --dry-run=server");
    wait_for(words, async || {
        let (_, output) = try_run(environment, &command);
        output.contains(words).then_some(())
    })
    .await;
}

/// Applies a policy that refuses updates of this resource in the namespace of the test.
fn refuse(environment: &Environment, group: &str, resource: &str) {
    let api_version = "admissionregistration.k8s.io/v1";
    let name = environment.namespace;
    let policy = json!({
        "apiVersion": api_version, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name},
        "spec": {
            "matchConstraints": {
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}},
                "resourceRules": [{"apiGroups": [group], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": [resource]}],
            },
            "validations": [{"expression": "false", "message": "frozen for the holidays", "reason": "Forbidden"}],
        },
    });
    let binding = json!({
        "apiVersion": api_version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name},
        "spec": {"policyName": name, "validationActions": ["Deny"]},
    });
    apply(environment, &[policy, binding]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn quotas_policies_and_webhooks_that_stop_an_autoscaler_are_named() {
    let environment = Environment::new(
        cluster().await,
        "scale-refused",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let namespace = environment.namespace;
    let able = "AbleToScale";
    let hard = "pods=3,secrets=0,count/scalebindings.autoscale.example.com=0";
    run(&environment, &format!("create quota limits --hard={hard}"));
    wait_until_refused(&environment, "create secret generic probe", "quota").await;
    refuse(&environment, "apps", "deployments/scale");
    let scale = format!(
        "patch deployment shop --subresource=scale --type=merge -p={}",
        json!({"spec": {"replicas": 3}})
    );
    wait_until_refused(&environment, &scale, "frozen").await;

    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    assert_stopped(&environment, "shop", [able, "BindingFailed", "quota"]).await;
    let hard = json!({"spec": {"hard": {"count/scalebindings.autoscale.example.com": null}}});
    run(
        &environment,
        &format!("patch quota limits --type=merge -p={hard}"),
    );
    assert_stopped(
        &environment,
        "shop",
        [able, "ScaleRefused", "frozen for the holidays"],
    )
    .await;

    // Nothing listens at the address of this webhook.
    let port = environment.cluster.free_port().unwrap();
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration", "metadata": {"name": namespace},
        "webhooks": [{
            "name": "down.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"url": format!("https://127.0.0.1:{port}")},
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "rules": [{"apiGroups": ["apps"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": ["deployments/scale"]}],
        }],
    });
    apply(&environment, &[webhook]);
    wait_until_refused(&environment, &scale, "down.example.org").await;
    // A new message alone would wait for the next write of the status.
    environment.evaluate_now("shop").await;
    let names_webhook = environment.wait_for_status("shop", "the webhook", |status| {
        let able = crawl_api::conditions::find(&status.conditions, able)?;
        able.message
            .contains("down.example.org")
            .then(|| able.reason.clone())
    });
    assert_eq!(names_webhook.await, "ScaleRefused");
    assert_eq!(environment.replicas().await, 2);

    run(
        &environment,
        &format!("delete validatingadmissionpolicy,mutatingwebhookconfiguration {namespace}"),
    );
    environment.wait_for_replicas(9).await;
    environment
        .wait_for_condition("shop", able, "True", "ReadyToScale")
        .await;
    let limited =
        environment.wait_for_condition("shop", "ScalingLimited", "True", "TargetCapacity");
    let message = limited.await;
    assert!(message.contains("quota"), "{message}");

    // If the operator may not write the status, it can report that only in an event.
    refuse(&environment, "autoscale.example.com", "autoscalers/status");
    let write =
        r#"patch autoscaler shop --subresource=status --type=merge -p={"status":{"memory":""}}"#;
    wait_until_refused(&environment, write, "frozen").await;
    environment.prometheus.set(QueryAnswer::number(1500.0));
    let events: Api<Event> = Api::namespaced(environment.client.clone(), namespace);
    let not_written = ListParams::default().fields("reason=StatusNotWritten");
    let event = wait_for("an event", async || {
        events.list(&not_written).await.ok()?.items.pop()
    })
    .await;
    assert!(event.note.unwrap().contains("frozen"));
    assert_eq!(environment.replicas().await, 9);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_last_replica_stays_without_a_queue_and_a_workload_that_was_switched_off_stays_off() {
    let environment =
        Environment::new(cluster().await, "scale-last", 2, QueryAnswer::number(0.0)).await;
    let _operator = environment.operator().await;
    environment
        .create_scaler("shop", json!({"minReplicas": 0}))
        .await;
    let to_zero = "AbleToScaleToZero";
    assert_stopped(
        &environment,
        "shop",
        [to_zero, "NoBacklogMetric", "of the kind Backlog"],
    )
    .await;
    environment.wait_for_replicas(1).await;
    let queue = json!({"kind": "Backlog", "arrivalQuery": "vector(0)", "clearSeconds": 60});
    environment.change_profile(queue).await;
    assert_stopped(
        &environment,
        "shop",
        [to_zero, "NoCoverageQuery", "failed exporter"],
    )
    .await;
    wait_for_queries(&environment, 4).await;
    assert_eq!(environment.replicas().await, 1);

    environment
        .change_spec("shop", json!({"minReplicas": 1}))
        .await;
    environment
        .wait_for_status("shop", "the new spec", |status| {
            (status.observed_generation == Some(2)).then_some(())
        })
        .await;
    run(&environment, "scale deployment shop --replicas=0");
    environment
        .wait_for_condition("shop", "ScalingLimited", "True", "SwitchedOff")
        .await;
    environment.prometheus.set(QueryAnswer::number(900.0));
    wait_for_queries(&environment, 4).await;
    assert_eq!(environment.replicas().await, 0);
}
