//! Tests that our validating admission decides as kube-apiserver does. The made-up kind `Gadget` is served twice: as a
//! custom resource, and by our server in this process. Both get the policies and webhooks of one cluster, and the same
//! requests, and must answer alike.
//!
//! The same test then checks what only our server has: its report of broken policies and webhooks, and its handling of
//! those that it cannot evaluate.

mod servers;
mod webhook;

use futures::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};

use self::servers::{GROUP, Servers, Side, Step};
use self::webhook::TestWebhook;

/// A policy or some webhooks, as `policies.yaml` and `webhooks.yaml` describe them. Each case has a namespace with its
/// name.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Case {
    name: String,
    /// Fields that are merged into a policy which denies all operations on gadgets.
    policy: Option<Value>,
    /// Fields that are merged into the binding of that policy.
    binding: Option<Value>,
    /// Each is merged into a webhook for all operations on gadgets. `path` selects its response.
    webhooks: Vec<Value>,
    /// Whether kube-apiserver is expected to admit every request without a warning.
    passes: bool,
    /// Messages are compared only up to this text, because the servers word the rest differently.
    same_until: Option<String>,
    /// Whether only the first request is sent, which is a dry run.
    is_short: bool,
}

/// Applies `change` to `base` as a JSON merge patch.
fn merged(mut base: Value, change: Option<&Value>) -> Value {
    json_patch::merge(&mut base, change.unwrap_or(&json!({})));
    base
}

/// Fills in the fields that a list of admission rules leaves out. By default, a rule matches all
/// operations on gadgets.
fn complete_rules(resources: &mut Value, field: &str) {
    let all = json!({"apiGroups": [GROUP], "apiVersions": ["*"], "operations": ["*"], "resources": ["gadgets"]});
    let Some(Value::Array(rules)) = resources.get_mut(field) else {
        return;
    };
    for rule in rules {
        *rule = merged(all.clone(), Some(rule));
    }
}

/// Completes both lists of rules in the `matchConstraints` of a policy, or the `matchResources` of a binding.
fn complete_resource_rules(resources: &mut Value) {
    complete_rules(resources, "resourceRules");
    complete_rules(resources, "excludeResourceRules");
}

/// Sends the first request of a case, which is a dry run of a create, and returns the answer.
async fn dry_run(servers: &Servers, side: Side, case_name: &str) -> Value {
    let steps = Step::all(case_name);
    servers.send(side, &steps[0]).await
}

impl Case {
    /// Creates the namespace, the policy and the webhooks of this case.
    async fn install(&self, servers: &Servers, webhook: &TestWebhook) {
        let name = &self.name;
        let metadata =
            json!({"name": name, "labels": {"team": "a"}, "annotations": {"a.io/limit": "4"}});
        servers
            .create("/api/v1/namespaces", json!({"metadata": metadata}))
            .await;
        if self.policy.is_some() {
            self.create(
                servers,
                "validatingadmissionpolicies",
                json!({"spec": self.policy_spec()}),
            )
            .await;
            self.create(
                servers,
                "validatingadmissionpolicybindings",
                json!({"spec": self.binding_spec()}),
            )
            .await;
        }
        if !self.webhooks.is_empty() {
            let configuration = json!({"webhooks": self.complete_webhooks(webhook)});
            self.create(servers, "validatingwebhookconfigurations", configuration)
                .await;
        }
    }

    /// Creates an object of the group `admissionregistration.k8s.io`, with the name of this case.
    async fn create(&self, servers: &Servers, resource: &str, mut object: Value) {
        object["metadata"] = json!({"name": self.name});
        let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}");
        servers.create(&path, object).await;
    }

    /// Selects only the namespace of this case, so that the cases do not affect each other.
    fn namespace_selector(&self) -> Value {
        json!({"matchLabels": {"kubernetes.io/metadata.name": self.name}})
    }

    fn policy_spec(&self) -> Value {
        let denies_all = json!({"matchConstraints": {"resourceRules": [{}]}, "validations": [{"expression": "false"}]});
        let mut spec = merged(denies_all, self.policy.as_ref());
        complete_resource_rules(&mut spec["matchConstraints"]);
        spec
    }

    fn binding_spec(&self) -> Value {
        let base = json!({
            "policyName": self.name, "validationActions": ["Deny"],
            "matchResources": {"namespaceSelector": self.namespace_selector()},
        });
        let mut spec = merged(base, self.binding.as_ref());
        complete_resource_rules(&mut spec["matchResources"]);
        spec
    }

    /// The webhooks of this case with all their fields. Each calls its `path` at `server`.
    fn complete_webhooks(&self, server: &TestWebhook) -> Vec<Value> {
        let mut webhooks = Vec::new();
        for (index, change) in self.webhooks.iter().enumerate() {
            let base = json!({
                "name": format!("hook-{index}.example.com"), "rules": [{}], "namespaceSelector": self.namespace_selector(),
                "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
                "clientConfig": server.client_config(change["path"].as_str().unwrap()),
            });
            let mut webhook = merged(base, Some(change));
            webhook.as_object_mut().unwrap().remove("path");
            complete_rules(&mut webhook, "rules");
            webhooks.push(webhook);
        }
        webhooks
    }

    /// Sends the same requests to both servers. Returns a description of the first difference, if there is one.
    async fn first_difference(&self, servers: &Servers, webhook: &TestWebhook) -> Option<String> {
        let name = &self.name;
        let mut steps = Step::all(name);
        if self.is_short {
            steps.truncate(1);
        }
        let mut all_have_passed = true;
        for step in &steps {
            let expected = self
                .result_of(servers, webhook, Side::Kubernetes, step)
                .await;
            let ours = self.result_of(servers, webhook, Side::Ours, step).await;
            if expected != ours {
                let patch = json_patch::diff(&expected, &ours);
                return Some(format!(
                    "{name}, {}:\n  kube-apiserver: {expected}\n  we: {patch}",
                    step.name
                ));
            }
            if expected.get("error").is_some() || expected["warnings"] != json!([]) {
                all_have_passed = false;
            }
        }
        // A case must cause an error or a warning, unless it is marked with `passes`.
        if all_have_passed != self.passes {
            return Some(format!("{name}: `passes` is wrong"));
        }
        None
    }

    /// Sends a request to one server. Returns its answer, together with the reviews that the webhooks have got for it.
    async fn result_of(
        &self,
        servers: &Servers,
        webhook: &TestWebhook,
        side: Side,
        step: &Step,
    ) -> Value {
        let mut result = servers.send(side, step).await;
        result["reviews"] = webhook.take_reviews(&self.name);
        self.normalize(step, &mut result);
        result
    }

    /// Removes the parts of a result in which the two servers may differ.
    fn normalize(&self, step: &Step, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.normalize(step, item)),
            Value::Object(fields) => {
                // kube-apiserver shows the items of a deletecollection without their names.
                if step.name == "deletecollection" {
                    fields.remove("name");
                }
                fields
                    .values_mut()
                    .for_each(|field| self.normalize(step, field));
            },
            Value::String(text) => {
                if step.name == "deletecollection" {
                    *text = text.replace(" \"Unknown\"", "").replace(" \"g\"", "");
                }
                if let Some(end) = self.same_until.as_ref().and_then(|end| text.find(end)) {
                    text.truncate(end);
                }
            },
            Value::Null | Value::Bool(_) | Value::Number(_) => {},
        }
    }
}

/// Turns the CEL expressions in `expressions.txt` into cases, in which each is a validation that only warns. If a line
/// begins with `~`, the text of its error may differ between the servers.
fn expression_cases() -> Vec<Case> {
    let lines = include_str!("expressions.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let (inexact, exact): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with('~'));
    // More than twelve in one case would exceed the limit on the warnings of a response.
    let chunks = exact.chunks(12).chain(inexact.chunks(12));
    let cases = chunks.enumerate().map(|(index, lines)| {
        // The last validation always fails, so that each case has an effect.
        let lines_and_one = lines.iter().chain(&["false"]);
        let validations =
            lines_and_one.map(|line| json!({"expression": line.trim_start_matches('~')}));
        Case {
            name: format!("expressions-{index}"),
            policy: Some(json!({"validations": validations.collect::<Vec<_>>()})),
            binding: Some(json!({"validationActions": ["Warn"]})),
            same_until: lines[0].starts_with('~').then(|| "in error".to_owned()),
            is_short: true,
            ..Case::default()
        }
    });
    cases.collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn policies_and_webhooks_give_the_verdicts_of_kube_apiserver() {
    let (servers, webhook) = tokio::join!(Servers::start(), TestWebhook::start());
    let mut cases: Vec<Case> = serde_saphyr::from_str(include_str!("policies.yaml")).unwrap();
    cases.extend(serde_saphyr::from_str::<Vec<Case>>(include_str!("webhooks.yaml")).unwrap());
    cases.extend(expression_cases());
    // Some policies read their parameters from these ConfigMaps.
    for (name, limit) in [("strict", "1"), ("lax", "9")] {
        let map = json!({"metadata": {"name": name, "labels": {"limits": "yes"}}, "data": {"max": limit}});
        servers
            .create("/api/v1/namespaces/default/configmaps", map)
            .await;
    }
    for case in &cases {
        case.install(&servers, &webhook).await;
    }
    wait_until_cases_are_in_force(&servers, &webhook).await;

    let compared =
        futures::stream::iter(&cases).map(|case| case.first_difference(&servers, &webhook));
    let outcomes: Vec<Option<String>> = compared.buffered(4).collect().await;
    let differences: Vec<String> = outcomes.into_iter().flatten().collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));

    // The report has only the problems that the requests above have caused, so this must follow them.
    check_report(&servers);
    what_we_cannot_evaluate_follows_the_failure_policy(&servers, &webhook).await;
}

/// Waits until both servers apply all cases that were installed before.
async fn wait_until_cases_are_in_force(servers: &Servers, webhook: &TestWebhook) {
    // A server learns of policies, bindings and webhooks in the order of their creation. So all
    // cases are in force once this additional, last one warns and denies.
    let last = json!({"name": "last", "policy": {}, "binding": {"validationActions": ["Warn"]}, "webhooks": [{"path": "deny"}]});
    let last: Case = serde_json::from_value(last).unwrap();
    last.install(servers, webhook).await;
    for side in [Side::Kubernetes, Side::Ours] {
        servers::wait_for("the last case", async || {
            let result = dry_run(servers, side, "last").await;
            result["code"] == 403 && result["warnings"] != json!([])
        })
        .await;
    }
}

/// Checks that our server's report names the policies and webhooks that could not be evaluated, and leaves out those for
/// other API groups. The names are those of cases in `policies.yaml` and `webhooks.yaml`.
fn check_report(servers: &Servers) {
    let report = servers.admission.report();
    let problem = |name: &str| {
        let check = report.checks.iter().find(|check| check.name == name);
        check.unwrap().problem.clone().unwrap_or_default()
    };
    assert!(problem("error-ignored").contains("no such key: missing"));
    assert!(problem("broken-ignored/hook-0.example.com").contains("500"));
    assert_eq!(problem("deny"), "");
    assert!(
        !report
            .checks
            .iter()
            .any(|check| check.name == "other-group")
    );
}

/// The problem that our server reports for the policy or the first webhook of a case. It is empty if there is none.
fn reported_problem(servers: &Servers, case_name: &str) -> String {
    // A webhook is reported as `<case>/<webhook>`.
    let mut checks = servers.admission.report().checks.into_iter();
    let check = checks.find(|check| check.name.split('/').next() == Some(case_name));
    check.and_then(|check| check.problem).unwrap_or_default()
}

/// Checks the policies and webhooks that kube-apiserver can evaluate but our server cannot. kube-apiserver admits these
/// requests, and ours follows the `failurePolicy` and reports the problem.
async fn what_we_cannot_evaluate_follows_the_failure_policy(
    servers: &Servers,
    webhook: &TestWebhook,
) {
    let zone = json!([{"expression": "timestamp(object.metadata.creationTimestamp).getHours('Europe/Berlin') < 24 || true"}]);
    // Together, these parameters are larger than our server is willing to read.
    for name in ["a", "b", "c"] {
        let metadata = json!({"name": name, "labels": {"large": "yes"}});
        let map = json!({"metadata": metadata, "data": {"text": "a".repeat(800_000)}});
        servers
            .create("/api/v1/namespaces/default/configmaps", map)
            .await;
    }
    let large = json!({"selector": {"matchLabels": {"large": "yes"}}, "namespace": "default", "parameterNotFoundAction": "Allow"});
    // Each entry has the case, the status code of our server, and the problem that it reports.
    let cases = [
        (
            json!({"name": "large", "policy": {"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "validations": [{"expression": "true"}]},
            "binding": {"paramRef": large}}),
            422,
            "length limit exceeded",
        ),
        (
            json!({"name": "zone", "policy": {"validations": zone}}),
            422,
            "getHours is not supported",
        ),
        (
            json!({"name": "zone-ignored", "policy": {"validations": zone, "failurePolicy": "Ignore"}}),
            201,
            "getHours is not supported",
        ),
        (
            json!({"name": "unreadable", "policy": {"paramKind": {"apiVersion": "v1", "kind": "Secret"}, "validations": [{"expression": "true"}]},
            "binding": {"paramRef": {"name": "a", "parameterNotFoundAction": "Allow"}}}),
            422,
            "cannot get resource \"secrets\"",
        ),
        (
            json!({"name": "huge", "webhooks": [{"path": "huge"}]}),
            500,
            "length limit exceeded",
        ),
    ];
    for (case, code, problem) in cases {
        let case: Case = serde_json::from_value(case).unwrap();
        case.install(servers, webhook).await;
        servers::wait_for(&case.name, async || {
            let result = dry_run(servers, Side::Ours, &case.name).await;
            let reported = reported_problem(servers, &case.name);
            result["code"] == code && reported.contains(problem)
        })
        .await;
    }

    // Once the policy `zone` is deleted, the request that it has refused is admitted.
    let policy = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/zone";
    servers.delete(policy).await;
    servers::wait_for("the end of the policy", async || {
        dry_run(servers, Side::Ours, "zone").await["code"] == 201
    })
    .await;
}
