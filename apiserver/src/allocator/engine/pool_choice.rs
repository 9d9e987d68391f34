//! Decides which pool serves a lease: its own or a fallback pool. Everything else then sees an ordinary lease of that
//! pool.
//!
//! A pool that a site keeps refusing is *closed* for that site, and later *on trial*: leases use it again, but one
//! refusal closes it. A *plain* client sees only tunnels and no responses, so it reports only bans. The pools of a
//! lease are ordered from cheap to expensive.
//!
//! This file also closes pools because of reports, and notes which namespaces have spent their budget for a pool.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::{EndedBy, Reason};
use crawl_api::lease_report::RequestCounts;
use crawl_api::site::ClosingCause;

use super::State;
use crate::allocator::limits::ban_history::BanKind;
use crate::allocator::limits::closed_pools::Observation;
use crate::allocator::limits::cooldowns::Cooldown;
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::new_members::Prospect;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::ProxyFacts;

impl State {
    /// Chooses the pool for a lease: the one in which its session has an exit, or else the first one that is not closed,
    /// or else the last one. It is `None` for a lease without fallback pools or without a target.
    pub(crate) fn choose_pool<'a>(&mut self, request: &'a LeaseRequest) -> Option<&'a PoolKey> {
        let (last, cheaper) = request.pools.split_last()?;
        let site = SiteKey {
            namespace: Arc::clone(&request.namespace),
            domain: request.target.clone()?,
        };
        let mut pools = request.pools.iter();
        if let Some(pool) = pools.find(|pool| self.keeps_session_exit_in(request, &site, pool)) {
            return Some(pool);
        }
        for pool in cheaper {
            if !self.update_and_check_closed(&site, pool)
                && !self.is_selection_banned(request, &site, pool)
            {
                return Some(pool);
            }
        }
        Some(last)
    }

    /// Whether the session of a lease has an exit in this pool that it must keep for the site.
    fn keeps_session_exit_in(
        &self,
        request: &LeaseRequest,
        site: &SiteKey,
        pool: &PoolKey,
    ) -> bool {
        let Some(session) = &request.session else {
            return false;
        };
        let Some(record) = self.sessions.get(&session.in_pool(pool).key) else {
            return false;
        };
        let proxy = self.proxies.by_uid(&record.exit.proxy_uid);
        let is_outside_selector = proxy
            .and_then(|proxy| proxy.info())
            .zip(request.selector.as_ref())
            .is_some_and(|(info, selector)| !selector.matches(&info.labels));
        let has_visited = record.targets.contains(&site.domain) && !is_outside_selector;
        let must_keep_exit = session.required || has_visited;
        must_keep_exit && !record.exit.is_replaced
    }

    /// Whether a pool is closed for a site. This also closes a pool whose exits are all banned, because it gets no
    /// more requests that could close it.
    fn update_and_check_closed(&mut self, site: &SiteKey, pool: &PoolKey) -> bool {
        let now = self.now.as_secs_f64();
        let patience = self.patience_seconds();
        let Some(refused) = self.closed_pools.get_mut(site, pool) else {
            return false;
        };
        if !refused.is_closed(now) {
            let is_banned = |proxy: ProxyFacts<'_>| {
                refused.banned_exits.contains(proxy.exit)
                    && proxy
                        .cooldown_end(Some(&site.domain), &site.namespace)
                        .is_some()
            };
            let mut usable = self
                .proxies
                .members(pool)
                .filter(|proxy| proxy.info.accepting.is_ok())
                .peekable();
            let are_all_banned = usable.peek().is_some() && usable.all(is_banned);
            if are_all_banned {
                refused.close(ClosingCause::Banned, now, patience);
            }
        }
        refused.is_closed(now)
    }

    /// Whether a site has banned all members of a pool that match the selector of a lease, as its
    /// namespace has reported. The pool then counts as closed for this lease, but for no other.
    fn is_selection_banned(
        &mut self,
        request: &LeaseRequest,
        site: &SiteKey,
        pool: &PoolKey,
    ) -> bool {
        let Some(selector) = &request.selector else {
            return false;
        };
        let selected = Candidates::selected(pool, selector);
        self.proxies.add_group(&selected);
        let is_own_ban = |it: &Cooldown| {
            it.target == site.domain
                && it.ends_at > self.now
                && matches!(it.cause, Some((BanKind::Banned, _)))
                && *it.reporter.as_ref().unwrap_or(&it.key.namespace) == site.namespace
        };
        let is_banned = |proxy: ProxyFacts<'_>| {
            let mut exits = std::iter::once(proxy.exit).chain(proxy.alias);
            exits.any(|exit| proxy.cooldowns.all_of(exit).any(is_own_ban))
        };
        let mut usable = self
            .proxies
            .members_of_group(&selected)
            .filter(|proxy| proxy.info.accepting.is_ok())
            .peekable();
        usable.peek().is_some() && usable.all(is_banned)
    }

    /// Whether a pool is closed or on trial, for a plain client or for the others.
    pub(crate) fn is_refused(&mut self, site: &SiteKey, pool: &PoolKey, is_plain: bool) -> bool {
        self.closed_pools
            .get_mut(site, pool)
            .is_some_and(|it| it.closure_for(is_plain).is_some())
    }

    /// Whether a lease should move to another pool. It moves if a cheaper pool is open again, or if its own is no longer a
    /// fallback pool. It also leaves a closed pool if it has sent requests and seen no good page, because its client may
    /// never report a refusal.
    pub(crate) fn should_change_pool(
        &mut self,
        request: &LeaseRequest,
        counts: RequestCounts,
    ) -> bool {
        let is_present = |pool: &PoolKey| matches!(&request.candidates, Candidates::Pool(present) if present == pool);
        // If the present pool is no longer among those of the lease, all of them count as cheaper.
        let mut cheaper = request.pools.iter().take_while(|pool| !is_present(pool));
        let has_no_page = counts.seen_successes() == 0 && (counts.ok > 0 || counts.refusals > 0);
        // A session stays even in a closed pool, because it would lose its exit.
        let follows_closure = has_no_page && request.session.is_none();
        let Some(chosen) = self.choose_pool(request) else {
            return false;
        };
        let is_chosen_cheaper = cheaper.any(|pool| pool == chosen);
        is_chosen_cheaper || (follows_closure && !is_present(chosen))
    }

    /// Whether this pool can serve the lease, now or later. An empty pool can, because it may grow, unless its new
    /// members would not match the selector. A pool whose members are all cordoned cannot.
    pub(crate) fn can_ever_serve(&mut self, request: &LeaseRequest, pool: &PoolKey) -> bool {
        let request = request.in_pool(pool);
        let lease = self.session_facts(&request);
        let selected = request.selected();
        self.proxies.add_group(&selected);
        let mut reasons = self
            .proxies
            .members_of_group(&selected)
            .map(|it| self.proxies.check(&lease, it.id).err())
            .peekable();
        let may_end = |it: Reason| it.ended_by() != EndedBy::Nothing && it != Reason::Cordoned;
        if reasons.peek().is_none() {
            return self.prospect(&request) == Prospect::Match;
        }
        reasons.any(|reason| reason.is_none_or(may_end))
    }

    /// Counts what a site has done with requests through a pool, and moves the waiting leases if that has closed or
    /// opened the pool. Returns whether it has.
    pub(crate) fn observe_requests(
        &mut self,
        site: &SiteKey,
        pool: &PoolKey,
        seen: Vec<Observation>,
    ) -> bool {
        let now = self.now.as_secs_f64();
        // A ban may be the last one among the members that the selector of a waiting lease matches.
        let has_ban = seen
            .iter()
            .any(|it| matches!(it, Observation::Ban(_) | Observation::PlainBan(_)));
        let has_seen_change =
            self.closed_pools
                .observe(site, pool, seen, now, self.patience_seconds());
        // This must be read first, because the next step closes the pool if this report has banned its last exit.
        let is_plain = false;
        let was_refused = self.is_refused(site, pool, is_plain);
        let is_closed = self.update_and_check_closed(site, pool);
        let has_changed = has_seen_change || (is_closed && !was_refused);
        if has_changed || has_ban {
            self.move_waiters();
        }
        has_changed
    }

    /// Puts each waiting lease into the queue of the pool that serves it now. It keeps its position.
    pub(super) fn move_waiters(&mut self) {
        for (uid, request) in self.waiting.with_choice_of_pools() {
            let Some(pool) = self.choose_pool(&request) else {
                continue;
            };
            let moved = request.in_pool(pool);
            if moved.candidates == request.candidates {
                continue;
            }
            let Some(mut lease) = self.leases.get(&uid).cloned() else {
                continue;
            };
            if let Some((position, mut waiter)) = self.waiting.take(&uid) {
                lease.session = moved.session_key();
                waiter.request = Arc::new(moved);
                self.leases.insert(lease);
                self.waiting.restore(position, waiter);
                self.proxies.set_capacity_freed();
            }
        }
    }

    /// Sets which namespaces have spent their daily budget for which pools. The next day begins at the monotonic time
    /// `until`.
    pub(crate) fn set_spent_budgets(
        &mut self,
        spent: BTreeSet<(Arc<str>, PoolKey)>,
        until: Duration,
    ) {
        let mut by_namespace: HashMap<_, Vec<_>> = HashMap::new();
        for (namespace, pool) in spent {
            by_namespace.entry(namespace).or_default().push(pool);
        }
        if by_namespace != self.spent_budgets {
            self.proxies.set_capacity_freed();
        }
        self.spent_budgets = by_namespace;
        self.next_budgets_at = until;
    }

    /// The setting `patience` of the ban times, in the unit in which `closed_pools` counts.
    pub(super) fn patience_seconds(&self) -> f64 {
        self.ban_times().patience.as_secs_f64()
    }
}
