//! `kubectl px autoscaler import`: prints or creates an AutoScaler that does what a
//! HorizontalPodAutoscaler (HPA) does. With `--prometheus-url`, it also *replays* the load of the
//! last 7 days, which means that it simulates how both would have scaled.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::client::Body;
use kube::{Api, Client, Config};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use runtime_kit::shell;
use runtime_kit::{Clock, SystemClock};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::hpa::{Imported, convert};
use super::qualified_name;
use crate::error::Error;
use crate::session::{AUTOSCALERS, KubeFlags, Session, post_params};
use crate::terminal::{print, print_to_stderr};

const PROFILES: &str = "metricprofiles";
/// The most of an error response that a message repeats.
const MAX_PROBLEM_BYTES: usize = 500;

const WEEK_SECONDS: i64 = 7 * 24 * 3600;
/// The time between two values of the replay. Prometheus answers with at most 11,000 values.
const STEP_SECONDS: i64 = 60;

#[derive(Debug, clap::Args)]
pub(crate) struct Import {
    /// The HPA, as hpa/NAME.
    #[arg(value_name = "hpa/NAME", value_parser = parse_hpa)]
    hpa: String,

    /// Create the objects instead of printing them.
    #[arg(long)]
    create: bool,

    /// Replay the load of the last 7 days from this Prometheus, such as http://localhost:9090, beside an HPA with
    /// default behavior.
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    prometheus_url: Option<http::Uri>,

    /// How long a new replica needs until it is ready, for the AutoScaler's preset and for the replay.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = runtime_kit::duration::parse)]
    ready_after: Duration,

    #[command(flatten)]
    kube: KubeFlags,
}

/// Returns the name in `hpa/NAME`. It also accepts the long forms of the kind that kubectl prints.
fn parse_hpa(text: &str) -> Result<String, String> {
    let (kind, name) = text.split_once('/').unwrap_or_default();
    let kind = kind.strip_suffix(".autoscaling").unwrap_or(kind);
    let is_hpa = matches!(
        kind,
        "hpa" | "horizontalpodautoscaler" | "horizontalpodautoscalers"
    );
    if is_hpa && !name.is_empty() {
        Ok(name.to_owned())
    } else {
        Err("write hpa/NAME".to_owned())
    }
}

impl Import {
    pub(super) async fn run(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let hpa: HorizontalPodAutoscaler = session.get(&self.hpa).await?;
        let imported = convert(&hpa, self.ready_after).map_err(Error::Usage)?;
        if !self.create {
            print(&to_yaml(&imported)?)?;
        }
        for note in &imported.notes {
            print_to_stderr(&format!("Note: {note}."));
        }
        if let Some(prometheus) = &self.prometheus_url {
            print_to_stderr(&format!("\nReplaying the last 7 days from {prometheus}\n"));
            print_to_stderr(&replay_load(&imported, prometheus, self.ready_after).await?);
        } else {
            print_to_stderr(&format!(
                "\nTo see how it would have scaled in the last 7 days, add the address of your Prometheus, for \
                 example:\n\n  \
                 kubectl port-forward -n monitoring service/prometheus 9090 &\n  \
                 kubectl px autoscaler import hpa/{} -n {} --prometheus-url http://localhost:9090",
                shell::word(&self.hpa),
                shell::word(&session.namespace)
            ));
        }
        if self.create {
            create(&session, &imported).await?;
        }
        Ok(())
    }
}

/// Shows how the AutoScaler would have scaled.
async fn replay_load(
    imported: &Imported,
    prometheus: &http::Uri,
    ready_after: Duration,
) -> Result<String, Error> {
    let mut config = Config::new(prometheus.clone());
    config.default_retry = false;
    let client = Client::try_from(config).map_err(Error::Prometheus)?;
    let mut answers = Vec::new();
    for metric in &imported.metrics {
        answers.push((
            metric.name.as_str(),
            query_week(&client, &metric.query).await?,
        ));
    }
    let profiles: Result<Vec<_>, _> = imported
        .metrics
        .iter()
        .map(|metric| parse(&metric.profile))
        .collect();
    let autoscaler = parse(&imported.auto_scaler)?;
    replay::compare(&autoscaler, &profiles?, &answers, ready_after).map_err(|error| {
        Error::Usage(format!(
            "{error:#}. Correct the query in the MetricProfile, then run proxy-operator replay"
        ))
    })
}

/// Asks Prometheus for the values of a query in the last 7 days, and returns the body of the
/// response. Warnings in that body are left for the replay to report.
async fn query_week(client: &Client, query: &str) -> Result<String, Error> {
    let response = client.send(build_request(query)?.map(Body::from)).await;
    let (head, body) = response.map_err(Error::Prometheus)?.into_parts();
    let body = body.collect_bytes().await.map_err(Error::Prometheus)?;
    let text = String::from_utf8_lossy(&body).into_owned();
    let response: Option<Value> = serde_json::from_str(&text).ok();
    let status = head.status.as_u16();
    let problem = match response {
        _ if head.status.is_redirection() => "it redirects: correct --prometheus-url",
        Some(ref response) if response["error"].is_string() => {
            response["error"].as_str().unwrap_or_default()
        },
        Some(_) if status == 200 => return Ok(text),
        None if status == 200 => {
            "the response is not JSON: check that --prometheus-url needs no login"
        },
        // This error is not in the format of Prometheus, so it may come from a proxy in between.
        Some(_) | None => text.trim(),
    };
    let problem = runtime_kit::shortened(problem, MAX_PROBLEM_BYTES);
    Err(Error::Usage(format!(
        "Prometheus returned {status}: {problem}"
    )))
}

/// Builds the `query_range` request for the last 7 days.
fn build_request(query: &str) -> Result<http::Request<Vec<u8>>, Error> {
    let end = SystemClock::new().now().as_second();
    let parameters = [
        ("query", query.to_owned()),
        ("start", (end - WEEK_SECONDS).to_string()),
        ("end", end.to_string()),
        ("step", STEP_SECONDS.to_string()),
    ];
    let encoded = parameters.map(|(name, value)| {
        let value = utf8_percent_encode(&value, NON_ALPHANUMERIC);
        format!("{name}={value}")
    });
    http::Request::get(format!("/api/v1/query_range?{}", encoded.join("&")))
        .body(Vec::new())
        .map_err(|error| Error::Usage(format!("the query {query} cannot be sent: {error}")))
}

fn parse_url(text: &str) -> Result<http::Uri, String> {
    let url: http::Uri = text.parse().map_err(|error| format!("{error}"))?;
    match url.scheme_str() {
        Some("http" | "https") => Ok(url),
        _ => Err("write http://HOST:PORT or https://HOST:PORT".to_owned()),
    }
}

async fn create(session: &Session, imported: &Imported) -> Result<(), Error> {
    let params = post_params();
    let profiles: Api<MetricProfile> = Api::all(session.client.clone());
    for metric in &imported.metrics {
        let profile: MetricProfile = parse(&metric.profile)?;
        let created = session.request_for(PROFILES, "create", async || {
            profiles.create(&params, &profile).await
        });
        let name = created.await?.metadata.name.unwrap_or_default();
        print(&format!(
            "metricprofile.autoscale.example.com/{name} created\n"
        ))?;
    }
    let scalers: Api<AutoScaler> = session.api();
    let scaler: AutoScaler = parse(&imported.auto_scaler)?;
    let created = session.request_for(AUTOSCALERS, "create", async || {
        scalers.create(&params, &scaler).await
    });
    print(&format!(
        "{} created (dryRun)\n",
        qualified_name(&created.await?)
    ))
}

fn parse<K: DeserializeOwned>(object: &Value) -> Result<K, Error> {
    serde_json::from_value(object.clone())
        .map_err(|error| Error::Usage(format!("the HPA cannot be converted: {error}")))
}

fn to_yaml(imported: &Imported) -> Result<String, Error> {
    let profiles = imported.metrics.iter().map(|metric| &metric.profile);
    let documents: Vec<_> = std::iter::once(&imported.auto_scaler)
        .chain(profiles)
        .map(serde_saphyr::to_string)
        .collect::<Result<_, _>>()
        .map_err(|error| Error::Output(std::io::Error::other(error)))?;
    Ok(documents.join("---\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hpa_has_the_names_that_kubectl_gives_it() {
        for text in ["hpa/shop", "horizontalpodautoscaler.autoscaling/shop"] {
            assert_eq!(parse_hpa(text), Ok("shop".to_owned()));
        }
        for text in ["shop", "hpa/", "scaledobject/shop"] {
            assert!(parse_hpa(text).is_err(), "{text}");
        }
    }
}
