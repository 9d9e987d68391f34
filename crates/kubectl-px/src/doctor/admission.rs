//! The doctor's check of admission. It asks lease-apiserver which admission policies and webhooks
//! match the lease API, and whether they work. The server's answer is a `LeaseAdmission`, which
//! calls each policy or webhook a *check*. It refuses leases only if it is *enforced*.

mod upgrade;

use crawl_api::lease_admission::{AdmissionCheck, AdmissionImpact, LeaseAdmission, NAME};
use kube::Api;

use super::installation::not_allowed;
use crate::finding::{Finding, Level};
use crate::session::Session;

const SUBJECT: &str = "admission";
const MUTATING_REMEDY: &str =
    "remove leases.crawl.example.com from its rules, see docs/leases/admission.md";

pub(crate) async fn read(session: &Session) -> Vec<Finding> {
    let api: Api<LeaseAdmission> = Api::all(session.client.clone());
    let why = match api.get(NAME).await {
        Ok(admission) if admission.spec.enforces_named_rules => return findings_of(admission),
        Ok(admission) => {
            let coming = upgrade::read(session, &admission).await;
            return findings_of(admission).into_iter().chain(coming).collect();
        },
        // lease-apiserver is not installed, or it is down, which another check reports.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 503) => return Vec::new(),
        Err(kube::Error::Api(status)) if status.code == 403 => {
            return vec![not_allowed(SUBJECT, "get leaseadmissions")];
        },
        Err(kube::Error::Api(status)) => status.message,
        Err(error) => runtime_kit::chain(&error).to_string(),
    };
    vec![Finding::new(
        Level::Note,
        SUBJECT,
        format!("cannot be read: {why}"),
    )]
}

/// Returns summaries, and then a finding for each policy or webhook that fails.
fn findings_of(admission: LeaseAdmission) -> Vec<Finding> {
    let spec = admission.spec;
    let status = admission.status.unwrap_or_default();
    if let Some(why) = &status.problem {
        let finding = if spec.enforced || spec.enforces_named_rules {
            Finding::new(
                Level::Fail,
                SUBJECT,
                format!("all writes are refused: {why}"),
            )
        } else {
            Finding::new(Level::Note, SUBJECT, format!("not enforced, and {why}"))
        };
        return vec![finding.remedy("check that lease-apiserver has the roles that come with it in the chart or the manifests. If the message names an object, correct that object")];
    }
    if status.checks.is_empty() {
        let message = "no policy or webhook matches the lease API";
        return vec![Finding::new(Level::Ok, SUBJECT, message)];
    }
    let is_enforced = |check: &AdmissionCheck| spec.enforced || check.enforced;
    let (enforced, others): (Vec<_>, Vec<_>) =
        status.checks.iter().partition(|check| is_enforced(check));
    let mut findings = Vec::new();
    if !enforced.is_empty() {
        let is_refusing = enforced.iter().copied().any(refuses);
        let level = if is_refusing { Level::Warn } else { Level::Ok };
        let message = format!("enforced: {}", full_names(&enforced));
        findings.push(Finding::new(level, SUBJECT, message));
    }
    if !others.is_empty() {
        let names = full_names(&others);
        let message = format!("these match the lease API, but are not enforced: {names}");
        let remedy = if others.iter().copied().any(may_refuse) {
            "do not enforce them before you have looked at the problems below, see docs/leases/admission.md"
        } else {
            "to enforce rules for all API groups, set leaseApiserver.admission.enforce in the chart, or --enforce-admission, see docs/leases/admission.md"
        };
        findings.push(Finding::new(Level::Warn, SUBJECT, message).remedy(remedy));
    }
    for check in &status.checks {
        findings.extend(describe_failure(check, is_enforced(check)));
    }
    findings
}

/// The finding for a policy or webhook, if it fails.
fn describe_failure(check: &AdmissionCheck, is_enforced: bool) -> Option<Finding> {
    let why = check.problem.as_ref()?;
    let policy = if check.ignores_failures {
        "Ignore"
    } else {
        "Fail"
    };
    let (level, effect) = if refuses(check) && is_enforced {
        (Level::Fail, ", so it refuses leases")
    } else if refuses(check) {
        (Level::Warn, ", so it would refuse leases")
    } else if !may_refuse(check) {
        (Level::Warn, "")
    } else if is_enforced {
        (Level::Warn, ", so it may refuse some leases")
    } else {
        (
            Level::Warn,
            ", so it would refuse leases for which it fails",
        )
    };
    let name = full_name(check);
    let message = format!("{name} fails, and has the failurePolicy {policy}{effect}: {why}");
    let remedy = if check.kind.starts_with("mutating") {
        MUTATING_REMEDY
    } else if check.kind == "webhook" {
        "make sure that lease-apiserver can call it, or exclude the lease API from its rules. A past failure is shown for an \
         hour, see docs/leases/admission.md"
    } else {
        "correct it, or exclude the lease API from its rules. If its parameters are forbidden, list them in \
         leaseApiserver.admission.params and set grantParams. Without Helm, give the ServiceAccount lease-apiserver a role \
         with get and list on them. A past failure is shown for an hour, see docs/leases/admission.md"
    };
    Some(Finding::new(level, SUBJECT, message).remedy(remedy))
}

fn full_names(checks: &[&AdmissionCheck]) -> String {
    let names: Vec<_> = checks.iter().copied().map(full_name).collect();
    names.join(", ")
}

fn full_name(check: &AdmissionCheck) -> String {
    format!("{} {}", check.kind, check.name)
}

/// Whether the server knows that a problem of the check refuses leases.
fn refuses(check: &AdmissionCheck) -> bool {
    check.impact == Some(AdmissionImpact::Refuses)
}

/// Whether a problem of the check can refuse any lease.
fn may_refuse(check: &AdmissionCheck) -> bool {
    refuses(check) || check.impact == Some(AdmissionImpact::MayRefuse)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn findings(enforced: bool, status: &Value) -> Vec<(Level, String)> {
        let admission = json!({"metadata": {}, "spec": {"enforced": enforced}, "status": status});
        let findings = findings_of(serde_json::from_value(admission).unwrap());
        findings.into_iter().map(|f| (f.level, f.message)).collect()
    }

    #[test]
    fn unlisted_policies_are_a_failure_only_if_they_are_enforced() {
        let status = json!({"problem": "forbidden", "checks": []});
        for (enforced, expected) in [(true, Level::Fail), (false, Level::Note)] {
            let (level, _) = findings(enforced, &status).remove(0);
            assert_eq!(level, expected);
        }
    }

    #[test]
    fn a_failure_that_is_ignored_is_shown() {
        let check = json!({"kind": "webhook", "name": "a/b", "ignoresFailures": true, "problem": "timeout",
            "impact": "NoRefusal"});
        let failure = "webhook a/b fails, and has the failurePolicy Ignore: timeout";
        assert_eq!(
            findings(true, &json!({"checks": [check]})),
            [
                (Level::Ok, "enforced: webhook a/b".to_owned()),
                (Level::Warn, failure.to_owned())
            ]
        );
    }
}
