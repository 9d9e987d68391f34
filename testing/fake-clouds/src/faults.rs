//! Scripts that change settings of a fake cloud and inject faults.
//!
//! A script is YAML or JSON. `testing/fake-clouds/scripts/` has one for each problem of a cloud.

use std::future::Future;
use std::time::Duration;

use runtime_kit::Clock;
use serde::{Deserialize, Serialize};

use crate::serve::{CallEnd, FakeResponse};

/// Settings and faults of a fake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Script {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<Settings>,
    /// The first rule that matches a call applies.
    pub faults: Vec<Rule>,
    /// The machine types that cannot be ordered. Each fake refuses them as its cloud does.
    pub sold_out: Vec<SoldOut>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SoldOut {
    pub machine_type: String,
    /// The zone that it applies to. With `None`, it applies to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Settings {
    /// Time from a create until the instance runs.
    pub boot_milliseconds: u64,
    /// The time from the boot until the proxy listens, with one value for each of the next
    /// instances. The last value applies to all later ones.
    pub listen_milliseconds: Vec<u64>,
    /// Time from a delete until the instance no longer exists, and from a preemption until it is
    /// stopped.
    pub stop_milliseconds: u64,
    /// The age of the state that reads show. In the fake Hetzner Cloud, this applies to new servers only.
    pub reads_lag_milliseconds: u64,
    /// Addresses for instances. The one that became free last is used first. If empty, every
    /// instance gets a new one.
    pub addresses: Vec<String>,
    /// Limit of items on a page of a list.
    pub page_size: u32,
    /// Rate limit (Hetzner Cloud). Requests become available again one by one.
    pub requests_per_hour: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            boot_milliseconds: 200,
            listen_milliseconds: vec![500],
            stop_milliseconds: 200,
            reads_lag_milliseconds: 0,
            addresses: Vec::new(),
            page_size: 500,
            requests_per_hour: 3600,
        }
    }
}

/// A fault, and the calls that get it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Rule {
    /// The kind of calls that it applies to. With `None`, it applies to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<Op>,
    /// The zone that it applies to. With `None`, it applies to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The number of calls that it applies to. With `None`, there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<u32>,
    pub fault: Fault,
}

/// The kind of a call. `Operation` reads the progress of an earlier call.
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "type",
    rename_all = "camelCase",
    rename_all_fields = "camelCase",
    deny_unknown_fields
)]
pub enum Fault {
    /// The API returns an error, and the call is not carried out.
    Refuse {
        status: u16,
        /// Error code of the API, such as `rateLimitExceeded`.
        reason: String,
        /// A second error code, which Compute Engine sends in the `details` of some errors.
        #[serde(default)]
        detailed_reason: Option<String>,
        message: String,
        /// The header `Retry-After`: seconds or a date.
        #[serde(default)]
        retry_after: Option<String>,
    },
    /// A load balancer returns an HTML page, and the call is not carried out.
    Page { status: u16 },
    /// A create is accepted, but its operation fails, so there is no instance.
    FailOperation {
        /// Such as `QUOTA_EXCEEDED`.
        code: String,
        message: String,
        /// The HTTP status in the operation.
        status: u16,
    },
    /// The call is carried out after a delay.
    Delay { milliseconds: u64 },
    /// The call is carried out, but the connection drops.
    LostReply,
    /// The call is not carried out, and the connection drops.
    Drop,
    /// The call hangs and is not carried out.
    Hang,
}

/// The current settings, and the remaining faults.
#[derive(Clone, Debug)]
pub(crate) struct ActiveScript {
    pub(crate) settings: Settings,
    rules: Vec<Rule>,
    sold_out: Vec<SoldOut>,
}

impl Script {
    /// Parses YAML or JSON. Unknown keys are errors.
    pub fn read(text: &str) -> Result<Self, serde_saphyr::Error> {
        serde_saphyr::from_str(text)
    }
}

impl ActiveScript {
    pub(crate) fn new(script: Script) -> Self {
        let Script {
            settings,
            faults,
            sold_out,
        } = script;
        Self {
            settings: settings.unwrap_or_default(),
            rules: faults,
            sold_out,
        }
    }

    /// Replaces the faults and the sold-out types, and also the settings if the script has any.
    pub(crate) fn apply(&mut self, script: Script) {
        let Script {
            settings,
            faults,
            sold_out,
        } = script;
        if let Some(settings) = settings {
            self.settings = settings;
        }
        self.rules = faults;
        self.sold_out = sold_out;
    }

    pub(crate) fn is_sold_out(&self, machine_type: &str, zone: &str) -> bool {
        self.sold_out.iter().any(|entry| {
            entry.machine_type == machine_type
                && entry.zone.as_deref().is_none_or(|wanted| wanted == zone)
        })
    }

    /// Returns the fault of the first rule that matches a call, and uses up one of the rule's
    /// `times`.
    pub(crate) fn take_fault(&mut self, op: Op, zone: &str) -> Option<Fault> {
        let matches = |rule: &Rule| {
            rule.op.is_none_or(|wanted| wanted == op)
                && rule.zone.as_deref().is_none_or(|wanted| wanted == zone)
                && rule.times != Some(0)
        };
        let rule = self.rules.iter_mut().find(|rule| matches(rule))?;
        if let Some(times) = &mut rule.times {
            *times -= 1;
        }
        let fault = rule.fault.clone();
        self.rules.retain(|rule| rule.times != Some(0));
        Some(fault)
    }
}

impl Settings {
    pub fn boot(&self) -> Duration {
        Duration::from_millis(self.boot_milliseconds)
    }

    /// Returns the time from the create of the next instance until its proxy listens. This uses up
    /// the first value of `listen_milliseconds`, unless it is the last one.
    pub(crate) fn take_time_to_listen(&mut self) -> Duration {
        let next = self.listen_milliseconds.first().copied();
        if self.listen_milliseconds.len() > 1 {
            self.listen_milliseconds.remove(0);
        }
        self.boot() + Duration::from_millis(next.unwrap_or_default())
    }

    pub fn stop(&self) -> Duration {
        Duration::from_millis(self.stop_milliseconds)
    }

    pub fn reads_lag(&self) -> Duration {
        Duration::from_millis(self.reads_lag_milliseconds)
    }
}

/// The error with which a create fails after it has been accepted.
#[derive(Clone, Debug)]
pub(crate) struct OperationError {
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) status: u16,
}

/// An error that a script injects.
#[derive(Clone, Debug)]
pub(crate) struct InjectedError {
    pub(crate) status: u16,
    pub(crate) reason: String,
    pub(crate) detailed_reason: Option<String>,
    pub(crate) message: String,
    pub(crate) retry_after: Option<String>,
}

/// Carries out a call, with its fault if there is one. `carry_out` gets the error that the
/// operation should have. `refuse` builds an error response of the API.
pub(crate) async fn run_with_fault<F>(
    fault: Option<Fault>,
    clock: &dyn Clock,
    carry_out: impl FnOnce(Option<OperationError>) -> F,
    refuse: impl FnOnce(InjectedError) -> FakeResponse,
) -> CallEnd
where
    F: Future<Output = FakeResponse>,
{
    match fault {
        None => CallEnd::Respond(carry_out(None).await),
        Some(Fault::Refuse {
            status,
            reason,
            detailed_reason,
            message,
            retry_after,
        }) => CallEnd::Respond(refuse(InjectedError {
            status,
            reason,
            detailed_reason,
            message,
            retry_after,
        })),
        Some(Fault::Page { status }) => CallEnd::Respond(FakeResponse::page(status)),
        Some(Fault::FailOperation {
            code,
            message,
            status,
        }) => {
            let failure = OperationError {
                code,
                message,
                status,
            };
            CallEnd::Respond(carry_out(Some(failure)).await)
        },
        Some(Fault::Delay { milliseconds }) => {
            clock.sleep(Duration::from_millis(milliseconds)).await;
            CallEnd::Respond(carry_out(None).await)
        },
        Some(Fault::LostReply) => {
            let _lost = carry_out(None).await;
            CallEnd::Drop
        },
        Some(Fault::Drop) => CallEnd::Drop,
        Some(Fault::Hang) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_scripts_can_be_parsed() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts");
        let mut read = 0;
        for cloud in std::fs::read_dir(folder).unwrap() {
            for script in std::fs::read_dir(cloud.unwrap().path()).unwrap() {
                let path = script.unwrap().path();
                let text = std::fs::read_to_string(&path).unwrap();
                let script = Script::read(&text).unwrap_or_else(|e| panic!("{path:?}: {e}"));
                assert_ne!(script, Script::default(), "{path:?}");
                read += 1;
            }
        }
        assert!(read > 0);
    }

    #[test]
    fn a_rule_applies_to_the_given_number_of_matching_calls() {
        let text = "
faults:
- {op: create, zone: a, times: 2, fault: {type: lostReply}}
- {op: list, fault: {type: hang}}
";
        let mut setup = ActiveScript::new(Script::read(text).unwrap());
        assert_eq!(setup.take_fault(Op::Create, "b"), None);
        for wanted in [Some(Fault::LostReply), Some(Fault::LostReply), None] {
            assert_eq!(setup.take_fault(Op::Create, "a"), wanted);
        }
        for _ in 0..3 {
            assert_eq!(setup.take_fault(Op::List, "a"), Some(Fault::Hang));
        }
    }

    #[test]
    fn unknown_keys_in_a_script_are_errors() {
        for text in [
            "fault: []",
            "faults: [{times: 1}]",
            "faults: [{op: create, fault: {type: refuse, status: 403}}]",
            "settings: {bootSeconds: 1}",
        ] {
            assert!(Script::read(text).is_err(), "{text}");
        }
    }
}
