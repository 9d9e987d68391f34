//! `Proxy.spec.healthCheck`: the requests that are sent through a proxy, and the responses that are expected.
//!
//! The *target* is the server that a probe requests. An *echo target* answers with the caller's address, and so reveals the
//! proxy's exit IP.

use std::time::Duration;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// The requests that are sent through the proxy to test it, and the responses that are expected.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.timeoutSeconds <= self.intervalSeconds")
        .message("timeoutSeconds must not exceed intervalSeconds: two probes of one proxy never overlap")
        .field_path(".timeoutSeconds"),
    validation = Rule::new("!has(self.healthyIntervalSeconds) || self.healthyIntervalSeconds >= self.intervalSeconds")
        .message("healthyIntervalSeconds must not be below intervalSeconds: raise it, or leave it out")
        .field_path(".healthyIntervalSeconds")
)]
pub struct HealthCheck {
    /// URLs to request through the proxy. Each probe requests the next one. They replace probeUrl.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    // The URLs are checked with a pattern and not with a CEL rule, because only a pattern's error names the invalid entry.
    #[schemars(
        length(max = 8),
        inner(length(max = 2048), regex(pattern = "^https?://[^/?#@]+([/?#]|$)"))
    )]
    pub probes: Vec<String>,
    /// The URL to request through the proxy.
    #[serde(default = "default_probe_url")]
    #[schemars(length(max = 2048))]
    #[x_kube(
        validation = Rule::new("self.matches('^https?://[^/?#@]+([/?#]|$)')")
            .message("probeUrl must be an http:// or https:// URL with a host, without user name")
    )]
    pub probe_url: String,
    /// Time between the starts of two probes, in seconds.
    #[serde(default = "default_interval")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: u32,
    /// A longer time between probes, in seconds, which saves paid traffic. It applies while the last probe has succeeded
    /// and crawlers report no errors. Otherwise, and by default, intervalSeconds applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub healthy_interval_seconds: Option<u32>,
    /// How long one probe may take, in seconds.
    #[serde(default = "default_timeout")]
    #[schemars(range(min = 1, max = 300))]
    pub timeout_seconds: u32,
    /// Failed probes in a row that make a healthy proxy unhealthy.
    #[serde(default = "default_failure_threshold")]
    #[schemars(range(min = 1, max = 100))]
    pub failure_threshold: u32,
    /// Successful probes in a row that make an unhealthy proxy healthy.
    #[serde(default = "default_success_threshold")]
    #[schemars(range(min = 1, max = 100))]
    pub success_threshold: u32,
    /// Status codes of the target that count as success.
    #[serde(default = "default_status_codes")]
    #[schemars(length(min = 1, max = 32), inner(range(min = 100, max = 599)))]
    pub expected_status_codes: Vec<u16>,
    /// What else is expected of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<Expectations>,
}

/// What is expected of the response to a probe, besides its status code.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Expectations {
    /// The exit IP. Needs a probe URL whose response has it, such as the operator's echo target.
    #[serde(rename = "exitIP", default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 45))]
    pub exit_ip: Option<String>,
    /// The country of the exit, as an ISO 3166 code of two capital letters. Needs the same as exitIP, and a
    /// GeoIP database in the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 2), regex(pattern = "^[A-Z]{2}$"))]
    pub country: Option<String>,
    /// A regular expression that the first 64 KiB of the body must match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub body_regex: Option<String>,
    /// The SHA-256 of the whole body, in lower-case hexadecimal. A body longer than 64 KiB never
    /// matches.
    #[serde(
        rename = "bodySHA256",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(length(min = 64, max = 64), regex(pattern = "^[0-9a-f]{64}$"))]
    pub body_sha256: Option<String>,
}

impl Expectations {
    /// Whether the body is checked.
    pub fn includes_body(&self) -> bool {
        self.body_regex.is_some() || self.body_sha256.is_some()
    }

    /// Whether the exit is checked, which only an echo target reports.
    pub fn includes_exit(&self) -> bool {
        self.exit_ip.is_some() || self.country.is_some()
    }
}

fn default_probe_url() -> String {
    "https://www.gstatic.com/generate_204".into()
}
fn default_interval() -> u32 {
    30
}
fn default_timeout() -> u32 {
    5
}
fn default_failure_threshold() -> u32 {
    3
}
fn default_success_threshold() -> u32 {
    1
}
fn default_status_codes() -> Vec<u16> {
    vec![200, 204]
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            probes: Vec::new(),
            probe_url: default_probe_url(),
            interval_seconds: default_interval(),
            healthy_interval_seconds: None,
            timeout_seconds: default_timeout(),
            failure_threshold: default_failure_threshold(),
            success_threshold: default_success_threshold(),
            expected_status_codes: default_status_codes(),
            expect: None,
        }
    }
}

impl HealthCheck {
    /// The URLs to probe, at least one.
    pub fn probe_urls(&self) -> Vec<&str> {
        if self.probes.is_empty() {
            vec![self.probe_url.as_str()]
        } else {
            self.probes.iter().map(String::as_str).collect()
        }
    }

    /// Whether the spec has other probe URLs than the default.
    pub fn has_custom_probe_urls(&self) -> bool {
        !self.probes.is_empty() || self.probe_url != default_probe_url()
    }

    /// Time between the starts of two probes.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.interval_seconds))
    }

    /// How long one probe may take.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.timeout_seconds))
    }
}
