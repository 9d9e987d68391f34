//! What lease holders report: a [`LeaseReport`] in the subresource `report`, and [`RequestCounts`]
//! in that or in a renewal.
//!
//! A *binding* is one grant of a proxy to a lease. A *tunnel* is an HTTPS connection whose
//! responses the holder cannot see. A pool is *closed* for a site that refuses it, so that leases go to a
//! fallback pool. A lease *leaves* a proxy when it gets another one or ends.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease::{LEASE_GROUP, LEASE_VERSION, LeasePhase};
use crate::pace::{Pace, PaceReport};
use crate::rotation::{Rotation, RotationRequest};
use crate::text::single_line;

/// Counts of the requests through a leased proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestCounts {
    /// Requests that got a response, whatever its status code, unless the holder counts them as refusals.
    #[schemars(range(min = 0, max = 1_000_000_000))]
    pub ok: i32,
    /// Requests without a response: refused, reset or timed out.
    #[schemars(range(min = 0, max = 1_000_000_000))]
    pub errors: i32,
    /// Bytes sent and received, at most 1 PiB.
    #[schemars(range(min = 0, max = 1_125_899_906_842_624_i64))]
    pub bytes: i64,
    /// Requests that the site has refused. They are only counted, and start neither a pause nor a cooldown.
    #[schemars(range(max = 1_000_000_000))]
    pub refusals: u32,
    /// How many of `ok` are tunnels whose responses nobody has seen. They never open a closed pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1_000_000_000))]
    pub tunnels: Option<u32>,
    /// How many of `ok` had a status from 400 to 499. They only appear in the summary of the crawl.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1_000_000_000))]
    pub error_pages: Option<u32>,
    /// The status of the last of these pages.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 400, max = 499))]
    pub error_status: Option<u16>,
}

impl RequestCounts {
    /// The number of successes whose response the holder has seen, which is `ok` without the tunnels.
    pub fn seen_successes(&self) -> i32 {
        let tunnels = self.tunnels.unwrap_or(0);
        self.ok.saturating_sub_unsigned(tunnels).max(0)
    }
}

/// Body of `POST …/proxyleases/<name>/report`: the result of one request through the leased proxy.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseReport {
    /// `leases.crawl.example.com/v1alpha1`.
    #[serde(default)]
    pub api_version: String,
    /// `LeaseReport`.
    #[serde(default)]
    pub kind: String,
    /// Name and namespace of the lease.
    #[serde(default)]
    pub metadata: ObjectMeta,
    /// The result of the request.
    pub spec: LeaseReportSpec,
    /// Set in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<LeaseReportStatus>,
}

/// The result of one request, and what to do next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseReportSpec {
    /// OK, RateLimited or Banned if a response arrived through the proxy, otherwise Error.
    pub result: ReportResult,
    /// The site that answered, as a host name or URL. Default: the target of the lease, or all sites if it has
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub target: Option<String>,
    /// Status code of the response, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 100, max = 599))]
    pub http_status: Option<u16>,
    /// The `Retry-After` of the response in seconds. It is the shortest time for which the exit is not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86_400))]
    pub retry_after_seconds: Option<u32>,
    /// What happens to the lease. Default: Keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub then: Option<AfterReport>,
    /// The proxy that the request went through. Name it if the lease may have got another proxy since: the
    /// report then counts for the right exit, and `then` does nothing. Default: the present proxy of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<LeaseBinding>,
    /// What a holder with `spec.keepsPace` has done since its last report. With it, the result RateLimited pauses the
    /// exit and lowers the rate of the site. Without it, that result starts a cooldown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<PaceReport>,
    /// Offers the exit of a lease with `spec.crawl`. The result must be OK, and stands for no single request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<RotationRequest>,
    /// If true, the holder counts its requests in renewals or in `sender.totals`, so this report adds no request of its own to
    /// the usage. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_traffic: Option<bool>,
    /// If true, a page that was refused through this exit has come through a fallback pool, while no page has come
    /// through the pool of this exit. That may close the pool for the site. The result must be OK. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_worked: Option<bool>,
    /// If true, this ban comes from a client that does not report its other responses. Tunnels then count against it when
    /// the server decides whether to close the pool. The result must be Banned. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_bans: Option<bool>,
    /// Requests keep failing, and the exit is not at fault. The report counts as no success, pauses nothing and starts no
    /// cooldown. The result must be OK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// The name of the block page that this exit has got, such as `aws-waf`. With the result OK, the report only names it.
    /// RateLimited counts as a ban with it, but starts a cooldown only after `pace.evidence.otherExitWorked`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
    /// Makes the report safe to repeat, and carries the running totals of the requests. It needs `binding`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<Sender>,
}

/// Stands for the name of a lease in the path of a batch of reports and renewals: `proxyleases/_batch/report`.
pub const BATCH_NAME: &str = "_batch";
/// The most items that a batch can have.
pub const MAX_BATCH_ITEMS: usize = 256;

/// The process that sends a report, and what it has sent about the same binding so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Sender {
    /// A random text. A process that starts its totals for a binding from zero again must use another one.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,
    /// Rises with each new report. If the server has seen this number or a higher one, the report only gets an answer.
    #[schemars(range(min = 1))]
    pub sequence: i64,
    /// All requests of this sender through the binding. The server counts their growth, even if the lease has left that proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub totals: Option<RequestCounts>,
    /// If true, these are the last totals before the lease is deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last: bool,
}

/// The most characters that the name of a block page can have.
pub const MAX_BLOCK_CHARS: usize = 40;

/// Whether a report may give a block page this name. It has lower-case letters, digits and hyphens, and does not begin
/// with a hyphen.
pub fn is_block_name(name: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=MAX_BLOCK_CHARS).contains(&name.len())
        && !name.starts_with('-')
        && name.bytes().all(is_allowed)
}

/// The most characters of an answer that a [`Failure`] keeps.
pub const MAX_ANSWER_CHARS: usize = 200;

/// Failures in a row that belong to the proxy or to the host.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// Who is at fault.
    pub owner: FailureOwner,
    /// The host that the requests were for, without a port.
    #[schemars(length(min = 1, max = 253))]
    pub host: String,
    /// What the proxy or the host answered last, or the error if there was no answer. The server keeps 200 characters.
    #[serde(default)]
    pub answer: String,
    /// The name of the block page that every exit gets, such as `aws-waf`. The field `owner` must then be Host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
}

impl Failure {
    /// Creates a failure. It escapes the control characters in `answer`, and shortens it to [`MAX_ANSWER_CHARS`].
    pub fn new(owner: FailureOwner, host: impl Into<String>, answer: &str) -> Self {
        let answer = single_line(answer).chars().take(MAX_ANSWER_CHARS).collect();
        Self {
            owner,
            host: host.into(),
            answer,
            block: None,
        }
    }

    /// Sets the name of the block page that every exit gets.
    #[must_use]
    pub fn with_block(mut self, block: Option<&str>) -> Self {
        self.block = block.map(Into::into);
        self
    }
}

/// The last [`Failure`] that was reported. The server shows it for ten minutes, or until a page has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(description = "The last failure that was reported.")]
pub struct ReportedFailure {
    /// The host that the requests were for.
    pub host: String,
    /// What the proxy or the host answered, or the error if there was no answer.
    pub answer: String,
    /// The name of the block page, if the answer was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
    /// When it was reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
}

impl ReportedFailure {
    /// The status with which the site has answered. The Python client reports that as `status 403`, and the forwarder
    /// as `the site answers 403`.
    pub fn status(&self) -> Option<u16> {
        let rest = self.answer.trim_start_matches("status ");
        let rest = rest.trim_start_matches("the site answers ");
        rest.get(..3)?.parse().ok()
    }

    /// The failure as other namespaces may see it: without the name of the host, and without any text that a crawler has got.
    #[must_use]
    pub fn without_details(self) -> Self {
        Self {
            host: crate::target::domain_of(&self.host).to_owned(),
            answer: self.status().map_or_else(
                || "see the crawler's log".to_owned(),
                |status| format!("status {status}"),
            ),
            ..self
        }
    }
}

/// Who is at fault for a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum FailureOwner {
    /// The proxy did not pass the requests on.
    Proxy,
    /// No exit gets a page from the host.
    Host,
}

/// The result of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum ReportResult {
    /// A response arrived, whatever its status code.
    #[default]
    #[serde(rename = "OK")]
    Ok,
    /// The site answered that there were too many requests, such as with status 429.
    RateLimited,
    /// The site refused the exit IP, such as with status 403 or a captcha.
    Banned,
    /// No response arrived.
    Error,
}

/// What happens to a lease after a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum AfterReport {
    /// It keeps its proxy.
    Keep,
    /// It gets another proxy.
    Replace,
    /// It ends.
    Release,
}

/// One grant of a proxy to a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseBinding {
    /// `status.proxy.uid` of the lease.
    #[serde(rename = "proxyUID")]
    #[schemars(length(min = 1, max = 64))]
    pub proxy_uid: String,
    /// `status.lastToken` of the lease.
    pub token: i64,
}

/// What a report has caused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseReportStatus {
    /// Phase of the lease after the report; missing if the lease was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<LeasePhase>,
    /// Whether the report had an effect. A ban that was reported already has none, unless it extends the cooldown.
    pub counted: bool,
    /// URL of the present proxy of the lease, without credentials.
    #[serde(default, rename = "proxyURL", skip_serializing_if = "Option::is_none")]
    pub proxy_url: Option<String>,
    /// Until when the exit is not leased for the site, if it is in a cooldown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rest_until: Option<Time>,
    /// The new pace of the lease, if the report had `spec.pace` and the site has a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// The answer to `spec.rotation`. Without `spec.sender`, it is missing if the lease no longer had the proxy of `spec.binding`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
    /// Repeats `spec.sender.sequence`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
    /// The proxy that the lease has after a report with `spec.sender`. It is missing if the lease has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<LeaseBinding>,
}

impl LeaseReport {
    /// Creates the body of a report.
    pub fn new(result: ReportResult, http_status: Option<u16>) -> Self {
        Self {
            api_version: format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            kind: "LeaseReport".to_owned(),
            metadata: ObjectMeta::default(),
            spec: LeaseReportSpec {
                result,
                http_status,
                ..LeaseReportSpec::default()
            },
            status: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_has_the_documented_json_form() {
        let report = LeaseReport::new(ReportResult::Ok, Some(204));
        let value = serde_json::to_value(&report).unwrap();
        assert_eq!(value["spec"], json!({"result": "OK", "httpStatus": 204}));
        assert_eq!(value["kind"], "LeaseReport");
        let parsed: LeaseReport =
            serde_json::from_value(json!({"spec": {"result": "Error"}})).unwrap();
        assert_eq!(parsed.spec.result, ReportResult::Error);
    }
}
