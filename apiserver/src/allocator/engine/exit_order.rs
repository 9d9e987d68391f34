//! Decides which new exit a lease gets, and what makes an exit bad or good again.
//!
//! A *crawl* (a set of leases that rotate through a pool) gets the exit that has been unused for longest. Any other
//! lease follows the pool's `leasePolicy` and then the latency. Four kinds of exits are treated differently:
//!
//! - An exit *pauses* for a while after the site has refused it. It comes after all others.
//! - A refused exit is *due* when its next request will show whether that was a rate limit or a ban. A crawl gets it
//!   early.
//! - An exit is *bad* if it was last found banned, refused, failing or slow for the site. It comes last, but now and
//!   then a crawl gets it as a *trial*. In a pool with `replaceBanned`, a refused exit is bad only once its ban is
//!   confirmed.
//! - An exit is *proven* if it has worked recently, while several others in a row have failed. It comes first.

use std::sync::Arc;

use super::State;
use super::choice::{Choice, Ground};
use crate::allocator::index::proxy_index::choice::Search;
use crate::allocator::limits::bad_exits::{BadResult, ExitKey};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::sites::{Refusal, RefusalState, SiteKey};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::LeaseFacts;

/// The most bad exits that are considered for one trial.
const MAX_TRIED: usize = 32;
/// The most bad exits that one change forgets.
const MAX_FORGOTTEN: usize = 256;

/// What shows that an exit works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GoodResult {
    Page,
    /// A lease leaves the exit after more pages than refusals, and they were not slow.
    WholeVisit,
}

fn site_of(request: &LeaseRequest) -> &str {
    request.target.as_deref().unwrap_or(ALL_TARGETS)
}

/// Choosing an exit.
impl State {
    /// The best proxy that the rules allow. One whose exit pauses comes after all others.
    pub(super) fn choose_in_order(&mut self, lease: &LeaseFacts<'_>) -> Option<Choice> {
        if let Some(proven) = self.choose_proven(lease) {
            return Some(Ground::Proven.of(proven));
        }
        let mut ground = Ground::Best;
        if self.sites.has(site_of(lease.request)) {
            if let Some(unpaused) = self.choose_unpaused(lease) {
                return Some(unpaused);
            }
            ground = Ground::BestOfPaused;
        }
        let best = self.proxies.choose(lease, Search::Complete, |_| true)?;
        Some(ground.of(best))
    }

    fn choose_proven(&mut self, lease: &LeaseFacts<'_>) -> Option<ProxyId> {
        let exits = self.proxies.bad_exits_for(lease.request)?.proven_exits();
        self.choose_open(lease, &exits)
    }

    /// A proxy with the first of these exits that is free, and that the site does not refuse.
    fn choose_open(&mut self, lease: &LeaseFacts<'_>, exits: &[Arc<str>]) -> Option<ProxyId> {
        let request = lease.request;
        let refusal_state =
            self.sites
                .refusal_states(&request.namespace, site_of(request), self.now);
        let mut open = exits
            .iter()
            .filter(|exit| refusal_state(exit) == RefusalState::Open);
        open.find_map(|exit| self.proxies.choose_with_exit(lease, exit))
    }

    /// A proxy with a due exit, or else the best one whose exit does not pause.
    pub(super) fn choose_unpaused(&mut self, lease: &LeaseFacts<'_>) -> Option<Choice> {
        if let Some(due) = self.choose_due(lease) {
            return Some(Ground::Due.of(due));
        }
        let request = lease.request;
        let refusal_state =
            self.sites
                .refusal_states(&request.namespace, site_of(request), self.now);
        let best = self.proxies.choose(lease, Search::Short, |it| {
            refusal_state(it.exit) < RefusalState::Paused
        })?;
        Some(Ground::BestUnpaused.of(best))
    }

    /// A proxy with the first due exit that the lease may use.
    pub(super) fn choose_due(&mut self, lease: &LeaseFacts<'_>) -> Option<ProxyId> {
        let exits = self.due_exits(lease.request);
        exits
            .iter()
            .find_map(|exit| self.proxies.choose_with_exit(lease, exit))
    }

    /// The due exits for a lease of a crawl. Exits that look banned are left out until the crawl has a lease.
    pub(super) fn due_exits(&self, request: &LeaseRequest) -> Vec<Arc<str>> {
        let Some(crawl) = request.crawl.as_deref() else {
            return Vec::new();
        };
        let with_bans = self.leases.held_by(Some(crawl)) > 0;
        self.sites
            .due_exits(&request.namespace, site_of(request), with_bans, self.now)
    }

    pub(super) fn is_trial_due(&self, request: &LeaseRequest) -> bool {
        let has_exit =
            |uid: &str, exit: &str| self.present_exit(uid).is_some_and(|it| *it.exit == *exit);
        let bad_exits = self.proxies.bad_exits_for(request);
        bad_exits.is_some_and(|it| it.is_trial_due(self.now, has_exit))
    }

    /// A proxy with the next bad exit to try. Exits that are still refused return by [`Self::choose_due`].
    pub(super) fn choose_bad(&mut self, lease: &LeaseFacts<'_>) -> Option<ProxyId> {
        let request = lease.request;
        let bad_exits = self.proxies.bad_exits_for(request)?;
        let mut exits: Vec<_> = bad_exits
            .in_trial_order()
            .take(MAX_TRIED)
            .cloned()
            .collect();
        let found = self.choose_open(lease, &exits);
        // If none of these exits is usable, the next search begins behind them.
        if found.is_none() && exits.len() == MAX_TRIED {
            self.proxies.bad_exits_mut().skip_trial(&ExitKey {
                namespace: Arc::clone(&request.namespace),
                target: request.target.clone()?,
                exit: exits.pop()?,
            });
        }
        found
    }

    /// Begins a trial if a lease moves to a bad exit that the site does not refuse.
    pub(super) fn count_trial(&mut self, uid: &str, next: ProxyId) {
        if let Some(key) = self.bad_exit_key(uid, next)
            && !self.is_exit_refused(&key)
        {
            self.proxies
                .bad_exits_mut()
                .start_trial(&key, uid, self.now);
        }
    }
}

/// Marking exits as bad or good.
impl State {
    /// The exit that a lease has and is not about to leave.
    pub(super) fn present_exit(&self, uid: &str) -> Option<ExitKey> {
        let lease = self.leases.get(uid).filter(|lease| !lease.releasing)?;
        self.exit_key(uid, lease.proxy?)
    }

    pub(super) fn exit_key(&self, uid: &str, proxy: ProxyId) -> Option<ExitKey> {
        let lease = self.leases.get(uid)?;
        Some(ExitKey {
            namespace: Arc::clone(&lease.key.namespace),
            target: lease.target.clone().unwrap_or_else(|| ALL_TARGETS.into()),
            exit: Arc::clone(self.proxies.get(proxy)?.exit()),
        })
    }

    /// The exit of a proxy, if it is a bad one for the site of this lease.
    pub(super) fn bad_exit_key(&self, uid: &str, proxy: ProxyId) -> Option<ExitKey> {
        self.exit_key(uid, proxy)
            .filter(|key| self.proxies.bad_exits().get(key).is_some())
    }

    fn is_exit_refused(&self, key: &ExitKey) -> bool {
        let refusal_state = self
            .sites
            .refusal_states(&key.namespace, &key.target, self.now);
        refusal_state(&key.exit) != RefusalState::Open
    }

    pub(super) fn add_bad_exit(&mut self, key: &ExitKey, result: BadResult) {
        let now = self.now;
        self.proxies
            .change_bad_exit(key, |exits| exits.add(key, result, now));
        self.forget_old_results(&key.namespace);
    }

    pub(super) fn remove_bad_exit(&mut self, key: &ExitKey) {
        self.proxies.change_bad_exit(key, |exits| exits.remove(key));
    }

    /// Marks the exit of a lease as bad, before the lease leaves it.
    pub(crate) fn count_bad_result(&mut self, uid: &str, result: BadResult) {
        if let Some(key) = self.present_exit(uid) {
            self.add_bad_exit(&key, result);
        }
    }

    /// Marks an exit as bad if the refusal that has paused it may be a ban. A rate limit does not make it bad. Nor
    /// does a refusal in a pool that replaces banned members, because short crawls would avoid the exit, and its ban
    /// would never be confirmed.
    pub(super) fn count_pause(&mut self, uid: &str, key: &ExitKey, refusal: Refusal) {
        let proxy = self.leases.get(uid).and_then(|lease| lease.proxy);
        let needs_proof = proxy.is_some_and(|id| self.is_replaced_if_banned(id, &key.namespace));
        if !needs_proof
            && self
                .sites
                .may_have_banned(&key.namespace, &key.target, &key.exit)
        {
            let is_unexplained = refusal.evidence.is_some_and(|it| it.unexplained);
            let result = if is_unexplained && !refusal.is_error {
                BadResult::Banned
            } else {
                BadResult::Rejected
            };
            self.add_bad_exit(key, result);
        }
    }

    /// Counts a page that has come through a proxy, but only if the lease still has that proxy, because reports may
    /// arrive late.
    pub(crate) fn count_page(&mut self, uid: &str, proxy_uid: &str) {
        let proxy = self.leases.get(uid).and_then(|lease| lease.proxy);
        if proxy == self.proxies.id(proxy_uid) {
            self.count_good_result(uid, GoodResult::Page);
        }
    }

    /// Makes the exit of a lease good again, unless it is still refused or in cooldown. A slow exit serves pages too,
    /// so it needs a whole visit that was not slow.
    pub(super) fn count_good_result(&mut self, uid: &str, result: GoodResult) {
        let Some(key) = self.present_exit(uid) else {
            return;
        };
        self.proxies.bad_exits_mut().count_page(&key);
        let cooldown_end = || {
            let proxy = self.proxies.facts(self.leases.get(uid)?.proxy?)?;
            proxy.cooldown_end(Some(&key.target), &key.namespace)
        };
        let Some(bad) = self.proxies.bad_exits().get(&key) else {
            return;
        };
        let is_disproved = result == GoodResult::WholeVisit || bad.result != BadResult::Slow;
        if is_disproved && !self.is_exit_refused(&key) && cooldown_end().is_none() {
            self.remove_bad_exit(&key);
        }
    }

    pub(super) fn forget_old_results(&mut self, namespace: &str) {
        for _ in 0..MAX_FORGOTTEN {
            let Some(key) = self.proxies.bad_exits().first_outdated(namespace, self.now) else {
                return;
            };
            self.remove_bad_exit(&key);
        }
    }

    pub(crate) fn forget_bad_exits(&mut self, site: &SiteKey) {
        let known = self
            .proxies
            .bad_exits()
            .of_site(&site.namespace, &site.domain);
        let exits: Vec<_> = known
            .iter()
            .flat_map(|it| it.in_trial_order())
            .cloned()
            .collect();
        for exit in exits {
            self.remove_bad_exit(&ExitKey {
                namespace: Arc::clone(&site.namespace),
                target: Arc::clone(&site.domain),
                exit,
            });
        }
    }
}
