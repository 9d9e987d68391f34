//! docs/admission.md, with lease-apiserver on a real control plane.

use std::path::PathBuf;
use std::process::Command;

use devcluster::{Cluster, Process};
use serde_json::{Value, json};

use crate::docs::Commands;
use crate::support::{
    TIMEOUT, kubectl, program, serve_leases, start_cluster, try_kubectl, wait_for,
};

const LEASES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases";
const ROLES: &str = "config/rbac/lease-apiserver.yaml";

struct Setup {
    cluster: Cluster,
    /// The folder of the plugins of kubectl.
    programs: PathBuf,
}

impl Setup {
    async fn start() -> Self {
        let programs = program("kubectl-px").await.parent().unwrap().to_owned();
        let cluster = start_cluster().await;
        let setup = Self { cluster, programs };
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

    fn file(&self, object: &Value) -> String {
        let path = self.cluster.dir().join("object.json");
        std::fs::write(&path, object.to_string()).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn apply(&self, object: &Value) {
        self.kubectl(&["apply", "-f", &self.file(object)]);
    }

    /// Returns what kubectl prints, as an error if it fails.
    fn post(&self, path: &str, body: &Value) -> Result<String, String> {
        let (path, file) = (format!("{LEASES}{path}"), self.file(body));
        let (ok, text) = try_kubectl(&self.cluster, &["create", "--raw", &path, "-f", &file]);
        if ok { Ok(text) } else { Err(text) }
    }

    fn lease(&self, query: &str, spec: &Value) -> Result<String, String> {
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

    /// Starts lease-apiserver with the roles of 0.1.0, which may not read policies.
    async fn serve_with_old_roles(&self, name: &str, flags: &[&str]) -> Process {
        let role = self.kubectl(&["get", "clusterrole", "lease-apiserver-cluster", "-o=json"]);
        let mut role: Value = serde_json::from_str(&role).unwrap();
        let rules = role["rules"].as_array_mut().unwrap();
        rules.retain(|rule| rule["apiGroups"][0] != "admissionregistration.k8s.io");
        self.kubectl(&["replace", "-f", &self.file(&role)]);
        let server = serve_leases(&self.cluster, name, flags).await;
        let accepting = "kubectl get pxe a -n crawlers -o jsonpath='accepting={.status.accepting}'";
        self.wait_for_output(accepting, "accepting=true").await;
        server
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_policy_holds_when_it_is_enforced() {
    let setup = Setup::start().await;
    let mut commands = Commands::of(&["docs/admission.md"]);
    let doctor = commands.take("kubectl px doctor");
    let created = setup.bash(&commands.take("kubectl apply"));
    assert_eq!(
        created.matches("short-leases created").count(),
        2,
        "{created}"
    );
    commands.assert_empty();
    let other_site = json!({"target": "example.net"});
    let allowed = json!({"target": "https://Shop.Example.com/a", "ttlSeconds": 600});

    // An upgrade refuses nothing, with the old roles and with the new ones.
    let server = setup
        .serve_with_old_roles("reporting", &["--store=memory"])
        .await;
    setup.lease("?dryRun=All", &other_site).unwrap();
    setup
        .wait_for_output(
            &doctor,
            "not enforced, and validatingadmissionpolicies cannot be listed",
        )
        .await;
    setup.kubectl(&["apply", "-f", ROLES]);
    setup
        .wait_for_output(&doctor, "but are not enforced: policy short-leases")
        .await;
    let logged = "policy short-leases matches leases.crawl.example.com, but is not enforced";
    server.wait_for_log(logged, TIMEOUT).await.unwrap();
    setup.lease("?dryRun=All", &other_site).unwrap();
    server.kill9().unwrap();

    // Nothing is admitted before the policies are listed.
    let flags = ["--store=memory", "--enforce-admission"];
    let server = setup.serve_with_old_roles("enforcing", &flags).await;
    let refused = setup.lease("", &allowed).unwrap_err();
    assert!(refused.contains("policies are not listed yet"), "{refused}");
    setup
        .wait_for_output(&doctor, "all writes are refused")
        .await;
    setup.kubectl(&["apply", "-f", ROLES]);
    setup
        .wait_for_output(&doctor, "enforced: policy short-leases")
        .await;

    for (spec, why) in [
        (other_site, "only for example.com"),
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
        let refused = setup.lease("", &spec).unwrap_err();
        assert!(refused.contains(why), "{spec}: {refused}");
    }
    let manifest = json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyLease",
        "metadata": {"name": "l", "namespace": "crawlers"}, "spec": {"target": "example.net"},
    });
    let applied = setup.bash(&format!(
        "kubectl apply --server-side -f {}",
        setup.file(&manifest)
    ));
    assert!(applied.contains("only for example.com"), "{applied}");
    // The proxy has one slot, which no denied lease has taken.
    assert!(
        setup
            .lease("", &allowed)
            .unwrap()
            .contains(r#""phase":"Bound""#)
    );
    let replace = json!({"spec": {"result": "Error", "then": "Replace"}});
    for (path, body) in [
        ("/l/renew", json!({})),
        ("/l/renew", json!({"kind": ""})),
        ("/l/report", replace),
    ] {
        let refused = setup.post(path, &body).unwrap_err();
        assert!(
            refused.contains("(Forbidden)") && refused.contains("cannot be extended"),
            "{refused}"
        );
    }
    setup
        .post("/l/report", &json!({"spec": {"result": "OK"}}))
        .unwrap();
    let patched = setup.bash(
        r#"kubectl patch pxl l -n crawlers --type=merge -p '{"spec": {"ttlSeconds": 3600}}'"#,
    );
    assert!(patched.contains("immutable"), "{patched}");
    setup.kubectl(&["delete", "pxl", "l", "-n=crawlers"]);

    policies_see_defaults_and_the_holder_but_no_proxy(&setup).await;
    let failure = "policy seen fails, and has the failurePolicy Fail";
    setup.wait_for_output(&doctor, failure).await;
    server
        .wait_for_log("an admission check failed", TIMEOUT)
        .await
        .unwrap();
}

async fn policies_see_defaults_and_the_holder_but_no_proxy(setup: &Setup) {
    let seen = "'ttl %d, holder %s, proxy %s'.format([object.spec.ttlSeconds, \
                object.status.holder.username == request.userInfo.username, has(object.status.proxyURL)])";
    let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["proxyleases"]});
    let validations = json!([{"expression": "false", "messageExpression": seen}, {"expression": "object.missing == 1"}]);
    for (kind, spec) in [
        (
            "ValidatingAdmissionPolicy",
            json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations}),
        ),
        (
            "ValidatingAdmissionPolicyBinding",
            json!({"policyName": "seen", "validationActions": ["Warn"]}),
        ),
    ] {
        let version = "admissionregistration.k8s.io/v1";
        setup.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": "seen"}, "spec": spec}));
    }
    let warning = wait_for("the warning", async || {
        let printed = setup.lease("?dryRun=All", &json!({"target": "example.org"}));
        printed.ok().filter(|text| text.contains("Warning"))
    });
    let warning = warning.await;
    assert!(
        warning.contains("ttl 300, holder true, proxy false"),
        "{warning}"
    );
}
