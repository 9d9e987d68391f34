//! The rules of `docs/leases/leasing.md` and `docs/sites/bans.md` in their simplest form. Proxies and leases are in lists, and every
//! question is answered by reading them all.
//!
//! The *share* of a namespace in a shared pool is an equal part of it, and at most half. A target is *paced* while
//! most exits are in cooldown for it: new leases for it are then spaced out. After the cooldowns, the pool is
//! *half-open*, and stays paced for a minute. A session uses a *substitute* while its own exit is unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::core::SelectorExt;

use crate::allocator::constraints::{Candidates, LeaseConstraints, SessionKey};
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey};
use crate::allocator::lease::LeaseKey;
use crate::allocator::pool_info::{PoolInfo, PoolKey};
use crate::allocator::proxy_info::{ProxyInfo, exit_id};
use crate::allocator::sessions::Sessions;
use crate::allocator::tests::simulation::{for_target, in_geo};

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) key: LeaseKey,
    pub(super) constraints: LeaseConstraints,
    pub(super) pod_uid: Option<Arc<str>>,
    /// Uid of the proxy that has a slot for it; `None` while it waits for one.
    pub(super) proxy: Option<Arc<str>>,
    /// Waiting leases are served in this order.
    pub(super) position: u32,
    pub(super) ends_at: Duration,
}

#[derive(Debug)]
struct Session {
    exit: Arc<str>,
    /// Used while `exit` is not available.
    substitute: Option<Arc<str>>,
    /// A holder wanted another exit.
    is_replaced: bool,
    /// The targets of all leases that it has had.
    targets: BTreeSet<Option<Arc<str>>>,
}

impl Session {
    /// Its own exit, unless a holder has wanted another one.
    fn kept_exit(&self) -> Option<&Arc<str>> {
        if self.is_replaced {
            None
        } else {
            Some(&self.exit)
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) now: Duration,
    pub(super) pools: BTreeMap<PoolKey, PoolInfo>,
    /// By uid.
    pub(super) proxies: BTreeMap<Arc<str>, ProxyInfo>,
    /// Those that have a proxy or wait for one, by uid.
    pub(super) leases: BTreeMap<Arc<str>, Lease>,
    pub(super) cooldowns: BTreeMap<CooldownKey, Cooldown>,
    sessions: BTreeMap<Arc<SessionKey>, Session>,
    /// When the next lease may be granted, by target.
    next_paced: BTreeMap<(Candidates, Arc<str>), Duration>,
    half_open_until: BTreeMap<(Candidates, Arc<str>), Duration>,
}

pub(super) fn exit_of(proxy: &ProxyInfo) -> Arc<str> {
    exit_id(proxy.exit_ip.as_deref(), &proxy.uid)
}

/// Which proxies a lease chooses from.
impl Model {
    pub(super) fn new(pools: &BTreeMap<PoolKey, PoolInfo>) -> Self {
        Self {
            pools: pools.clone(),
            ..Self::default()
        }
    }

    pub(super) fn candidates(&self, lease: &LeaseConstraints) -> Vec<&ProxyInfo> {
        let selector = lease.candidates.selector();
        let accepts = |proxy: &&ProxyInfo| match &lease.candidates {
            Candidates::Pool(pool) => proxy.pool.as_ref() == Some(pool),
            Candidates::Namespace(namespace) => proxy.namespace == *namespace,
            Candidates::Labels { namespace, .. } => {
                let selector = selector.as_ref().unwrap();
                proxy.namespace == *namespace && selector.matches(&proxy.labels)
            },
            Candidates::Selected { pool, .. } => {
                let selector = selector.as_ref().unwrap();
                proxy.pool.as_ref() == Some(pool) && selector.matches(&proxy.labels)
            },
        };
        self.proxies.values().filter(accepts).collect()
    }

    /// The number of proxies that a denial counts: those that match the selector, and those whose
    /// exit the session requires. If no member will ever match, it counts them all.
    pub(super) fn number_in_denial(&self, lease: &LeaseConstraints) -> usize {
        let mut proxies = self.candidates(lease);
        if matches_new_members(lease) || proxies.iter().any(|proxy| is_selected(lease, proxy)) {
            let required = self.required_exit(lease);
            proxies.retain(|it| is_selected(lease, it) || required == Some(&exit_of(it)));
        }
        proxies.len()
    }

    /// The proxies that a lease may get now.
    pub(super) fn free_for(&self, lease: &LeaseConstraints) -> Vec<&ProxyInfo> {
        let mut proxies = self.candidates(lease);
        if self.is_too_early(lease) {
            proxies.retain(|proxy| self.joins_session(proxy, lease));
        }
        proxies.retain(|proxy| self.may_take(lease, proxy));
        proxies
    }

    /// Whether the target is paced, and the time for its next lease has not come.
    fn is_too_early(&self, lease: &LeaseConstraints) -> bool {
        paced_as(lease).iter().any(|lease| {
            let next = pace_key(lease).and_then(|key| self.next_paced.get(&key));
            self.pace(lease).is_some() && next.is_some_and(|next| *next > self.now)
        })
    }

    fn may_take(&self, lease: &LeaseConstraints, proxy: &ProxyInfo) -> bool {
        if !self.has_free_slot(proxy) || !fits(lease, proxy) {
            return false;
        }
        let may_use_exit = !self.is_in_cooldown(proxy, lease)
            && self.has_target_capacity(proxy, lease)
            && self.session_accepts(proxy, lease);
        if !may_use_exit {
            return false;
        }
        self.leaves_enough_to_others(proxy, &lease.namespace)
            && self.leaves_enough_exits(proxy, lease)
    }

    fn has_free_slot(&self, proxy: &ProxyInfo) -> bool {
        proxy.accepting.is_ok() && self.leases_on(proxy) < proxy.max_leases
    }

    /// Whether new members would not match the selector, or the lease fits none of the leasable ones that do.
    pub(super) fn is_mismatch(&self, lease: &LeaseConstraints) -> bool {
        let mut leasable = self.candidates(lease);
        leasable.retain(|proxy| proxy.accepting.is_ok() && is_selected(lease, proxy));
        let fits_none = !leasable.is_empty() && !leasable.iter().any(|proxy| fits(lease, proxy));
        fits_none || !matches_new_members(lease)
    }

    fn leases_on(&self, proxy: &ProxyInfo) -> usize {
        let leases = self.leases.values();
        let on_proxy = leases.filter(|lease| lease.proxy.as_ref() == Some(&proxy.uid));
        on_proxy.count()
    }
}

/// Exits.
impl Model {
    fn is_in_cooldown(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        self.cooldown_end(proxy, lease).is_some()
    }

    fn cooldown_end(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> Option<Duration> {
        let exit = exit_of(proxy);
        let cooldowns = self.cooldowns.values().filter(|cooldown| {
            let owner = &cooldown.key.namespace;
            let concerns_lease = [&proxy.namespace, &lease.namespace].contains(&owner);
            cooldown.exit == exit
                && is_for(cooldown, lease.target.as_ref())
                && (cooldown.shared || concerns_lease)
        });
        cooldowns.map(|cooldown| cooldown.ends_at).max()
    }

    /// The time between two leases for the target, so that each exit outside a cooldown gets one a minute. It is
    /// `None` unless more than half of the candidates are in cooldown for everybody, or the pool is half-open.
    fn pace(&self, lease: &LeaseConstraints) -> Option<Duration> {
        let half_open_until = self.half_open_until.get(&pace_key(lease)?);
        let (in_cooldown, others) = self.count_in_cooldown_and_others(lease);
        let is_paced =
            in_cooldown > others || half_open_until.is_some_and(|until| *until > self.now);
        is_paced.then(|| Duration::from_mins(1) / u32::try_from(others).unwrap().max(1))
    }

    fn count_in_cooldown_and_others(&self, lease: &LeaseConstraints) -> (usize, usize) {
        let target = lease.target.as_ref();
        let (in_cooldown, others): (Vec<_>, Vec<_>) =
            self.candidates(lease).into_iter().partition(|proxy| {
                let exit = exit_of(proxy);
                self.cooldowns.values().any(|cooldown| {
                    cooldown.shared && cooldown.exit == exit && is_for(cooldown, target)
                })
            });
        (in_cooldown.len(), others.len())
    }

    /// Removes the cooldowns that have ended. If most of a pool was in cooldown for the target at that time, the pool
    /// is half-open for a minute.
    pub(super) fn end_cooldowns(&mut self) {
        let mut ended: Vec<_> = self.cooldowns.values().cloned().collect();
        ended.retain(|cooldown| cooldown.ends_at <= self.now);
        ended.sort_by_key(|cooldown| cooldown.ends_at);
        for cooldown in ended {
            for pool in self.pools.keys() {
                let lease = LeaseConstraints {
                    candidates: Candidates::Pool(pool.clone()),
                    ..for_target(Some(&cooldown.target))
                };
                let members = self.candidates(&lease);
                let has_exit = members.iter().any(|proxy| exit_of(proxy) == cooldown.exit);
                let (in_cooldown, others) = self.count_in_cooldown_and_others(&lease);
                if cooldown.shared && has_exit && in_cooldown > others {
                    let until = cooldown.ends_at + Duration::from_mins(1);
                    self.half_open_until
                        .insert(pace_key(&lease).unwrap(), until);
                }
            }
            self.cooldowns.remove(&cooldown.key);
        }
    }

    /// Whether the exit has room for another lease for the target. A session may have several on its own exit.
    fn has_target_capacity(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        lease.target.is_none()
            || !self.is_exit_full(proxy, lease)
            || self.joins_session(proxy, lease)
    }

    /// Whether the session of a lease has this exit, and already has a lease for the target there.
    fn joins_session(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        let Some(session) = self.session_of(lease) else {
            return false;
        };
        let exit = exit_of(proxy);
        let is_exit_of_session =
            session.kept_exit() == Some(&exit) || session.substitute.as_ref() == Some(&exit);
        let has_lease_there = self
            .with_same_target(proxy, lease)
            .iter()
            .any(|other| other.constraints.session_key() == lease.session_key());
        is_exit_of_session && has_lease_there
    }

    /// Whether the exit has reached `maxLeasesPerTarget`, which counts the leases of all proxies with that exit.
    fn is_exit_full(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        let pool = proxy.pool.as_ref().and_then(|pool| self.pools.get(pool));
        let limit = pool.unwrap_or(&PoolInfo::DEFAULT).max_leases_per_target;
        self.with_same_target(proxy, lease).len() >= limit
    }

    /// The leases for the same target on the exit of a proxy.
    fn with_same_target(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> Vec<&Lease> {
        let exit = exit_of(proxy);
        let is_on_exit = |other: &Lease| {
            let leased = other.proxy.as_ref().and_then(|uid| self.proxies.get(uid));
            leased.is_some_and(|leased| exit_of(leased) == exit)
        };
        self.leases
            .values()
            .filter(|other| other.constraints.target == lease.target && is_on_exit(other))
            .collect()
    }
}

fn fits(lease: &LeaseConstraints, proxy: &ProxyInfo) -> bool {
    is_selected(lease, proxy)
        && lease.schemes.contains(proxy.scheme())
        && proxy.allows_target(lease.target.as_deref())
}

fn is_selected(lease: &LeaseConstraints, proxy: &ProxyInfo) -> bool {
    lease.selector.is_none() || lease.selector == in_geo(&proxy.labels["geo"])
}

fn matches_new_members(lease: &LeaseConstraints) -> bool {
    lease.selector.is_none() || lease.selector == in_geo("eu")
}

/// A lease with a pool and a selector is paced like one for the pool, and like one for the selector.
fn paced_as(lease: &LeaseConstraints) -> Vec<LeaseConstraints> {
    let selected = lease.selector.is_some().then(|| LeaseConstraints {
        candidates: lease.selected(),
        ..lease.clone()
    });
    std::iter::once(lease.clone()).chain(selected).collect()
}

fn is_for(cooldown: &Cooldown, target: Option<&Arc<str>>) -> bool {
    &*cooldown.target == ALL_TARGETS || Some(&cooldown.target) == target
}

fn pace_key(lease: &LeaseConstraints) -> Option<(Candidates, Arc<str>)> {
    Some((lease.candidates.clone(), lease.target.clone()?))
}

/// Shares of a pool that several namespaces may use.
impl Model {
    /// Slots of all proxies of a pool: free ones, and used ones by namespace.
    fn slots(&self, pool: &PoolKey) -> (usize, BTreeMap<&str, usize>) {
        let members = self
            .proxies
            .values()
            .filter(|proxy| proxy.pool.as_ref() == Some(pool));
        let mut free = 0;
        let mut used = BTreeMap::new();
        for proxy in members {
            if proxy.accepting.is_ok() {
                free += proxy.max_leases.saturating_sub(self.leases_on(proxy));
            }
            let leases = self.leases.values();
            for lease in leases.filter(|lease| lease.proxy.as_ref() == Some(&proxy.uid)) {
                *used.entry(&*lease.constraints.namespace).or_default() += 1;
            }
        }
        (free, used)
    }

    /// Whether a namespace has its share of the pool of a proxy.
    fn has_used_its_share(&self, proxy: &ProxyInfo, namespace: &str) -> bool {
        let Some(pool) = &proxy.pool else {
            return false;
        };
        let (free, used) = self.slots(pool);
        let slots = free + used.values().sum::<usize>();
        let own = used.get(namespace).copied().unwrap_or(0);
        self.pools[pool].is_shared && own * used.len().max(2) >= slots
    }

    /// A namespace that has its share leaves a tenth of the slots free.
    fn leaves_enough_to_others(&self, proxy: &ProxyInfo, namespace: &str) -> bool {
        let Some(pool) = proxy.pool.as_ref() else {
            return true;
        };
        let (free, used) = self.slots(pool);
        let slots = free + used.values().sum::<usize>();
        !self.has_used_its_share(proxy, namespace) || (free - 1) * 10 >= slots
    }
}

/// Shares of the exits for each target, in a pool that several namespaces may use.
impl Model {
    /// A namespace that has its share leaves a tenth of the exits free, rounded down.
    fn leaves_enough_exits(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        let Candidates::Pool(pool) = &lease.candidates else {
            return true;
        };
        let has_shares = self.pools[pool].is_shared && lease.target.is_some();
        // A full exit goes only to a session that already has a lease on it, which takes no exit from others.
        if !has_shares || self.is_exit_full(proxy, lease) {
            return true;
        }
        let free = self.free_exits(lease);
        let leased = self.leased_exits(lease);
        let exits = free.len() + leased.values().map(BTreeSet::len).sum::<usize>();
        let own = leased.get(&lease.namespace).map_or(0, BTreeSet::len);
        let is_below_share = own * leased.len().max(2) < exits;
        let leaves_a_tenth = free.len() * 10 > exits;
        is_below_share || leaves_a_tenth
    }

    /// The exits of the lease's pool that any namespace could get for its target.
    fn free_exits(&self, lease: &LeaseConstraints) -> BTreeSet<Arc<str>> {
        let anyone = LeaseConstraints {
            namespace: "".into(),
            ..lease.clone()
        };
        let mut members = self.candidates(lease);
        members.retain(|member| {
            self.has_free_slot(member)
                && member.allows_target(lease.target.as_deref())
                && !self.is_in_cooldown(member, &anyone)
                && !self.is_exit_full(member, lease)
        });
        members.into_iter().map(exit_of).collect()
    }

    /// The exits of the lease's pool that are leased for its target, by namespace.
    fn leased_exits(&self, lease: &LeaseConstraints) -> BTreeMap<Arc<str>, BTreeSet<Arc<str>>> {
        let mut leased: BTreeMap<Arc<str>, BTreeSet<Arc<str>>> = BTreeMap::new();
        for member in self.candidates(lease) {
            for other in self.leases.values() {
                if other.proxy.as_ref() == Some(&member.uid)
                    && other.constraints.target == lease.target
                {
                    let namespace = Arc::clone(&other.constraints.namespace);
                    leased.entry(namespace).or_default().insert(exit_of(member));
                }
            }
        }
        leased
    }
}

/// Sessions.
impl Model {
    /// The session of a lease, if it has had a lease before.
    fn session_of(&self, lease: &LeaseConstraints) -> Option<&Session> {
        self.sessions.get(&lease.session_key()?)
    }

    /// The same, but only for a lease with `sessionWaits`.
    fn waiting_session_of(&self, lease: &LeaseConstraints) -> Option<&Session> {
        let waits = lease.session.as_ref().is_some_and(|session| session.waits);
        if waits { self.session_of(lease) } else { None }
    }

    /// The exit to which the session of a lease returns. It is `None` if the session is new, or must get another exit.
    fn own_exit(&self, lease: &LeaseConstraints) -> Option<&Arc<str>> {
        let exit = self.session_of(lease)?.kept_exit()?;
        let exists = self
            .candidates(lease)
            .into_iter()
            .any(|proxy| exit_of(proxy) == *exit);
        exists.then_some(exit)
    }

    fn session_accepts(&self, proxy: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        if let Some(required) = self.required_exit(lease) {
            return *required == exit_of(proxy);
        }
        let awaited = self.awaited_proxies(lease);
        awaited.is_empty() || awaited.iter().any(|other| other.uid == proxy.uid)
    }

    /// The only exit that a lease with `sessionPolicy: Required` accepts.
    fn required_exit(&self, lease: &LeaseConstraints) -> Option<&Arc<str>> {
        let required = lease.session.as_ref().filter(|session| session.required)?;
        let session = self.sessions.get(&required.key)?;
        session.kept_exit()
    }

    /// A lease with `sessionWaits` waits for the exit or the substitute of its session, if these are merely in use or in a
    /// cooldown that ends within ten seconds.
    fn awaited_proxies(&self, lease: &LeaseConstraints) -> Vec<&ProxyInfo> {
        let Some(session) = self.waiting_session_of(lease) else {
            return Vec::new();
        };
        let soon = self.now + Duration::from_secs(10);
        let usable_with = |wanted: Option<&Arc<str>>| {
            let mut proxies = self.candidates(lease);
            proxies.retain(|proxy| {
                wanted == Some(&exit_of(proxy))
                    && proxy.accepting.is_ok()
                    && fits(lease, proxy)
                    && self
                        .cooldown_end(proxy, lease)
                        .is_none_or(|end| end <= soon)
            });
            proxies
        };
        let mut awaited = usable_with(session.kept_exit());
        if !awaited.iter().any(|own| self.keeps_substitute(own, lease)) {
            awaited.extend(usable_with(session.substitute.as_ref()));
        }
        awaited
    }

    /// Whether a session with `sessionWaits` keeps its substitute, because its own exit is in cooldown for another of
    /// its sites.
    fn keeps_substitute(&self, own: &ProxyInfo, lease: &LeaseConstraints) -> bool {
        let Some(session) = self.waiting_session_of(lease) else {
            return false;
        };
        let has_cooldown_for = |target: &Option<Arc<str>>| {
            let other = LeaseConstraints {
                target: target.clone(),
                ..lease.clone()
            };
            self.is_in_cooldown(own, &other)
        };
        !self.is_in_cooldown(own, lease) && session.targets.iter().any(has_cooldown_for)
    }

    pub(super) fn needs_own_exit(&self, lease: &LeaseConstraints) -> bool {
        self.required_exit(lease).is_some() || !self.awaited_proxies(lease).is_empty()
    }

    /// Whether the lease accepts only an exit that does not exist any more.
    pub(super) fn is_exit_gone(&self, lease: &LeaseConstraints) -> bool {
        self.required_exit(lease).is_some() && self.own_exit(lease).is_none()
    }

    /// Checks that the allocator remembers the same exits.
    pub(super) fn check_sessions(&self, sessions: &Sessions) {
        for (key, session) in &self.sessions {
            let record = sessions.get(key).expect("sessions do not end");
            assert_eq!(record.exit.exit, session.exit, "{key:?}");
            assert_eq!(record.exit.is_replaced, session.is_replaced, "{key:?}");
            let substitute = record.substitute.as_ref();
            assert_eq!(
                substitute.map(|exit| &exit.exit),
                session.substitute.as_ref(),
                "{key:?}"
            );
        }
    }

    /// A holder wants another exit for its session.
    pub(super) fn replace_exit(&mut self, session: &Arc<SessionKey>, exit: &Arc<str>) {
        let Some(session) = self.sessions.get_mut(session) else {
            return;
        };
        if session.exit == *exit {
            session.is_replaced = true;
        } else {
            session.substitute.take_if(|substitute| substitute == exit);
        }
    }
}

/// What the allocator does.
impl Model {
    /// Checks that a lease may get this proxy, and gives it to the lease.
    pub(super) fn assign(&mut self, lease: Lease, proxy_uid: &Arc<str>) {
        let constraints = lease.constraints.clone();
        let free = self.free_for(&constraints);
        let Some(proxy) = free.iter().find(|proxy| proxy.uid == *proxy_uid) else {
            panic!("{lease:?} gets {proxy_uid}, but may get {free:?}: {self:#?}");
        };
        let joins_session = self.joins_session(proxy, &constraints);
        if let Some(key) = constraints.session_key() {
            if let Some(own_exit) = self.own_exit(&constraints)
                && free.iter().any(|other| exit_of(other) == *own_exit)
            {
                assert_eq!(
                    exit_of(proxy),
                    *own_exit,
                    "{key:?} does not return to its exit"
                );
            }
            let session = self.session_after_grant(&constraints, proxy);
            self.sessions.insert(key, session);
        }
        for paced in paced_as(&constraints) {
            if let Some((pace, key)) = self.pace(&paced).zip(pace_key(&paced))
                && !joins_session
            {
                self.next_paced.insert(key, self.now + pace);
            }
        }
        let lease = Lease {
            proxy: Some(Arc::clone(proxy_uid)),
            ..lease
        };
        self.leases.insert(Arc::clone(&lease.key.uid), lease);
    }

    /// The state of a lease's session once the lease has got `proxy`.
    fn session_after_grant(&self, lease: &LeaseConstraints, proxy: &ProxyInfo) -> Session {
        let mut session = Session {
            exit: exit_of(proxy),
            substitute: None,
            is_replaced: false,
            targets: BTreeSet::from([lease.target.clone()]),
        };
        let Some(earlier) = self.session_of(lease) else {
            return session;
        };
        session.targets.extend(earlier.targets.iter().cloned());
        let Some(own_exit) = self.own_exit(lease) else {
            return session; // It moves for good.
        };
        if *own_exit != exit_of(proxy) {
            session.exit = Arc::clone(own_exit);
            session.substitute = Some(exit_of(proxy));
        } else if self.keeps_substitute(proxy, lease) {
            session.substitute.clone_from(&earlier.substitute);
        }
        session
    }

    /// Checks that none of the waiting leases should get the slot instead: those of namespaces with less than their share
    /// come first, and then the oldest.
    pub(super) fn check_order(&self, uid: &str, proxy_uid: &str, waiting: &BTreeSet<Arc<str>>) {
        let Some(proxy) = self.proxies.get(proxy_uid) else {
            return;
        };
        let place = |lease: &Lease| {
            let names_pool = matches!(lease.constraints.candidates, Candidates::Pool(_));
            let has_used_its_share = self.has_used_its_share(proxy, &lease.constraints.namespace);
            (names_pool && has_used_its_share, lease.position)
        };
        let served = &self.leases[uid];
        for other in waiting.iter().map(|uid| &self.leases[uid]) {
            let may_take = self
                .free_for(&other.constraints)
                .iter()
                .any(|free| free.uid == proxy.uid);
            assert!(
                place(served) <= place(other) || !may_take,
                "{served:?} gets {proxy_uid} before {other:?}: {self:#?}"
            );
        }
    }

    /// Forgets when the last leases were granted, as the server does at a restart.
    pub(super) fn forget_pace(&mut self) {
        self.next_paced.clear();
        self.half_open_until.clear();
    }

    /// Pods that have leases.
    pub(super) fn pods(&self) -> BTreeSet<Arc<str>> {
        let leases = self.leases.values();
        leases.filter_map(|lease| lease.pod_uid.clone()).collect()
    }
}
