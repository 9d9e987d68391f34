//! Collects the machines that pools and Proxies have recorded, for `kubectl px history`, the doctor
//! and the dashboard. It does no I/O.
//!
//! A machine of a pool is recorded twice while its member exists, and each of the two histories may
//! have machines that the other lacks. Here each machine appears once.

use std::collections::{HashMap, HashSet};

use crawl_api::history::{EndCause, History, Machine};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::Resource;
use runtime_kit::plural::count_with;
use serde::Serialize;

/// A machine that runs or has ended.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Record<'a> {
    pub(crate) namespace: &'a str,
    /// `None` for a Proxy without a pool.
    pub(crate) pool: Option<&'a str>,
    #[serde(flatten)]
    pub(crate) machine: &'a Machine,
}

impl<'a> Record<'a> {
    /// Why it was given up, as a clause, with its detail.
    pub(crate) fn explanation(&self) -> Option<String> {
        let cause = self.machine.end_cause().map(EndCause::explanation)?;
        Some(match &self.machine.detail {
            Some(detail) => format!("{cause} ({detail})"),
            None => cause.to_owned(),
        })
    }

    /// The pool, or else the Proxy, whose history is to keep it.
    pub(super) fn keeper(&self) -> Keeper<'a> {
        let (kind, name) = match self.pool {
            Some(pool) => (Kind::Pool, pool),
            None => (Kind::Proxy, self.machine.proxy.as_str()),
        };
        Keeper {
            kind,
            namespace: self.namespace,
            name,
        }
    }
}

/// An object that has a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
pub(super) struct Keeper<'a> {
    pub(super) kind: Kind,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
pub(super) enum Kind {
    #[serde(rename = "ProxyPool")]
    Pool,
    Proxy,
}

/// Machines that a history has dropped, and that no other one has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Dropped<'a> {
    #[serde(flatten)]
    pub(super) keeper: Keeper<'a>,
    pub(super) count: usize,
    /// The end of the oldest machine that this history has kept.
    ended_before: Timestamp,
}

impl Dropped<'_> {
    pub(crate) fn describe(&self) -> String {
        let Keeper {
            kind,
            namespace,
            name,
        } = self.keeper;
        let kind = match kind {
            Kind::Pool => "pool",
            Kind::Proxy => "proxy",
        };
        format!(
            "The history of {kind} {namespace}/{name} has dropped {} before {:.0}.",
            count_with(
                self.count,
                "older machine, which ended",
                "older machines, which ended"
            ),
            self.ended_before
        )
    }
}

/// Some machines, and what is missing among them.
#[derive(Debug, Default)]
pub(crate) struct Records<'a> {
    /// The running machines by their start, and then the ended ones by their end.
    pub(crate) machines: Vec<Record<'a>>,
    pub(crate) dropped: Vec<Dropped<'a>>,
}

impl<'a> Records<'a> {
    /// All machines of these pools and proxies.
    pub(crate) fn of(
        pools: impl IntoIterator<Item = &'a ProxyPool>,
        proxies: impl IntoIterator<Item = &'a Proxy>,
    ) -> Self {
        let mut machines = Vec::new();
        let mut histories = Vec::new();
        for pool in pools {
            let keeper = keeper(Kind::Pool, pool);
            let ended = pool.history().into_iter().flat_map(|it| &it.machines);
            machines.extend(ended.map(|machine| Record {
                namespace: keeper.namespace,
                pool: Some(keeper.name),
                machine,
            }));
            histories.extend(pool.history().map(|history| (keeper, history)));
        }
        for proxy in proxies {
            let keeper = keeper(Kind::Proxy, proxy);
            let pool = proxy.pool().map(|owner| owner.name.as_str());
            let all = proxy.ended_machines().iter().chain(proxy.machine());
            machines.extend(all.map(|machine| Record {
                namespace: keeper.namespace,
                pool,
                machine,
            }));
            if pool.is_none() {
                histories.extend(proxy.history().map(|history| (keeper, history)));
            }
        }
        let mut seen = HashSet::new();
        machines.retain(|it| seen.insert((it.namespace, it.machine.key())));
        machines.sort_by_key(|it| (it.machine.end(), it.machine.started.0, &it.machine.proxy));

        let mut by_keeper: HashMap<_, Vec<_>> = HashMap::new();
        for record in &machines {
            by_keeper.entry(record.keeper()).or_default().push(*record);
        }
        let dropped = histories
            .into_iter()
            .filter_map(|(keeper, history)| dropped_by(keeper, history, by_keeper.get(&keeper)?));
        Self {
            dropped: dropped.collect(),
            machines,
        }
    }

    /// The machines of a Proxy that exists. A member's own history is whole unless it says
    /// otherwise, whatever its pool has dropped.
    pub(crate) fn of_proxy(proxy: &'a Proxy, pool: Option<&'a ProxyPool>) -> Self {
        let keeper = keeper(Kind::Proxy, proxy);
        let mut machines = Self::of(pool, [proxy]).machines;
        machines.retain(|it| it.machine.proxy == keeper.name);
        let history = proxy.history();
        let dropped = history.and_then(|history| dropped_by(keeper, history, &machines));
        Self {
            machines,
            dropped: dropped.into_iter().collect(),
        }
    }

    /// The machines of a member that is gone, and what its pool has dropped.
    pub(crate) fn of_gone_member(name: &str, pools: &'a [ProxyPool]) -> Self {
        let mut records = Self::of(pools, []);
        records.machines.retain(|it| it.machine.proxy == name);
        // The name of a member begins with that of its pool.
        records.dropped.retain(|dropped| {
            let is_its_pool = |it: &Record<'_>| it.keeper() == dropped.keeper;
            let start = name.rsplit_once('-').map(|(start, _)| start);
            start == Some(dropped.keeper.name) || records.machines.iter().any(is_its_pool)
        });
        records
    }

    /// The machines that have ended, the newest last.
    pub(crate) fn ended(&self) -> &[Record<'a>] {
        let running = self
            .machines
            .partition_point(|it| it.machine.ended.is_none());
        &self.machines[running..]
    }
}

fn keeper(kind: Kind, object: &impl Resource) -> Keeper<'_> {
    let metadata = object.meta();
    Keeper {
        kind,
        namespace: metadata.namespace.as_deref().unwrap_or_default(),
        name: metadata.name.as_deref().unwrap_or_default(),
    }
}

/// What a history has dropped, without those of the `known` machines that another one has kept.
fn dropped_by<'a>(
    keeper: Keeper<'a>,
    history: &History,
    known: &[Record<'_>],
) -> Option<Dropped<'a>> {
    let oldest = history.machines.first()?;
    let is_older = |it: &&Record<'_>| it.machine.ended.is_some() && it.machine.key() < oldest.key();
    let kept_elsewhere = known.iter().filter(is_older).count();
    let count = usize::try_from(history.dropped)
        .ok()?
        .saturating_sub(kept_elsewhere);
    (count > 0).then_some(Dropped {
        keeper,
        count,
        ended_before: oldest.end()?,
    })
}
