//! Remembers the *bad exits* of each site: those whose latest result was a failure, a refusal, slowness or a ban.
//! They are chosen last, but only for the namespace that reported the result, so a wrong report takes no exit from
//! anybody.
//!
//! Now and then, one lease gets a bad exit as a *trial*, to find out whether it works again.
//!
//! The client decides what is slow, because only it knows its own pages. Good exits are not ranked by speed, because
//! the quickest ones would get most requests and be banned.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a ban is remembered. A daily or a weekly job still knows of it.
const BAN_MEMORY: Duration = Duration::from_hours(8 * 24);
/// How long other bad results are remembered.
const MEMORY: Duration = Duration::from_hours(1);
/// How long a failure is remembered while no exit gets a page, as in a vendor's outage. The exits are probably
/// not at fault then, so this only has to be long enough to send the lease on to another exit.
const OUTAGE_MEMORY: Duration = Duration::from_mins(1);
/// The time between two trials of a site's bad exits, unless the first one has succeeded.
const TRIAL_INTERVAL: Duration = Duration::from_mins(1);
/// The number of bad results without a page after which leases return to the exits that have worked.
const BAD_IN_A_ROW: usize = 3;
/// The number of exits that a site remembers as working.
const MAX_WORKING_EXITS: usize = 16;
/// The most bad exits of a namespace, over all its sites. Beyond it, those that expire soonest are forgotten early.
const MAX_BAD_EXITS: usize = 50_000;
/// The number of bad exits that take as much memory as the entry of a site. Each site counts as such.
const EXITS_PER_SITE: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadResult {
    /// A lease has left the exit because requests failed.
    Failed,
    /// The site has refused the exit in a way that may pass, or a holder has asked for another exit.
    Rejected,
    Slow,
    /// The site has banned the exit. This is the only result that is stored, and so survives a restart.
    Banned,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ExitKey {
    /// The namespace of the leases.
    pub(crate) namespace: Arc<str>,
    /// A registrable domain, or [`ALL_TARGETS`](super::cooldowns::ALL_TARGETS) for leases without a target.
    pub(crate) target: Arc<str>,
    pub(crate) exit: Arc<str>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct BadExit {
    pub(crate) result: BadResult,
    /// Later results have higher numbers. The first one is 1.
    pub(crate) number: u64,
    pub(crate) forgotten_at: Duration,
}

/// The bad exits of one site.
#[derive(Debug, Default)]
pub(crate) struct SiteExits {
    exits: BTreeMap<Arc<str>, BadExit>,
    /// The number of bad results since the last page.
    bad_in_a_row: usize,
    /// The exits that have served the latest pages.
    working: VecDeque<Arc<str>>,
    /// Bad exits are tried in the order of their names, and this one came last.
    last_tried: Arc<str>,
    /// The uid of the lease that has got that exit, unless the exit has worked since.
    trial_lease: Option<Arc<str>>,
    /// The earliest time of the next trial.
    next_trial: Duration,
}

#[derive(Debug, Default)]
struct NamespaceExits {
    sites: HashMap<Arc<str>, SiteExits>,
    /// The exits of all `sites`, by their `forgotten_at`. Only `insert` and `remove` change the two.
    by_end: BTreeSet<(Duration, ExitKey)>,
}

#[derive(Debug, Default)]
pub(crate) struct BadExits {
    namespaces: HashMap<Arc<str>, NamespaceExits>,
    last_number: u64,
    /// The bans whose stored record is outdated.
    changed: BTreeSet<ExitKey>,
}

impl BadResult {
    /// How long this result is remembered.
    fn memory(self, is_outage: bool) -> Duration {
        match self {
            Self::Failed if is_outage => OUTAGE_MEMORY,
            Self::Failed | Self::Rejected | Self::Slow => MEMORY,
            Self::Banned => BAN_MEMORY,
        }
    }
}

impl SiteExits {
    pub(crate) fn len(&self) -> usize {
        self.exits.len()
    }

    pub(crate) fn get(&self, exit: &str) -> Option<BadExit> {
        self.exits.get(exit).copied()
    }

    pub(crate) fn results(&self) -> impl Iterator<Item = (&Arc<str>, BadResult)> {
        self.exits.iter().map(|(exit, bad)| (exit, bad.result))
    }

    /// All its exits, beginning with the one that is tried next.
    pub(crate) fn in_trial_order(&self) -> impl Iterator<Item = &Arc<str>> {
        let last = &*self.last_tried;
        let later = (Bound::Excluded(last), Bound::Unbounded);
        let earlier = (Bound::Unbounded, Bound::Included(last));
        let ranges = [later, earlier].map(|range| self.exits.range::<str, _>(range));
        ranges.into_iter().flatten().map(|(exit, _)| exit)
    }

    /// The exits that have recently served pages, but only after [`BAD_IN_A_ROW`] bad results in a row. They are then
    /// chosen first. If a site bans most of a pool, the untried exits are probably banned too, and a crawler that
    /// went on to them would take the site for dead.
    pub(crate) fn proven_exits(&self) -> Vec<Arc<str>> {
        if self.bad_in_a_row < BAD_IN_A_ROW {
            return Vec::new();
        }
        self.working.iter().cloned().collect()
    }

    /// Whether a lease should try a bad exit now. Only one trial runs at a time, so `has_exit(lease_uid, exit)` is
    /// asked whether the lease of the last trial still has its exit.
    pub(crate) fn is_trial_due(
        &self,
        now: Duration,
        has_exit: impl Fn(&str, &str) -> bool,
    ) -> bool {
        let lease = self.trial_lease.as_ref();
        now >= self.next_trial && !lease.is_some_and(|uid| has_exit(uid, &self.last_tried))
    }
}

impl BadExits {
    pub(crate) fn of_site(&self, namespace: &str, target: &str) -> Option<&SiteExits> {
        self.namespaces.get(namespace)?.sites.get(target)
    }

    fn site_mut(&mut self, key: &ExitKey) -> Option<&mut SiteExits> {
        let sites = &mut self.namespaces.get_mut(&key.namespace)?.sites;
        sites.get_mut(&key.target)
    }

    pub(crate) fn get(&self, key: &ExitKey) -> Option<BadExit> {
        self.of_site(&key.namespace, &key.target)?.get(&key.exit)
    }

    /// Records a bad result, which ranks the exit behind all others. An earlier ban stays a ban.
    pub(crate) fn add(&mut self, key: &ExitKey, result: BadResult, now: Duration) {
        // `bad_in_a_row` does not include this result yet, so this asks whether another one came since the last page.
        let is_outage = self.site_mut(key).is_some_and(|site| site.bad_in_a_row > 0);
        let end = now + result.memory(is_outage);
        let (kept_result, end) = match self.get(key) {
            // A stored ban stays as it is, unless this result would last `MEMORY` longer, as only a later ban can. So the
            // many refusals that one ban causes need only one write.
            Some(old) if old.result == BadResult::Banned && end < old.forgotten_at + MEMORY => {
                (old.result, old.forgotten_at)
            },
            old => {
                if result == BadResult::Banned {
                    self.changed.insert(key.clone());
                }
                (result, old.map_or(end, |old| old.forgotten_at.max(end)))
            },
        };
        let site = self.insert(key, kept_result, end);
        // A slow exit still serves pages.
        if result != BadResult::Slow {
            site.bad_in_a_row += 1;
        }
        site.working.retain(|exit| *exit != key.exit);
        // The site's first bad exit starts the wait for a trial, and a failed trial starts it again.
        if site.len() == 1 || site.last_tried == key.exit {
            site.next_trial = now + TRIAL_INTERVAL;
        }
    }

    /// Adds a ban that was read at start. The next crawl begins with good exits, and tries a bad one later.
    pub(crate) fn restore_ban(&mut self, key: &ExitKey, forgotten_at: Duration, now: Duration) {
        self.insert(key, BadResult::Banned, forgotten_at).next_trial = now + TRIAL_INTERVAL;
    }

    fn insert(&mut self, key: &ExitKey, result: BadResult, end: Duration) -> &mut SiteExits {
        self.last_number += 1;
        let bad = BadExit {
            result,
            number: self.last_number,
            forgotten_at: end,
        };
        let namespace = self.namespaces.entry(Arc::clone(&key.namespace));
        let NamespaceExits { sites, by_end } = namespace.or_default();
        let site = sites.entry(Arc::clone(&key.target)).or_default();
        if let Some(old) = site.exits.insert(Arc::clone(&key.exit), bad) {
            by_end.remove(&(old.forgotten_at, key.clone()));
        }
        by_end.insert((end, key.clone()));
        site
    }

    /// Forgets the bad result of an exit. If the exit was on trial, the next trial may begin at once.
    pub(crate) fn remove(&mut self, key: &ExitKey) {
        let Some(NamespaceExits { sites, by_end }) = self.namespaces.get_mut(&key.namespace) else {
            return;
        };
        if let Some(site) = sites.get_mut(&key.target)
            && let Some(old) = site.exits.remove(&key.exit)
        {
            by_end.remove(&(old.forgotten_at, key.clone()));
            if old.result == BadResult::Banned {
                self.changed.insert(key.clone());
            }
            if site.last_tried == key.exit {
                site.trial_lease = None;
                site.next_trial = Duration::ZERO;
            }
            if site.exits.is_empty() {
                sites.remove(&key.target);
            }
        }
        if sites.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
    }

    /// An exit that should be forgotten, because its result is old or its namespace has too many.
    pub(crate) fn first_outdated(&self, namespace: &str, now: Duration) -> Option<ExitKey> {
        let NamespaceExits { sites, by_end } = self.namespaces.get(namespace)?;
        let (end, key) = by_end.first()?;
        let size = by_end.len() + sites.len() * EXITS_PER_SITE;
        (*end <= now || size > MAX_BAD_EXITS).then(|| key.clone())
    }

    pub(crate) fn of_namespace(&self, namespace: &str) -> Vec<ExitKey> {
        let exits = self.namespaces.get(namespace).into_iter();
        let by_end = exits.flat_map(|it| &it.by_end);
        by_end.map(|(_, key)| key.clone()).collect()
    }

    pub(crate) fn namespaces(&self) -> Vec<Arc<str>> {
        self.namespaces.keys().cloned().collect()
    }

    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }
}

/// These changes do not affect the ranks of the exits.
impl BadExits {
    /// Records that an exit has served a page.
    /// A site without bad exits has no entry, and remembers nothing.
    pub(crate) fn count_page(&mut self, key: &ExitKey) {
        if let Some(site) = self.site_mut(key) {
            site.bad_in_a_row = 0;
            site.working.retain(|exit| *exit != key.exit);
            if site.working.len() == MAX_WORKING_EXITS {
                site.working.pop_front();
            }
            site.working.push_back(Arc::clone(&key.exit));
        }
    }

    /// Records that a lease has got this bad exit as a trial.
    pub(crate) fn start_trial(&mut self, key: &ExitKey, lease_uid: &str, now: Duration) {
        if let Some(site) = self.site_mut(key) {
            site.last_tried = Arc::clone(&key.exit);
            site.trial_lease = Some(lease_uid.into());
            site.next_trial = now + TRIAL_INTERVAL;
        }
    }

    /// Makes the next trial begin behind this exit, because the exits up to it cannot be leased now.
    pub(crate) fn skip_trial(&mut self, key: &ExitKey) {
        if let Some(site) = self.site_mut(key) {
            site.last_tried = Arc::clone(&key.exit);
            site.trial_lease = None;
        }
    }

    /// Returns and forgets the bans whose stored record must be written or deleted.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<ExitKey> {
        std::mem::take(&mut self.changed)
    }
}
