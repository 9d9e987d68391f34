//! Finds the problems of each provider's cloud account, such as rejected credentials. They show in the condition
//! Provisioned of its proxies.

use std::collections::BTreeMap;

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use runtime_kit::plural::count;

use super::grouping::{SharedProblem, Symptom, group_by_reason};
use crate::finding::remedies::{instance_remedy, provisioning_cause};
use crate::finding::{Finding, Level, Scope, Topic};

/// Reasons that concern the account, not a single proxy.
const ACCOUNT_REASONS: [(&str, Level); 8] = [
    (c::REASON_CREDENTIALS_REJECTED, Level::Fail),
    (c::REASON_FORBIDDEN, Level::Fail),
    (c::REASON_UNKNOWN_PROVIDER, Level::Fail),
    (c::REASON_QUOTA_EXCEEDED, Level::Warn),
    (c::REASON_INSTANCE_NOT_FOUND, Level::Warn),
    (c::REASON_OUT_OF_STOCK, Level::Warn),
    (c::REASON_RATE_LIMITED, Level::Warn),
    (c::REASON_PROVIDER_ERROR, Level::Warn),
];

fn account_level(reason: &str) -> Option<Level> {
    let mut reasons = ACCOUNT_REASONS.into_iter();
    reasons.find_map(|(known, level)| (known == reason).then_some(level))
}

pub(in crate::doctor) fn is_account_reason(reason: &str) -> bool {
    account_level(reason).is_some()
}

/// Groups the proxies of one provider by the problem that they have with its account.
fn account_problems<'a>(members: &[&'a Proxy]) -> Vec<SharedProblem<'a>> {
    let mut symptoms = Vec::new();
    for &proxy in members {
        // The status of the condition does not matter: a running instance also gets such a reason
        // while its provider refuses calls.
        if let Some(condition) = proxy.condition(c::PROVISIONED)
            && is_account_reason(&condition.reason)
        {
            symptoms.push(Symptom {
                object: Scope::of_proxy(proxy),
                condition,
                key: provisioning_cause(condition),
            });
        }
    }
    group_by_reason(symptoms)
}

/// Returns a finding for each problem of a provider's account, or one that says that it has none.
pub(super) fn check_providers(proxies: &[Proxy]) -> Vec<Finding> {
    let mut by_provider: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for proxy in proxies {
        if let Some(provider) = &proxy.spec.provider {
            by_provider.entry(provider).or_default().push(proxy);
        }
    }
    let mut findings = Vec::new();
    for (provider, members) in by_provider {
        let subject = format!("provider {provider}");
        let problems = account_problems(&members);
        if problems.is_empty() {
            let message = format!(
                "{} and no error of the account",
                count(members.len(), "proxy")
            );
            findings.push(Finding::new(Level::Ok, subject.clone(), message));
        }
        for problem in problems {
            let level = account_level(problem.reason).unwrap_or(Level::Warn);
            let topic = match problem.reason {
                c::REASON_CREDENTIALS_REJECTED => Topic::RejectedCredentials,
                _ => Topic::Provider,
            };
            let mut finding = problem.finding(level, &subject, topic);
            // If the cloud is down, all its proxies are affected, even those for which the operator
            // has not noticed that yet.
            if problem.cause == c::REASON_PROVIDER_ERROR {
                finding.affected = members.iter().copied().map(Scope::of_proxy).collect();
            }
            findings.push(finding.remedy(instance_remedy(problem.cause, &problem.first)));
        }
    }
    findings
}
