//! Reads the operator's admin endpoint for the doctor: the state of the cloud accounts, the
//! *orphans* (instances that no Proxy owns), and the present state of one proxy.

use std::collections::BTreeSet;

use crawl_api::admin_api::{
    InstanceView, OrphansView, ProbeView, ProviderView, ProvidersView, ProxyView,
};
use crawl_api::conditions as c;
use crawl_api::text::single_line;
use kube::{Client, Config};
use runtime_kit::chain;
use serde::de::DeserializeOwned;

use crate::finding::remedies::{failure_cause, provisioning_remedy};
use crate::finding::{Finding, Level};

/// A client of the operator's admin endpoint.
pub(super) struct AdminApi(Client);

impl AdminApi {
    /// Builds the client, and sends nothing yet.
    pub(super) fn new(url: &str) -> Result<Self, String> {
        let uri: http::Uri = url.parse().map_err(|error| format!("not a URL: {error}"))?;
        let mut config = Config::new(uri);
        config.default_retry = false;
        let client = Client::try_from(config).map_err(|error| chain(&error).to_string())?;
        Ok(Self(client))
    }

    async fn get_text(&self, path: &str) -> Result<String, String> {
        let request = http::Request::get(path)
            .body(Vec::new())
            .map_err(|error| error.to_string())?;
        let answer = self.0.request_text(request).await;
        answer.map_err(|error| chain(&error).to_string())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        let text = self.get_text(path).await?;
        serde_json::from_str(&text).map_err(|error| {
            format!(
                "the answer for {path} cannot be read; is the operator of another version? {error}"
            )
        })
    }
}

/// Returns the findings about the cloud account of each provider.
pub(super) async fn check_accounts(admin_api: &AdminApi) -> Vec<Finding> {
    match admin_api.get::<ProvidersView>("/providers").await {
        Ok(ProvidersView { providers }) => check_providers(&providers),
        Err(error) => vec![Finding::new(Level::Warn, "accounts", error)],
    }
}

fn check_providers(providers: &[ProviderView]) -> Vec<Finding> {
    let warnings: BTreeSet<_> = providers
        .iter()
        .filter_map(|view| view.shared_credentials.as_ref())
        .collect();
    warnings
        .into_iter()
        .map(|warning| Finding::new(Level::Warn, "credentials", warning))
        .chain(providers.iter().map(check_account))
        .collect()
}

/// Says whether the cloud accepts the credentials of one provider, and how much of its rate limit
/// and quota is used.
fn check_account(view: &ProviderView) -> Finding {
    let ProviderView {
        name,
        account,
        checked_at: _,
        error,
        shared_credentials: _,
        calls_left,
        retry_after_seconds,
        quota_errors,
        last_quota_error,
    } = view;
    let subject = format!("account of {name}");
    if let Some(error) = error {
        // A machine type that is out of stock is no fault of the account, so it is only a warning.
        if error.reason == c::REASON_OUT_OF_STOCK {
            let message = format!("{account} accepts the credentials, but {}", error.message);
            return Finding::new(Level::Warn, subject, message);
        }
        let message = format!("{account}: {}: {}", error.reason, error.message);
        let remedy = if error.reason == c::REASON_INVALID_SPEC {
            "change the provider's settings or its account as the message says"
        } else {
            provisioning_remedy(failure_cause(&error.reason, &error.message))
        };
        return Finding::new(Level::Fail, subject, message).remedy(remedy);
    }
    let mut message = format!("{account} accepts the credentials");
    if let Some(left) = calls_left {
        message.extend([format!("; {left} requests are left for now")]);
    }
    if *retry_after_seconds > 0 {
        message.extend([format!(
            "; no requests for {retry_after_seconds} s, as the cloud asks"
        )]);
    }
    if let Some(last) = last_quota_error {
        message.extend([format!(
            "; {quota_errors} errors about quota or capacity, the last at {}: {}",
            last.at, last.message
        )]);
    }
    Finding::new(Level::Ok, subject, message)
}

pub(super) async fn check_orphans(admin_api: &AdminApi) -> Vec<Finding> {
    match admin_api.get("/orphans").await {
        Ok(view) => describe_orphans(&view),
        Err(error) => vec![failed_search(&format!(
            "the operator does not answer: {error}"
        ))],
    }
}

fn failed_search(error: &str) -> Finding {
    let message = format!("unknown, because the search failed: {error}");
    Finding::new(Level::Warn, "orphans", message)
        .remedy("try again, or list the instances as your cloud's page in docs/providers shows")
}

fn describe_orphans(view: &OrphansView) -> Vec<Finding> {
    let remedy = match &view.kept_because {
        Some(cause) => format!(
            "the operator will not delete them, because {cause}. Delete them at the provider"
        ),
        None => format!(
            "the operator deletes them once they are {} s old; it searches every {} s",
            view.min_age_seconds, view.interval_seconds
        ),
    };
    let mut findings: Vec<_> = view
        .errors
        .iter()
        .map(|error| failed_search(error))
        .collect();
    for (provider, instances) in &view.orphans {
        let name = |instance: &InstanceView| format!("{} ({})", instance.name, instance.id);
        let names = instances.iter().map(name).collect::<Vec<_>>().join(", ");
        let message = format!("no Proxy owns these instances of provider {provider}: {names}");
        findings.push(Finding::new(Level::Warn, "orphans", message).remedy(&remedy));
    }
    if findings.is_empty() {
        findings.push(Finding::new(Level::Ok, "orphans", "none"));
    }
    findings
}

pub(super) async fn read_proxy(
    admin_api: &AdminApi,
    namespace: &str,
    name: &str,
) -> Result<ProxyView, String> {
    admin_api.get(&format!("/proxies/{namespace}/{name}")).await
}

/// Writes what the cloud and the probes say about a proxy right now, in one line each.
pub(super) fn render(view: &ProxyView) -> String {
    let ProxyView {
        uid: _,
        at,
        instance,
        error,
        probe,
    } = view;
    let provider = match (instance, error) {
        (Some(instance), _) => render_instance(instance),
        (None, Some(error)) => format!("{}: {}", error.reason, error.message),
        (None, None) => "no instance".to_owned(),
    };
    let probe = probe
        .as_ref()
        .map_or_else(|| "not by this replica".to_owned(), render_probe);
    let provider = single_line(&provider);
    let probe = single_line(&probe);
    format!("cloud, at {at}: {provider}\nprobes: {probe}\n")
}

fn render_instance(instance: &InstanceView) -> String {
    let InstanceView {
        id,
        name,
        state,
        ip,
        zone,
        created,
    } = instance;
    let ip = ip.as_deref().unwrap_or("no address");
    format!("{state}, {ip}, zone {zone}, {id} ({name}), created {created}")
}

fn render_probe(probe: &ProbeView) -> String {
    let ProbeView {
        healthy,
        reason,
        message,
        since,
        last_probe: _,
        latency_milliseconds,
        exit_ip,
    } = probe;
    let state = match healthy {
        Some(true) => "healthy",
        Some(false) => "unhealthy",
        None => "unknown",
    };
    let mut text = format!("{state} since {since}, {reason}: {message}");
    if let Some(exit) = exit_ip {
        text.extend([format!(", exit {exit}")]);
    }
    if let Some(took) = latency_milliseconds {
        text.extend([format!(", took {took} ms")]);
    }
    text
}

#[cfg(test)]
#[path = "admin_api_tests.rs"]
mod tests;
