//! Checks that the operator works. Only the operator writes the health of proxies and pools, so
//! without it their status is merely the last one known.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use runtime_kit::{Clock, SystemClock, shell};

use super::installation::{explained_by, not_readable};
use super::workload::{self, has_flag, is_ready};
use crate::error::Error;
use crate::finding::{Finding, Level, Remedy, Topic};
use crate::secret_bindings::OPERATOR;
use crate::session::Session;

/// The age of its Lease at which the leader counts as dead. It renews every few seconds, but its
/// clock may differ from ours.
const LEADER_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);
const EFFECT: &str = "nothing is probed, replaced or scaled, and no login ends";

/// Checks that a replica of the operator is the leader, and otherwise finds the cause. The `Lease`
/// here is Kubernetes' own, for leader election.
pub(super) async fn check(session: &Session, namespace: &str) -> Vec<Finding> {
    let session = session.in_namespace(namespace);
    let lease = Box::pin(session.find::<Lease>(OPERATOR)).await;
    let pods = Box::pin(workload::read_pods(&session, OPERATOR)).await;
    let finding = match lease {
        Ok(lease) => {
            let pods = pods.as_deref().unwrap_or_default();
            check_leader(lease.as_ref(), pods, namespace, SystemClock::new().now())
        },
        Err(error) => Box::pin(check_pods(&session, pods.as_deref().ok(), &error)).await,
    };
    if finding.level < Level::Fail {
        return vec![finding];
    }
    let causes = Box::pin(workload::find_causes(&session, OPERATOR, pods)).await;
    explained_by(causes, vec![finding], Topic::Operator)
}

/// Whether these findings say that the operator does not work.
pub(crate) fn is_operator_down(findings: &[Finding]) -> bool {
    let mut findings = findings.iter();
    findings.any(|finding| finding.topic == Topic::Operator && finding.level == Level::Fail)
}

/// Like [`is_operator_down`], but `None` if the operator could not be checked.
pub(super) fn is_status_outdated(findings: &[Finding]) -> Option<bool> {
    let is_down = is_operator_down(findings);
    let is_unchecked = |finding: &Finding| finding.subject == OPERATOR && finding.is_unchecked();
    (is_down || !findings.iter().any(is_unchecked)).then_some(is_down)
}

/// Judges the operator by its pods alone, because the role `view` does not include Leases. `error`
/// says why the Lease is unknown.
async fn check_pods(session: &Session, pods: Option<&[Pod]>, error: &Error) -> Finding {
    if let Some(pod) = pods.into_iter().flatten().find(|pod| is_ready(pod)) {
        return Finding::new(
            Level::Ok,
            OPERATOR,
            format!("pod {} is ready", pod.name_any()),
        );
    }
    // Without a Deployment, the operator may run outside the cluster.
    let should_have_pods = match pods {
        Some([]) => matches!(session.find::<Deployment>(OPERATOR).await, Ok(Some(_))),
        Some(_) => true,
        None => false,
    };
    if should_have_pods {
        return Finding::new(
            Level::Fail,
            OPERATOR,
            format!("no pod is ready, so {EFFECT}"),
        );
    }
    let mut finding = not_readable(OPERATOR, error);
    finding
        .message
        .push_str(". The health of proxies is current only if it runs");
    finding
}

fn check_leader(lease: Option<&Lease>, pods: &[Pod], namespace: &str, now: Timestamp) -> Finding {
    let why_none = match find_leader(lease, pods, namespace, now) {
        Ok(leader) => return Finding::new(Level::Ok, OPERATOR, format!("{leader} is the leader")),
        Err(why_none) => why_none,
    };
    let namespace = shell::word(namespace);
    let Some(pod) = pods.iter().find(|pod| is_ready(pod)) else {
        let message = format!("no replica is the leader, so {EFFECT}: {why_none}");
        let remedy = Remedy::run(
            "check that the operator runs",
            format!("kubectl get pods -n {namespace}"),
        );
        return Finding::new(Level::Fail, OPERATOR, message).remedy(remedy);
    };
    let name = pod.name_any();
    if has_flag(pod, "--no-leader-elect") {
        let message = format!("pod {name} is ready, and runs without leader election");
        return Finding::new(Level::Ok, OPERATOR, message);
    }
    let message =
        format!("no replica is the leader, but pod {name} is ready to take over: {why_none}");
    let advice = "until it does, the health of proxies is not updated. If that takes more than a minute, read its log";
    let remedy = Remedy::run(advice, format!("kubectl logs {name} -n {namespace}"));
    let finding = Finding::new(Level::Warn, OPERATOR, message).remedy(remedy);
    finding.about(Topic::Operator, [])
}

/// Returns the identity of the leader, or the words that say why there is none.
fn find_leader<'a>(
    lease: Option<&'a Lease>,
    pods: &[Pod],
    namespace: &str,
    now: Timestamp,
) -> Result<&'a str, String> {
    let Some(holder) = lease.and_then(holder_of) else {
        return Err(format!(
            "the Lease {OPERATOR} in namespace {namespace} has no holder"
        ));
    };
    let Some(renewed) = lease.and_then(|lease| lease.spec.as_ref()?.renew_time.as_ref()) else {
        return Err(format!("{holder} has never renewed its Lease"));
    };
    if now.duration_since(renewed.0) > LEADER_TIMEOUT {
        return Err(format!(
            "{holder} has not renewed its Lease since {}",
            renewed.0
        ));
    }
    // A leader that crashes again and again can keep its Lease fresh.
    if pods
        .iter()
        .any(|pod| pod.name_any() == pod_of(holder) && !is_ready(pod))
    {
        return Err(format!("{holder} has the Lease, but its pod is not ready"));
    }
    Ok(holder)
}

fn holder_of(lease: &Lease) -> Option<&str> {
    let holder = lease.spec.as_ref()?.holder_identity.as_deref();
    holder.filter(|holder| !holder.is_empty())
}

/// Returns the advice on how to reach the admin endpoint of the operator's leader.
pub(super) async fn how_to_connect(session: &Session, namespace: &str) -> String {
    let session = session.in_namespace(namespace);
    let lease = session.find::<Lease>(OPERATOR).await.ok().flatten();
    let target = match lease.as_ref().and_then(holder_of) {
        Some(leader) => format!("pod/{}", pod_of(leader)),
        None => "deployment/proxy-operator".to_owned(),
    };
    format!(
        "add --operator-url http://127.0.0.1:8081 while this runs: kubectl port-forward -n {} {} 8081",
        shell::word(namespace),
        shell::word(&target)
    )
}

/// Returns the pod of a leader, whose identity is the name of its pod, an underscore and a random
/// suffix.
fn pod_of(identity: &str) -> &str {
    identity.split_once('_').map_or(identity, |(pod, _)| pod)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, ready: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"containers": [{"name": OPERATOR}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    }

    /// The level of the finding at noon, if the pod `a` has renewed the Lease at this time.
    fn level(renewed: Option<&str>, pods: &[Value]) -> Level {
        let lease: Option<Lease> = renewed.map(|time| {
            let spec = json!({"holderIdentity": "a_01", "renewTime": format!("2030-01-01T{time}.000000Z")});
            serde_json::from_value(json!({"spec": spec})).expect("a Lease")
        });
        let pods: Vec<Pod> = serde_json::from_value(json!(pods)).expect("pods");
        let noon = "2030-01-01T12:00:00Z".parse().expect("a time");
        check_leader(lease.as_ref(), &pods, "x", noon).level
    }

    #[test]
    fn no_leader_is_a_failure_unless_a_pod_is_ready() {
        let mut alone = pod("b", "True");
        alone["spec"]["containers"][0]["args"] = json!(["--no-leader-elect"]);
        let mut leaving = pod("b", "True");
        leaving["metadata"]["deletionTimestamp"] = json!("2030-01-01T12:00:00Z");
        for renewed in [None, Some("11:55:00")] {
            assert_eq!(level(renewed, &[]), Level::Fail);
            assert_eq!(
                level(renewed, &[pod("a", "False"), leaving.clone()]),
                Level::Fail
            );
            assert_eq!(
                level(renewed, &[pod("a", "False"), pod("b", "True")]),
                Level::Warn
            );
            assert_eq!(level(renewed, std::slice::from_ref(&alone)), Level::Ok);
        }
    }

    #[test]
    fn a_fresh_lease_counts_unless_the_pod_of_its_holder_has_failed() {
        let fresh = Some("11:59:30");
        assert_eq!(level(fresh, &[]), Level::Ok);
        assert_eq!(
            level(fresh, &[pod("a", "True"), pod("b", "False")]),
            Level::Ok
        );
        assert_eq!(
            level(fresh, &[pod("a", "False"), pod("b", "False")]),
            Level::Fail
        );
    }

    #[test]
    fn the_port_is_forwarded_to_the_pod_of_the_leader() {
        let config =
            runtime_kit::leader::LeaderConfig::new("x", "proxy-operator", "operator-7d9-abc");
        assert_eq!(pod_of(&config.identity), "operator-7d9-abc");
        assert_eq!(pod_of("operator-0"), "operator-0");
    }
}
