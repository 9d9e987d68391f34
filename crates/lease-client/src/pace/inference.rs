//! Infers which requests of a program have succeeded, from its calls to a held lease. The server needs the number of
//! successes to learn a site's rate limit.
//!
//! Programs ask for the proxy before each request, which is called taking a *turn*, and they report failures. Few count their
//! successes. So each turn counts as a success when the next one is taken, and each failure takes one success back.

#[derive(Debug, Default)]
pub(crate) struct Inference {
    turns: u64,
    /// The responses that the program has counted or reported.
    responses: u64,
    /// The failures for which no success has been taken back yet.
    failures: u64,
    has_skipped_turns: bool,
}

impl Inference {
    /// Counts a turn. Returns whether an earlier request now counts as a success.
    pub(crate) fn record_turn(&mut self) -> bool {
        self.turns += 1;
        let is_success = self.turns > 1 && self.failures == 0;
        self.failures = self.failures.saturating_sub(1);
        is_success
    }

    /// Counts responses and failures. Returns `true` once, when it becomes clear that the program does not ask for a turn
    /// before each request. A turn may have two responses, such as a redirect and its target.
    pub(crate) fn record_results(&mut self, responses: u64, failures: u64) -> bool {
        self.responses += responses;
        self.failures += failures;
        let is_newly_noticed = !self.has_skipped_turns && self.responses > 2 * self.turns;
        self.has_skipped_turns |= is_newly_noticed;
        is_newly_noticed
    }

    /// Whether the program seems to ask for a turn before each request.
    pub(crate) fn takes_turns(&self) -> bool {
        !self.has_skipped_turns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_is_a_success_unless_a_failure_follows() {
        let mut inference = Inference::default();
        assert!(!inference.record_turn(), "no request came before the first");
        assert!(inference.record_turn());
        assert!(inference.record_turn());
        for _ in 0..5 {
            // One response, which is a failure. The next turn therefore adds no success.
            assert!(!inference.record_results(1, 1));
            assert!(!inference.record_turn());
        }
        assert!(inference.record_turn());
        assert!(inference.takes_turns());
    }

    #[test]
    fn a_program_that_asks_only_once_keeps_no_time() {
        let mut inference = Inference::default();
        inference.record_turn();
        // The third response is one too many for a single turn.
        for is_noticed in [false, false, true, false] {
            assert_eq!(inference.record_results(1, 0), is_noticed);
        }
        assert!(!inference.takes_turns());
    }
}
