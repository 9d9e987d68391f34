//! Explains for the debug log why a lease does not get each of the proxies that were not chosen. In a large pool,
//! only a sample of the proxies is explained.
//!
//! Proxies are ordered by a *ranking*, whose criteria are those of [`Criterion`]. A proxy is *rotatable* if a lease that
//! rotates may move to it.

use std::collections::HashSet;

use crate::allocator::engine::State;
use crate::allocator::engine::choice::{Choice, Ground};
use crate::allocator::index::proxy_index::comparison::Strategy;
use crate::allocator::index::ranking::{Criterion, Rank};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::sites::RefusalState;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseFacts, ProxyFacts, Reason};

/// The most proxies in each part of the sample: those of the session, the best free ones, and the first of all.
const SAMPLE_SIZE: usize = 32;
/// The most proxies that one line names.
const MAX_NAMED: usize = 3;

pub(super) const UNSETTLED: &str =
    "a write for the proxy has failed, so the store must be read first";

/// The proxies that are passed over for the same cause, as the fields of one line.
pub(super) struct PassedOver {
    pub(super) proxies: String,
    /// The size of the sample, if that is not the whole pool.
    pub(super) among: Option<String>,
    pub(super) why: String,
}

/// Why a lease does not get one proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The rules forbid it.
    Excluded(Reason),
    /// A write for the proxy has failed, so the store must be read first.
    Unsettled,
    /// The site has refused its exit, which has not worked since.
    RefusedBySite,
    /// It is a gateway, it flaps, or a session has its exit.
    NotRotatable,
    /// This is the first criterion in which it is worse than the chosen proxy.
    Outranked(Criterion),
    /// It ranks the same as the chosen proxy.
    Equal,
    /// It ranks better, but the choice has stopped before it.
    NotReached,
}

impl State {
    /// The proxies that a lease does not get, with one entry for each cause.
    pub(super) fn passed_over(
        &self,
        facts: &LeaseFacts<'_>,
        choice: Option<Choice>,
    ) -> Vec<PassedOver> {
        let request = facts.request;
        let mut sample = self.session_sample(request);
        // If something else than the ranking has decided, the other proxies were never considered.
        let considers_all = choice.is_none_or(|choice| choice.ground.is_ranking());
        if considers_all {
            sample.extend(self.proxies.sample(request, SAMPLE_SIZE));
        }
        let mut seen = HashSet::new();
        let mut by_cause: Vec<(Cause, Vec<ProxyId>)> = Vec::new();
        for id in sample {
            let is_new = seen.insert(id);
            if is_new && let Some(cause) = self.cause_against(facts, choice, id) {
                match by_cause.iter_mut().find(|(known, _)| *known == cause) {
                    Some((_, proxies)) => proxies.push(id),
                    None => by_cause.push((cause, vec![id])),
                }
            }
        }
        let candidates = self.proxies.size_of(&request.selected());
        let is_partial = considers_all && seen.len() < candidates;
        let among = is_partial
            .then(|| format!("a sample of {} of the {candidates} candidates", seen.len()));
        by_cause
            .into_iter()
            .map(|(cause, proxies)| PassedOver {
                proxies: self.list_proxies(facts, cause, &proxies),
                among: among.clone(),
                why: describe_cause(cause),
            })
            .collect()
    }

    /// The candidates that have the exit of the session or its substitute.
    fn session_sample(&self, request: &LeaseRequest) -> Vec<ProxyId> {
        let Some(record) = self.session_record(request) else {
            return Vec::new();
        };
        std::iter::once(&record.exit)
            .chain(&record.substitute)
            .flat_map(|exit| self.proxies.known_with_exit(exit, &request.candidates))
            .take(SAMPLE_SIZE)
            .collect()
    }

    /// Why a lease does not get this proxy. It is `None` for the chosen proxy, and for a usable one that was not
    /// compared with it.
    fn cause_against(
        &self,
        facts: &LeaseFacts<'_>,
        choice: Option<Choice>,
        id: ProxyId,
    ) -> Option<Cause> {
        if choice.is_some_and(|choice| choice.proxy == id) {
            return None;
        }
        if let Err(reason) = self.proxies.check(facts, id) {
            return Some(Cause::Excluded(reason));
        }
        if self.proxies.get(id)?.needs_resync() {
            return Some(Cause::Unsettled);
        }
        let choice = choice.filter(|choice| choice.ground.is_ranking())?;
        let request = facts.request;
        let candidate = self.proxies.candidate(request, id)?;
        let site = request.target.as_deref().unwrap_or(ALL_TARGETS);
        let refusal_state_of = self
            .sites
            .refusal_states(&request.namespace, site, self.now);
        let is_refused = match refusal_state_of(candidate.exit) {
            RefusalState::Open => false,
            RefusalState::Doubtful => choice.ground.is_rotatable(),
            RefusalState::Paused => {
                choice.ground.is_rotatable() || choice.ground == Ground::BestUnpaused
            },
        };
        if is_refused {
            return Some(Cause::RefusedBySite);
        }
        if choice.ground.is_rotatable() && !candidate.is_rotatable {
            return Some(Cause::NotRotatable);
        }
        let chosen = self.proxies.rank(request, choice.proxy)?;
        let passed = self.proxies.rank(request, id)?;
        Some(match chosen.first_difference(&passed) {
            None => Cause::Equal,
            Some(criterion) if chosen < passed => Cause::Outranked(criterion),
            Some(_) => Cause::NotReached,
        })
    }

    /// Names the first proxies, each with the number that has decided against it, and counts the others.
    fn list_proxies(&self, facts: &LeaseFacts<'_>, cause: Cause, proxies: &[ProxyId]) -> String {
        let describe = |id: &ProxyId| {
            let name = self.proxy_name(*id);
            match self.deciding_number(facts, cause, *id) {
                Some(number) => format!("{name} ({number})"),
                None => name,
            }
        };
        let named: Vec<_> = proxies.iter().take(MAX_NAMED).map(describe).collect();
        match proxies.len() - named.len() {
            0 => named.join(", "),
            others => format!("{} and {others} more", named.join(", ")),
        }
    }

    /// The number that has decided against a proxy, in words, if its cause has one.
    fn deciding_number(&self, facts: &LeaseFacts<'_>, cause: Cause, id: ProxyId) -> Option<String> {
        let request = facts.request;
        let proxy = self.proxies.facts(id)?;
        let time_left = |end| format!("for another {} s", self.seconds_until(end));
        match cause {
            Cause::Excluded(Reason::AtCapacity | Reason::ReservedForWaiters) => {
                Some(describe_slots(&proxy))
            },
            Cause::Excluded(Reason::AtTargetCapacity) => Some(format!(
                "{} of {} leases for the site",
                facts.competitors(&proxy),
                proxy.pool.max_leases_per_target
            )),
            Cause::Excluded(Reason::InCooldown) => proxy
                .cooldown_end(request.target.as_deref(), &request.namespace)
                .map(time_left),
            Cause::Excluded(Reason::Paced) => facts.holdback.paced_until.map(time_left),
            Cause::Outranked(criterion) => {
                describe_number(criterion, &self.proxies.rank(request, id)?, &proxy)
            },
            Cause::Excluded(_)
            | Cause::Unsettled
            | Cause::RefusedBySite
            | Cause::NotRotatable
            | Cause::Equal
            | Cause::NotReached => None,
        }
    }

    /// The numbers by which a proxy ranks, beginning with the one that counts most.
    pub(super) fn describe_rank(&self, request: &LeaseRequest, id: ProxyId) -> Option<String> {
        let rank = self.proxies.rank(request, id)?;
        let proxy = self.proxies.facts(id)?;
        let spreads = self.proxies.strategy(request) == Some(Strategy::Spread);
        let numbers: Vec<_> = Criterion::ALL
            .into_iter()
            .filter(|criterion| {
                spreads || !matches!(criterion, Criterion::SiteLeases | Criterion::SiteLastUse)
            })
            .filter_map(|criterion| describe_number(criterion, &rank, &proxy))
            .collect();
        Some(numbers.join(", "))
    }
}

/// Describes a proxy's value for one criterion. It is `None` if the criterion is a drawback, such as flapping, that
/// the proxy does not have.
fn describe_number(criterion: Criterion, rank: &Rank, proxy: &ProxyFacts<'_>) -> Option<String> {
    match criterion {
        Criterion::Flapping => rank.flapping.then(|| "flapping".to_owned()),
        Criterion::BadResult => {
            (rank.bad_result > 0).then(|| format!("bad result number {}", rank.bad_result))
        },
        Criterion::Sessions => {
            (rank.sessions > 0).then(|| format!("its exit has {} of the sessions", rank.sessions))
        },
        Criterion::SiteLeases => Some(format!("leases for the site: {}", rank.site_use.leases)),
        Criterion::SiteLastUse => Some(match rank.site_use.last_use {
            0 => "not used for the site before".to_owned(),
            number => format!("last used for the site before release number {number}"),
        }),
        Criterion::Gateway => rank.site_use.is_gateway.then(|| "a gateway".to_owned()),
        Criterion::Load => Some(describe_slots(proxy)),
        Criterion::Latency => Some(match proxy.info.latency_bucket {
            0 => "latency unknown".to_owned(),
            milliseconds => format!("latency up to {milliseconds} ms"),
        }),
        Criterion::LastRelease => Some(match rank.last_release {
            0 => "no earlier release".to_owned(),
            number => format!("last freed by release number {number}"),
        }),
    }
}

fn describe_slots(proxy: &ProxyFacts<'_>) -> String {
    format!(
        "{} of {} slots used",
        proxy.usage.used_slots(),
        proxy.info.max_leases
    )
}

pub(super) fn describe_exclusion(reason: Reason) -> String {
    format!("{} ({})", reason.name(), reason.meaning())
}

fn describe_cause(cause: Cause) -> String {
    let text = match cause {
        Cause::Excluded(reason) => return describe_exclusion(reason),
        Cause::Unsettled => UNSETTLED,
        Cause::RefusedBySite => "the site has refused their exit, which has not worked since",
        Cause::NotRotatable => {
            "a crawl does not move to a gateway, a flapping proxy or the exit of a session"
        },
        Cause::Outranked(Criterion::Flapping) => "flapping proxies come last",
        Cause::Outranked(Criterion::BadResult) => {
            "their last result for the site was bad, and the latest bad result comes last"
        },
        Cause::Outranked(Criterion::Sessions) => "more sessions have their exit for the site",
        Cause::Outranked(Criterion::SiteLeases) => "their exit has more leases for the site",
        Cause::Outranked(Criterion::SiteLastUse) => "they were used for the site more recently",
        Cause::Outranked(Criterion::Gateway) => "a crawl uses gateways last",
        Cause::Outranked(Criterion::Load) => {
            "they have more slots in use, or fewer if the strategy fills proxies first"
        },
        Cause::Outranked(Criterion::Latency) => "their latency is higher or unknown",
        Cause::Outranked(Criterion::LastRelease) => "they were used more recently",
        Cause::Equal => "they are just as good, but the search has reached the chosen proxy first",
        Cause::NotReached => {
            "they rank better, but the search has stopped before them to save time"
        },
    };
    text.to_owned()
}
