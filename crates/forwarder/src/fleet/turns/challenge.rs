//! Decides whether a client that keeps its exit gets a challenge with a status such as 403, or whether that is retried.
//!
//! The Python client does the same in `_page/challenges.py`, where it also tests the fallback pools.

use std::sync::Arc;
use std::time::Duration;

use lease_client::ReportResult;

use super::{Attempts, Purpose, Reported};
use crate::fleet::pace::take_turn;
use crate::fleet::usage::Usage;
use crate::plan::{Connection, RouteKey};
use crate::retry::{DEFAULT_RETRIES, IN_A_ROW, Kind};
use crate::turn_request::result_of;

/// The number of other exits that are tested, and the longest wait for each of them.
const TESTED_EXITS: usize = 5;
const WAIT_FOR_EXIT: Duration = Duration::from_secs(3);

/// How the site answers a control request through other exits.
enum OtherExits {
    Challenged,
    NotChallenged,
    Unavailable,
}

impl Attempts {
    /// Returns whether this response is a challenge of a kept exit that is retried like any other refusal.
    pub(super) async fn retries_challenge(&mut self, own: &Usage, last: &Reported) -> Option<bool> {
        let (attempt, response) = (&last.attempt, last.report.response);
        let is_refusal = attempt
            .status
            .is_some_and(|it| result_of(it) != ReportResult::Ok);
        if !attempt.returns_challenge()
            || !is_refusal
            || response.is_of_browser
            || !attempt.may_repeat
        {
            return Some(false);
        }
        if !attempt.has_control_page {
            return Some(true);
        }
        // A crawl that has only one lease reaches another exit after a few pauses.
        let attempts = if attempt.has_session {
            IN_A_ROW
        } else {
            DEFAULT_RETRIES + 1
        };
        let other_exits = if response.can_omit_login {
            self.test_other_exits(own).await?
        } else {
            OtherExits::Unavailable
        };
        Some(match other_exits {
            OtherExits::Challenged => false,
            OtherExits::NotChallenged => true,
            OtherExits::Unavailable => self.retries.tries() + 1 < attempts,
        })
    }

    async fn test_other_exits(&mut self, own: &Usage) -> Option<OtherExits> {
        let (fleet, to, mut selection) = (
            Arc::clone(&self.fleet),
            self.to.clone(),
            self.selection.clone(),
        );
        (selection.session, selection.site) = (None, None);
        let key = RouteKey::new(selection, &to.domain);
        let (mut tried, mut found) = (Vec::new(), OtherExits::Unavailable);
        for _ in 0..TESTED_EXITS {
            let connection = Connection {
                tried: Some(&tried),
                ..Connection::new(&to, self.client_port)
            };
            let turn = tokio::time::timeout(WAIT_FOR_EXIT, take_turn(&fleet, &key, connection));
            let Ok(Ok(other)) = self.client.unless_gone(Box::pin(turn)).await? else {
                break;
            };
            let (lease, exit) = (other.visit.lease, &other.visit.exit);
            let is_own =
                lease == own.visit.lease || (exit.ip.is_some() && exit.ip == own.visit.exit.ip);
            let is_new = !is_own && !tried.contains(&lease);
            tried.push(lease);
            if !is_new {
                continue;
            }
            let answer = self
                .hand_over(&other, Purpose::AnonymousControl)
                .await?
                .attempt;
            if answer.kind == Kind::Ok {
                return Some(OtherExits::NotChallenged);
            } else if answer.is_challenge {
                found = OtherExits::Challenged;
            } else if answer.status.is_some() && matches!(found, OtherExits::Unavailable) {
                // Without its login, the request may well be forbidden.
                found = OtherExits::NotChallenged;
            }
        }
        Some(found)
    }
}
