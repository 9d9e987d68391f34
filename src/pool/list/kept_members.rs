//! Protects a pool that downloads its list of proxies from a vendor's bad answers. The pool has one
//! member for each line of the list, and this module decides how many working members stay although
//! their lines are gone. It does no I/O.
//!
//! A vendor may answer with an error that looks like a list, or with a part of the list, and no
//! parser can tell. So a working member leaves only when a successor has passed a probe, or when
//! several downloads confirm a shorter list.
//!
//! For example, a pool has four working members, and the next list has only two of their lines.
//! The other two members stay, until the third download with fewer than four lines.

use std::time::Duration;

/// The number of downloads that must return a shorter list before the pool believes it.
pub(in crate::pool) const CONFIRMATIONS: usize = 3;
/// If responses may have been cut off, two of them count as separate confirmations only if they are
/// at least this far apart, because a fault that cuts them off tends to last for a while.
const CUT_OFF_INTERVAL: Duration = Duration::from_mins(1);

/// The last download of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::pool) struct Download {
    /// When it ended, in monotonic time.
    pub ended: Duration,
    /// Whether the response gave no way to tell that it was complete.
    pub may_be_cut_off: bool,
    /// Whether its new passwords were tried, and did not work.
    pub passwords_failed: bool,
    pub history: History,
}

/// What a pool remembers from earlier downloads. A restart or a failed download
/// loses it, which only makes members stay longer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::pool) struct History {
    /// How many working members the pool keeps. It is their number from before the list lost lines.
    size: Option<usize>,
    /// The downloads that had fewer lines than `size`, and at least one line that worked.
    shorter: Vec<ShorterDownload>,
    /// The most members with a line that have worked at once since `peak_since`.
    peak_working: usize,
    /// The end of the download to which `peak_working` belongs.
    peak_since: Duration,
}

/// A download that confirms that the list has become shorter.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ShorterDownload {
    ended: Duration,
    lines: usize,
}

/// A list, compared with the members of its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) struct Counts {
    pub lines: usize,
    /// Members that have a line and work.
    pub working: usize,
    /// Members that have lost their line, and that the pool does not drain yet.
    pub dropped: usize,
    /// The `dropped` members that work.
    pub dropped_working: usize,
}

/// How many working members stay although they have lost their line, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) struct Kept {
    pub members: usize,
    pub doubt: Doubt,
}

/// Why a downloaded list is not followed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::pool) enum Doubt {
    #[error(
        "no proxy of the list has passed a probe. If that lasts, check what the vendor's URL returns"
    )]
    NothingWorks,
    #[error(
        "the list has become shorter. They go when {CONFIRMATIONS} downloads have confirmed that"
    )]
    Shorter,
    #[error(
        "their successors have not passed a probe. Each goes when one passes, or when it fails itself"
    )]
    Successors,
}

impl Download {
    /// Whether no member with a line works, or half of those that worked since this download have failed. The
    /// vendor has then probably changed addresses or passwords, and has a newer list. Call [`Self::record_working`]
    /// first, or the peak may be that of an earlier download.
    pub(in crate::pool) fn has_stopped_working(&self, working: usize) -> bool {
        working * 2 <= self.history.peak_working
    }

    /// Records how many members with a line work now.
    pub(in crate::pool) fn record_working(&mut self, working: usize) {
        let history = &mut self.history;
        if history.peak_since != self.ended {
            history.peak_since = self.ended;
            history.peak_working = 0;
        }
        history.peak_working = history.peak_working.max(working);
    }

    /// Adds this download to the history. Returns how many working members stay although they have lost their line,
    /// and why they stay.
    ///
    /// Every reconciliation of the pool calls this with the latest download, so it sees the same one many times.
    /// Each download is still at most one confirmation.
    pub(in crate::pool) fn record_and_decide(&mut self, counts: Counts) -> Kept {
        let Counts {
            lines,
            working,
            dropped,
            dropped_working,
        } = counts;
        if dropped == 0 {
            // The pool matches its list, so earlier doubts no longer matter.
            self.history.size = None;
            self.history.shorter.clear();
        }
        let earlier_size = self.history.size.unwrap_or(working + dropped_working);
        if working == 0 {
            // The answer may be no list at all. It confirms nothing, and every working member stays.
            self.history.size = Some(earlier_size.max(dropped_working));
            return Kept {
                members: dropped_working,
                doubt: Doubt::NothingWorks,
            };
        }

        // The pool keeps its size until enough downloads have confirmed a shorter list.
        if lines >= earlier_size {
            self.history.shorter.clear();
        } else if self.is_further_confirmation() {
            let ended = self.ended;
            self.history.shorter.push(ShorterDownload { ended, lines });
        }
        let size = self.history.take_confirmed_size().unwrap_or(earlier_size);
        self.history.size = Some(size);

        // Members without a line fill the gap between those that work with a line, and that size.
        let lacking = size.saturating_sub(working);
        let doubt = if lines < size {
            Doubt::Shorter
        } else {
            Doubt::Successors
        };
        Kept {
            members: lacking.min(dropped_working),
            doubt,
        }
    }

    /// Whether this download came late enough after the last shorter one to count separately.
    fn is_further_confirmation(&self) -> bool {
        let Some(previous) = self.history.shorter.last() else {
            return true;
        };
        if self.may_be_cut_off {
            self.ended >= previous.ended + CUT_OFF_INTERVAL
        } else {
            self.ended > previous.ended
        }
    }
}

impl History {
    /// If enough downloads were shorter, forgets them and returns the length of the longest. The
    /// pool then shrinks to that size.
    fn take_confirmed_size(&mut self) -> Option<usize> {
        if self.shorter.len() < CONFIRMATIONS {
            return None;
        }
        self.shorter.drain(..).map(|download| download.lines).max()
    }
}
