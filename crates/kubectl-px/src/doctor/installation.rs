//! `kubectl px doctor`: checks the installation, the cloud accounts, and all proxies and pools.

use std::collections::BTreeMap;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::site::ProxySite;
use crawl_api::{conditions as c, names};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use runtime_kit::decode::RawObject;
use runtime_kit::{Clock, SystemClock, chain};

use super::admin_api::{self, AdminApi};
use super::admission;
use super::finding::{Finding, Level};
use super::next_step::{
    ROLLOUT_REMEDY, is_unlisted, list_remedy, provisioning_remedy, withheld_remedy,
};
use crate::error::Error;
use crate::listing::Listing;
use crate::session::Session;
use crate::site_limits::escaped_ceiling;

pub(crate) async fn check(
    session: &Session,
    operator_namespace: &str,
    operator_url: Option<&str>,
) -> Result<Vec<Finding>, Error> {
    let mut findings = vec![
        read_api_service(session).await,
        read_lease_store(session).await,
        read_leader(session, operator_namespace).await,
    ];
    findings.extend(admission::read(session).await);
    let (proxies, all_namespaces) = list_readable::<Proxy>(session).await?;
    let (pools, _) = list_readable::<ProxyPool>(session).await?;
    if !all_namespaces {
        let message = format!("you may read namespace {} only", session.namespace);
        findings.push(Finding::new(Level::Note, "scope", message));
    }
    let unreadable = proxies.unreadable.iter().map(ToString::to_string);
    let unreadable = unreadable.chain(pools.unreadable.iter().map(ToString::to_string));
    findings.extend(unreadable.map(unreadable_object));
    findings.extend(check_fleet(&proxies.readable, &pools.readable));
    // An older server has no ProxySites, and the finding "store" reports a server that fails.
    if let Ok((sites, _)) = list_readable::<ProxySite>(session).await {
        findings.extend(sites.readable.iter().filter_map(escaped_ceiling));
    }
    findings.extend(check_operator(operator_url).await);
    Ok(findings)
}

pub(crate) fn unreadable_object(message: String) -> Finding {
    Finding::new(Level::Fail, "unreadable", message)
        .remedy("correct the field with kubectl edit, see docs/troubleshooting.md")
}

pub(crate) fn check_fleet(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = check_providers(proxies);
    findings.extend(check_proxies(proxies));
    findings.extend(check_pools(pools));
    findings.extend(check_withheld(proxies, pools));
    findings
}

pub(crate) async fn read_api_service(session: &Session) -> Finding {
    let services: Api<APIService> = Api::all(session.client.clone());
    let service = session.request("get", async || {
        services.get_opt(names::LEASES_API_SERVICE).await
    });
    match service.await {
        Ok(service) => check_api_service(service.as_ref()),
        Err(error) => not_readable("APIService", &error),
    }
}

/// Lists an object of lease-apiserver, which reads its store for that.
async fn read_lease_store(session: &Session) -> Finding {
    let endpoints: Api<ProxyEndpoint> = session.api();
    match endpoints.list(&ListParams::default().limit(1)).await {
        Ok(_) => Finding::new(Level::Ok, "store", "lease-apiserver can read its store"),
        Err(kube::Error::Api(status)) if status.code == 403 => {
            Finding::new(Level::Note, "store", status.message)
        },
        Err(error) => Finding::new(Level::Fail, "store", chain(&error).to_string())
            .remedy("look at the logs of lease-apiserver, and at its /readyz?verbose"),
    }
}

pub(crate) async fn read_leader(session: &Session, namespace: &str) -> Finding {
    let leases: Api<Lease> = Api::namespaced(session.client.clone(), namespace);
    let lease = session.request("get", async || leases.get_opt("proxy-operator").await);
    match lease.await {
        Ok(lease) => check_leader(lease.as_ref(), namespace, SystemClock::new().now()),
        Err(error) => not_readable("proxy-operator", &error),
    }
}

fn not_readable(subject: &str, error: &Error) -> Finding {
    Finding::new(Level::Note, subject, format!("cannot be read: {error}"))
}

/// Lists the objects of the whole cluster (`true`), or only those of the namespace if the user may not
/// do that (`false`).
async fn list_readable<K>(session: &Session) -> Result<(Listing<K>, bool), Error>
where
    K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + std::fmt::Debug
        + serde::de::DeserializeOwned,
{
    let params = ListParams::default();
    let cluster: Api<RawObject<K>> = Api::all(session.client.clone());
    let list = session.request("list", async || cluster.list(&params).await);
    match list.await {
        Ok(list) => Ok((Listing::of(list), true)),
        Err(error) if error.is_forbidden() => Ok((session.list(&params).await?, false)),
        Err(error) => Err(error),
    }
}

fn check_api_service(service: Option<&APIService>) -> Finding {
    let name = names::LEASES_API_SERVICE;
    let Some(service) = service else {
        return Finding::new(
            Level::Fail,
            "APIService",
            format!("{name} does not exist, so nobody can lease proxies"),
        )
        .remedy("run kubectl apply -f manifests/install.yaml, see docs/install.md");
    };
    let conditions = service
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let available = conditions
        .into_iter()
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
                format!("{name} is not available: {reason}: {message}"),
            )
            .remedy(
                "check that lease-apiserver runs, that its Service selects it, and that no network \
                 policy or firewall blocks kube-apiserver",
            )
        },
        None => Finding::new(
            Level::Warn,
            "APIService",
            format!("kube-apiserver has not checked {name} yet"),
        ),
    }
}

/// The operator renews its Lease every few seconds, but its clock may differ from ours.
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
        .remedy("start proxy-operator, or set its namespace with --operator-namespace");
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
        .remedy(format!(
            "run kubectl get pods -n {namespace}, and look at the logs"
        )),
        None => Finding::new(
            Level::Warn,
            subject,
            format!("the leader {holder} has never renewed its Lease"),
        ),
    }
}

fn group_by<K: Ord, V>(items: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    for (key, value) in items {
        groups.entry(key).or_default().push(value);
    }
    groups
}

fn object_name(namespace: Option<String>, name: &str) -> String {
    format!("{}/{name}", namespace.unwrap_or_default())
}

/// Returns `3 objects, crawlers/eu-1 among them: MESSAGE`.
fn summarize(found: &[(String, String)]) -> String {
    let (first, message) = found.first().cloned().unwrap_or_default();
    match found.len() {
        1 => format!("{first}: {message}"),
        number => format!("{number} objects, {first} among them: {message}"),
    }
}

/// Reasons that concern the account, not a single proxy.
const ACCOUNT_REASONS: [(&str, Level); 6] = [
    (c::REASON_CREDENTIALS_REJECTED, Level::Fail),
    (c::REASON_FORBIDDEN, Level::Fail),
    (c::REASON_UNKNOWN_PROVIDER, Level::Fail),
    (c::REASON_QUOTA_EXCEEDED, Level::Warn),
    (c::REASON_RATE_LIMITED, Level::Warn),
    (c::REASON_PROVIDER_ERROR, Level::Warn),
];

/// The reason with which the provider of a proxy refuses all calls until somebody acts.
pub(crate) fn account_failure(proxy: &Proxy) -> Option<&'static str> {
    let provisioned = proxy.condition(c::PROVISIONED)?;
    let mut reasons = ACCOUNT_REASONS.into_iter();
    let found = reasons.find(|found| *found == (provisioned.reason.as_str(), Level::Fail));
    found.map(|(reason, _)| reason)
}

fn check_providers(proxies: &[Proxy]) -> Vec<Finding> {
    let by_provider = group_by(
        proxies
            .iter()
            .filter_map(|proxy| Some((proxy.spec.provider.clone()?, proxy))),
    );
    let mut findings = Vec::new();
    for (provider, members) in by_provider {
        let subject = format!("provider {provider}");
        let problems = members.iter().filter_map(|proxy| {
            let provisioned = proxy.condition(c::PROVISIONED)?;
            // An instance that runs has the reason too, while the provider refuses calls.
            let (reason, level) = ACCOUNT_REASONS
                .into_iter()
                .find(|(reason, _)| provisioned.reason == *reason)?;
            let who = object_name(proxy.namespace(), &proxy.name_any());
            Some(((reason, level), (who, provisioned.message.clone())))
        });
        let problems = group_by(problems);
        if problems.is_empty() {
            let message = format!("no problems with {} proxies", members.len());
            findings.push(Finding::new(Level::Ok, subject.clone(), message));
        }
        for ((reason, level), found) in problems {
            let message = format!("{reason}: {}", summarize(&found));
            let finding = Finding::new(level, subject.clone(), message);
            findings.push(finding.remedy(provisioning_remedy(reason)));
        }
    }
    findings
}

/// Leaves out what [`check_providers`] reports.
fn check_proxies(proxies: &[Proxy]) -> Vec<Finding> {
    let ready = proxies
        .iter()
        .filter(|proxy| proxy.phase() == Phase::Ready)
        .count();
    let level = if ready == 0 && !proxies.is_empty() {
        Level::Fail
    } else {
        Level::Ok
    };
    let message = format!("{ready} of {} are ready", proxies.len());
    let mut findings = vec![Finding::new(level, "proxies", message)];
    let of = |type_| {
        let failed = proxies.iter().filter_map(move |proxy| {
            let condition = proxy.condition(type_)?;
            let about_account = ACCOUNT_REASONS
                .iter()
                .any(|(reason, _)| *reason == condition.reason);
            (condition.status == "False" && !about_account).then(|| {
                let who = object_name(proxy.namespace(), &proxy.name_any());
                (condition.reason.clone(), (who, condition.message.clone()))
            })
        });
        group_by(failed)
    };
    let temporary = [
        c::REASON_PROVISIONING,
        c::REASON_PENDING,
        c::REASON_DELETING,
    ];
    for (reason, found) in of(c::PROVISIONED) {
        if !temporary.contains(&reason.as_str()) {
            let message = format!("not provisioned, {reason}: {}", summarize(&found));
            let finding = Finding::new(Level::Warn, "proxies", message);
            findings.push(finding.remedy(provisioning_remedy(&reason)));
        }
    }
    for (reason, found) in of(c::HEALTHY) {
        if reason != c::REASON_NO_ENDPOINT {
            let message = format!("unhealthy, {reason}: {}", summarize(&found));
            let finding = Finding::new(Level::Warn, "proxies", message);
            findings.push(finding.remedy("kubectl px doctor PROXY shows what happens next"));
        }
    }
    findings
}

fn check_pools(pools: &[ProxyPool]) -> Vec<Finding> {
    let of = |type_| {
        let scaled_up = pools.iter().filter(|pool| pool.spec.replicas > 0);
        let failed = scaled_up.filter_map(move |pool| {
            let condition = pool.condition(type_)?;
            (condition.status == "False").then(|| describe(pool, condition))
        });
        group_by(failed)
    };
    let ready = of(c::READY).into_iter().map(|(reason, found)| {
        let message = format!("{reason}: {}", summarize(&found));
        let finding = Finding::new(Level::Warn, "pools", message);
        finding.remedy("kubectl px doctor POOL shows what happens next")
    });
    let rolls = of(c::PROGRESSING).into_iter().map(|(reason, found)| {
        let message = format!("{reason}: {}", summarize(&found));
        Finding::new(Level::Warn, "pools", message).remedy(ROLLOUT_REMEDY)
    });
    let lists = of(c::LIST_VALID).into_iter().map(|(reason, found)| {
        let message = format!("{reason}: {}", summarize(&found));
        Finding::new(Level::Warn, "lists", message).remedy(list_remedy(&reason))
    });
    ready.chain(rolls).chain(lists).collect()
}

/// Returns the reason, the name of the object, and the message.
fn describe(object: &impl ResourceExt, condition: &Condition) -> (String, (String, String)) {
    let who = object_name(object.namespace(), &object.name_any());
    (condition.reason.clone(), (who, condition.message.clone()))
}

/// Finds what budgets or users hold back.
fn check_withheld(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let of = |type_| {
        let of_proxies = proxies
            .iter()
            .filter_map(move |proxy| Some(describe(proxy, proxy.condition(type_)?)));
        let of_pools = pools
            .iter()
            .filter_map(move |pool| Some(describe(pool, pool.condition(type_)?)));
        group_by(of_proxies.chain(of_pools))
    };
    for (reason, found) in of(c::WITHHELD) {
        let message = format!("{reason}: {}", summarize(&found));
        let finding = Finding::new(Level::Warn, "withheld", message);
        findings.push(finding.remedy(withheld_remedy(&reason)));
    }
    for (reason, found) in of(c::CORRELATED) {
        let message = format!("{reason}: {}", summarize(&found));
        let finding = Finding::new(Level::Warn, "correlated", message);
        findings.push(finding.remedy("these proxies are not replaced until this ends"));
    }
    let mut note = |is_set: fn(&Proxy) -> bool, subject, field: &str, remedy: &str| {
        let found = proxies.iter().filter(|proxy| is_set(proxy));
        let found: Vec<_> = found
            .map(|proxy| {
                let who = object_name(proxy.namespace(), &proxy.name_any());
                (who, field.to_owned())
            })
            .collect();
        if !found.is_empty() {
            findings.push(Finding::new(Level::Note, subject, summarize(&found)).remedy(remedy));
        }
    };
    let resume = "unset spec.paused to let the operator continue";
    let uncordon = "run kubectl px uncordon PROXY to lease it again";
    note(|proxy| proxy.spec.paused, "paused", "spec.paused", resume);
    note(
        |proxy| proxy.spec.cordoned,
        "cordoned",
        "spec.cordoned",
        uncordon,
    );
    note(
        |proxy| proxy.spec.drain && !is_unlisted(proxy),
        "drained",
        "spec.drain",
        uncordon,
    );
    for pool in pools {
        let placements = &pool.spec.placements;
        if !placements.is_empty() && placements.iter().all(|placement| placement.paused) {
            let who = object_name(pool.namespace(), &pool.name_any());
            findings.push(
                Finding::new(
                    Level::Warn,
                    "paused",
                    format!("pool {who} gets no new members, because all placements are paused"),
                )
                .remedy("unset paused for a placement"),
            );
        }
    }
    if findings.is_empty() {
        findings.push(Finding::new(Level::Ok, "withheld", "nothing"));
    }
    findings
}

/// Only the operator can check the accounts, and sees instances without an object.
async fn check_operator(url: Option<&str>) -> Vec<Finding> {
    let Some(url) = url else {
        let message =
            "accounts and orphaned instances were not checked: only the operator can do that";
        let finding = Finding::new(Level::Note, "operator", message);
        return vec![finding.remedy(admin_api::HOW_TO_CONNECT)];
    };
    let admin_api = match AdminApi::new(url) {
        Ok(admin_api) => admin_api,
        Err(error) => {
            let message = format!("{url}: {error}");
            return vec![Finding::new(Level::Warn, "operator", message)];
        },
    };
    let mut findings = admin_api::check_accounts(&admin_api).await;
    findings.push(match admin_api.get_text("/metrics").await {
        Ok(text) => check_orphans(&text),
        Err(error) => Finding::new(Level::Warn, "orphans", format!("{url}: {error}")),
    });
    findings
}

const ORPHANS: &str = "proxy_operator_gc_orphans";

/// Reads the text format of Prometheus: `name{labels} value`.
fn check_orphans(metrics: &str) -> Finding {
    let samples = metrics.lines().filter(|line| line.starts_with(ORPHANS));
    let found: Vec<_> = samples
        .filter_map(|line| {
            let (sample, value) = line.rsplit_once(' ')?;
            let value: f64 = value.parse().ok()?;
            (value > 0.0).then(|| {
                let labels = sample.trim_start_matches(ORPHANS);
                format!("{value} {labels}")
            })
        })
        .collect();
    if found.is_empty() {
        return Finding::new(Level::Ok, "orphans", "none");
    }
    Finding::new(
        Level::Warn,
        "orphans",
        format!("instances without an object: {}", found.join(", ")),
    )
    .remedy("the operator deletes them when they are 20 minutes old; its log names them")
}

#[cfg(test)]
#[path = "installation_tests.rs"]
mod tests;
