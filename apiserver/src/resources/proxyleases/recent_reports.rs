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
use crate::allocator::quotas::LeaseLimits;
use crate::objects::lease::binding::Binding;

/// The shortest time for which a report is remembered. It equals the longest pause of a refused exit, because no
/// client repeats a refusal after its pause.
const MEMORY: Duration = crawl_api::pace::MAX_PAUSE;
/// The most reports that are remembered about one binding. A batch rarely has more than three.
const REPORTS_OF_A_BINDING: usize = 8;
/// The most reports that are remembered for a namespace with the default quota. When it is reached,
/// the older half of the bindings is forgotten.
const MAX_REPORTS: usize = 16_000;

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

pub struct RecentReports(parking_lot::Mutex<Tables>);

struct Tables {
    by_namespace: HashMap<Arc<str>, Table>,
    max_reports: usize,
    swept_at: Duration,
}

#[derive(Default)]
struct Table {
    /// By the uid of the proxy and the binding's serial number on it. The reports are in the order of their
    /// arrival. Those of one sender have rising sequence numbers, because an overtaken report is never added.
    by_binding: HashMap<(Arc<str>, i64), VecDeque<RecentReport>>,
    /// The number of reports of all bindings.
    reports: usize,
}

struct RecentReport {
    sender: Box<str>,
    sequence: i64,
    progress: Arc<Mutex<Progress>>,
    arrived_at: Duration,
}

impl RecentReports {
    pub fn new(limits: LeaseLimits) -> Self {
        Self(parking_lot::Mutex::new(Tables {
            by_namespace: HashMap::new(),
            max_reports: limits.scale(MAX_REPORTS),
            swept_at: Duration::ZERO,
        }))
    }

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
    /// Keeps the bindings for whose last report `is_kept` is true.
    fn retain(&mut self, is_kept: impl Fn(&RecentReport) -> bool) {
        self.by_binding
            .retain(|_, reports| reports.back().is_some_and(&is_kept));
        self.reports = self.by_binding.values().map(VecDeque::len).sum();
        shrink_if_sparse(&mut self.by_binding);
    }

    fn forget_older_half(&mut self) {
        let last_reports = self.by_binding.values().filter_map(VecDeque::back);
        let mut times: Vec<_> = last_reports.map(|last| last.arrived_at).collect();
        times.sort_unstable();
        if let Some(&median) = times.get(times.len() / 2) {
            self.retain(|last| last.arrived_at > median);
        }
    }
}

impl Tables {
    /// Now and then, forgets the bindings whose last report is older than [`MEMORY`].
    fn forget_old(&mut self, now: Duration) {
        if now > self.swept_at + MEMORY / 4 {
            self.swept_at = now;
            self.by_namespace.retain(|_, table| {
                table.retain(|last| last.arrived_at + MEMORY >= now);
                table.reports > 0
            });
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
        let namespace = Arc::clone(&binding.lease.namespace);
        let table = self.by_namespace.entry(namespace).or_default();
        if table.reports >= self.max_reports {
            table.forget_older_half();
        }
        let reports = table.by_binding.entry(id).or_default();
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
        } else {
            table.reports += 1;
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
