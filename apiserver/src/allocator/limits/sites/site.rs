//! One site with a limit: its leases, and the pace of each. Times are seconds of the monotonic clock.
//!
//! A holder reports its requests ([`Site::observe`]), and is then told a *pace* ([`Site::tell`]): its rate, how long
//! to pause after a refusal, and when to report next. A *turn* is the permission to send one request at that rate. A
//! *scope* is what one namespace has set or learned for the site, and a *division* holds the shares of one ceiling.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{HostPace, HostReport, Pace, PaceReport, Rate, RateLimit};

use super::exit::Stretch;
use super::holder::{Holder, SiteLease, lowest};
use super::host::{EXIT_MEMORY, Host, HostState, Refusal, Reporter, Verdict};
use super::scope::{Scope, SiteLimits, SiteState};
use super::shares::{self, Demand, Division, HeldRate};
use crate::allocator::limits::recent_requests::{Batch, Requests};

/// Up to this number of leases, the divisions are computed anew for each pace. A site with more leases caches them.
pub(super) const FEW_HOLDERS: usize = 128;
/// The most reports that all holders of a site together send in a second, roughly.
const REPORTS_PER_SECOND: f64 = 100.0;
/// The seconds between two reports of a holder whose share others wait for.
const REPORT_AT_ONCE: f64 = 0.1;
/// The seconds between two reports while a rate may change.
const REPORT_SOON: f64 = 1.0;
/// The usual seconds between two reports.
const REPORT_LATER: f64 = 3.0;
/// The seconds between two reports of an idle holder.
const REPORT_RARELY: f64 = 10.0;
/// A limit for all exits together is reached when the leases use this part of it.
const REACHED_PART: f64 = 0.7;
/// A holder gives back a share if its new rate is below this part of the rate that it holds.
const GIVES_BACK_PART: f64 = 0.9;

#[derive(Debug, Default)]
pub(super) struct Site {
    /// By namespace.
    pub(super) scopes: BTreeMap<Arc<str>, Scope>,
    /// By the uid of the lease.
    pub(super) holders: HashMap<Arc<str>, Holder>,
    /// The uids of the leases that follow the rate they are told, by their exit.
    on_exit: HashMap<Arc<str>, Vec<Arc<str>>>,
    /// When the last request may have started on each exit that a lease has left. The next lease on that exit
    /// waits until its rate allows another request.
    left_at: HashMap<Arc<str>, f64>,
    /// By the namespace of the ceiling. They contain the claim of each holder, so every change of a holder must stand
    /// between [`Self::remove_claim`] and [`Self::add_claim`].
    pub(super) divisions: HashMap<Arc<str>, Division>,
    /// When the divisions were last dropped.
    pub(super) divided_at: f64,
    /// Number of claims from which divisions were computed.
    #[cfg(test)]
    pub(super) sorted_claims: usize,
}

/// What a report has caused.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) verdict: Verdict,
    /// The hosts whose learned rate has changed.
    pub(super) changes: Vec<HostState>,
}

impl Site {
    pub(super) fn scope(&mut self, namespace: &Arc<str>) -> &mut Scope {
        self.scopes.entry(Arc::clone(namespace)).or_default()
    }

    pub(super) fn is_learning(&self, namespace: &str) -> bool {
        let scope = self.scopes.get(namespace);
        scope.is_some_and(|scope| !scope.hosts.is_empty())
    }

    /// The rates that a namespace has learned, for another namespace to start from. It is `None` if there are none.
    pub(super) fn learned_state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let mut hosts = self.scopes.get(namespace)?.host_states(now);
        hosts.retain(|host| host.learned.rate.is_some());
        (!hosts.is_empty()).then(|| SiteState {
            hosts,
            ..SiteState::default()
        })
    }

    pub(super) fn join(&mut self, uid: &Arc<str>, lease: SiteLease, held: HeldRate) {
        if self.holders.contains_key(uid) {
            return;
        }
        if lease.keeps_pace
            && let Some(exit) = &lease.exit
        {
            let uids = self.on_exit.entry(Arc::clone(exit)).or_default();
            uids.push(Arc::clone(uid));
            let scope = self.scopes.get_mut(&lease.namespace).into_iter();
            for host in scope.flat_map(|scope| scope.hosts.values_mut()) {
                host.join(uid, exit);
            }
        }
        let holder = Holder {
            is_unpaced: !lease.keeps_pace,
            lease,
            held,
            told: None,
            demand: Demand::default(),
            last_batch: None,
            hosts: None,
            most_of_exit: None,
            last_request: None,
            report_due: None,
            overdue: 0.0,
        };
        self.holders.insert(Arc::clone(uid), holder);
        self.add_claim(uid);
    }

    pub(super) fn leave(&mut self, uid: &str, now: f64) {
        self.remove_claim(uid);
        let Some(holder) = self.holders.remove(uid) else {
            return;
        };
        let Some(exit) = holder.lease.exit else {
            return;
        };
        let scope = self.scopes.get_mut(&holder.lease.namespace).into_iter();
        for host in scope.flat_map(|scope| scope.hosts.values_mut()) {
            host.leave(uid, &exit);
        }
        if let Some(uids) = self.on_exit.get_mut(&exit) {
            uids.retain(|other| **other != *uid);
            if uids.is_empty() {
                self.on_exit.remove(&exit);
            }
        }
        self.left_at
            .insert(exit, holder.last_request.unwrap_or(now));
    }

    /// Moves a lease to another exit. Its share of the ceilings is free until its next pace.
    pub(super) fn change_exit(&mut self, uid: &Arc<str>, lease: SiteLease, now: f64) {
        // These two describe the crawler and not the exit, so they move with the lease.
        let (hosts, last_batch) = match self.holders.get_mut(uid) {
            Some(holder) => (holder.hosts.take(), holder.last_batch),
            None => (None, None),
        };
        self.leave(uid, now);
        self.join(uid, lease, HeldRate::Rate(0.0));
        if let Some(holder) = self.holders.get_mut(uid) {
            holder.hosts = hosts;
            holder.last_batch = last_batch;
        }
    }

    /// Whether the learner is trying a higher rate on the exit of a lease.
    pub(super) fn makes_trial(&self, uid: &str) -> bool {
        let Some(lease) = self.lease(uid) else {
            return false;
        };
        let Some(exit) = &lease.exit else {
            return false;
        };
        self.hosts_of(lease)
            .any(|(_, host)| host.learner.is_scout(exit))
    }

    /// When a lease could start its first request through another exit, at its present rate. It is `None` if the
    /// earlier use of that exit does not matter.
    pub(super) fn turn_on(&self, uid: &str, exit: &str) -> Option<f64> {
        let (rate, limit) = self.holders.get(uid)?.lowest_rate()?;
        if !limit.yields_to_more_exits() {
            return None;
        }
        Some(self.left_at.get(exit)? + rate.recip())
    }

    pub(super) fn lease(&self, uid: &str) -> Option<&SiteLease> {
        self.holders.get(uid).map(|holder| &holder.lease)
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = (&Arc<str>, &SiteLease)> {
        self.holders
            .iter()
            .map(|(uid, holder)| (uid, &holder.lease))
    }

    /// The scopes that bind a lease of `namespace` on a proxy of `proxy_namespace`.
    pub(super) fn scopes_of<'a>(
        &'a self,
        namespace: &'a str,
        proxy_namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Scope)> {
        let of_owner = (namespace != proxy_namespace).then_some(proxy_namespace);
        let names = [Some(namespace), of_owner].into_iter().flatten();
        names.filter_map(|name| self.scopes.get_key_value(name))
    }

    /// Counts a report. After `patience` seconds, the pauses of an exit run out.
    pub(super) fn observe(
        &mut self,
        uid: &Arc<str>,
        report: &PaceReport,
        refusal: Option<Refusal>,
        now: f64,
        patience: f64,
    ) -> Observed {
        let mut observed = Observed::default();
        let Some((lease, told_at)) = self.update_holder(uid, report, now) else {
            return observed;
        };
        self.count(&lease, report.successes, refusal.is_some(), now);
        let (Some(scope), Some(exit)) = (self.scopes.get_mut(&lease.namespace), &lease.exit) else {
            return observed;
        };
        // A report that does not tell hosts apart counts for the host of the lease.
        let mut whole = HostReport::default();
        whole.name = (*scope.host_of_lease(&lease.host, lease.is_whole_domain)).into();
        whole.successes = report.successes;
        whole.milliseconds = report.milliseconds;
        whole.held_back = report.held_back;
        let reports: Vec<&HostReport> = if report.hosts.is_empty() {
            vec![&whole]
        } else {
            report.hosts.iter().collect()
        };
        // The refusal belongs to the host that is marked as refused, or else to the first one.
        let refused_position = reports.iter().position(|host| host.refused).unwrap_or(0);
        let from = Reporter {
            uid,
            exit,
            told_at,
            rotates: lease.rotates,
        };
        for (position, counts) in reports.iter().enumerate() {
            let host_refusal = if position == refused_position {
                refusal
            } else {
                None
            };
            let Some((name, host)) =
                scope.host_for_report(&counts.name, host_refusal.is_some(), now)
            else {
                continue;
            };
            let rate_before = host.learner.learned().rate;
            let verdict = host.observe(from, counts, host_refusal, now, patience);
            if host_refusal.is_some() {
                observed.verdict = verdict;
            }
            if host.learner.learned().rate != rate_before {
                observed.changes.push(host.state(&name, now));
            }
        }
        observed
    }

    /// Counts requests in the scopes that bind their lease.
    pub(super) fn count(&mut self, lease: &SiteLease, successes: u32, is_refusal: bool, now: f64) {
        for (_, scope) in self.scopes.iter_mut().filter(|(name, _)| lease.is_in(name)) {
            scope.count(successes, is_refusal, now);
        }
    }

    /// Updates what a holder holds and uses from its report. Returns the lease, and when its holder was told the pace
    /// that it keeps.
    fn update_holder(
        &mut self,
        uid: &str,
        report: &PaceReport,
        now: f64,
    ) -> Option<(SiteLease, f64)> {
        self.remove_claim(uid);
        let holder = self.holders.get_mut(uid)?;
        let told_at = confirm_pace(holder, report);
        let kept = report.requests_per_second.map(|rate| rate.0);
        let seconds = covered_seconds(holder, report, now);
        let turns = report.successes.saturating_add(report.tunnels.unwrap_or(0));
        let sent = Stretch::default().plus(turns.into(), seconds);
        holder.is_unpaced |= report.tunnels.is_some();
        holder.last_request = None;
        holder.overdue = 0.0;
        holder.demand.update(sent, report.held_back, kept);
        if !report.hosts.is_empty() {
            let used = report
                .hosts
                .iter()
                .filter(|it| it.successes > 0 || it.held_back);
            holder.hosts = Some(used.map(|host| host.name.clone()).collect());
        }
        let lease = holder.lease.clone();
        let batch = Batch {
            requests: Requests {
                pages: turns.into(),
                ..Requests::default()
            },
            start: holder.last_batch.map_or(now - seconds, |last| last.end),
            end: now,
        };
        for (_, scope) in self.scopes.iter_mut().filter(|(name, _)| lease.is_in(name)) {
            holder.last_batch = Some(scope.speed.add(batch));
        }
        self.add_claim(uid);
        Some((lease, told_at))
    }

    /// The last pace that a lease was told, with what is left of its pauses.
    pub(super) fn told(&self, uid: &str, now: f64) -> Option<Pace> {
        let (mut pace, at) = self.holders.get(uid)?.told.clone()?;
        let of_hosts = pace.hosts.iter_mut().map(|it| &mut it.pause_milliseconds);
        for pause in of_hosts.chain([&mut pace.pause_milliseconds]) {
            *pause = pause.saturating_sub(milliseconds(now - at));
        }
        Some(pace)
    }

    /// Decides the pace of a lease, and reserves its rate. It is `None` if nothing limits the lease.
    pub(super) fn tell(&mut self, uid: &str, serial: i64, now: f64) -> Option<Pace> {
        self.divide_ceilings(uid, now);
        let holder = self
            .holders
            .get(uid)
            .filter(|holder| holder.lease.keeps_pace)?;
        let pace = self.pace(uid, holder, serial, now);
        let learned = self
            .own_host(holder)
            .zip(holder.lease.exit.as_ref())
            .and_then(|(host, exit)| host.learner.rate_for(exit));
        // A small site caches no divisions.
        if self.holders.len() <= FEW_HOLDERS {
            self.divisions = HashMap::new();
        }
        self.remove_claim(uid);
        let holder = self.holders.get_mut(uid)?;
        holder.told = pace.clone().map(|pace| (pace, now));
        holder.most_of_exit = learned;
        holder.report_due = pace
            .as_ref()
            .map(|it| now + f64::from(it.report_after_milliseconds) / 1000.0);
        // Until a report confirms the new pace, the holder may still use its old rate.
        holder.held = match (holder.held, holder.told_rate()) {
            (unconfirmed @ HeldRate::AtMost(_), _) => unconfirmed,
            (_, None) => HeldRate::Unlimited,
            (HeldRate::Rate(held), Some(told)) => HeldRate::Rate(held.max(told)),
            (HeldRate::Unlimited, Some(told)) => HeldRate::Rate(told),
        };
        self.add_claim(uid);
        pace
    }

    /// Computes the pace of a lease from the learned rates, the ceilings and the pauses of its exit.
    fn pace(&self, uid: &str, holder: &Holder, serial: i64, now: f64) -> Option<Pace> {
        let lease = &holder.lease;
        let scopes = || self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let has_hosts = self.hosts_of(lease).next().is_some();
        let has_limits = scopes().any(|(_, it)| it.limits != SiteLimits::default());
        if !has_hosts && !has_limits {
            return None;
        }
        let own_host = match self.own_host(holder) {
            Some(host) => self.host_pace(uid, holder, host, now),
            None => HostPace::default(),
        };
        let learned = own_host
            .requests_per_second
            .map(|it| it.0)
            .zip(own_host.limited_by);
        let strictest = lowest(learned.into_iter().chain(self.shares_of_ceilings(holder)));
        let rate = strictest.map(|(rate, _)| rate);
        let until_first_turn = self.first_turn(holder, self.ceiling_of_exit(holder)) - now;

        let mut pace = Pace::default();
        pace.serial = serial;
        pace.requests_per_second = rate.map(rounded_down);
        pace.limited_by = strictest.map(|(_, limit)| limit);
        pace.under_ceiling = scopes().any(|(_, scope)| scope.limits.ceiling.is_some());
        let wait = own_host
            .wait_milliseconds
            .unwrap_or(0)
            .max(milliseconds(until_first_turn));
        (pace.pause_milliseconds, pace.wait_milliseconds) =
            pause_and_wait(lease, own_host.pause_milliseconds, wait);
        if pace.requests_per_second == Some(Rate(0.0)) {
            pace.held_by = self.largest_holder(holder);
        }
        if lease.exit.is_some() {
            for (name, host) in self.hosts_of(lease) {
                let mut listed = self.host_pace(uid, holder, host, now);
                listed.name = (**name).into();
                pace.hosts.push(listed);
            }
        }

        pace.report_after_milliseconds = self.time_to_report(uid, holder, &pace, rate, now);
        Some(pace)
    }

    /// The hosts that can slow a lease down. Only the reports of its own namespace do.
    fn hosts_of(&self, lease: &SiteLease) -> impl Iterator<Item = (&Arc<str>, &Host)> + use<'_> {
        let scope = self.scopes.get(&lease.namespace);
        scope.into_iter().flat_map(|scope| &scope.hosts)
    }

    /// The milliseconds until a holder that gets this pace should report. `rate` is the rate of the pace before rounding.
    fn time_to_report(
        &self,
        uid: &str,
        holder: &Holder,
        pace: &Pace,
        rate: Option<f64>,
        now: f64,
    ) -> u32 {
        let hosts = || self.hosts_of(&holder.lease).map(|(_, host)| host);
        // A limit for all exits together is divided among all leases, and a limit for one exit among the leases on it.
        let is_divided = pace.under_ceiling || hosts().any(|host| host.learner.learned().is_total);
        let is_shared = is_divided || self.sharing_exit(holder).nth(1).is_some();
        let gives_back = matches!(
            (holder.held, rate),
            (HeldRate::Rate(held), Some(rate)) if rate < GIVES_BACK_PART * held
        );
        let is_refused = || {
            let exit = holder.lease.exit.as_ref();
            exit.is_some_and(|exit| hosts().any(|host| host.pause_of(exit).is_some()))
        };
        let wanted = if is_shared && gives_back {
            REPORT_AT_ONCE
        } else if holder.demand.is_idle() && !is_refused() {
            REPORT_RARELY
        } else if is_shared || is_refused() || self.makes_trial(uid) {
            REPORT_SOON
        } else {
            let is_searching = hosts().any(|host| host.learner.is_searching(now));
            let shortest = if is_searching {
                REPORT_SOON
            } else {
                REPORT_LATER
            };
            // A large list with a slow rate would otherwise send more reports than requests.
            shortest_turn(pace).clamp(shortest, REPORT_RARELY)
        };
        let seconds = wanted.max(shares::number(self.holders.len()) / REPORTS_PER_SECOND);
        let after_pause = if is_divided {
            0
        } else {
            pace.pause_milliseconds
        };
        after_pause.saturating_add(milliseconds(seconds))
    }

    /// The host whose rate and pause are those of the whole lease. A holder that tells hosts apart has none.
    fn own_host(&self, holder: &Holder) -> Option<&Host> {
        if holder.hosts.is_some() {
            return None;
        }
        let scope = self.scopes.get(&holder.lease.namespace)?;
        scope.host(&scope.host_of_lease(&holder.lease.host, holder.lease.is_whole_domain))
    }

    /// The rate and the pause of a lease for one host. At a gateway, it has neither.
    fn host_pace(&self, uid: &str, holder: &Holder, host: &Host, now: f64) -> HostPace {
        let mut pace = HostPace::default();
        if let Some(exit) = &holder.lease.exit {
            let rate = host.rate_for(uid, exit, now);
            pace.requests_per_second = rate.map(|(rate, _)| rounded_down(rate));
            pace.limited_by = rate.map(|(_, limit)| limit);
            let first_turn = self.first_turn(holder, host.learner.rate_for(exit));
            let pause_end = host.pause_of(exit).map_or(now, |pause| pause.ends);
            (pace.pause_milliseconds, pace.wait_milliseconds) = pause_and_wait(
                &holder.lease,
                milliseconds(pause_end - now),
                milliseconds(first_turn - now),
            );
        }
        pace
    }

    /// When a lease may send its first request. A new lease keeps the interval of `rate` from the last request of the
    /// lease that had its exit before.
    fn first_turn(&self, holder: &Holder, rate: Option<f64>) -> f64 {
        let is_new = holder.told.is_none();
        if is_new
            && let Some(rate) = rate
            && let Some(exit) = &holder.lease.exit
            && let Some(left_at) = self.left_at.get(exit)
        {
            return left_at + rate.recip();
        }
        f64::MIN
    }

    /// The holders that keep pace on the same exit as `holder`, including itself.
    pub(super) fn sharing_exit<'a>(
        &'a self,
        holder: &'a Holder,
    ) -> impl Iterator<Item = &'a Holder> {
        let uids = holder
            .lease
            .exit
            .as_ref()
            .and_then(|exit| self.on_exit.get(exit));
        uids.into_iter()
            .flatten()
            .filter_map(|uid| self.holders.get(uid))
    }

    /// The limit of a scope that its crawlers have reached, and that more exits would not raise.
    pub(super) fn reached_limit(&self, namespace: &str, now: f64) -> Option<RateLimit> {
        let scope = self.scopes.get(namespace)?;
        if scope.hosts.values().any(|host| host.is_overloaded(now)) {
            return Some(RateLimit::SiteTotal);
        }
        let learned = scope.hosts.values().map(|host| host.learner.learned());
        let learned_total = learned
            .filter(|it| it.is_total)
            .filter_map(|it| it.rate)
            .reduce(f64::min);
        let ceiling = scope.limits.ceiling;
        if learned_total.is_none() && ceiling.is_none() {
            return None;
        }
        let taken = self.taken_rate(namespace, learned_total, now);
        let is_reached = |limit: f64| taken >= REACHED_PART * limit;
        if ceiling.is_some_and(is_reached) {
            Some(RateLimit::Ceiling)
        } else if learned_total.is_some_and(is_reached) {
            Some(RateLimit::SiteTotal)
        } else {
            None
        }
    }

    /// The rate that the leases in the scope of `namespace` take together. `learned_total` is the rate that this
    /// namespace has learned for all exits together.
    fn taken_rate(&self, namespace: &str, learned_total: Option<f64>, now: f64) -> f64 {
        let holders = || self.holders.values().filter(|it| it.lease.is_in(namespace));
        let rate_taken_by = |holder: &Holder| match holder.lowest_rate() {
            Some((rate, _)) if holder.demand.wants_more || !holder.is_reporting(now) => rate,
            _ => holder.demand.used,
        };
        let taken_by_all: f64 = holders().map(rate_taken_by).sum();
        // While shares move, nobody holds a part of the limit. So if a holder waits for its share of a limit, all of
        // that limit counts as taken.
        let awaited_limits = holders().filter_map(|holder| {
            let limit = holder.limited_by(now)?;
            if limit.yields_to_more_exits() {
                return None;
            }
            let lease = &holder.lease;
            let scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
            let ceilings = scopes.filter_map(|(_, scope)| scope.limits.ceiling);
            // A learned rate binds only the leases of the namespace itself, and not others on its proxies.
            let learned = if *lease.namespace == *namespace {
                learned_total
            } else {
                None
            };
            ceilings.chain(learned).min_by(f64::total_cmp)
        });
        awaited_limits.fold(taken_by_all, f64::max)
    }

    /// Notes how overdue the report of each holder is, and forgets old exits, hosts and scopes.
    pub(super) fn forget_old(&mut self, now: f64) {
        // A holder without a rate owes no report.
        for holder in self
            .holders
            .values_mut()
            .filter(|it| it.held != HeldRate::Unlimited)
        {
            holder.overdue = now - *holder.report_due.get_or_insert(now + REPORT_RARELY);
        }
        self.divisions.clear();
        self.left_at.retain(|_, at| now < *at + EXIT_MEMORY);
        self.scopes.retain(|_, scope| {
            scope.forget_old(now);
            !scope.hosts.is_empty() || scope.limits != SiteLimits::default()
        });
    }

    pub(super) fn state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let scope = self.scopes.get(namespace)?;
        let holders = || self.holders.values().filter(|it| it.lease.is_in(namespace));
        let is_crawled = holders().any(|holder| holder.is_reporting(now));
        let speed = scope
            .speed
            .per_second(holders().filter_map(|it| it.last_batch), now);
        let limits = holders().filter_map(|holder| holder.limited_by(now));
        Some(SiteState {
            hosts: scope.host_states(now),
            closed_pools: Vec::new(),
            failing_hosts: Vec::new(),
            present_rate: if is_crawled { speed.pages } else { 0.0 },
            refused_share: scope.recent.refused_share(),
            limited_by: self
                .reached_limit(namespace, now)
                .or_else(|| limits.max_by_key(|limit| limit.yields_to_more_exits())),
            leases: holders().count(),
            unpaced_leases: holders().filter(|it| it.is_unpaced).count(),
            successes: scope.successes,
            refusals: scope.refusals,
        })
    }
}

/// Updates the rate that a holder holds from its report. Returns when it was told the pace that the report confirms,
/// or minus infinity if it confirms none.
///
/// A report confirms the last pace by repeating its serial number. Only then is an earlier, higher rate given up.
fn confirm_pace(holder: &mut Holder, report: &PaceReport) -> f64 {
    let held = |rate: Option<f64>| rate.map_or(HeldRate::Unlimited, HeldRate::Rate);
    if let Some((pace, told_at)) = &holder.told
        && Some(pace.serial) == report.serial
    {
        let told_at = *told_at;
        holder.held = held(holder.told_rate());
        return told_at;
    }
    // The first report after a restart says which rate the earlier process has given.
    if matches!(holder.held, HeldRate::AtMost(_)) {
        holder.held = held(report.requests_per_second.map(|rate| rate.0));
    }
    f64::NEG_INFINITY
}

/// The seconds that a report covers. A report of tunnels that names no time covers the time since the last pace.
fn covered_seconds(holder: &Holder, report: &PaceReport, now: f64) -> f64 {
    if report.milliseconds == 0
        && report.tunnels.is_some()
        && let Some((_, told_at)) = &holder.told
    {
        return now - told_at;
    }
    Duration::from_millis(report.milliseconds).as_secs_f64()
}

/// The seconds between two requests to the fastest host of a pace, or 0 if no host has a rate.
fn shortest_turn(pace: &Pace) -> f64 {
    pace.hosts
        .iter()
        .filter_map(|host| host.requests_per_second)
        .map(|rate| rate.0)
        .reduce(f64::max)
        .map_or(0.0, f64::recip)
}

/// The fields `pauseMilliseconds` and `waitMilliseconds` of a pace. Most holders get the longer of the two times as
/// their pause. A holder that rotates gets them separately, because it would take the wait for its first turn at each
/// new exit for a sign that the exit was refused.
fn pause_and_wait(lease: &SiteLease, pause: u32, wait: u32) -> (u32, Option<u32>) {
    if lease.rotates {
        (pause, Some(wait).filter(|wait| *wait > 0))
    } else {
        (pause.max(wait), None)
    }
}

fn rounded_down(rate: f64) -> Rate {
    Rate((rate * 1e6).floor() / 1e6)
}

fn milliseconds(seconds: f64) -> u32 {
    let time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
