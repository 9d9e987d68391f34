//! Tests how an AutoScaler treats its workload: how often it reads it, how it scales custom kinds (here flocks, nests and swarms),
//! and what its status says when the API server refuses a change.

use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::{Value, json};

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use super::wait_for_queries;
use crate::support::{Operator, cluster, kubectl, try_kubectl, wait_for};

const GROUP: &str = "birds.example.org";

// The types of an AutoScaler's conditions.
const ABLE_TO_SCALE: &str = "AbleToScale";
const ABLE_TO_SCALE_TO_ZERO: &str = "AbleToScaleToZero";
const TARGET_AVAILABLE: &str = "TargetAvailable";

/// Whether a kind has a scale subresource.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scale {
    Served,
    Missing,
}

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
fn definition(kind: &str, scope: &str, scale: Scale) -> Value {
    let open = |properties| json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties});
    let size = open(json!({"wanted": {"type": "integer", "maximum": 12}}));
    let schema = open(json!({"spec": open(json!({"size": size}))}));
    let mut version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    if scale == Scale::Served {
        let paths = json!({"specReplicasPath": ".spec.size.wanted", "statusReplicasPath": ".status.size.flying"});
        version["subresources"] = json!({"scale": paths});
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

/// Waits until a condition of the AutoScaler `name` is false for this reason, and checks that its message has these words.
async fn assert_stopped(
    environment: &Environment,
    name: &str,
    type_: &str,
    reason: &str,
    words: &str,
) {
    let message = environment
        .wait_for_condition(name, type_, "False", reason)
        .await;
    assert!(message.contains(words), "{name}: {message}");
}

/// Waits until kubectl knows a new kind.
async fn wait_for_discovery(environment: &Environment, plural: &str) {
    wait_for(&format!("the discovery of {plural}"), async || {
        let (is_known, _) = try_run(environment, &format!("get {plural}"));
        is_known.then_some(())
    })
    .await;
}

/// Checks that one of the next six polls needs the `expected` number of reads. Writes of the statuses
/// cause further reads at first. `before_poll` gets the number of each poll.
async fn assert_reads_of_a_poll(
    environment: &Environment,
    operator: &Operator,
    expected: f64,
    before_poll: impl Fn(usize),
) {
    const READS: &str = r#"rest_client_requests_total{code="200",method="GET"}"#;
    let mut counts = Vec::new();
    while !counts.contains(&expected) {
        assert!(counts.len() < 6, "{counts:?} reads, and never {expected}");
        let before = operator.metric(READS).await;
        before_poll(counts.len());
        wait_for_queries(environment, 1).await;
        counts.push(operator.metric(READS).await - before);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_poll_needs_one_read_unless_the_workload_has_changed() {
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
    assert_reads_of_a_poll(&environment, &operator, 1.0, |_| {}).await;
    let change_workload = |poll: usize| {
        run(
            &environment,
            &format!("label deployment shop change-{poll}=yes"),
        );
    };
    assert_reads_of_a_poll(&environment, &operator, 2.0, change_workload).await;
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
        definition("Flock", "Namespaced", Scale::Served),
        definition("Nest", "Namespaced", Scale::Missing),
        definition("Sky", "Cluster", Scale::Served),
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
    wait_for_discovery(&environment, "flocks").await;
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
    let create_scaler_for = async |kind: &str, name: &str| {
        let target = json!({"apiVersion": api_version, "kind": kind, "name": name});
        environment
            .create_scaler(name, json!({"targetRef": target}))
            .await;
    };
    create_scaler_for("Flock", "geese").await;
    assert_stopped(
        &environment,
        "geese",
        TARGET_AVAILABLE,
        "Forbidden",
        "flocks/scale",
    )
    .await;
    allow(&environment, &["flocks/scale"], &["get"]);
    assert_stopped(
        &environment,
        "geese",
        ABLE_TO_SCALE,
        "Forbidden",
        "cannot update",
    )
    .await;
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
        create_scaler_for(kind, name).await;
        assert_stopped(&environment, name, TARGET_AVAILABLE, reason, words).await;
    }

    // The Flock's `readyReplicas` must not be taken for its ready replicas, nor its `spec.replicas` be changed.
    let ready_replicas = environment.wait_for_status("geese", "nine geese", |status| {
        (status.applied_replicas == Some(9)).then_some(status.ready_replicas)
    });
    assert_eq!(ready_replicas.await, None);
    let sizes = "get flock geese -o=jsonpath={.spec.size.wanted},{.spec.replicas}";
    assert_eq!(run(&environment, sizes), "9,50");

    environment.prometheus.set(QueryAnswer::number(1500.0));
    assert_stopped(
        &environment,
        "geese",
        ABLE_TO_SCALE,
        "ScaleRefused",
        "less than or equal to 12",
    )
    .await;
    environment.prometheus.set(QueryAnswer::number(900.0));
    environment
        .wait_for_condition("geese", ABLE_TO_SCALE, "True", "ReadyToScale")
        .await;
}

/// The names of the swarms and of their AutoScalers. Only `reporting` says how many of its replicas are ready, and the
/// AutoScaler of `dry` is a dry run.
const SWARMS: [&str; 3] = ["reporting", "silent", "dry"];

/// Creates the `SWARMS` with four replicas each, and their AutoScalers.
async fn create_swarms(environment: &Environment) {
    let api_version = format!("{GROUP}/v1");
    for name in SWARMS {
        let status = if name == "reporting" {
            json!({"readyReplicas": 4})
        } else {
            json!({})
        };
        let swarm = json!({
            "apiVersion": api_version, "kind": "Swarm", "metadata": {"name": name},
            "spec": {"size": {"wanted": 4}}, "status": status,
        });
        apply(environment, &[swarm]);
        let target = json!({"apiVersion": api_version, "kind": "Swarm", "name": name});
        let is_dry_run = name == "dry";
        let spec = json!({"targetRef": target, "dryRun": is_dry_run});
        environment.create_scaler(name, spec).await;
    }
}

/// Waits until all swarms' AutoScalers want this many replicas, and checks that they want no more about three polls later.
async fn assert_swarms_settle_at(environment: &Environment, replicas: u32) {
    for name in SWARMS {
        let increase = environment.wait_for_status(name, "the increase", |status| {
            (status.desired_replicas? >= replicas).then_some(())
        });
        increase.await;
    }
    wait_for_queries(environment, 3 * SWARMS.len()).await;
    for name in SWARMS {
        let status = environment.scalers().get(name).await.unwrap().status;
        assert_eq!(status.unwrap().desired_replicas, Some(replicas), "{name}");
    }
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
        &[definition("Swarm", "Namespaced", Scale::Served)],
    );
    wait_for_discovery(&environment, "swarms").await;
    allow(
        &environment,
        &["swarms", "swarms/scale"],
        &["get", "update"],
    );
    create_swarms(&environment).await;
    let kind = format!("Swarm.{GROUP}");
    let flags = ["--no-leader-elect", "--scalable-kinds", &kind];

    let operator = environment.operator_with(&flags).await;
    // Four replicas with an average of 150 need six replicas of 100.
    assert_swarms_settle_at(&environment, 6).await;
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
    assert_swarms_settle_at(&environment, 8).await;

    // A new operator also waits for the replicas that are not ready, and adds no more.
    assert!(operator.process.terminate().await.unwrap().success());
    let _operator = environment.operator_with(&flags).await;
    wait_for_queries(&environment, 3 * SWARMS.len()).await;
    let sizes = "get swarm reporting silent -o=jsonpath={.items[*].spec.size.wanted}";
    assert_eq!(run(&environment, sizes), "8 8");

    // Like a Deployment, this kind leaves the field out once no replica is ready.
    let none = json!({"status": {"readyReplicas": null}});
    run(
        &environment,
        &format!("patch swarm reporting --type=merge -p={none}"),
    );
    assert_stopped(
        &environment,
        "reporting",
        "MetricsAvailable",
        "MetricsPartiallyUnavailable",
        "no replica is ready",
    )
    .await;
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
fn freeze(environment: &Environment, group: &str, resource: &str) {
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

/// Applies the webhook `down.example.org` for the scaling of Deployments. Nothing listens at its address.
fn apply_unreachable_webhook(environment: &Environment) {
    let namespace = environment.namespace;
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
    apply(environment, &[webhook]);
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
    // The quota forbids the binding at first, and later a fourth pod. The policy forbids scaling.
    let hard = "pods=3,secrets=0,count/scalebindings.autoscale.example.com=0";
    run(&environment, &format!("create quota limits --hard={hard}"));
    wait_until_refused(&environment, "create secret generic probe", "quota").await;
    freeze(&environment, "apps", "deployments/scale");
    let scale = format!(
        "patch deployment shop --subresource=scale --type=merge -p={}",
        json!({"spec": {"replicas": 3}})
    );
    wait_until_refused(&environment, &scale, "frozen").await;

    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    assert_stopped(
        &environment,
        "shop",
        ABLE_TO_SCALE,
        "BindingFailed",
        "quota",
    )
    .await;
    let allow_bindings =
        json!({"spec": {"hard": {"count/scalebindings.autoscale.example.com": null}}});
    run(
        &environment,
        &format!("patch quota limits --type=merge -p={allow_bindings}"),
    );
    assert_stopped(
        &environment,
        "shop",
        ABLE_TO_SCALE,
        "ScaleRefused",
        "frozen for the holidays",
    )
    .await;

    apply_unreachable_webhook(&environment);
    wait_until_refused(&environment, &scale, "down.example.org").await;
    // A new message alone would wait for the next write of the status.
    environment.evaluate_now("shop").await;
    let reason = environment.wait_for_status("shop", "the webhook", |status| {
        let condition = crawl_api::conditions::find(&status.conditions, ABLE_TO_SCALE)?;
        let names_webhook = condition.message.contains("down.example.org");
        names_webhook.then(|| condition.reason.clone())
    });
    assert_eq!(reason.await, "ScaleRefused");
    assert_eq!(environment.replicas().await, 2);

    run(
        &environment,
        &format!("delete validatingadmissionpolicy,mutatingwebhookconfiguration {namespace}"),
    );
    environment.wait_for_replicas(9).await;
    environment
        .wait_for_condition("shop", ABLE_TO_SCALE, "True", "ReadyToScale")
        .await;
    let limited =
        environment.wait_for_condition("shop", "ScalingLimited", "True", "TargetCapacity");
    let message = limited.await;
    assert!(message.contains("quota"), "{message}");

    // If the operator may not write the status, it can report that only in an event.
    freeze(&environment, "autoscale.example.com", "autoscalers/status");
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
    assert_stopped(
        &environment,
        "shop",
        ABLE_TO_SCALE_TO_ZERO,
        "NoBacklogMetric",
        "of the kind Backlog",
    )
    .await;
    environment.wait_for_replicas(1).await;
    let queue = json!({"kind": "Backlog", "arrivalQuery": "vector(0)", "clearSeconds": 60});
    environment.change_profile(queue).await;
    assert_stopped(
        &environment,
        "shop",
        ABLE_TO_SCALE_TO_ZERO,
        "NoCoverageQuery",
        "failed exporter",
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
