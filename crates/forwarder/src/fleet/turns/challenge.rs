//! Decides whether a challenge with a status such as 403 is passed to the program of a session, or is retried.
//!
//! A session keeps its exit, so its program can answer a challenge, and usually gets the challenge at once. But if other
//! exits are not challenged, the challenge is really a ban of this exit. To find that out, the client sends a *control
//! request* through other exits.
//!
//! `Attempts` is the state of one page that a client loads through `/turn`, and `Reported` is one of its requests.
//!
//! The Python client does the same in `_page/challenges.py`, where it also tests the fallback pools.

use lease_client::ReportResult;

use super::{Attempts, Reported};
use crate::fleet::usage::Usage;
use crate::retry::{Attempt, DEFAULT_RETRIES, Kind, SUSPECT_STREAK};
use crate::turn_request::result_of;

/// How the site answers a control request through other exits.
enum OtherExits {
    Challenged,
    NotChallenged,
    Unavailable,
}

impl Attempts {
    /// Returns whether the last response is a challenge that is retried like any other refusal, or `None` if the client has
    /// gone. `usage` is the exit that got the response.
    pub(super) async fn retries_challenge(
        &mut self,
        usage: &Usage,
        last: &Reported,
    ) -> Option<bool> {
        let attempt = &last.attempt;
        let response = last.report.response;
        let is_refusal = attempt
            .status
            .is_some_and(|it| result_of(it) != ReportResult::Ok);
        let can_retry = attempt.may_repeat && !response.is_of_browser;
        if !(attempt.returns_challenge() && is_refusal && can_retry) {
            return Some(false);
        }
        if !attempt.has_control_page {
            return Some(true);
        }
        // If no other exit has ever been tested, the page is retried up to this number of attempts. A crawl that has only
        // one lease reaches another exit after a few pauses.
        let most_attempts = if attempt.has_session {
            SUSPECT_STREAK
        } else {
            DEFAULT_RETRIES + 1
        };
        let other_exits = self.test_other_exits(usage).await?;
        Some(match other_exits {
            OtherExits::Challenged => false,
            OtherExits::NotChallenged => {
                self.others_get_no_challenge = true;
                true
            },
            OtherExits::Unavailable => {
                self.others_get_no_challenge || self.retries.tries() + 1 < most_attempts
            },
        })
    }

    /// Has the client send a control request through other exits than that of `usage`.
    async fn test_other_exits(&mut self, usage: &Usage) -> Option<OtherExits> {
        let is_good = |answer: &Attempt| answer.kind == Kind::Ok;
        let answers = self
            .ask_other_exits(usage, self.control_page(), is_good)
            .await?;
        Some(if answers.iter().any(is_good) {
            OtherExits::NotChallenged
        } else if answers.iter().any(|answer| answer.is_challenge) {
            OtherExits::Challenged
        } else if answers.iter().any(|answer| answer.status.is_some()) {
            // Without its login, the request may well be forbidden.
            OtherExits::NotChallenged
        } else {
            OtherExits::Unavailable
        })
    }
}
