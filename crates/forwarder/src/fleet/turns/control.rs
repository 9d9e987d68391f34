//! Asks the client for a control request, which tests the exit of a failed attempt.
//!
//! The rule for failures says which page that asks for, and what its answer proves. The Python
//! client does the same in `_page/control.py`. A method returns `None` if the client has gone.

use super::judge::wait_for_control;
use super::{Attempts, Reported, TurnPurpose};
use crate::fleet::usage::Usage;
use crate::retry::{Attempt, ControlPage, Kind, Opinion};

impl Attempts {
    /// Returns the control request that counts, or `Some(None)` if none was sent or it shows
    /// nothing. `last` is the attempt that has failed.
    pub(super) async fn test_exit(
        &mut self,
        usage: &mut Usage,
        last: &mut Reported,
    ) -> Option<Option<Reported>> {
        if !wait_for_control(usage, last).await {
            return Some(None);
        }
        self.log_decision(
            last,
            "asks for a control request, because the page or the exit may be to blame",
        );
        let page = self.control_page();
        let mut control = self
            .hand_over(usage, TurnPurpose::Control(page, last))
            .await?;
        let needs_second_opinion = {
            let host = &mut self.host.lock().rule;
            host.controls.note(&control.attempt);
            self.retries
                .needs_second_opinion(host, &last.attempt, &control.attempt)
        };
        if needs_second_opinion && wait_for_control(usage, last).await {
            control = Box::pin(self.ask_second_opinion(usage, last, control)).await?;
        }
        let proves_nothing = {
            let controls = &self.host.lock().rule.controls;
            controls.proves_nothing(&last.attempt, &control.attempt)
        };
        if proves_nothing {
            last.attempt.has_control_page = false;
            return Some(None);
        }
        if is_served(&control.attempt) && Box::pin(self.is_banned_from_section(usage, last)).await?
        {
            last.attempt.has_better_exit = true;
            return Some(None);
        }
        Some(Some(control))
    }

    /// Whether only this exit is refused in the part of the site that has the page.
    async fn is_banned_from_section(&mut self, usage: &mut Usage, last: &Reported) -> Option<bool> {
        let is_due = self
            .retries
            .needs_section_test(&self.host.lock().rule, &last.attempt);
        if !(is_due && wait_for_control(usage, last).await) {
            return Some(false);
        }
        let page = ControlPage::Section;
        let own = self.hand_over(usage, TurnPurpose::Comparison(page)).await?;
        if own.attempt.kind != Kind::Forbidden {
            return Some(false);
        }
        let now = self.now();
        self.host.lock().rule.controls.section_pause.begin(now);
        let others = self.ask_other_exits(usage, page, is_served).await?;
        Some(others.iter().any(is_served))
    }

    pub(super) fn control_page(&self) -> ControlPage {
        self.host.lock().rule.controls.page()
    }

    /// Asks for a missing page, and returns the request that counts.
    async fn ask_second_opinion(
        &mut self,
        usage: &Usage,
        last: &Reported,
        front: Reported,
    ) -> Option<Reported> {
        let page = ControlPage::Missing;
        let missing = self
            .hand_over(usage, TurnPurpose::Control(page, last))
            .await?;
        let opinion = {
            let controls = &mut self.host.lock().rule.controls;
            controls.weigh(&last.attempt, &front.attempt, &missing.attempt)
        };
        let was_served = match opinion {
            Opinion::Agrees => return Some(front),
            Opinion::Overrules => is_served(&missing.attempt),
            Opinion::NeedsOtherExit => {
                let others = self.ask_other_exits(usage, page, is_served).await?;
                if !others.iter().any(is_served) {
                    return Some(front);
                }
                true
            },
        };
        self.log_decision(
            last,
            "tests exits with a missing page from now on, because the front page has misled",
        );
        self.host.lock().rule.controls.use_missing_page(was_served);
        Some(missing)
    }
}

fn is_served(answer: &Attempt) -> bool {
    answer.kind == Kind::Ok
}
