//! One site with a limit: its leases, and the pace of each.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{Pace, PaceReport, Rate, RateLimit};

use super::learning::{EXIT_MEMORY, Learner, Observation};
use super::scope::{Scope, SiteLimits, SiteState};
use super::shares::{self, Claim, Division, Held};

/// All holders of a site together send about so many reports in a second at most.
const REPORTS_PER_SECOND: f64 = 100.0;
/// A site with more leases keeps its divisions between reports. For fewer, they are computed for each pace.
const FEW_HOLDERS: usize = 128;
/// Divisions are kept for at most this long, because they do not notice when the rate of an exit changes.
const DIVISION_SECONDS: f64 = 1.0;

/// A lease that has a proxy, as far as it matters for its pace.
#[derive(Clone, Debug)]
pub(crate) struct SiteLease {
    pub(crate) namespace: Arc<str>,
    pub(crate) proxy_namespace: Arc<str>,
    /// It is `None` for a gateway, which has no exit to pace.
    pub(crate) exit: Option<Arc<str>>,
    pub(crate) keeps_pace: bool,
}

/// A refusal for rate that a holder reports.
#[derive(Clone, Copy, Debug)]
pub struct RateRefusal {
    pub retry_after: Option<Duration>,
}

#[derive(Debug)]
struct Holder {
    lease: SiteLease,
    held: Held,
    /// The last pace that it got, and when.
    told: Option<(Pace, f64)>,
    /// Its requests a second, as of its last reports.
    used: f64,
    /// Whether the crawler would send more requests if its lease had a higher rate.
    wants_more: bool,
}

#[derive(Debug, Default)]
pub(super) struct Site {
    /// By namespace.
    pub(super) scopes: BTreeMap<Arc<str>, Scope>,
    /// By the uid of the lease.
    holders: HashMap<Arc<str>, Holder>,
    /// The leases that keep pace, by their exit.
    on_exit: HashMap<Arc<str>, Vec<Arc<str>>>,
    /// When a lease last gave an exit up. The next one waits for the rest of its interval.
    left_at: HashMap<Arc<str>, f64>,
    /// Every change of a holder must be counted in these, with [`Self::count_claim`].
    divisions: HashMap<Total, Division>,
    /// When the divisions were last dropped.
    divided_at: f64,
    /// Number of claims from which divisions were computed.
    #[cfg(test)]
    pub(super) sorted_claims: usize,
}

/// A limit for all exits together, with the namespace that has it.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Total {
    Learned(Arc<str>),
    Ceiling(Arc<str>),
}

impl Total {
    /// Whether the lease gets a share of it.
    fn includes(&self, lease: &SiteLease) -> bool {
        lease.keeps_pace
            && match self {
                Self::Learned(namespace) => lease.namespace == *namespace,
                Self::Ceiling(namespace) => lease.is_in(namespace),
            }
    }
}

impl SiteLease {
    /// Whether the limits of this namespace bind it.
    fn is_in(&self, namespace: &str) -> bool {
        *self.namespace == *namespace || *self.proxy_namespace == *namespace
    }
}

impl Holder {
    fn is_in(&self, namespace: &str) -> bool {
        self.lease.is_in(namespace)
    }

    /// What it has and could use of the rate of its exit.
    fn claim(&self) -> Claim {
        Claim {
            held: self.held,
            wanted: if self.wants_more {
                f64::INFINITY
            } else {
                // The margin lets a holder speed up before its next report.
                self.used * 1.25 + 0.01
            },
        }
    }

    fn told_rate(&self) -> Option<f64> {
        let (pace, _) = self.told.as_ref()?;
        pace.requests_per_second.map(|rate| rate.0)
    }

    /// The limit that holds it back. A holder that has stopped reporting is held back by nothing.
    fn limited_by(&self, now: f64) -> Option<RateLimit> {
        let (pace, _) = self.told.as_ref()?;
        pace.limited_by
            .filter(|_| self.wants_more && self.is_reporting(now))
    }

    fn is_reporting(&self, now: f64) -> bool {
        self.told.as_ref().is_some_and(|(pace, at)| {
            now < at + 10.0 + f64::from(pace.report_after_milliseconds) / 1000.0
        })
    }
}

impl Site {
    pub(super) fn scope(&mut self, namespace: &Arc<str>) -> &mut Scope {
        self.scopes.entry(Arc::clone(namespace)).or_default()
    }

    pub(super) fn is_learning(&self, namespace: &str) -> bool {
        let scope = self.scopes.get(namespace);
        scope.is_some_and(|scope| scope.learner.is_some())
    }

    /// What another namespace can start from, if this one has learned a rate.
    pub(super) fn learned_state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let scope = self.scopes.get(namespace)?;
        let learned = scope.learner.as_ref()?.learned();
        learned.rate.map(|_| SiteState {
            learned: Some(learned),
            last_refusal: Some(scope.silence(now)),
            ..SiteState::default()
        })
    }

    pub(super) fn join(&mut self, uid: &Arc<str>, lease: SiteLease, held: Held) {
        if self.holders.contains_key(uid) {
            return;
        }
        if let Some(exit) = lease.exit.as_ref().filter(|_| lease.keeps_pace) {
            let uids = self.on_exit.entry(Arc::clone(exit)).or_default();
            uids.push(Arc::clone(uid));
        }
        let holder = Holder {
            lease,
            held,
            told: None,
            used: 0.0,
            wants_more: true,
        };
        self.holders.insert(Arc::clone(uid), holder);
        self.count_claim(uid, 1.0);
    }

    pub(super) fn leave(&mut self, uid: &str, now: f64) {
        self.count_claim(uid, -1.0);
        let Some(exit) = self.holders.remove(uid).and_then(|left| left.lease.exit) else {
            return;
        };
        if let Some(uids) = self.on_exit.get_mut(&exit) {
            uids.retain(|other| **other != *uid);
            if uids.is_empty() {
                self.on_exit.remove(&exit);
            }
        }
        self.left_at.insert(exit, now);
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

    /// Counts a report. Returns `true` if the exit needs a cooldown.
    pub(super) fn observe(
        &mut self,
        uid: &str,
        report: &PaceReport,
        refusal: Option<RateRefusal>,
        now: f64,
    ) -> bool {
        self.count_claim(uid, -1.0);
        let Some(holder) = self.holders.get_mut(uid) else {
            return refusal.is_some();
        };
        let confirmed = holder.told.as_ref();
        let confirmed = confirmed.filter(|(pace, _)| Some(pace.serial) == report.serial);
        let told_at = confirmed.map_or(f64::NEG_INFINITY, |(_, at)| *at);
        if confirmed.is_some() {
            holder.held = holder.told_rate().map_or(Held::Unlimited, Held::Rate);
        } else if holder.held == Held::Unknown {
            let kept = report.requests_per_second;
            holder.held = kept.map_or(Held::Unlimited, |rate| Held::Rate(rate.0));
        }
        let seconds = Duration::from_millis(report.milliseconds).as_secs_f64();
        let successes = f64::from(report.successes);
        let allowed = report.requests_per_second.unwrap_or_default().0 * seconds;
        holder.wants_more = report.held_back && successes + 1.0 >= 0.75 * allowed;
        // The mean covers about ten requests at the permitted rate, so that slow rates are smoothed for longer.
        let kept = report.requests_per_second.map_or(f64::INFINITY, |it| it.0);
        let weight = (seconds * (kept / 10.0).clamp(0.05, 1.0)).min(1.0);
        holder.used += weight * (successes / seconds.max(0.001) - holder.used);
        holder.used = holder.used.min(kept);

        let lease = holder.lease.clone();
        self.count_claim(uid, 1.0);
        for (name, scope) in &mut self.scopes {
            if lease.is_in(name) {
                scope.count(report.successes, refusal.is_some(), now);
            }
        }
        let scope = self.scopes.get_mut(&lease.namespace);
        let (Some(scope), Some(exit)) = (scope, &lease.exit) else {
            return refusal.is_some();
        };
        let Some(learner) = &mut scope.learner else {
            return refusal.is_some();
        };
        if refusal.is_some() {
            scope.last_refusal = now;
        }
        let seen = Observation {
            successes,
            seconds,
            held_back: report.held_back,
            is_refusal: refusal.is_some(),
            retry_after: refusal.and_then(|refusal| refusal.retry_after),
            told_at,
            exits: shares::number(self.on_exit.len()),
        };
        learner.observe(exit, &seen, now)
    }

    /// The last pace that a lease was told, with what is left of its pause.
    pub(super) fn told(&self, uid: &str, now: f64) -> Option<Pace> {
        let (mut pace, at) = self.holders.get(uid)?.told.clone()?;
        pace.pause_milliseconds = pace
            .pause_milliseconds
            .saturating_sub(milliseconds(now - at));
        Some(pace)
    }

    /// Decides the pace of a lease, and reserves its rate. It is `None` if nothing limits the lease.
    pub(super) fn tell(&mut self, uid: &str, serial: i64, now: f64) -> Option<Pace> {
        self.divide_totals(uid, now);
        let holder = self.holders.get(uid).filter(|own| own.lease.keeps_pace)?;
        let pace = self.pace(holder, serial, now);
        if self.holders.len() <= FEW_HOLDERS {
            self.divisions = HashMap::new();
        }
        self.count_claim(uid, -1.0);
        let holder = self.holders.get_mut(uid)?;
        holder.told = pace.clone().map(|pace| (pace, now));
        holder.held = match (holder.held, holder.told_rate()) {
            (Held::Unknown, _) => Held::Unknown,
            (_, None) => Held::Unlimited,
            (Held::Rate(held), Some(told)) => Held::Rate(held.max(told)),
            (Held::Unlimited, Some(told)) => Held::Rate(told),
        };
        self.count_claim(uid, 1.0);
        pace
    }

    fn pace(&self, own: &Holder, serial: i64, now: f64) -> Option<Pace> {
        let lease = &own.lease;
        let scopes = || self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let learner = self.learner_of(own);
        if learner.is_none() && scopes().all(|(_, scope)| scope.limits == SiteLimits::default()) {
            return None;
        }
        let rates = self.rates(own);
        let lowest = rates.into_iter().min_by(|a, b| a.0.total_cmp(&b.0));
        let pause_end = learner.zip(lease.exit.as_ref());
        let pause_end = pause_end.and_then(|(learner, exit)| learner.pause_end(exit));
        let left_at = lease.exit.as_ref().and_then(|exit| self.left_at.get(exit));
        let first_turn = (left_at.zip(self.exit_rate(own)))
            .filter(|_| own.told.is_none())
            .map(|(left_at, (rate, _))| left_at + rate.recip());
        let pause = pause_end.into_iter().chain(first_turn).fold(now, f64::max) - now;

        let under_ceiling = scopes().any(|(_, scope)| scope.limits.ceiling.is_some());
        let is_divided = under_ceiling || learner.is_some_and(|it| it.total_rate().is_some());
        let is_shared = is_divided || self.sharing_exit(own).nth(1).is_some();
        let gives_back =
            matches!((own.held, lowest), (Held::Rate(held), Some((rate, _))) if rate < 0.9 * held);
        let seconds: f64 = if is_shared && gives_back {
            // Other leases get the difference when the holder confirms it.
            0.1
        } else if !own.wants_more && own.used < 0.01 && pause_end.is_none() {
            10.0
        } else if is_shared || pause_end.is_some() || learner.is_some_and(Learner::is_searching) {
            1.0
        } else {
            3.0
        };
        let holders = shares::number(self.holders.len());
        let after_pause = if is_divided { 0.0 } else { pause };
        let mut pace = Pace::default();
        pace.serial = serial;
        pace.requests_per_second = lowest.map(|(rate, _)| Rate((rate * 1e6).floor() / 1e6));
        pace.limited_by = lowest.map(|(_, limit)| limit);
        pace.under_ceiling = under_ceiling;
        pace.pause_milliseconds = milliseconds(pause);
        pace.report_after_milliseconds =
            milliseconds(after_pause + seconds.max(holders / REPORTS_PER_SECOND));
        Some(pace)
    }

    /// Only the reports of its own namespace slow a lease down.
    fn learner_of(&self, holder: &Holder) -> Option<&Learner> {
        self.scopes.get(&holder.lease.namespace)?.learner.as_ref()
    }

    fn sharing_exit<'a>(&'a self, own: &'a Holder) -> impl Iterator<Item = &'a Holder> {
        let uids = own.lease.exit.as_ref();
        let uids = uids.and_then(|exit| self.on_exit.get(exit));
        uids.into_iter()
            .flatten()
            .filter_map(|uid| self.holders.get(uid))
    }

    /// The lowest limit of the exit of a lease, for all its leases together.
    fn exit_rate(&self, holder: &Holder) -> Option<(f64, RateLimit)> {
        let lease = &holder.lease;
        let exit = lease.exit.as_ref()?;
        let learned = self.learner_of(holder).and_then(|it| it.rate_of(exit));
        let scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let ceilings = scopes.filter_map(|(_, scope)| scope.limits.ceiling_per_exit);
        (ceilings.map(|rate| (rate, RateLimit::CeilingPerExit)))
            .chain(learned.map(|rate| (rate, RateLimit::SitePerExit)))
            .min_by(|a, b| a.0.total_cmp(&b.0))
    }

    /// What a holder has and could use of a limit for all exits together.
    fn claim_of_total(&self, holder: &Holder) -> Claim {
        let most = self.exit_rate(holder);
        let claim = holder.claim();
        Claim {
            wanted: most.map_or(claim.wanted, |(rate, _)| claim.wanted.min(rate)),
            ..claim
        }
    }

    /// Removes the claim of a holder from the divisions before it changes (`sign` is -1), or adds it afterwards (1).
    fn count_claim(&mut self, uid: &str, sign: f64) {
        if self.divisions.is_empty() {
            return;
        }
        let Some(holder) = self.holders.get(uid) else {
            return;
        };
        let claim = self.claim_of_total(holder);
        for (total, division) in &mut self.divisions {
            if total.includes(&holder.lease) {
                division.count(claim, sign);
            }
        }
    }

    /// The limits for all exits together that bind a holder, with their rates.
    fn totals_of(&self, own: &Holder) -> Vec<(Total, f64)> {
        let lease = &own.lease;
        let learned = self.learner_of(own).and_then(Learner::total_rate);
        let learned = learned.map(|rate| (Total::Learned(Arc::clone(&lease.namespace)), rate));
        let scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let ceilings = scopes.filter_map(|(name, scope)| {
            let rate = scope.limits.ceiling?;
            Some((Total::Ceiling(Arc::clone(name)), rate))
        });
        learned.into_iter().chain(ceilings).collect()
    }

    /// Computes the divisions that the pace of a lease needs, unless they are up to date.
    fn divide_totals(&mut self, uid: &str, now: f64) {
        if self.holders.len() <= FEW_HOLDERS || now >= self.divided_at + DIVISION_SECONDS {
            self.divisions.clear();
            self.divided_at = now;
        }
        let Some(own) = self.holders.get(uid).filter(|own| own.lease.keeps_pace) else {
            return;
        };
        for (total, rate) in self.totals_of(own) {
            if self.divisions.get(&total).is_some_and(|it| it.fits(rate)) {
                continue;
            }
            let holders = self.holders.values().filter(|it| total.includes(&it.lease));
            let claims: Vec<_> = holders.map(|it| self.claim_of_total(it)).collect();
            #[cfg(test)]
            {
                self.sorted_claims += claims.len();
            }
            self.divisions.insert(total, Division::new(rate, &claims));
        }
    }

    /// The rate that each limit leaves to a lease. [`Self::divide_totals`] must come first.
    fn rates(&self, own: &Holder) -> Vec<(f64, RateLimit)> {
        let lease = &own.lease;
        let mut rates = Vec::new();
        if let Some((rate, limit)) = self.exit_rate(own) {
            let claims: Vec<_> = self.sharing_exit(own).map(Holder::claim).collect();
            rates.push((Division::new(rate, &claims).fair_share(own.claim()), limit));
        }
        let claim = self.claim_of_total(own);
        let learned = Total::Learned(Arc::clone(&lease.namespace));
        if self.learner_of(own).and_then(Learner::total_rate).is_some()
            && let Some(division) = self.divisions.get(&learned)
        {
            rates.push((division.fair_share(claim), RateLimit::SiteTotal));
        }
        for (name, scope) in self.scopes_of(&lease.namespace, &lease.proxy_namespace) {
            if let Some(ceiling) = scope
                .limits
                .ceiling_per_exit
                .filter(|_| lease.exit.is_some())
            {
                let holders = self.sharing_exit(own).filter(|it| it.is_in(name));
                let claims: Vec<_> = holders.map(Holder::claim).collect();
                let available = Division::new(ceiling, &claims).available(own.claim());
                rates.push((available, RateLimit::CeilingPerExit));
            }
            if scope.limits.ceiling.is_some()
                && let Some(division) = self.divisions.get(&Total::Ceiling(Arc::clone(name)))
            {
                let rate = division.fair_share(claim).min(division.available(claim));
                rates.push((rate, RateLimit::Ceiling));
            }
        }
        rates
    }

    /// The limit of a scope that its crawlers have reached, and that more exits would not raise.
    pub(super) fn reached_limit(&self, namespace: &str, now: f64) -> Option<RateLimit> {
        let scope = self.scopes.get(namespace)?;
        let total = scope.learner.as_ref().and_then(Learner::total_rate);
        if total.is_none() && scope.limits.ceiling.is_none() {
            return None;
        }
        let holders = || self.holders.values().filter(|it| it.is_in(namespace));
        let taken = |holder: &Holder| match holder.told_rate() {
            Some(rate) if holder.wants_more || !holder.is_reporting(now) => rate,
            _ => holder.used,
        };
        // While shares move, nobody holds a part of the limit. A holder that waits for its share shows that it is reached.
        let awaited = holders().filter_map(|holder| {
            holder
                .limited_by(now)
                .filter(|it| !it.yields_to_more_exits())?;
            let lease = &holder.lease;
            let scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
            let ceilings = scopes.filter_map(|(_, scope)| scope.limits.ceiling);
            let total = self.learner_of(holder).and_then(Learner::total_rate);
            ceilings.chain(total).min_by(f64::total_cmp)
        });
        let taken = awaited.fold(holders().map(taken).sum(), f64::max);
        let ceiling = scope.limits.ceiling;
        [(ceiling, RateLimit::Ceiling), (total, RateLimit::SiteTotal)]
            .into_iter()
            .find(|(rate, _)| rate.is_some_and(|rate| taken >= 0.7 * rate))
            .map(|(_, limit)| limit)
    }

    pub(super) fn forget_old(&mut self, now: f64) {
        self.left_at.retain(|_, at| now < *at + EXIT_MEMORY);
        self.scopes.retain(|_, scope| {
            scope.forget_old(now);
            scope.learner.is_some() || scope.limits != SiteLimits::default()
        });
    }

    pub(super) fn state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let scope = self.scopes.get(namespace)?;
        let holders = || self.holders.values().filter(|it| it.is_in(namespace));
        let reporting = holders().filter(|holder| holder.is_reporting(now));
        let limits = holders().filter_map(|holder| holder.limited_by(now));
        let (successes, refusals, _) = scope.recent;
        Some(SiteState {
            learned: scope.learner.as_ref().map(Learner::learned),
            last_refusal: scope.learner.as_ref().map(|_| scope.silence(now)),
            present_rate: reporting.map(|holder| holder.used).sum(),
            refused_share: refusals / (successes + refusals).max(f64::MIN_POSITIVE),
            limited_by: (self.reached_limit(namespace, now))
                .or_else(|| limits.max_by_key(|limit| limit.yields_to_more_exits())),
            leases: holders().count(),
            unpaced_leases: holders().filter(|it| !it.lease.keeps_pace).count(),
            successes: scope.successes,
            refusals: scope.refusals,
        })
    }
}

fn milliseconds(seconds: f64) -> u32 {
    let time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
