//! `kubectl px doctor PROXY`: shows side by side what the Proxy, its cloud, its probes and the
//! lease API say about one proxy, and what happens next.

use crawl_api::admin_api::ProxyView;
use crawl_api::conditions as c;
use crawl_api::lease::denial::Reason;
use crawl_api::names;
use crawl_api::proxy::{Proxy, ProxyStatus};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::text::single_line;
use k8s_openapi::api::events::v1::Event;
use kube::{Api, ResourceExt};
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use super::admin_api::{self, AdminApi};
use super::deletion::present_phase;
use super::fleet::{check_access, check_templates, mark_last_known};
use super::history::{OUTDATED, read_events, render_history};
use super::holders::Holders;
use super::next_step::{NextStep, next_proxy_step};
use super::operator::{how_to_connect, is_operator_down, is_status_outdated};
use super::{dry_run, leasing, machines};
use crate::error::Error;
use crate::finding::{self, Finding, Scope};
use crate::history::Records;
use crate::selection::qualified_name;
use crate::session::Session;

/// Everything that the doctor shows about one proxy.
#[derive(Debug)]
pub(crate) struct ProxyState {
    proxy: Proxy,
    /// From lease-apiserver, or the error.
    endpoint: Result<ProxyEndpoint, String>,
    holders: Holders,
    events: Vec<Event>,
    /// From the operator's admin endpoint, or the error. `None` without `--operator-url`.
    live: Option<Result<ProxyView, String>>,
    /// The advice on how to set `--operator-url`, which is shown without it.
    how_to_connect: String,
    /// Whether a server is dead, lease-apiserver cannot use the proxy's credentials, clients need
    /// none, or its template is old.
    findings: Vec<Finding>,
    next: NextStep,
}

/// Reads all that is known about a proxy. It fails only if the Proxy itself cannot be read.
pub(crate) async fn read(
    session: &Session,
    name: &str,
    operator_namespace: &str,
    operator_url: Option<&str>,
) -> Result<ProxyState, Error> {
    let proxy: Proxy = session.get(name).await?;
    let endpoints: Api<ProxyEndpoint> = session.api();
    let endpoint = session
        .request_for("proxyendpoints", "get", async || endpoints.get(name).await)
        .await;
    let live = match operator_url.map(AdminApi::new) {
        None => None,
        Some(Err(error)) => Some(Err(error)),
        Some(Ok(api)) => Some(admin_api::read_proxy(&api, &session.namespace, name).await),
    };
    let status = endpoint
        .as_ref()
        .ok()
        .and_then(|found| found.status.as_ref());
    let denial_reason = status.and_then(|status| Reason::named(status.reason.as_deref()?));
    let scope = Scope::of_proxy(&proxy);
    // If lease-apiserver cannot use the credentials, try a lease, because only the message of a
    // denial says what exactly is wrong.
    let mut findings = Vec::new();
    if denial_reason == Some(Reason::CredentialsUnavailable) {
        let outcomes = dry_run::try_all(session, [scope.group()]).await;
        findings = leasing::check(&outcomes, &[]);
        findings.retain(|finding| finding.remedy.is_some());
    }
    findings.extend(check_access(std::slice::from_ref(&proxy)));
    findings.extend(check_templates(std::slice::from_ref(&proxy)));
    // The operator's step comes first, then the remedy of a finding, and last that of the denial.
    let next = next_proxy_step(&proxy).or_remedy_of_findings(&findings);
    let holders = if status.is_some_and(|status| status.active > 0) {
        Box::pin(Holders::read(session, name)).await
    } else {
        Holders::default()
    };
    Ok(ProxyState {
        holders,
        live,
        how_to_connect: how_to_connect(session, operator_namespace).await,
        findings,
        next: next.or_remedy_for_denial(denial_reason, &scope),
        endpoint: endpoint.map_err(|error| error.to_string()),
        events: read_events(session, &proxy).await,
        proxy,
    })
}

/// The least number of characters in a column.
const MIN_COLUMN_WIDTH: usize = 8;

/// Writes columns side by side. Each has a title, and any number of lines.
fn render_columns(columns: &[(&str, Vec<String>); 4]) -> String {
    let widths = columns.each_ref().map(|(_, lines)| {
        let longest = lines.iter().map(|line| line.chars().count()).max();
        longest.unwrap_or_default().max(MIN_COLUMN_WIDTH)
    });
    let row = |cells: [&str; 4]| {
        let cells: Vec<_> = cells
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        single_line(cells.join("  ").trim_end()) + "\n"
    };
    let height = columns.iter().map(|(_, lines)| lines.len()).max();
    let mut text = row(columns.each_ref().map(|(title, _)| *title));
    for index in 0..height.unwrap_or_default() {
        let cells = columns
            .each_ref()
            .map(|(_, lines)| lines.get(index).map_or("", String::as_str));
        text.push_str(&row(cells));
    }
    text
}

/// A line such as `zone a`, or `zone none` without a value.
fn or_none(what: &str, value: Option<String>) -> String {
    format!("{what} {}", value.unwrap_or_else(|| "none".to_owned()))
}

impl ProxyState {
    /// Adds the findings about the servers, which come before all others.
    pub(super) fn with_servers(mut self, servers: Vec<Finding>) -> Self {
        self.next = NextStep::for_dead_server(&servers).unwrap_or(self.next);
        match is_status_outdated(&servers) {
            Some(true) => mark_last_known(&mut self.findings),
            Some(false) => {},
            None => self.next = self.next.for_unchecked_operator(),
        }
        self.findings.splice(..0, servers);
        self
    }

    pub(crate) fn findings(&self) -> &[Finding] {
        &self.findings
    }

    pub(crate) fn render(&self) -> String {
        let name = qualified_name(&self.proxy);
        let phase = present_phase(&self.proxy).as_str();
        let mut text = if is_operator_down(&self.findings) {
            format!("{name}, health unknown, last known as {phase}\n{OUTDATED}\n")
        } else {
            format!("{name}, {phase}\n\n")
        };
        text.push_str(&render_columns(&self.columns()));
        let live = match &self.live {
            None => format!(
                "to see the instance and the probes right now, {}\n",
                self.how_to_connect
            ),
            Some(Err(error)) => single_line(error) + "\n",
            Some(Ok(view)) => admin_api::render(view),
        };
        if !self.findings.is_empty() {
            text.extend(["\n".to_owned(), finding::render(&self.findings)]);
        }
        text.push_str(&self.holders.render());
        text.push_str("\nLIVE\n");
        text.push_str(&live);
        text.push_str(&machines::render(&self.proxy));
        let status = self.proxy.status.clone().unwrap_or_default();
        text.push_str(&render_history(
            &status.conditions,
            &self.events,
            &self.next,
        ));
        text
    }

    /// The title and the lines of each of the four columns.
    fn columns(&self) -> [(&'static str, Vec<String>); 4] {
        let status = self.proxy.status.clone().unwrap_or_default();
        [
            ("OBJECT", self.object_column(&status)),
            ("CLOUD", self.cloud_column(&status)),
            ("PROBES", self.probes_column(&status)),
            ("LEASES", self.leases_column()),
        ]
    }

    fn object_column(&self, status: &ProxyStatus) -> Vec<String> {
        let spec = &self.proxy.spec;
        let generation = self.proxy.metadata.generation.unwrap_or_default();
        // Until the operator has seen the object, its status has a negative generation.
        let observed = status.observed_generation.unwrap_or_default().max(0);
        let mut object = vec![
            format!("phase {}", status.phase.as_str()),
            format!("generation {generation}, observed {observed}"),
        ];
        for (name, set) in [
            ("cordoned", spec.cordoned),
            ("drain", spec.drain),
            ("paused", spec.paused),
        ] {
            if set {
                object.push(format!("spec.{name}"));
            }
        }
        if let Some(deleted) = &self.proxy.metadata.deletion_timestamp {
            object.push(format!("deleted {}", deleted.0));
        }
        object
    }

    fn cloud_column(&self, status: &ProxyStatus) -> Vec<String> {
        let hash = self.proxy.annotations().get(names::ANNOTATION_SPEC_HASH);
        match &self.proxy.spec.provider {
            None => vec![self.reason(c::PROVISIONED), "External".to_owned()],
            Some(provider) => vec![
                format!("{provider}: {}", self.reason(c::PROVISIONED)),
                or_none("id", status.provider_id.clone()),
                or_none("ip", status.ip.clone()),
                or_none("zone", status.zone.clone()),
                or_none("hash", hash.cloned()),
            ],
        }
    }

    fn probes_column(&self, status: &ProxyStatus) -> Vec<String> {
        let endpoint = status.endpoint.as_ref();
        let address =
            endpoint.map(|at| format!("{}:{} ({})", at.host, at.port, at.scheme.as_str()));
        let latency = status.latency_milliseconds.map(|ms| format!("{ms} ms"));
        let probed = status
            .last_health_check_time
            .as_ref()
            .map(|time| time.0.to_string());
        vec![
            self.reason(c::HEALTHY),
            or_none("address", address),
            or_none("exit", status.exit_ip.clone()),
            or_none("latency", latency),
            or_none("since", probed),
        ]
    }

    fn leases_column(&self) -> Vec<String> {
        match &self.endpoint {
            Err(error) => vec![error.clone()],
            Ok(endpoint) => {
                let view = endpoint.status.clone().unwrap_or_default();
                vec![
                    format!("accepting {}", view.accepting),
                    format!("active {} of {}", view.active, view.max),
                    or_none("reason", view.reason),
                ]
            },
        }
    }

    /// The reason of the proxy's condition of this type.
    fn reason(&self, type_: &str) -> String {
        let condition = self.proxy.condition(type_);
        condition.map_or_else(
            || "unknown".to_owned(),
            |condition| condition.reason.clone(),
        )
    }

    pub(crate) fn to_json(&self) -> Value {
        let (endpoint, endpoint_error) = match &self.endpoint {
            Ok(endpoint) => (Some(endpoint), None),
            Err(error) => (None, Some(error)),
        };
        let (live, live_error) = match &self.live {
            None => (None, None),
            Some(Ok(view)) => (Some(view), None),
            Some(Err(error)) => (None, Some(error)),
        };
        json!({
            "live": live,
            "liveError": live_error,
            "proxy": self.proxy,
            "isStatusOutdated": is_status_outdated(&self.findings),
            "findings": finding::to_json(&self.findings)["findings"],
            "endpoint": endpoint,
            "endpointError": endpoint_error,
            "holders": self.holders,
            "events": self.events,
            "history": Records::of_proxy(&self.proxy, None).to_json(SystemClock::new().now()),
            "next": {"action": self.next.action.to_string(), "at": self.next.at},
        })
    }
}
