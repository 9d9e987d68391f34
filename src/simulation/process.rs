//! What the simulated world does to the operator's process: it delivers the changes of objects to
//! its watches, possibly late, and kills it. This state outlasts a kill, unlike that of
//! [`super::operator`], which acts on it. All times count from the start of the simulation.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::kubernetes::{Kind, Write};

/// The time for which a watch keeps delivering its changes late.
const LAG_LASTS: Duration = Duration::from_mins(3);

/// What the world knows of the operator's process.
#[derive(Default)]
pub(super) struct Process {
    /// When the operator last started.
    pub started: Duration,
    /// How long the operator stays down. It is set from a kill until the next start.
    down_for: Option<Duration>,
    planned_kill: Option<PlannedKill>,
    /// For each kind, the changes that its watch has not delivered yet, each with the time of its arrival.
    watches: BTreeMap<Kind, VecDeque<(Duration, Write)>>,
    lags: BTreeMap<Kind, Lag>,
    /// Tells the operator of a new change or a kill.
    pub wake: Arc<Notify>,
}

/// A kill that happens after some further writes of the operator.
struct PlannedKill {
    writes_left: u32,
    down_for: Duration,
}

/// A time in which the watch of one kind delivers its changes late.
struct Lag {
    delay: Duration,
    until: Duration,
}

impl Process {
    /// Plans a kill after this number of further writes. With 0, it happens at once.
    pub(super) fn plan_kill(&mut self, after_writes: u32, down_for: Duration) {
        self.planned_kill = Some(PlannedKill {
            writes_left: after_writes,
            down_for,
        });
        self.kill_if_due();
    }

    /// Counts a write to Kubernetes or to the cloud. If the process is killed now, it does not get the answer.
    pub(super) fn count_write(&mut self) {
        if let Some(kill) = &mut self.planned_kill {
            kill.writes_left -= 1;
        }
        self.kill_if_due();
    }

    /// Carries out a planned kill that has no writes left. So one that stays has at least one.
    fn kill_if_due(&mut self) {
        if let Some(kill) = self.planned_kill.take_if(|kill| kill.writes_left == 0) {
            self.down_for = Some(kill.down_for);
            self.wake.notify_one();
        }
    }

    /// How long the operator has to stay down, or `None` if it has not been killed.
    pub(super) fn down_for(&self) -> Option<Duration> {
        self.down_for
    }

    pub(super) fn record_restart(&mut self, now: Duration) {
        self.down_for = None;
        self.started = now;
    }

    /// Drops the changes that no watch has delivered yet.
    pub(super) fn clear_watches(&mut self) {
        self.watches.clear();
    }

    pub(super) fn start_lag(&mut self, kind: Kind, delay: Duration, now: Duration) {
        let until = now + LAG_LASTS;
        self.lags.insert(kind, Lag { delay, until });
    }

    /// Whether the operator is down, or may see old states.
    pub(super) fn is_hindered(&self, now: Duration) -> bool {
        self.down_for.is_some() || self.lags.values().any(|lag| now < lag.until + lag.delay)
    }

    pub(super) fn send_to_watch(&mut self, write: Write, now: Duration) {
        let kind = write.object().kind();
        let lag = self.lags.get(&kind).filter(|lag| now < lag.until);
        let arrival = now + lag.map_or(Duration::ZERO, |lag| lag.delay);
        self.watches
            .entry(kind)
            .or_default()
            .push_back((arrival, write));
        self.wake.notify_one();
    }

    /// Takes the next change that has arrived. Each watch keeps its order, so a late change also
    /// holds back those behind it.
    pub(super) fn take_arrived(&mut self, now: Duration) -> Option<Write> {
        let mut watches = self.watches.values_mut();
        let (_, write) =
            watches.find_map(|watch| watch.pop_front_if(|(arrival, _)| *arrival <= now))?;
        Some(write)
    }

    pub(super) fn next_arrival(&self) -> Option<Duration> {
        let firsts = self.watches.values().filter_map(VecDeque::front);
        firsts.map(|(arrival, _)| *arrival).min()
    }
}
