//! Finds out whether a crawl whose exit keeps failing should move to another one.
//!
//! In this *comparison*, the client sends the same control request through other exits and through its own. `own`
//! is always the crawl's own exit, and `last` is the request that has failed there. A method returns `None` if the client
//! has gone.
//!
//! The Python client does the same in `_page/comparison.py`. The other exits are tested first, so that the end of an
//! outage cannot make them look better.

use std::sync::Arc;
use std::time::Duration;

use super::judge::wait_for_control;
use super::{Attempts, Reported, TurnPurpose};
use crate::fleet::pace::take_turn;
use crate::fleet::shared::Fleet;
use crate::fleet::usage::Usage;
use crate::plan::{Connection, RouteKey};
use crate::retry::{Attempt, ControlPage, Kind, does_better, needs_comparison};

/// The most other exits that are tested.
const TESTED_EXITS: usize = 5;
/// The longest wait for each of them, unless the server has not answered by then.
const WAIT_FOR_EXIT: Duration = Duration::from_secs(3);

impl Attempts {
    /// Compares the exits after a response with a status such as 451. The client has kept that response, so only its next
    /// pages can gain from a move.
    pub(super) async fn judge_error_page(
        &mut self,
        mut own: Usage,
        last: &mut Reported,
    ) -> Option<()> {
        last.attempt.tie = self.tie(&own);
        let should_move = self.finds_better_exit(&mut own, last).await?;
        if should_move {
            self.log_decision(
                last,
                "the lease leaves its exit, because another one gets no error page",
            );
        }
        self.report(last, None, should_move).await;
        Some(())
    }

    /// Makes a comparison if one is due, and returns whether the crawl should move.
    pub(super) async fn finds_better_exit(
        &mut self,
        own: &mut Usage,
        last: &mut Reported,
    ) -> Option<bool> {
        // Another page may have begun a comparison since this attempt has ended.
        last.attempt.streak = last.exit.turns.lock().streak(&self.to.domain);
        let failure = &last.attempt;
        if !(failure.can_send_control && needs_comparison(&self.host.lock().rule, failure)) {
            return Some(false);
        }
        last.exit
            .turns
            .lock()
            .streak_mut(&self.to.domain)
            .note_comparison(failure.ended);
        self.log_decision(
            last,
            "compares the exit with others, because it keeps failing",
        );
        // The client's log describes the page's own failure, and not that of a test.
        let description = self.client.failure.clone();
        let is_better = Box::pin(self.compare(own, last)).await;
        self.client.failure = description;
        is_better
    }

    /// Returns whether a test page does better through another exit than through the crawl's own.
    async fn compare(&mut self, own: &mut Usage, last: &Reported) -> Option<bool> {
        // If another exit gets an error page too, further exits would only get the same.
        let is_enough =
            |other: &Attempt| other.kind == Kind::Ok || does_better(other, &last.attempt);
        let section = (last.attempt.kind == Kind::Forbidden).then_some(ControlPage::Section);
        for page in [ControlPage::Front, ControlPage::Missing]
            .into_iter()
            .chain(section)
        {
            let answers = self.ask_other_exits(own, page, is_enough).await?;
            let Some(better) = answers.last().filter(|it| does_better(it, &last.attempt)) else {
                // No other exit does better. The next test page is worth a try only if the site is up.
                let is_site_up = |it: &Attempt| matches!(it.kind, Kind::Ok | Kind::Forbidden);
                if answers.iter().any(is_site_up) {
                    continue;
                }
                break;
            };
            // Another exit does better, so request the same test page through the crawl's own exit.
            if !wait_for_control(own, last).await {
                break;
            }
            let own_answer = self.hand_over(own, TurnPurpose::Comparison(page)).await?;
            if does_better(better, &own_answer.attempt) {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Has the client request the test page through other exits. Returns their results, up to the first one for which
    /// `is_enough` holds.
    pub(super) async fn ask_other_exits(
        &mut self,
        own: &Usage,
        page: ControlPage,
        is_enough: impl Fn(&Attempt) -> bool,
    ) -> Option<Vec<Attempt>> {
        let fleet = Arc::clone(&self.fleet);
        let to = self.to.clone();
        let mut selection = self.selection.clone();
        selection.session = None;
        selection.site = None;
        let key = RouteKey::new(selection, &to.domain);
        let mut tried = vec![own.visit.lease];
        let mut answers = Vec::new();
        for _ in 0..TESTED_EXITS {
            let connection = Connection {
                tried: Some(&tried),
                ..Connection::new(&to, self.client_port)
            };
            let turn = take_test_turn(&fleet, &key, connection);
            let Some(other) = self.client.unless_gone(Box::pin(turn)).await? else {
                break;
            };
            let address = &other.visit.exit.ip;
            let is_own_address = address.is_some() && *address == own.visit.exit.ip;
            let is_new = !is_own_address && !tried.contains(&other.visit.lease);
            tried.push(other.visit.lease);
            if !is_new {
                continue;
            }
            let purpose = TurnPurpose::Comparison(page);
            let answer = self.hand_over(&other, purpose).await?.attempt;
            let ends_search = is_enough(&answer);
            answers.push(answer);
            if ends_search {
                break;
            }
        }
        Some(answers)
    }
}

/// Waits for a turn on another exit. Returns `None` if the pool has none to spare.
async fn take_test_turn(
    fleet: &Arc<Fleet>,
    key: &RouteKey,
    connection: Connection<'_>,
) -> Option<Usage> {
    // A slow server does not show that there is no other exit. The plan ends the wait if no answer comes at all.
    let patience = async {
        fleet.clock.sleep(WAIT_FOR_EXIT).await;
        while fleet.table.lock().state.awaits_server(key) {
            fleet.clock.sleep(WAIT_FOR_EXIT).await;
        }
    };
    tokio::select! {
        biased;
        turn = take_turn(fleet, key, connection) => turn.ok(),
        () = patience => None,
    }
}
