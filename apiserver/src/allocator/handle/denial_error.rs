//! Turns a [`Denial`] into the API error that a client gets when no proxy is free for its new lease. The lease's
//! *candidates* are the proxies that it chooses from.

use std::time::Duration;

use aggregated_api::error::{ApiError, GroupResource};
use crawl_api::lease::REASON_NO_PROXY_AVAILABLE;
use crawl_api::lease::denial::EndedBy;
use http::StatusCode;

use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::denial::Denial;
use crate::allocator::rules::{Reason, describe_reason};

/// The most bytes of a selector that a message repeats.
const MAX_SELECTOR_LENGTH: usize = 100;

impl Denial {
    /// Builds the 409 error. It counts the proxies by the reason that excludes them, and says when to try again.
    pub fn to_error(
        &self,
        resource: &GroupResource,
        lease: &str,
        constraints: &LeaseConstraints,
        now: Duration,
    ) -> ApiError {
        let selected = constraints.selected();
        let lacks_labels = self.reasons().any(|it| it == Reason::SelectorMismatch);
        // Only then do the counts include members outside the selector.
        let candidates = if lacks_labels {
            &constraints.candidates
        } else {
            &selected
        };
        let retry = self.retry_seconds(now);
        let is_blocked = self.reasons().any(|reason| reason == Reason::SiteBlocked);
        let mut message = if self.candidates == 0 && is_blocked {
            let name = Reason::SiteBlocked.name();
            let meaning = Reason::SiteBlocked.meaning();
            format!("no proxy can be leased: {meaning} ({name})")
        } else if let Some(selector) = &constraints.selector
            && lacks_labels
            && self.counts.len() == 1
        {
            let selector = runtime_kit::shortened(&selector.to_string(), MAX_SELECTOR_LENGTH);
            let name = Reason::SelectorMismatch.name();
            format!(
                "no proxy can be leased: no proxy {candidates} matches the selector {selector} ({name})"
            )
        } else if self.candidates == 0 && candidates.pool().is_none() {
            let namespace = runtime_kit::shell::word(&constraints.namespace);
            format!(
                "no proxy can be leased: there are no proxies {candidates}. To use another namespace's, name its \
                 pool: kubectl px pool list -n {namespace} shows the pools that you may use"
            )
        } else if self.candidates == 0 {
            format!("no proxy can be leased: there are no proxies {candidates}")
        } else {
            let counts: Vec<_> = self
                .counts
                .iter()
                .map(|(reason, count)| format!("{count} {reason}"))
                .collect();
            let advice = (!is_blocked).then(|| format!("; try again in {retry} s"));
            format!(
                "no proxy can be leased: of {} {candidates}, {}{}",
                number_of_proxies(self.candidates),
                counts.join(", "),
                advice.unwrap_or_default(),
            )
        };
        // The advice to try again does not help against these reasons, so the message says what does.
        let remedies = self
            .reasons()
            .filter(|reason| {
                reason.ended_by() == EndedBy::Nothing || *reason == Reason::BudgetSpent
            })
            .map(Reason::remedy);
        for remedy in remedies {
            message = format!("{message}. {remedy}");
        }
        if let Some(problem) = &self.credentials_problem {
            message = format!("{message}. {problem}");
        }
        let mut error = ApiError::new(StatusCode::CONFLICT, REASON_NO_PROXY_AVAILABLE, message)
            .regarding(resource, lease)
            .retry_after(retry);
        for (reason, count) in &self.counts {
            let text = format!("{}: {}", number_of_proxies(*count), describe_reason(reason));
            error = error.cause(reason, text, "");
        }
        error
    }
}

fn number_of_proxies(count: usize) -> String {
    let noun = if count == 1 { "proxy" } else { "proxies" };
    format!("{count} {noun}")
}
