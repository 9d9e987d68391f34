//! Tests that lease-apiserver applies Kubernetes' admission policies and webhooks to leases, as docs/leases/admission.md says,
//! and that `kubectl px doctor` reports those which fail. Each test has a real control plane of its own.

mod named_rules;

use std::path::PathBuf;
use std::process::Command;

use devcluster::{Cluster, Process};
use serde_json::{Value, json};

use crate::docs::Commands;
use crate::support::{
    TIMEOUT, kubectl, program, serve_leases, start_cluster, try_kubectl, wait_for,
};

const LEASES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases";
const GROUP: &str = "leases.crawl.example.com";
const ROLES: &str = "config/rbac/lease-apiserver.yaml";
const ADMISSION: &str = "admissionregistration.k8s.io/v1";
/// A time that kube-apiserver stores, but that our types cannot hold.
const TOO_LATE: &str = "9999-12-31T23:59:59Z";

/// The level of a finding of doctor, and a part of its message.
type Finding<'a> = (&'a str, &'a str);

/// Returns `base` with the fields of `added`, which replace those of the same name.
fn merged(mut base: Value, added: &Value) -> Value {
    let fields = added.as_object().unwrap().clone();
    base.as_object_mut().unwrap().extend(fields);
    base
}

/// Whether doctor has found exactly what is expected, in that order.
fn are_expected(findings: &[Value], expected: &[Finding<'_>]) -> bool {
    if findings.len() != expected.len() {
        return false;
    }
    findings
        .iter()
        .zip(expected)
        .all(|(finding, &(level, text))| {
            finding["level"] == level && finding["message"].as_str().unwrap().contains(text)
        })
}

/// The rule with which a policy or a webhook matches the creation of leases.
fn new_leases(group: &str) -> Value {
    json!({"apiGroups": [group], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["proxyleases"]})
}

/// A control plane with the namespace `crawlers`, and one healthy proxy in it that has a single slot.
struct Setup {
    cluster: Cluster,
    /// The folder of the plugins of kubectl.
    programs: PathBuf,
    /// The API group in the rules of [`Self::apply_policy`]: [`GROUP`] or `*`.
    group: &'static str,
}

impl Setup {
    async fn start(group: &'static str) -> Self {
        let programs = program("kubectl-px").await.parent().unwrap().to_owned();
        let cluster = start_cluster().await;
        let setup = Self {
            cluster,
            programs,
            group,
        };
        setup.kubectl(&["apply", "-f", ROLES]);
        setup.kubectl(&["create", "namespace", "crawlers"]);
        let endpoint = json!({"scheme": "http", "host": "203.0.113.1", "port": 3128});
        setup.apply(&json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy", "metadata": {"name": "a", "namespace": "crawlers"},
            "spec": {"mode": "External", "maxLeases": 1, "endpoint": endpoint},
        }));
        let healthy = json!({
            "type": "Healthy", "status": "True", "reason": "ProbeSucceeded", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let status = json!({"status": {"phase": "Ready", "endpoint": endpoint, "exitIP": "203.0.113.1", "conditions": [healthy]}});
        let patch = format!("--patch={status}");
        setup.kubectl(&[
            "patch",
            "-n=crawlers",
            "proxy",
            "a",
            "--subresource=status",
            "--type=merge",
            &patch,
        ]);
        setup
    }

    fn kubectl(&self, args: &[&str]) -> String {
        kubectl(&self.cluster, args)
    }

    /// Writes an object to a file for kubectl, and returns the file's path.
    fn write_file(&self, object: &Value) -> String {
        let path = self.cluster.dir().join("object.json");
        std::fs::write(&path, object.to_string()).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn apply(&self, object: &Value) {
        self.kubectl(&["apply", "-f", &self.write_file(object)]);
    }

    /// Sends a POST to `path` below the namespace's leases. Returns what kubectl prints, as an error if it fails.
    fn post(&self, path: &str, body: &Value) -> Result<String, String> {
        let path = format!("{LEASES}{path}");
        let file = self.write_file(body);
        let (ok, text) = try_kubectl(&self.cluster, &["create", "--raw", &path, "-f", &file]);
        if ok { Ok(text) } else { Err(text) }
    }

    /// Creates the lease `l`. `query` is the query string of the request.
    fn create_lease(&self, query: &str, spec: &Value) -> Result<String, String> {
        self.post(query, &json!({"metadata": {"name": "l"}, "spec": spec}))
    }

    /// Returns what the script prints.
    fn bash(&self, script: &str) -> String {
        let kubectl = self.cluster.kubectl_path().unwrap().parent().unwrap();
        let path = std::env::join_paths([
            &*self.programs,
            kubectl,
            "/usr/bin".as_ref(),
            "/bin".as_ref(),
        ]);
        let output = Command::new("bash")
            .args(["-euc", script])
            .env("PATH", path.unwrap())
            .env("HOME", self.cluster.dir())
            .env("KUBECONFIG", self.cluster.kubeconfig_path())
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    async fn wait_for_output(&self, script: &str, text: &str) {
        wait_for(text, async || {
            self.bash(script).contains(text).then_some(())
        })
        .await;
    }

    /// Applies a policy and its binding. `policy` and `binding` are added to a policy that checks each new lease.
    fn apply_policy(&self, name: &str, policy: &Value, binding: &Value) {
        let rules = json!({"matchConstraints": {"resourceRules": [new_leases(self.group)]}, "validations": [{"expression": "true"}]});
        let denies = json!({"policyName": name, "validationActions": ["Deny"]});
        for (kind, spec) in [
            ("ValidatingAdmissionPolicy", merged(rules, policy)),
            ("ValidatingAdmissionPolicyBinding", merged(denies, binding)),
        ] {
            self.apply(&json!({"apiVersion": ADMISSION, "kind": kind, "metadata": {"name": name}, "spec": spec}));
        }
    }

    /// Returns doctor's findings about admission.
    fn findings(&self) -> Vec<Value> {
        let printed = self.bash("kubectl px doctor -o json 2>/dev/null");
        let report: Value = serde_json::from_str(&printed).unwrap();
        let mut findings = report["findings"].as_array().unwrap().clone();
        findings.retain(|finding| finding["subject"] == "admission");
        findings
    }

    /// Waits until doctor has these findings about admission, and no others.
    #[expect(
        clippy::print_stdout,
        reason = "a test that fails shows what doctor has found"
    )]
    async fn wait_for_findings(&self, expected: &[Finding<'_>]) {
        wait_for(&format!("the findings {expected:#?}"), async || {
            let findings = self.findings();
            println!("{}", json!(findings));
            are_expected(&findings, expected).then_some(())
        })
        .await;
    }

    async fn wait_until_proxy_accepts_leases(&self) {
        let accepting = "kubectl get pxe a -n crawlers -o jsonpath='accepting={.status.accepting}'";
        self.wait_for_output(accepting, "accepting=true").await;
    }

    /// Waits until the dry run of a lease is refused with these words.
    async fn wait_for_refusal(&self, why: &str) {
        wait_for(why, async || {
            let printed = self.create_lease("?dryRun=All", &json!({"target": "example.org"}));
            printed.err().filter(|text| text.contains(why))
        })
        .await;
    }

    /// Sets the field of an object at the JSON pointer `path`, and puts `TOO_LATE` into its managedFields.
    fn patch_with_unreadable_time(&self, object: &str, path: &str, value: &Value) {
        let changes = json!([
            {"op": "add", "path": "/metadata/managedFields/0/time", "value": TOO_LATE},
            {"op": "add", "path": path, "value": value},
        ]);
        let patch = format!("--patch={changes}");
        let mut args = vec!["patch", object, "--type=json"];
        if path.starts_with("/status") {
            args.push("--subresource=status");
        }
        args.push(&patch);
        self.kubectl(&args);
    }

    /// Starts lease-apiserver with a role that may not read policies. Applying `ROLES` again
    /// restores that permission.
    async fn serve_with_narrow_role(&self) -> Process {
        let role = self.kubectl(&["get", "clusterrole", "lease-apiserver-cluster", "-o=json"]);
        let mut role: Value = serde_json::from_str(&role).unwrap();
        let rules = role["rules"].as_array_mut().unwrap();
        rules.retain(|rule| rule["apiGroups"][0] != "admissionregistration.k8s.io");
        self.kubectl(&["replace", "-f", &self.write_file(&role)]);
        let server = serve_leases(&self.cluster, "narrow", &["--store=memory"]).await;
        self.wait_until_proxy_accepts_leases().await;
        server
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_policy_holds_with_default_settings() {
    let setup = Setup::start(GROUP).await;
    let mut commands = Commands::of(&["docs/leases/admission.md"]);
    let doctor = commands.take("kubectl px doctor");
    let created = setup.bash(&commands.take("kubectl apply"));
    assert_eq!(
        created.matches("short-leases created").count(),
        2,
        "{created}"
    );
    let grant_params = commands.take("kubectl create clusterrole");
    commands.assert_empty();
    let allowed = json!({"target": "https://Shop.Example.com/a", "ttlSeconds": 600});

    // Nothing is admitted before the policies are listed.
    let server = setup.serve_with_narrow_role().await;
    let refused = setup.create_lease("", &allowed).unwrap_err();
    assert!(refused.contains("cannot be listed"), "{refused}");
    setup
        .wait_for_output(&doctor, "all writes are refused")
        .await;
    setup.kubectl(&["apply", "-f", ROLES]);
    setup
        .wait_for_output(&doctor, "enforced: policy short-leases")
        .await;

    parameters_need_a_role(&setup, &doctor, &grant_params).await;

    // The order of these steps matters. The second needs the refusals of the first to show that
    // they take no slot, and the last one reuses the policy `seen` of the third.
    other_sites_and_long_leases_are_refused(&setup);
    an_allowed_lease_is_granted_but_cannot_be_extended(&setup, &allowed);
    policies_see_defaults_and_the_holder_but_no_proxy(&setup).await;
    let failure = "policy seen fails, and has the failurePolicy Fail";
    setup.wait_for_output(&doctor, failure).await;
    server
        .wait_for_log("an admission check failed", TIMEOUT)
        .await
        .unwrap();
    unreadable_times_do_not_switch_admission_off(&setup).await;
}

/// Checks that a policy refuses leases until the commands in `grant_params` let the server read its parameters.
async fn parameters_need_a_role(setup: &Setup, doctor: &str, grant_params: &str) {
    let policy = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}});
    let binding = json!({"paramRef": {"name": "limits", "parameterNotFoundAction": "Allow"}});
    setup.apply_policy("with-params", &policy, &binding);
    setup.wait_for_refusal("admission.grantParams").await;
    setup.wait_for_output(doctor, "grantParams").await;
    setup.bash(grant_params);
    wait_for("the permission", async || {
        setup
            .create_lease("?dryRun=All", &json!({"target": "example.org"}))
            .ok()
    })
    .await;
}

fn other_sites_and_long_leases_are_refused(setup: &Setup) {
    for (spec, why) in [
        (json!({"target": "example.net"}), "only for example.com"),
        (json!({}), "only for example.com"),
        (
            json!({"target": "example.com.example.net"}),
            "only for example.com",
        ),
        (
            json!({"target": "https://example.net/example.com"}),
            "only for example.com",
        ),
        (
            json!({"target": "example.org", "ttlSeconds": 601}),
            "ten minutes",
        ),
    ] {
        let refused = setup.create_lease("", &spec).unwrap_err();
        assert!(refused.contains(why), "{spec}: {refused}");
    }
    let manifest = json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyLease",
        "metadata": {"name": "l", "namespace": "crawlers"}, "spec": {"target": "example.net"},
    });
    let applied = setup.bash(&format!(
        "kubectl apply --server-side -f {}",
        setup.write_file(&manifest)
    ));
    assert!(applied.contains("only for example.com"), "{applied}");
}

fn an_allowed_lease_is_granted_but_cannot_be_extended(setup: &Setup, allowed: &Value) {
    // The proxy has one slot, which no denied lease has taken.
    let granted = setup.create_lease("", allowed).unwrap();
    assert!(granted.contains(r#""phase":"Bound""#), "{granted}");
    let replace = json!({"spec": {"result": "Error", "then": "Replace"}});
    for (path, body) in [
        ("/l/renew", json!({})),
        ("/l/renew", json!({"kind": ""})),
        ("/l/report", replace),
    ] {
        let refused = setup.post(path, &body).unwrap_err();
        assert!(refused.contains("(Forbidden)"), "{refused}");
        assert!(refused.contains("cannot be extended"), "{refused}");
    }
    setup
        .post("/l/report", &json!({"spec": {"result": "OK"}}))
        .unwrap();
    let patched = setup.bash(
        r#"kubectl patch pxl l -n crawlers --type=merge -p '{"spec": {"ttlSeconds": 3600}}'"#,
    );
    assert!(patched.contains("immutable"), "{patched}");
    setup.kubectl(&["delete", "pxl", "l", "-n=crawlers"]);
}

/// Checks that a namespace, a policy and a binding still take effect if they contain `TOO_LATE`.
async fn unreadable_times_do_not_switch_admission_off(setup: &Setup) {
    let namespace = "namespace/crawlers";
    let policy = "validatingadmissionpolicy/odd";
    let binding = "validatingadmissionpolicybinding/odd";
    let refusing_with = |message: &str| json!([{"expression": "false", "message": message}]);
    let blocked_namespaces = json!({"namespaceSelector": {"matchLabels": {"blocked": "yes"}}});
    setup.apply_policy(
        "odd",
        &json!({"validations": refusing_with("is blocked")}),
        &json!({"matchResources": blocked_namespaces}),
    );
    let conditions = json!([{"type": "Odd", "status": "True", "reason": "Odd", "message": "", "lastTransitionTime": TOO_LATE}]);
    for object in [namespace, policy] {
        setup.patch_with_unreadable_time(object, "/status/conditions", &conditions);
    }

    // Each of the three objects is changed in a way that shows in the next refusal.
    setup.patch_with_unreadable_time(namespace, "/metadata/labels/blocked", &json!("yes"));
    setup.wait_for_refusal("is blocked").await;
    let validations = refusing_with("is still blocked");
    setup.patch_with_unreadable_time(policy, "/spec/validations", &validations);
    setup.wait_for_refusal("is still blocked").await;
    // The policy `seen` exists from an earlier step. It refuses every lease, because the binding
    // `odd` denies where its own binding only warns.
    setup.patch_with_unreadable_time(binding, "/spec/policyName", &json!("seen"));
    setup
        .wait_for_refusal("'seen' with binding 'odd' denied")
        .await;
}

/// Applies four policies and a webhook that each fail in another way:
///
/// - `for-pods` cannot read its parameter. Once it can, its expression turns out to be unsupported.
/// - `own-limits` cannot read its parameter, which is in the namespace of each lease.
/// - `pattern` has a regular expression that is too large.
/// - `replicas` reads a field that leases lack, but only if their TTL is 30 seconds or more.
/// - The webhook `down.example.com` cannot be reached.
///
/// A second webhook, `pods.example.com`, matches no lease, so doctor must not name it.
fn apply_failing_checks(setup: &Setup) {
    let only_pods = json!([{"name": "pods", "expression": "request.kind.kind == 'Pod'"}]);
    let unsupported =
        json!([{"expression": "timestamp('2026-01-01T00:00:00Z').getHours('Europe/Berlin') < 24"}]);
    let limits = json!({"apiVersion": "v1", "kind": "LimitRange"});
    // `for-pods` is like the policies that Gatekeeper generates: it is not about leases and only
    // warns. It fails all the same, because its parameter is read first, and the server may not
    // read LimitRanges.
    setup.apply_policy(
        "for-pods",
        &json!({"paramKind": limits, "matchConditions": only_pods, "validations": unsupported}),
        &json!({"validationActions": ["Warn"], "paramRef": {"name": "l", "namespace": "default", "parameterNotFoundAction": "Allow"}}),
    );
    setup.apply_policy(
        "own-limits",
        &json!({"paramKind": limits}),
        &json!({"paramRef": {"name": "l", "parameterNotFoundAction": "Allow"}}),
    );
    let too_large = json!([{"expression": r"'a'.matches(r'\pL{1000}\pL{1000}')"}]);
    setup.apply_policy("pattern", &json!({"validations": too_large}), &json!({}));
    let replicas =
        json!([{"expression": "object.spec.ttlSeconds < 30 || object.spec.replicas < 5"}]);
    setup.apply_policy("replicas", &json!({"validations": replicas}), &json!({}));
    let url = format!("https://127.0.0.1:{}/", setup.cluster.free_port().unwrap());
    let webhooks = [("down.example.com", json!([])), ("pods.example.com", only_pods)].map(|(name, conditions)| {
        json!({
            "name": name, "rules": [new_leases("*")], "matchConditions": conditions, "clientConfig": {"url": url},
            "admissionReviewVersions": ["v1"], "sideEffects": "None",
        })
    });
    setup.apply(&json!({"apiVersion": ADMISSION, "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "w"}, "webhooks": webhooks}));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn doctor_says_when_admission_refuses_leases() {
    let setup = Setup::start("*").await;
    apply_failing_checks(&setup);

    let server = serve_leases(&setup.cluster, "reporting", &["--store=memory"]).await;
    setup.wait_for_findings(&[
        ("warn", "but are not enforced"),
        ("warn", "for-pods fails, and has the failurePolicy Fail, so it would refuse leases: the params cannot be read"),
        ("warn", "own-limits fails, and has the failurePolicy Fail, so it would refuse leases: in the namespaces aggregated-apis, crawlers, default"),
        ("warn", "pattern fails, and has the failurePolicy Fail, so it would refuse leases: expression"),
        ("warn", "no such key: replicas"),
        ("warn", "w/down.example.com fails, and has the failurePolicy Fail, so it would refuse leases: it cannot be reached"),
    ]).await;
    server.kill9().unwrap();

    let flags = ["--store=memory", "--enforce-admission"];
    let _server = serve_leases(&setup.cluster, "enforcing", &flags).await;
    // Four of the five failures are certain. That of `replicas` depends on the lease.
    let refuses = ("fail", "so it refuses leases");
    setup
        .wait_for_findings(&[("warn", "enforced"), refuses, refuses, refuses, refuses])
        .await;
    setup.wait_until_proxy_accepts_leases().await;
    let lease_with_ttl = |ttl: u32| setup.create_lease("?dryRun=All", &json!({"ttlSeconds": ttl}));
    let refused = lease_with_ttl(10).unwrap_err();
    assert!(refused.contains("the params cannot be read"), "{refused}");
    assert!(refused.contains("admission.grantParams"), "{refused}");

    // Doctor stops failing when the causes are gone, although no lease has been granted since. Nobody leases in the
    // namespaces whose parameters stay unreadable.
    setup.kubectl(&[
        "delete",
        "validatingwebhookconfiguration/w",
        "validatingadmissionpolicy/pattern",
    ]);
    setup.kubectl(&[
        "create",
        "clusterrole",
        "limits",
        "--verb=get",
        "--resource=limitranges",
    ]);
    for namespace in ["-n=default", "-n=crawlers"] {
        let account = "--serviceaccount=proxy-operator:lease-apiserver";
        setup.kubectl(&[
            "create",
            "rolebinding",
            "limits",
            namespace,
            "--clusterrole=limits",
            account,
        ]);
    }
    let enforced = ("ok", "enforced");
    let for_pods_fails = (
        "warn",
        "for-pods fails, and has the failurePolicy Fail: expression",
    );
    let refuses_elsewhere = (
        "warn",
        "so it may refuse some leases: in the namespaces aggregated-apis, kube-",
    );
    setup
        .wait_for_findings(&[enforced, for_pods_fails, refuses_elsewhere])
        .await;

    // A failure that only a request can show makes doctor fail until such a request passes.
    assert!(
        lease_with_ttl(60)
            .unwrap_err()
            .contains("no such key: replicas")
    );
    setup
        .wait_for_findings(&[
            ("warn", "enforced"),
            for_pods_fails,
            refuses_elsewhere,
            refuses,
        ])
        .await;
    lease_with_ttl(10).unwrap();
    let failed_earlier = (
        "warn",
        "replicas fails, and has the failurePolicy Fail: at ",
    );
    setup
        .wait_for_findings(&[enforced, for_pods_fails, refuses_elsewhere, failed_earlier])
        .await;
}

/// Applies the policy `seen`, whose warning shows the lease as a policy sees it. Its second
/// expression always fails, which the caller expects doctor to report.
async fn policies_see_defaults_and_the_holder_but_no_proxy(setup: &Setup) {
    let seen = "'ttl %d, holder %s, proxy %s'.format([object.spec.ttlSeconds, \
                object.status.holder.username == request.userInfo.username, has(object.status.proxyURL)])";
    let validations = json!([{"expression": "false", "messageExpression": seen}, {"expression": "object.missing == 1"}]);
    setup.apply_policy(
        "seen",
        &json!({"validations": validations}),
        &json!({"validationActions": ["Warn"]}),
    );
    let warning = wait_for("the warning", async || {
        let printed = setup.create_lease("?dryRun=All", &json!({"target": "example.org"}));
        printed.ok().filter(|text| text.contains("Warning"))
    })
    .await;
    assert!(
        warning.contains("ttl 300, holder true, proxy false"),
        "{warning}"
    );
}
