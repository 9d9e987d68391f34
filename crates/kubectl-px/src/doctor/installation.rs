//! `kubectl px doctor` without a name: checks the APIService, the store of lease-apiserver, and the
//! operator with its admin endpoint. [`fleet_survey`] adds the proxies and pools.

mod autoscalers;
mod crawls;
mod fleet_survey;
mod opening;

use crawl_api::names;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::Api;
use kube::api::ListParams;
use runtime_kit::chain;

pub(crate) use self::fleet_survey::Fleet;
use self::fleet_survey::examine_fleet;
use super::admin_api::{self, AdminApi};
use super::operator::{self, how_to_connect, is_operator_down};
use super::{admission, workload};
use crate::error::Error;
use crate::finding::{Finding, Level, Remedy, Topic, worst_level};
use crate::secret_bindings::LEASE_APISERVER;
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
    let is_outdated = is_operator_down(&findings);
    let fleet = examine_fleet(
        session,
        all_namespaces,
        operator_namespace,
        can_lease,
        is_outdated,
    );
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
    let mut findings = Box::pin(check_lease_api(session, operator_namespace)).await;
    let admission = admission::read(session).await;
    // This is decided before the leader's finding is added, because leases are granted without it.
    let can_lease = worst_level(&findings).max(worst_level(&admission)) < Level::Fail;
    findings.extend(Box::pin(operator::check(session, operator_namespace)).await);
    findings.extend(admission);
    (findings, can_lease)
}

/// The findings about the two servers that matter for a single pool or proxy: why one is dead, or
/// that this could not be checked.
pub(super) async fn find_dead_servers(session: &Session, operator_namespace: &str) -> Vec<Finding> {
    let mut findings = Box::pin(check_lease_api(session, operator_namespace)).await;
    findings.retain(|finding| finding.subject == LEASE_APISERVER);
    findings.extend(Box::pin(operator::check(session, operator_namespace)).await);
    findings.retain(|finding| finding.level > Level::Ok);
    findings
}

/// Puts the causes of a dead server before their effects, and gives all failures this topic. If a
/// cause is known, its remedy replaces the guesses of the effects.
pub(super) fn explained_by(
    causes: Vec<Finding>,
    mut effects: Vec<Finding>,
    topic: Topic,
) -> Vec<Finding> {
    let (mut findings, notes): (Vec<_>, Vec<_>) =
        causes.into_iter().partition(|it| it.level == Level::Fail);
    if !findings.is_empty() {
        for effect in effects.iter_mut().filter(|it| it.level == Level::Fail) {
            effect.remedy = Some("remove the cause above".into());
        }
    }
    findings.extend(effects);
    findings.extend(notes);
    for finding in findings.iter_mut().filter(|it| !it.is_unchecked()) {
        finding.topic = topic;
    }
    findings
}

pub(crate) fn unreadable_object(message: String) -> Finding {
    Finding::new(Level::Fail, "unreadable", message)
        .remedy("correct the field with kubectl edit, see docs/reference/conditions.md")
}

/// Checks the APIService and the store, and finds the cause if one of them fails.
async fn check_lease_api(session: &Session, operator_namespace: &str) -> Vec<Finding> {
    let service = session.lease_api_service().await;
    let registration = match &service {
        Ok(service) => check_api_service(service.as_ref()),
        Err(error) => not_readable("APIService", error),
    };
    let effects = vec![registration, read_lease_store(session).await];
    let mut causes = Vec::new();
    // Without an APIService, the server cannot start, so its pods would only mislead.
    if worst_level(&effects) == Level::Fail && !matches!(service, Ok(None)) {
        let session = session.in_namespace(operator_namespace);
        let pods = Box::pin(workload::read_pods(&session, LEASE_APISERVER)).await;
        causes = Box::pin(workload::find_causes(&session, LEASE_APISERVER, pods)).await;
    }
    explained_by(causes, effects, Topic::LeaseApi)
}

/// Checks that lease-apiserver can read its store, by listing one ProxyEndpoint.
async fn read_lease_store(session: &Session) -> Finding {
    let endpoints: Api<ProxyEndpoint> = session.api();
    match endpoints.list(&ListParams::default().limit(1)).await {
        Ok(_) => Finding::new(Level::Ok, "store", "lease-apiserver can read its store"),
        Err(kube::Error::Api(status)) if status.code == 403 => {
            not_allowed("store", "list proxyendpoints")
        },
        Err(error) => {
            let cause = chain(&error);
            let message = format!("lease-apiserver is down or cannot read its store: {cause}");
            Finding::new(Level::Fail, "store", message)
                .remedy("look at the logs of lease-apiserver, and at its /readyz?verbose")
        },
    }
}

pub(super) fn not_readable(subject: &str, error: &Error) -> Finding {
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
            .remedy(
                "check that the Service of lease-apiserver selects its pod, and that no network policy or \
                 firewall blocks kube-apiserver. See docs/operate/runbook.md#the-lease-api-is-down",
            )
        },
        None => Finding::new(
            Level::Warn,
            "APIService",
            format!("kube-apiserver has not checked {name} yet"),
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
