//! The promises of a pool that the simulation checks, and what the checks remember.
//!
//! | module | job |
//! |---|---|
//! | [`actions`] | judges each write to Kubernetes |
//! | [`addresses`] | has the checks that a working address is given up only for a reason |
//! | [`ends`] | judges what the history says about each machine |
//! | [`machines`] | judges each create and delete at the cloud |
//! | [`progress`] | judges at regular intervals what the operator leaves undone |
//! | [`paid_time`] | has the checks of `usePaidTime` |
//! | [`spec`] | works out what the pool's owner has asked for |
//! | [`records`] | notes from that since when each member may or must be replaced |
//!
//! None of them calls the pool's controller, because they would then share its mistakes. All times
//! count from the start of the simulation.
//!
//! A *request* is an entry of the pool's `replaceRequests`. A member is *surplus* if the pool has
//! shrunk and no longer needs it. The operator is *hindered* while it is down or its watches lag.

mod actions;
mod addresses;
mod ends;
mod machines;
mod paid_time;
mod progress;
mod records;
mod spec;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use serde_json::Value;

pub(super) use self::actions::check_write;
pub(super) use self::machines::{check_machine_deletion, check_new_machine};
pub(super) use self::progress::{Verdict, check_progress};
pub(super) use self::spec::cost;
use super::world::World;

/// The time within which a running operator notices any change. It polls machines and passwords once a minute.
const NOTICE_TIME: Duration = Duration::from_mins(2);

/// A time that is longer than the lag of any watch.
const LONGEST_LAG: Duration = Duration::from_secs(21);

/// The time that the operator gets to restore a finalizer.
const TIME_TO_RESTORE_FINALIZER: Duration = Duration::from_secs(20);

/// What `docs/contributing/pool-promises.md` promises about every pool. A [`Breach`] names the one that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    PausedMembersStay,
    LeasesOutlastDrains,
    MachinesFollowTheirPolicy,
    PasswordsLastAsLongAsMachines,
    PoolOutlastsItsMachines,
    EnoughMembersServe,
    LimitsHold,
    FailedBootsCostLittle,
    MachinesKeepTheirPrice,
    ReachesItsSpec,
    WritesNothingAtRest,
    NoPlacementHoldsBackAnother,
    FirstDueGoesFirst,
    NothingIsReplacedUnasked,
    ServedMachinesStay,
    KeepsItsFirstAddresses,
    DrainedMembersGoFirst,
    KeepsTheSpread,
    UsesPaidTime,
    StatusIsTrue,
    HistoryIsTrue,
}

/// A broken promise, and what has broken it.
#[derive(Clone, Debug)]
pub(super) struct Breach {
    pub promise: Promise,
    what: String,
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the promise {:?} is broken, because {}",
            self.promise, self.what
        )
    }
}

/// What the cache showed when the pool's latest reconciliation began. The pool's writes are judged
/// by that, because a watch may lag.
struct View {
    pool: Arc<ProxyPool>,
    members: Vec<Arc<Proxy>>,
}

/// What the checks remember of a Proxy.
#[derive(Default)]
struct Record {
    created: Duration,
    /// When its deletion began.
    deleted: Option<Duration>,
    /// Its port, which tells the pool's templates apart. A Proxy without a pool has none here.
    port: Option<u16>,
    /// The tokens of the requests that the pool knew when it created the member.
    tokens: BTreeSet<String>,
    /// The lowest and the highest price that its placement has had, in cents.
    prices: Option<RangeInclusive<u64>>,
    /// The pool has deleted it, or has marked it as surplus.
    is_removed_by_pool: bool,
    drain_began: Option<Duration>,
    /// Since when it has had `spec.drain`, which only the owner sets.
    drained_by_owner_since: Option<Duration>,
    paused_since: Option<Duration>,
    /// For how long the operator has run unhindered since a PUT removed the finalizer.
    time_since_put: Option<Duration>,
    /// It is gone, and had the `deletionPolicy` Abandon. So its machine has to keep running.
    is_abandoned: bool,
    /// Since when it has been surplus and without leases, while the operator was free to delete it.
    idle_since: Option<Duration>,
    /// The last time at which the pool could not have reused it, or the operator was hindered.
    last_unwanted: Option<Duration>,
    /// Since when the pool may replace it. The pool may act on a maximum age a tenth early.
    replaceable_since: Option<Duration>,
    /// The last time at which the pool was allowed to replace it.
    last_replaceable: Option<Duration>,
    /// Since when the pool has to replace it.
    due_since: Option<Duration>,
    /// Since when each of the present reasons for that has applied.
    reasons: BTreeMap<records::Reason, Duration>,
}

/// What the checks remember of a whole run.
#[derive(Default)]
pub(super) struct Judge {
    /// The first promise that was broken.
    pub breach: Option<Breach>,
    /// All events have happened. The run goes on until the pool has settled.
    pub is_history_over: bool,
    /// The requests as the owner has written them.
    pub requests: Vec<Value>,
    /// When the owner last ran `kubectl px resume`.
    pub last_resume: Duration,
    /// When the owner last changed a Secret so that it asks for other machines.
    pub last_new_secret: Option<Duration>,
    /// The keys of the machines that the status of their Proxy has shown as healthy.
    served: BTreeSet<String>,
    /// The keys of the machines that the operator has deleted.
    deleted_by_operator: BTreeSet<String>,
    /// The pool's `replicas` before the owner has removed that field.
    last_replicas: usize,
    view: Option<View>,
    /// By the UID of the Proxy.
    records: BTreeMap<String, Record>,
    /// The present update has found no room for a member beyond `replicas`.
    has_lacked_room: bool,
    /// Something has happened that explains why the placements do not have their shares of the
    /// members.
    may_be_uneven: bool,
    last_event: Duration,
    /// When the operator last wrote to Kubernetes.
    last_write: Duration,
    /// When a member last came or went.
    last_member_change: Duration,
    clocks: progress::Clocks,
}

impl Judge {
    /// The record of a Proxy. Each Proxy has one since the check of its first write.
    fn of(&self, proxy: &Proxy) -> &Record {
        &self.records[proxy.metadata.uid.as_deref().unwrap()]
    }

    fn of_mut(&mut self, proxy: &Proxy) -> &mut Record {
        self.records.entry(proxy.uid().unwrap()).or_default()
    }

    pub(super) fn has_drain_timed_out(&self, proxy: &Proxy, now: Duration) -> bool {
        // Times in objects have whole seconds, so the operator may be up to one early.
        let now = now + Duration::from_secs(1);
        let began = self.of(proxy).drain_began;
        began.is_some_and(|began| now >= began + proxy.drain_timeout())
    }

    pub(super) fn record_put(&mut self, proxy: &Proxy) {
        self.of_mut(proxy).time_since_put = Some(Duration::ZERO);
    }

    /// Whether the operator has had time to restore a finalizer that a PUT has removed.
    pub(super) fn has_had_time_since_put(&self, proxy: &Proxy) -> bool {
        let time = self.of(proxy).time_since_put;
        time.is_none_or(|time| time >= TIME_TO_RESTORE_FINALIZER)
    }
}

/// Records what the cache shows at the start of a reconciliation of the pool.
pub(super) fn record_view(world: &mut World, pool: Arc<ProxyPool>, mut members: Vec<Arc<Proxy>>) {
    members.retain(|it| it.pool().is_some());
    members.sort_by_key(|it| it.name_any());
    world.judge.view = Some(View { pool, members });
}

/// What the cache showed when the pool's latest reconciliation began.
fn view(world: &World) -> &View {
    world.judge.view.as_ref().unwrap()
}

/// Records that an event has happened. All deadlines count from the last one.
pub(super) fn record_event(world: &mut World) {
    world.judge.last_event = world.now();
    world.judge.clocks.restart(world.clock.elapsed());
    records::update(world);
}

/// Records the first breach, and writes it into the log of the run.
fn report(world: &mut World, result: Result<(), Breach>) {
    if let (Err(breach), None) = (result, &world.judge.breach) {
        world.add_to_story(format!("Here {breach}."));
        world.judge.breach = Some(breach);
    }
}

/// Returns a breach of `promise` unless `is_kept`. `what` describes it.
fn require(is_kept: bool, promise: Promise, what: impl FnOnce() -> String) -> Result<(), Breach> {
    if is_kept {
        Ok(())
    } else {
        Err(Breach {
            promise,
            what: what(),
        })
    }
}

pub(super) fn is_ready(proxy: &Proxy) -> bool {
    proxy
        .condition(c::READY)
        .is_some_and(|it| it.status == "True")
}

pub(super) fn is_deleted(proxy: &Proxy) -> bool {
    proxy.metadata.deletion_timestamp.is_some()
}

/// Whether a member counts towards `replicas`.
fn is_active(member: &Proxy) -> bool {
    !is_deleted(member) && !member.is_surplus()
}
