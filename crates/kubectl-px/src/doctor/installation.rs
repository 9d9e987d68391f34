//! `kubectl px doctor` without a name: checks the APIService, the store of lease-apiserver, and the
//! operator's leader and admin endpoint. [`fleet_survey`] adds the proxies and pools.

mod autoscalers;
mod crawls;
mod fleet_survey;
mod opening;

use crawl_api::names;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::Api;
use kube::api::ListParams;
use runtime_kit::shell;
use runtime_kit::{Clock, SystemClock, chain};

pub(crate) use self::fleet_survey::Fleet;
use self::fleet_survey::examine_fleet;
use super::admin_api::{self, AdminApi};
use super::admission;
use crate::error::Error;
use crate::finding::{Finding, Level, Remedy, Topic, worst_level};
use crate::session::Session;

/// Runs all checks of the installation. With `all_namespaces`, they cover all that the user may
/// read, and otherwise the namespace of the session.
pub(crate) async fn check(
    session: &Session,
    all_namespaces: bool,
    operator_namespace: &str,
    operator_url: Option<&str>,
) -> Result<Vec<Finding>, Error> {
    let (mut findings, can_lease) = Box::pin(check_servers(session, operator_namespace)).await;
    let fleet = examine_fleet(session, all_namespaces, operator_namespace, can_lease);
    findings.extend(Box::pin(fleet).await?);
    if can_lease {
        findings.extend(Box::pin(crawls::check_crawls(session, all_namespaces)).await);
    }
    findings.extend(check_operator(session, operator_namespace, operator_url).await);
    Ok(findings)
}

/// Checks lease-apiserver, its admission and the operator's leader. The second result is false if a
/// finding says why no pool can grant a lease.
pub(crate) async fn check_servers(
    session: &Session,
    operator_namespace: &str,
) -> (Vec<Finding>, bool) {
    let mut findings = vec![
        read_api_service(session).await,
        read_lease_store(session).await,
    ];
    for finding in findings.iter_mut().filter(|it| !it.is_unchecked()) {
        finding.topic = Topic::LeaseApi;
    }
    let admission = admission::read(session).await;
    // This is decided before the leader's finding is added, because leases are granted without it.
    let can_lease = worst_level(&findings).max(worst_level(&admission)) < Level::Fail;
    findings.push(read_leader(session, operator_namespace).await);
    findings.extend(admission);
    (findings, can_lease)
}

pub(crate) fn unreadable_object(message: String) -> Finding {
    Finding::new(Level::Fail, "unreadable", message)
        .remedy("correct the field with kubectl edit, see docs/reference/conditions.md")
}

async fn read_api_service(session: &Session) -> Finding {
    match session.lease_api_service().await {
        Ok(service) => check_api_service(service.as_ref()),
        Err(error) => not_readable("APIService", &error),
    }
}

/// Checks that lease-apiserver can read its store, by listing one ProxyEndpoint.
async fn read_lease_store(session: &Session) -> Finding {
    let endpoints: Api<ProxyEndpoint> = session.api();
    match endpoints.list(&ListParams::default().limit(1)).await {
        Ok(_) => Finding::new(Level::Ok, "store", "lease-apiserver can read its store"),
        Err(kube::Error::Api(status)) if status.code == 403 => {
            not_allowed("store", "list proxyendpoints")
        },
        Err(error) => Finding::new(Level::Fail, "store", chain(&error).to_string())
            .remedy("look at the logs of lease-apiserver, and at its /readyz?verbose"),
    }
}

/// Checks that a replica of the operator is the leader. The `Lease` here is Kubernetes' own, for
/// leader election.
async fn read_leader(session: &Session, namespace: &str) -> Finding {
    match read_leader_lease(session, namespace).await {
        Ok(lease) => check_leader(lease.as_ref(), namespace, SystemClock::new().now()),
        Err(error) => not_readable("proxy-operator", &error),
    }
}

async fn read_leader_lease(session: &Session, namespace: &str) -> Result<Option<Lease>, Error> {
    let leases: Api<Lease> = Api::namespaced(session.client.clone(), namespace);
    let lease = session.request("get", async || leases.get_opt("proxy-operator").await);
    lease.await
}

/// Returns the advice on how to reach the admin endpoint of the operator's leader.
pub(super) async fn how_to_connect(session: &Session, namespace: &str) -> String {
    let lease = read_leader_lease(session, namespace).await.ok().flatten();
    let leader = lease.and_then(|lease| lease.spec?.holder_identity);
    let target = match leader.filter(|leader| !leader.is_empty()) {
        Some(leader) => format!("pod/{}", pod_of(&leader)),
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

fn not_readable(subject: &str, error: &Error) -> Finding {
    if error.is_forbidden() {
        return not_allowed(subject, "read its state");
    }
    Finding::new(Level::Note, subject, format!("cannot be read: {error}"))
        .about(Topic::Unchecked, [])
}

pub(super) fn not_allowed(subject: &str, action: &str) -> Finding {
    let message = format!("not checked, because you may not {action}");
    Finding::new(Level::Note, subject, message).about(Topic::Unchecked, [])
}

fn check_api_service(service: Option<&APIService>) -> Finding {
    let name = names::LEASES_API_SERVICE;
    let Some(service) = service else {
        return Finding::new(
            Level::Fail,
            "APIService",
            format!("{name} does not exist, so nobody can lease proxies"),
        )
        .remedy(Remedy::run(
            "install it, with `helm upgrade` if you have a Helm release, and otherwise as in docs/start/install.md",
            "kubectl apply -f manifests/install.yaml",
        ));
    };
    let available = service
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .find(|condition| condition.type_ == "Available");
    match available {
        Some(available) if available.status == "True" => {
            Finding::new(Level::Ok, "APIService", format!("{name} is available"))
        },
        Some(available) => {
            let reason = available.reason.as_deref().unwrap_or_default();
            let message = available.message.as_deref().unwrap_or_default();
            Finding::new(
                Level::Fail,
                "APIService",
                format!(
                    "{name} is not available, so nobody can lease proxies, and no namespace of the cluster \
                     can be deleted: {reason}: {message}"
                ),
            )
            // The delete command is not offered for copying, as `Remedy::run` would do, because it
            // mends nothing and ends running crawls.
            .remedy(format!(
                "check that lease-apiserver runs, that its Service selects it, and that no network policy or \
                 firewall blocks kube-apiserver. If a namespace cannot wait, read \
                 docs/operate/runbook.md#the-lease-api-is-down and run `kubectl delete apiservice {name}`"
            ))
        },
        None => Finding::new(
            Level::Warn,
            "APIService",
            format!("kube-apiserver has not checked {name} yet"),
        ),
    }
}

/// The age of its Lease at which the leader counts as dead. It renews every few seconds, but its clock may differ from ours.
const LEADER_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);

fn check_leader(lease: Option<&Lease>, namespace: &str, now: Timestamp) -> Finding {
    let subject = "proxy-operator";
    let spec = lease.and_then(|lease| lease.spec.as_ref());
    let holder = spec.and_then(|spec| spec.holder_identity.as_deref());
    let Some(holder) = holder.filter(|holder| !holder.is_empty()) else {
        return Finding::new(
            Level::Warn,
            subject,
            format!("no replica is the leader: the Lease proxy-operator in namespace {namespace} has no holder"),
        )
        .remedy(
            "start proxy-operator, or set its namespace with --operator-namespace. If it runs with --no-leader-elect, remove \
             that flag: only the Lease shows that it is running",
        );
    };
    let renewed = spec
        .and_then(|spec| spec.renew_time.as_ref())
        .map(|time| time.0);
    match renewed {
        Some(renewed) if now.duration_since(renewed) <= LEADER_TIMEOUT => {
            Finding::new(Level::Ok, subject, format!("{holder} is the leader"))
        },
        Some(renewed) => Finding::new(
            Level::Fail,
            subject,
            format!("the leader {holder} has not renewed its Lease since {renewed}, so nothing is reconciled"),
        )
        .remedy(Remedy::run(
            "check that the operator runs, and look at its log",
            format!("kubectl get pods -n {}", shell::word(namespace)),
        )),
        None => Finding::new(
            Level::Warn,
            subject,
            format!("the leader {holder} has never renewed its Lease"),
        ),
    }
}

/// Asks the operator's admin endpoint about the cloud accounts, and about instances without a
/// Proxy. Only the operator can see those.
async fn check_operator(session: &Session, namespace: &str, url: Option<&str>) -> Vec<Finding> {
    let Some(url) = url else {
        let message =
            "accounts and orphaned instances were not checked: only the operator can do that";
        let finding = Finding::new(Level::Note, "operator", message);
        return vec![finding.remedy(how_to_connect(session, namespace).await)];
    };
    let admin_api = match AdminApi::new(url) {
        Ok(admin_api) => admin_api,
        Err(error) => {
            let message = format!("{url}: {error}");
            return vec![Finding::new(Level::Warn, "operator", message)];
        },
    };
    let mut findings = admin_api::check_accounts(&admin_api).await;
    findings.extend(admin_api::check_orphans(&admin_api).await);
    findings
}

#[cfg(test)]
#[path = "installation_tests.rs"]
mod tests;
