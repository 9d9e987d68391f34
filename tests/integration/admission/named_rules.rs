//! Tests which policies and webhooks apply by default, and which need `--enforce-admission`.
//!
//! Each case refuses leases for a site of its own, so that one cluster can have all cases at once.

use serde_json::{Value, json};

use super::{ADMISSION, GROUP, Setup, merged, new_leases};
use crate::support::{serve_leases, wait_for};

/// When a case refuses its lease.
#[derive(Clone, Copy, PartialEq)]
enum Refuses {
    Always,
    WithSwitch,
    Never,
}

fn site_of(case: &str) -> String {
    format!("{case}.example")
}

/// The `matchConditions` that select the lease of a case.
fn conditions(case: &str) -> Value {
    let site = site_of(case);
    let expression =
        format!("request.kind.kind == 'ProxyLease' && object.spec.?target.orValue('') == '{site}'");
    json!([{"name": "site", "expression": expression}])
}

fn with_rules(rules: &[Value]) -> Value {
    json!({"resourceRules": rules})
}

/// A rule for everything in a group.
fn everything(group: &str) -> Value {
    json!({"apiGroups": [group], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"]})
}

fn renewals() -> Value {
    merged(
        new_leases(GROUP),
        &json!({"resources": ["proxyleases/renew"]}),
    )
}

/// Applies validating policies, and returns their cases.
fn apply_policies(setup: &Setup) -> Vec<(&'static str, Refuses)> {
    let named = with_rules(&[new_leases(GROUP)]);
    let wildcard = with_rules(&[new_leases("*")]);
    let excluding = |group| json!({"excludeResourceRules": [new_leases(group)]});
    let excluding_renewals = json!({"excludeResourceRules": [renewals()]});
    let both = with_rules(&[everything("*"), new_leases(GROUP)]);
    let other_named = with_rules(&[renewals(), new_leases("*")]);
    let all = json!({});
    let cases = [
        ("named", &named, &all, Refuses::Always),
        (
            "group",
            &with_rules(&[everything(GROUP)]),
            &all,
            Refuses::Always,
        ),
        ("both", &both, &all, Refuses::Always),
        ("named-by-binding", &wildcard, &named, Refuses::Always),
        ("wildcard-binding", &named, &wildcard, Refuses::Always),
        ("wildcard", &wildcard, &all, Refuses::WithSwitch),
        ("other-named", &other_named, &all, Refuses::WithSwitch),
        (
            "named-exception",
            &wildcard,
            &excluding_renewals,
            Refuses::WithSwitch,
        ),
        ("excluded", &named, &excluding(GROUP), Refuses::Never),
        (
            "excluded-by-wildcard",
            &named,
            &excluding("*"),
            Refuses::Never,
        ),
    ];
    let mut applied = Vec::new();
    for (case, of_policy, of_binding, refuses) in cases {
        let policy = json!({
            "matchConstraints": of_policy, "matchConditions": conditions(case), "validations": [{"expression": "false"}],
        });
        setup.apply_policy(case, &policy, &json!({"matchResources": of_binding}));
        applied.push((case, refuses));
    }
    applied
}

/// Applies mutating policies, and returns their cases.
fn apply_mutating_policies(setup: &Setup) -> Vec<(&'static str, Refuses)> {
    let cases = [
        ("changes", GROUP, "Fail", Refuses::Always),
        ("changes-ignored", GROUP, "Ignore", Refuses::Never),
        ("changes-all", "*", "Fail", Refuses::Never),
    ];
    let mut applied = Vec::new();
    for (case, group, failure_policy, refuses) in cases {
        let expression = "Object{metadata: Object.metadata{labels: {'a': 'b'}}}";
        let policy = json!({
            "matchConstraints": with_rules(&[new_leases(group)]), "matchConditions": conditions(case),
            "failurePolicy": failure_policy, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}],
        });
        for (kind, spec) in [
            ("MutatingAdmissionPolicy", policy),
            (
                "MutatingAdmissionPolicyBinding",
                json!({"policyName": case}),
            ),
        ] {
            setup.apply(&json!({"apiVersion": ADMISSION, "kind": kind, "metadata": {"name": case}, "spec": spec}));
        }
        applied.push((case, refuses));
    }
    applied
}

/// Applies one configuration of each sort, whose webhooks cannot be reached. Returns their cases.
fn apply_webhooks(setup: &Setup) -> Vec<(&'static str, Refuses)> {
    let url = format!("https://127.0.0.1:{}/", setup.cluster.free_port().unwrap());
    let validating = [
        ("hook", GROUP, "Fail", Refuses::Always),
        ("hook-ignored", GROUP, "Ignore", Refuses::Never),
        ("hook-all", "*", "Fail", Refuses::WithSwitch),
    ];
    let mutating = [
        ("patch", GROUP, "Fail", Refuses::Always),
        ("patch-ignored", GROUP, "Ignore", Refuses::Never),
        ("patch-all", "*", "Fail", Refuses::Never),
    ];
    let mut applied = Vec::new();
    for (kind, cases) in [
        ("ValidatingWebhookConfiguration", validating),
        ("MutatingWebhookConfiguration", mutating),
    ] {
        let webhooks = cases.map(|(case, group, failure_policy, _)| {
            json!({
                "name": format!("{case}.example.com"), "rules": [new_leases(group)], "matchConditions": conditions(case),
                "failurePolicy": failure_policy, "clientConfig": {"url": url}, "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
            })
        });
        setup.apply(&json!({"apiVersion": ADMISSION, "kind": kind, "metadata": {"name": "w"}, "webhooks": webhooks}));
        applied.extend(cases.map(|(case, _, _, refuses)| (case, refuses)));
    }
    applied
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane; needs: pinned-kubernetes"]
async fn rules_that_name_the_group_always_apply_and_wildcards_need_the_switch() {
    let setup = Setup::start(GROUP).await;
    let cases = [
        apply_policies(&setup),
        apply_mutating_policies(&setup),
        apply_webhooks(&setup),
    ]
    .concat();
    let dry_run = |case: &str| setup.create_lease("?dryRun=All", &json!({"target": site_of(case)}));

    for has_switch in [false, true] {
        let switch = format!("--enforce-admission={has_switch}");
        let name = format!("switch-{has_switch}");
        let server = serve_leases(&setup.cluster, &name, &["--store=memory", &switch]).await;
        // The first lease that the server grants must already have been checked.
        wait_for("a lease", async || {
            assert!(dry_run("named").is_err());
            dry_run("free").ok()
        })
        .await;
        for &(case, refuses) in &cases {
            let result = dry_run(case);
            if refuses == Refuses::Always || (refuses == Refuses::WithSwitch && has_switch) {
                let refusal = result.expect_err(case);
                let is_own = refusal.contains(&format!("'{case}'"))
                    || refusal.contains(&format!("{case}.example.com"));
                assert!(is_own, "{case}: {refusal}");
            } else {
                result.expect(case);
            }
        }
        for case in ["changes", "patch"] {
            let refusal = dry_run(case).unwrap_err();
            assert!(refusal.contains("cannot run mutating"), "{refusal}");
        }
        let findings = json!(setup.findings()).to_string();
        for expected in [
            "mutating policy changes fails, and has the failurePolicy Fail",
            "mutating webhook w/patch.example.com fails, and has the failurePolicy Fail, so it refuses leases",
        ] {
            assert!(findings.contains(expected), "{findings}");
        }
        let unenforced =
            "not enforced: policy named-exception, policy wildcard, webhook w/hook-all.example.com";
        assert_eq!(findings.contains(unenforced), !has_switch, "{findings}");
        server.kill9().unwrap();
    }
}
