//! Tells an administrator which policies and webhooks an upgrade of lease-apiserver will enforce.
//!
//! A server before 0.9.0 does not say whose rules name the lease API, and knows nothing of mutating
//! admission. So this module reads the cluster's objects itself.

use crawl_api::lease::LEASE_GROUP;
use crawl_api::lease_admission::LeaseAdmission;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, ResourceExt};
use serde_json::Value;

use super::{MUTATING_REMEDY, SUBJECT};
use crate::finding::{Finding, Level};
use crate::session::Session;

/// A policy or webhook whose rules name the lease API.
struct Named {
    /// Its kind and name, as the other findings have them.
    name: String,
    ignores_failures: bool,
}

/// The findings for a server that does not yet enforce all rules that name its API group.
pub(super) async fn read(session: &Session, admission: &LeaseAdmission) -> Vec<Finding> {
    let both = futures::future::try_join(
        read_named(session, "Validating", ""),
        read_named(session, "Mutating", "mutating "),
    );
    match Box::pin(both).await {
        Ok((validating, mutating)) => findings_of(admission, validating, &mutating),
        Err(error) => {
            let why = runtime_kit::chain(&error);
            let message =
                format!("cannot tell what an upgrade of lease-apiserver will enforce: {why}");
            vec![Finding::new(Level::Note, SUBJECT, message)]
        },
    }
}

fn findings_of(
    admission: &LeaseAdmission,
    validating: Vec<Named>,
    mutating: &[Named],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !admission.spec.enforced && !validating.is_empty() {
        let names: Vec<_> = validating.into_iter().map(|named| named.name).collect();
        let message = format!(
            "these name the lease API, so lease-apiserver will enforce them after its upgrade: {}",
            names.join(", ")
        );
        let remedy = "before you upgrade, mend the problems that are shown for them, and check that they allow your leases, see docs/leases/admission.md";
        findings.push(Finding::new(Level::Warn, SUBJECT, message).remedy(remedy));
    }
    for Named { name, .. } in mutating.iter().filter(|named| !named.ignores_failures) {
        let message = format!(
            "{name} names the lease API, and has the failurePolicy Fail. lease-apiserver cannot run it, so after its upgrade it will refuse the requests that match"
        );
        findings.push(Finding::new(Level::Warn, SUBJECT, message).remedy(MUTATING_REMEDY));
    }
    findings
}

/// Reads the policies and webhooks whose kinds begin with `sort`. Their names get a `prefix`.
async fn read_named(session: &Session, sort: &str, prefix: &str) -> kube::Result<Vec<Named>> {
    let policies = list(session, &format!("{sort}AdmissionPolicy")).await?;
    let bindings = list(session, &format!("{sort}AdmissionPolicyBinding")).await?;
    let configurations = list(session, &format!("{sort}WebhookConfiguration")).await?;
    let mut found = Vec::new();
    for policy in &policies {
        let name = policy.name_any();
        let spec = &policy.data["spec"];
        let rules = &spec["matchConstraints"]["resourceRules"];
        let mut own_bindings = bindings
            .iter()
            .map(|binding| &binding.data["spec"])
            .filter(|binding| binding["policyName"] == name);
        if own_bindings
            .any(|binding| name_leases(rules, &binding["matchResources"]["resourceRules"]))
        {
            found.push(Named {
                name: format!("{prefix}policy {name}"),
                ignores_failures: spec["failurePolicy"] == "Ignore",
            });
        }
    }
    for configuration in &configurations {
        for webhook in items(&configuration.data["webhooks"]) {
            if has_group(&webhook["rules"], LEASE_GROUP) {
                let name = webhook["name"].as_str().unwrap_or_default();
                found.push(Named {
                    name: format!("{prefix}webhook {}/{name}", configuration.name_any()),
                    ignores_failures: webhook["failurePolicy"] == "Ignore",
                });
            }
        }
    }
    Ok(found)
}

/// Lists a kind in the newest version that the cluster serves. There may be none.
async fn list(session: &Session, kind: &str) -> kube::Result<Vec<DynamicObject>> {
    for version in ["v1", "v1beta1"] {
        let gvk = GroupVersionKind::gvk("admissionregistration.k8s.io", version, kind);
        let api = Api::all_with(session.client.clone(), &ApiResource::from_gvk(&gvk));
        match api.list(&ListParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {},
            listed => return listed.map(|list| list.items),
        }
    }
    Ok(Vec::new())
}

/// Whether the rules of a policy and of its binding both match the lease API, and one of them names it.
fn name_leases(of_policy: &Value, of_binding: &Value) -> bool {
    let is_named = |rules| has_group(rules, LEASE_GROUP);
    let matches = |rules| is_named(rules) || has_group(rules, "*") || items(rules).is_empty();
    matches(of_policy) && matches(of_binding) && (is_named(of_policy) || is_named(of_binding))
}

fn has_group(rules: &Value, group: &str) -> bool {
    items(rules)
        .iter()
        .flat_map(|rule| items(&rule["apiGroups"]))
        .any(|entry| entry == group)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
