//! Pacing: the server tells each lease how fast it may send requests to its site, and the holder
//! spaces its requests accordingly.
//!
//! A holder announces with `spec.keepsPace` that it follows this protocol. It then gets a [`Pace`]
//! if the site has a limit, and sends a [`PaceReport`] in the subresource `report`. After a
//! refusal, its exit *pauses* for some seconds and keeps its leases, which is milder than a
//! cooldown. docs/reference/protocol.md describes what a holder has to do.
//!
//! A *tunnel* is an HTTPS connection whose requests the holder can neither see nor count. An *interval* is the time between
//! the starts of two requests at a given rate.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The longest time for which an exit pauses. If a site goes on refusing it for longer, it may get a cooldown.
pub const MAX_PAUSE: Duration = Duration::from_mins(2);

/// How often the first pause of one second is doubled at most.
const MAX_DOUBLINGS: u32 = 4;

/// How long an exit pauses after a refusal. `in_a_row` counts the refusals since its last success, from 1.
///
/// The pause begins at one second and doubles up to 16 seconds, unless the site's `Retry-After` asks for more.
pub fn pause_after(in_a_row: u32, retry_after: Option<Duration>) -> Duration {
    let doublings = in_a_row.saturating_sub(1).min(MAX_DOUBLINGS);
    let doubled = Duration::from_secs(1 << doublings);
    doubled.max(retry_after.unwrap_or_default())
}

/// The maximum number of hosts of a domain that have their own rate and pause. All further hosts share one rate and one pause,
/// under the name [`OTHER_HOSTS`].
pub const MAX_HOSTS: usize = 16;
/// The name that stands for all hosts of a domain that are not listed.
pub const OTHER_HOSTS: &str = "*";

/// A number of requests a second, which need not be whole.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, PartialOrd, Deserialize, Serialize, JsonSchema,
)]
#[serde(transparent)]
#[schemars(inline)]
pub struct Rate(pub f64);

// JSON has no NaN, so a rate of the API is always equal to itself.
impl Eq for Rate {}

impl Rate {
    /// The time from the start of one request to the start of the next. It is `None` if no request may be sent.
    pub fn interval(self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.0.recip()).ok()
    }
}

/// How fast the holder of a lease may send requests to the site of the lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Pace {
    /// Identifies this pace. The next report repeats it, to confirm that the holder keeps the rate.
    pub serial: i64,
    /// How many requests the holder may start in a second, evenly spaced. With 0 it must wait for a later pace. It is
    /// missing if the site has no known limit yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<Rate>,
    /// Which limit has set the rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<RateLimit>,
    /// Whether the site has a ceiling for the whole fleet. The first request of the lease then waits for one interval,
    /// and a process spaces the requests of all its leases for the site evenly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub under_ceiling: bool,
    /// The time for which the holder must start no request.
    #[serde(default)]
    pub pause_milliseconds: u32,
    /// The rest of the interval of the exit's last holder. Only a lease with `spec.crawl` gets it apart from the pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_milliseconds: Option<u32>,
    /// If the rate is 0, this lease has the largest share of the ceiling. It is missing if that is in another namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_by: Option<String>,
    /// The holder should send its next report after this time.
    pub report_after_milliseconds: u32,
    /// The hosts of the site that have a rate or a pause. Only a holder that reports `hosts` needs them: each of its
    /// requests must keep both the pace above and that of its host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostPace>,
}

/// How fast the holder of a lease may send requests to one host of its site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostPace {
    /// The host name, or `*` for all hosts that are not listed, together.
    pub name: String,
    /// How many requests the holder may start in a second. It is missing if the host has no known limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<Rate>,
    /// Which limit has set the rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<RateLimit>,
    /// The time for which the holder must start no request to the host.
    #[serde(default)]
    pub pause_milliseconds: u32,
    /// The rest of the interval of the exit's last holder. Only a lease with `spec.crawl` gets it apart from the pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_milliseconds: Option<u32>,
}

/// The limits that can set the rate of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum RateLimit {
    /// The site limits each address, and the server has learned this limit.
    SitePerExit,
    /// The site limits all addresses together, and the server has learned this limit.
    SiteTotal,
    /// `spec.maxRequestsPerSecondPerExit` of the `ProxySite`.
    CeilingPerExit,
    /// `spec.maxRequestsPerSecond` of the `ProxySite`.
    Ceiling,
}

impl RateLimit {
    /// Whether a crawl that has reached this limit gets faster with more exits.
    pub fn yields_to_more_exits(self) -> bool {
        match self {
            Self::SitePerExit | Self::CeilingPerExit => true,
            Self::SiteTotal | Self::Ceiling => false,
        }
    }

    /// Names the limit in a phrase that can follow "is held back by".
    pub fn meaning(self) -> &'static str {
        match self {
            Self::SitePerExit => "the site's limit for each address",
            Self::SiteTotal => "the site's limit for all addresses together",
            Self::CeilingPerExit => "the ceiling for each exit in the ProxySite",
            Self::Ceiling => "the ceiling for the whole fleet in the ProxySite",
        }
    }
}

/// What a holder that keeps pace has done since its last report of this kind. With the result `RateLimited`, the exit
/// then pauses instead of getting a cooldown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PaceReport {
    /// `serial` of the pace that the holder keeps. It is missing if the holder has no pace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<i64>,
    /// `requestsPerSecond` of that pace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub requests_per_second: Option<Rate>,
    /// Responses of the site that were no refusals.
    #[serde(default)]
    #[schemars(range(max = 1_000_000_000))]
    pub successes: u32,
    /// If true, none of these is known to be a good page: they are tunnels, or responses such as a 403 that are no rate
    /// limit. They count for the pace, but never open a closed pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// The time in which these came: since the last report, or since the first request if there was no report before.
    /// A holder that cannot count its requests, as inside a TLS tunnel, sends 0. Then no rate is learned from the report.
    #[serde(default)]
    pub milliseconds: u64,
    /// A holder that cannot pace all its requests sets this to the number of TLS tunnels that it has opened in that time.
    /// They count as its use of a ceiling, and its lease counts in `unpacedLeases`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1_000_000_000))]
    pub tunnels: Option<u32>,
    /// Whether a request had to wait for the pace in that time, or waits now.
    #[serde(default)]
    pub held_back: bool,
    /// The same counts for each host, if the holder keeps the paces of the hosts apart. Without this list, everything
    /// counts for the host in the target of the lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub hosts: Vec<HostReport>,
    /// What the holder has observed around a refusal. With it, the server decides whether the refusal is a rate limit, a
    /// ban or an outage. Without it, the refusal is taken for a rate limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Evidence>,
    /// Whether the server may give the lease another exit if this one keeps being refused and another is free. The
    /// response then has the phase `Pending`, as after `then: Replace`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_move: bool,
}

/// What a holder has sent to one host since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostReport {
    /// The host name. Hosts that the holder does not tell apart can share another name, such as `*.*`.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Responses of the host that were no refusals.
    #[serde(default)]
    #[schemars(range(max = 1_000_000_000))]
    pub successes: u32,
    /// The time in which these came.
    #[serde(default)]
    pub milliseconds: u64,
    /// Whether a request had to wait for the pace of the host.
    #[serde(default)]
    pub held_back: bool,
    /// Whether the refusal of this report came from this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
}

/// What a holder has observed around a refusal that was not the fault of the page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Evidence {
    /// The site did not say that there were too many requests: it answered 403 or 5xx, showed a captcha, or dropped the
    /// connection. If waiting does not cure such a refusal, it is a ban.
    pub unexplained: bool,
    /// Since the refusals of this exit began, a later request of the same crawler has worked through another exit.
    pub other_exit_worked: bool,
    /// The exit has worked again since the refusal. So the refusal counts for the rate, but the exit does not pause.
    pub has_passed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_doubles_unless_the_site_asks_for_more() {
        let seconds = |in_a_row, asked: Option<u64>| {
            pause_after(in_a_row, asked.map(Duration::from_secs)).as_secs()
        };
        let doubled = [1, 2, 3, 7, 99].map(|in_a_row| seconds(in_a_row, None));
        assert_eq!(doubled, [1, 2, 4, 16, 16]);
        assert_eq!(seconds(1, Some(30)), 30);
        assert_eq!(seconds(3, Some(0)), 4);
    }

    #[test]
    fn a_rate_of_zero_has_no_interval() {
        assert_eq!(Rate(4.0).interval(), Some(Duration::from_millis(250)));
        assert_eq!(Rate(0.0).interval(), None);
    }
}
