//! The faults that tests can inject into the mock cloud's API and into its proxies.
//!
//! A [`FaultRule`] applies to a given number of calls. A [`Behaviour`] changes the proxy of one
//! instance until it is reset.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::model::ErrorCode;

/// A kind of call of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Op {
    Create,
    Get,
    Delete,
    List,
    Operation,
    Console,
}

/// The error of an injected failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FailWith {
    Quota,
    /// The zone has no capacity.
    Stockout,
    Invalid,
    Forbidden,
    Unauthorized,
    /// The caller has sent too many requests. The answer has `Retry-After: 1`.
    RateLimited,
    Transient,
}

impl FailWith {
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Quota => ErrorCode::QuotaExceeded,
            Self::Stockout => ErrorCode::ZoneResourcesExhausted,
            Self::Invalid => ErrorCode::Invalid,
            Self::Forbidden => ErrorCode::Forbidden,
            Self::Unauthorized => ErrorCode::Unauthorized,
            Self::RateLimited => ErrorCode::RateLimited,
            Self::Transient => ErrorCode::BackendError,
        }
    }
}

/// What goes wrong with one call of the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "type",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum Fault {
    /// The call is refused.
    Fail { with: FailWith },
    /// A create is accepted, but its operation fails, so there is no instance.
    FailOperation { with: FailWith },
    /// The call is carried out, but the connection drops.
    LostReply,
    /// The call hangs and is not carried out.
    Hang,
    /// A create succeeds, but the instance boots slowly.
    SlowBoot { delay_milliseconds: u64 },
    /// A create succeeds, but the proxy on the instance never starts.
    FailBootstrap {
        /// Text on its console.
        console: String,
    },
    /// A create succeeds, and the instance gets this address. It must be free.
    GiveAddress { ip: Ipv4Addr },
    /// A create succeeds, but the proxy misbehaves.
    Misbehave { behaviour: Behaviour },
}

impl Fault {
    /// Whether this fault can happen in this kind of call.
    pub(crate) fn fits(&self, op: Op) -> bool {
        match self {
            Self::Fail { .. } | Self::Hang | Self::LostReply => true,
            Self::FailOperation { .. }
            | Self::SlowBoot { .. }
            | Self::FailBootstrap { .. }
            | Self::GiveAddress { .. }
            | Self::Misbehave { .. } => op == Op::Create,
        }
    }
}

/// A fault for the next `count` calls that match it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FaultRule {
    pub op: Op,
    /// Only calls for this zone. A list of all zones does not match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    pub count: u32,
    pub fault: Fault,
}

/// How the proxy of an instance treats its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Behaviour {
    #[default]
    Normal,
    /// Refuses connections.
    Dead,
    /// Accepts connections and never answers.
    Hang,
    /// Drops all packets, so that connecting never ends.
    BlackHole,
    /// Answers every request, also `CONNECT`, with 200 and its own page.
    CaptivePortal,
    /// Refuses all credentials.
    RejectAuth,
    /// Has another exit IP than the address it listens on.
    WrongExit {
        /// That exit IP. By default, it is a loopback address in 127.255.0.0/16.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ip: Option<Ipv4Addr>,
    },
}
