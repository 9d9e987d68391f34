//! Finds out whether a 402 over plain HTTP comes from a vendor whose account is used up, or from a site that wants payment
//! for the page.
//!
//! A client would take a 402 for a success, so the forwarder *hides* it behind an error of its own. The client then sends
//! *control requests*, which ask the same exit for the front page. If they succeed, the 402 is the site's,
//! and the next attempt passes it on.
//!
//! If no control request is possible, as before the first good page, the proxy is blamed.

use super::judge::wait_for_control;
use super::{Attempts, Reported, TurnPurpose};
use crate::fleet::usage::Usage;
use crate::retry::Kind;

/// The number of consecutive control requests that must work, because a vendor may have recovered just before one of them.
const CONFIRMATIONS: u32 = 2;

impl Attempts {
    /// Whether the 402 is known to come from the site.
    pub(super) fn is_paid_page(&self) -> bool {
        self.confirmed_402s >= CONFIRMATIONS
    }

    /// Returns whether the attempt has got a 402, and a control request then works through the same exit. The attempt is no
    /// failure then. Returns `None` if the client has gone.
    pub(super) async fn confirms_402(
        &mut self,
        usage: &mut Usage,
        last: &Reported,
    ) -> Option<bool> {
        let can_test = last.attempt.has_control_page && last.attempt.may_repeat;
        if !last.has_hidden_402 || !can_test || self.is_paid_page() {
            return Some(false);
        }
        let has_turn = wait_for_control(usage, last).await;
        if !has_turn {
            return Some(false);
        }
        let purpose = TurnPurpose::Control(self.control_page(), last);
        let control = self.hand_over(usage, purpose).await?;
        let works = control.attempt.kind == Kind::Ok;
        if works {
            self.log_decision(
                last,
                "retries the page, because a control request shows that the 402 may be the site's",
            );
            self.confirmed_402s += 1;
            self.last_answer = Some(last.answer.clone());
        } else {
            self.confirmed_402s = 0;
            self.client.failure = last.describe_failure();
        }
        Some(works)
    }
}
