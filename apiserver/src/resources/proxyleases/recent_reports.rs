//! Remembers how far the server has got with recent reports, so that each one acts only once. A report is handled
//! again after a write conflict, and its sender repeats it if the response is lost.
//!
//! A report is identified by its *binding* (one assignment of a proxy to a lease), its sender, and its sequence
//! number.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::RequestCtx;
use crawl_api::lease_report::Sender;
use runtime_kit::tables::shrink_if_sparse;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::effect::Effect;
use crate::objects::lease::binding::Binding;

/// The shortest time for which a report is remembered. It equals the longest pause of a refused exit, because no
/// client repeats a refusal after its pause.
const MEMORY: Duration = crawl_api::pace::MAX_PAUSE;
/// The most reports that are remembered about one binding. A batch rarely has more than three.
const REPORTS_OF_A_BINDING: usize = 8;

/// The last step that a report has completed. Callers compare stages, so the variants must stay in this order.
/// `effect.rs` sets the first two steps, and the commit of the report sets one of the last two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    New,
    /// It is in the statistics, and it is decided whether it causes a cooldown.
    Evaluated,
    /// Its cooldown is stored, and it has counted for or against closing its pool.
    Applied,
    /// It has been answered, and the lease has kept its proxy.
    Answered,
    /// It has taken the proxy from the lease.
    Left,
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) stage: Stage,
    pub(super) effect: Effect,
}

/// The lock on the progress of a report. It is held until the write of the report has ended, so that a repeat waits for the original.
pub(super) type LockedProgress = OwnedMutexGuard<Progress>;

#[derive(Default)]
pub struct RecentReports(parking_lot::Mutex<Table>);

#[derive(Default)]
struct Table {
    /// By the uid of the proxy and the binding's serial number on it. The reports are in the order of their
    /// arrival. Those of one sender have rising sequence numbers, because an overtaken report is never added.
    by_binding: HashMap<(Arc<str>, i64), VecDeque<RecentReport>>,
    swept_at: Duration,
}

struct RecentReport {
    sender: Box<str>,
    sequence: i64,
    progress: Arc<Mutex<Progress>>,
    arrived_at: Duration,
}

impl RecentReports {
    /// Locks the progress of a report. If the report names no sender, its progress lasts only as long as its request.
    pub(super) async fn lock(
        &self,
        ctx: &RequestCtx,
        sender: Option<&Sender>,
        binding: Option<&Binding>,
    ) -> LockedProgress {
        // This progress belongs to the request alone, and is the same in each attempt after a write conflict.
        let of_request = ctx.kept::<Mutex<Progress>>();
        let (sender, binding) = match (sender, binding) {
            (Some(sender), Some(binding)) if !ctx.dry_run => (sender, binding),
            _ => return of_request.lock_owned().await,
        };
        let shared = self
            .0
            .lock()
            .progress_of(binding, sender, ctx.clock.elapsed());
        if let Some(shared) = shared {
            return shared.lock_owned().await;
        }
        // A later report has overtaken this one, so it must not act any more.
        let mut progress = of_request.lock_owned().await;
        progress.stage = Stage::Answered;
        progress
    }
}

impl Table {
    /// Now and then, forgets the bindings whose last report is older than [`MEMORY`].
    fn forget_old(&mut self, now: Duration) {
        if now > self.swept_at + MEMORY / 4 {
            self.swept_at = now;
            let is_recent = |last: &RecentReport| last.arrived_at + MEMORY >= now;
            self.by_binding
                .retain(|_, reports| reports.back().is_some_and(is_recent));
            shrink_if_sparse(&mut self.by_binding);
        }
    }

    /// Finds or adds the progress of a report. Returns `None` if a later report of the same sender has overtaken it.
    fn progress_of(
        &mut self,
        binding: &Binding,
        sender: &Sender,
        now: Duration,
    ) -> Option<Arc<Mutex<Progress>>> {
        self.forget_old(now);
        let id = (Arc::clone(&binding.proxy_uid), binding.token);
        let reports = self.by_binding.entry(id).or_default();
        // The numbers of a sender rise, so the first one that is not lower is this report itself, or a later one.
        let is_not_older =
            |it: &&RecentReport| *it.sender == sender.id && it.sequence >= sender.sequence;
        if let Some(first) = reports.iter().find(is_not_older) {
            if first.sequence > sender.sequence {
                return None;
            }
            return Some(Arc::clone(&first.progress));
        }
        if reports.len() == REPORTS_OF_A_BINDING {
            reports.pop_front();
        }
        let progress = Arc::default();
        reports.push_back(RecentReport {
            sender: sender.id.as_str().into(),
            sequence: sender.sequence,
            progress: Arc::clone(&progress),
            arrived_at: now,
        });
        Some(progress)
    }
}
