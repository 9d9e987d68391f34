//! A [`Finding`] says what is wrong, which proxies it concerns ([`Scope`]), and what the user can do ([`Remedy`]).
//!
//! The doctor prints findings as text and as JSON. The dashboard, the summaries and other commands use them too.

pub(crate) mod remedies;
mod scope;

use std::fmt;

use crawl_api::text::single_line;
use serde_json::{Value, json};

pub(crate) use self::scope::Scope;

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Ok,
    /// Good to know, or could not be checked.
    Note,
    /// Needs attention.
    Warn,
    /// Does not work.
    Fail,
}

impl Level {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
        }
    }
}

/// What a finding is about. Causes come before their effects in this order,
/// and the dashboard sorts findings by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// Whether lease-apiserver answers.
    LeaseApi,
    /// Whether the operator works.
    Operator,
    RejectedCredentials,
    /// Calls to a cloud fail for another reason than its credentials.
    Provider,
    NotProvisioned,
    /// The operator waits until somebody acts.
    Withheld,
    /// The rolling update of a pool has halted.
    Rollout,
    /// A pool has stopped replacing banned members.
    BanReplacement,
    /// A pool cannot use all of its list of proxies.
    List,
    AllowedNamespaces,
    MissingFallback,
    /// A fallback pool has no budget.
    UnlimitedFallback,
    BudgetSpent,
    PausedPool,
    /// lease-apiserver refuses proxies until somebody repairs them, even if the operator calls them
    /// ready.
    Unleasable,
    /// Many proxies fail for the same reason.
    Correlated,
    Unhealthy,
    /// The operator waits because of other failures, and continues by itself.
    Postponed,
    /// A dry run was denied, for example because all proxies are unhealthy or cordoned.
    NoLease,
    /// No lease is granted, because of cooldowns for all sites.
    Cooldown,
    MissingMembers,
    /// Not all proxies are ready.
    Readiness,
    /// Proxies need no password.
    Open,
    /// Machines with a login for each lease do not know which leases have ended.
    OutdatedLogins,
    /// A dry run has shown that leases are granted.
    Leasable,
    /// A check was not possible, or has shown nothing.
    Unchecked,
    Other,
}

/// What the user can do about a problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub(crate) struct Remedy {
    pub(crate) advice: String,
    /// A command to run. It is printed after the advice and a colon, and the dashboard offers to
    /// copy it.
    pub(crate) command: Option<String>,
}

impl Remedy {
    /// A remedy that ends with a command to run.
    pub(crate) fn run(advice: impl Into<String>, command: impl Into<String>) -> Self {
        Self {
            advice: advice.into(),
            command: Some(command.into()),
        }
    }
}

impl<T: Into<String>> From<T> for Remedy {
    fn from(advice: T) -> Self {
        Self {
            advice: advice.into(),
            command: None,
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Some(command) => write!(f, "{}: {command}", self.advice),
            None => f.write_str(&self.advice),
        }
    }
}

/// One result of a check. `affected` has the proxies and pools that it concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) level: Level,
    /// What was checked, such as `proxies` or `APIService`.
    pub(crate) subject: String,
    pub(crate) message: String,
    pub(crate) remedy: Option<Remedy>,
    pub(crate) topic: Topic,
    pub(crate) affected: Vec<Scope>,
}

impl Finding {
    pub(crate) fn new(
        level: Level,
        subject: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            level,
            subject: subject.into(),
            message: message.into(),
            remedy: None,
            topic: Topic::Other,
            affected: Vec::new(),
        }
    }

    /// Whether the finding only says that something could not be checked.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.topic == Topic::Unchecked
    }

    /// Sets the topic, and the proxies and pools that the finding concerns.
    pub(crate) fn about(self, topic: Topic, affected: impl IntoIterator<Item = Scope>) -> Self {
        Self {
            topic,
            affected: affected.into_iter().collect(),
            ..self
        }
    }

    pub(crate) fn remedy(self, remedy: impl Into<Remedy>) -> Self {
        Self {
            remedy: Some(remedy.into()),
            ..self
        }
    }
}

pub(crate) fn worst_level(findings: &[Finding]) -> Level {
    let levels = findings.iter().map(|finding| finding.level);
    levels.max().unwrap_or(Level::Ok)
}

/// Prints a line for each finding, and its remedy below.
pub(crate) fn render(findings: &[Finding]) -> String {
    let width = findings
        .iter()
        .map(|finding| finding.subject.len())
        .max()
        .unwrap_or_default();
    let mut text = String::new();
    for Finding {
        level,
        subject,
        message,
        remedy,
        ..
    } in findings
    {
        let subject = single_line(subject);
        let message = single_line(message);
        text.extend([format!(
            "{:<4}  {subject:<width$}  {message}\n",
            level.as_str()
        )]);
        if let Some(remedy) = remedy {
            let remedy = single_line(&remedy.to_string());
            text.extend([format!("{:<4}  {:<width$}  -> {remedy}\n", "", "")]);
        }
    }
    text
}

pub(crate) fn to_json(findings: &[Finding]) -> Value {
    let items: Vec<_> = findings
        .iter()
        .map(|finding| {
            json!({
                "level": finding.level.as_str().to_lowercase(),
                "subject": finding.subject,
                "message": finding.message,
                "remedy": finding.remedy.as_ref().map(Remedy::to_string),
            })
        })
        .collect();
    json!({"findings": items})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_objects_cannot_control_the_terminal() {
        let finding = Finding::new(Level::Warn, "proxies", "a/b: \u{1b}[2J\u{9b}31m\r\ngrün");
        assert_eq!(
            render(&[finding]),
            "warn  proxies  a/b: \\u{1b}[2J\\u{9b}31m\\r\\ngrün\n"
        );
    }
}
