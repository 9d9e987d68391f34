//! Merges related problems, so that the dashboard shows one card for each cause.
//!
//! For example, a cloud that rejects the operator's credentials also leaves a pool with too few
//! members. The second problem is then listed as an effect on the card of the first. Each problem's
//! [`Link`] says what it can follow from.
//!
//! A *card* is a problem that the page shows, and a *scope* is a single proxy or a group of proxies.

use std::collections::BTreeSet;

use super::problems::Problem;
use crate::finding::{Finding, Remedy, Scope, Topic};

/// The subject of a problem. A problem can follow only from another of the same family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// Proxies are missing or cannot be used.
    Proxies,
    Cooldowns,
    Budget,
    /// The settings for falling back are incomplete.
    Fallback,
    /// Clients without a lease can use proxies.
    Access,
}

/// Whether a problem can follow from another one. [`merge`] handles the roles in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// It needs a remedy of its own.
    Cause,
    /// It may follow from a problem of the same proxies.
    Effect,
    /// It only gives a number, such as that of the missing members, and follows from any problem of
    /// the same pool.
    Summary,
}

/// How a problem relates to others.
#[derive(Debug)]
pub(super) struct Link {
    family: Family,
    role: Role,
    /// The proxies and pools that have the problem.
    affected: BTreeSet<Scope>,
    /// The groups to which the single proxies in `affected` belong. A group is a pool, or the
    /// proxies of a namespace that belong to no pool.
    groups: BTreeSet<Scope>,
}

impl Link {
    pub(super) fn new(family: Family, role: Role, affected: Vec<Scope>) -> Self {
        let proxies = affected.iter().filter(|scope| scope.proxy.is_some());
        Self {
            family,
            role,
            groups: proxies.map(Scope::group).collect(),
            affected: affected.into_iter().collect(),
        }
    }

    pub(super) fn of_finding(finding: &Finding) -> Self {
        let (family, role) = match finding.topic {
            Topic::RejectedCredentials
            | Topic::Provider
            | Topic::NotProvisioned
            | Topic::Withheld
            | Topic::Rollout
            | Topic::List
            | Topic::AllowedNamespaces
            | Topic::PausedPool
            | Topic::Unleasable
            | Topic::Unchecked
            | Topic::Other => (Family::Proxies, Role::Cause),
            Topic::Correlated | Topic::Unhealthy | Topic::Postponed | Topic::NoLease => {
                (Family::Proxies, Role::Effect)
            },
            Topic::MissingMembers | Topic::Readiness => (Family::Proxies, Role::Summary),
            Topic::MissingFallback | Topic::UnlimitedFallback => (Family::Fallback, Role::Cause),
            Topic::BudgetSpent => (Family::Budget, Role::Cause),
            Topic::Open | Topic::OutdatedLogins => (Family::Access, Role::Cause),
            Topic::BanReplacement => (Family::Cooldowns, Role::Cause),
            Topic::Cooldown => (Family::Cooldowns, Role::Summary),
        };
        Self::new(family, role, finding.affected.clone())
    }

    /// Whether this problem explains the `other` one in `scope`, which is one of the other
    /// problem's proxies or pools.
    fn explains(&self, other: &Self, scope: &Scope) -> bool {
        if self.family != other.family {
            return false;
        }
        let affects_same_proxies = match scope.proxy {
            Some(_) => self.affected.contains(scope),
            None => self.groups.contains(scope),
        };
        match other.role {
            Role::Cause => false,
            Role::Effect => affects_same_proxies,
            Role::Summary => affects_same_proxies || self.affected.contains(&scope.group()),
        }
    }

    /// Whether the problem concerns single proxies, and not only whole pools.
    fn has_single_proxies(&self) -> bool {
        !self.groups.is_empty()
    }
}

/// Returns one card for each cause, with the other problems merged into these cards. Of two
/// effects, the earlier one may explain the later one.
pub(super) fn merge(mut problems: Vec<Problem>) -> Vec<Problem> {
    // Causes come first, so that their cards exist when their effects look for one.
    problems.sort_by_key(|problem| problem.link.as_ref().map_or(Role::Cause, |link| link.role));
    let mut cards: Vec<Problem> = Vec::new();
    for problem in problems {
        let same_remedy = || {
            cards
                .iter()
                .position(|card| has_same_remedy(card, &problem))
        };
        match find_cause(&cards, &problem).or_else(same_remedy) {
            Some(index) => absorb(&mut cards[index], problem),
            None => cards.push(problem),
        }
    }
    cards
}

/// Returns the index of the card that explains most of the problem's proxies and pools, provided
/// that each of them is explained by some card.
fn find_cause(cards: &[Problem], problem: &Problem) -> Option<usize> {
    let link = problem.link.as_ref()?;
    // For each card, the number of proxies and pools that it explains best.
    let mut explained = vec![0_usize; cards.len()];
    for scope in &link.affected {
        let index = likeliest_cause(cards, link, scope)?;
        explained[index] += 1;
    }
    let most = explained.iter().copied().max()?;
    if most == 0 {
        // The problem affects no proxy or pool, so nothing can explain it.
        return None;
    }
    // The first card wins a tie.
    explained.iter().position(|number| *number == most)
}

/// Returns the index of the first card that explains the `effect` in one `scope`. A problem of the
/// proxies themselves is a likelier cause than one of their whole pool, so it is preferred.
fn likeliest_cause(cards: &[Problem], effect: &Link, scope: &Scope) -> Option<usize> {
    let mut first_of_pool = None;
    for (index, card) in cards.iter().enumerate() {
        if let Some(cause) = &card.link
            && cause.explains(effect, scope)
        {
            if cause.has_single_proxies() {
                return Some(index);
            }
            first_of_pool = first_of_pool.or(Some(index));
        }
    }
    first_of_pool
}

/// Whether one command mends both problems, or they are the same problem in two places. A problem
/// that comes from a site's summary always keeps its own card.
fn has_same_remedy(card: &Problem, problem: &Problem) -> bool {
    let are_linked = card.link.is_some() && problem.link.is_some();
    let is_of_site = problem.state.is_some();
    if !are_linked || is_of_site || card.remedy != problem.remedy {
        return false;
    }
    let has_command = |remedy: &Remedy| remedy.command.is_some();
    card.title == problem.title || card.remedy.as_ref().is_some_and(has_command)
}

/// Adds a problem to a card: to its text if both have the same title, and otherwise to its effects.
fn absorb(card: &mut Problem, problem: Problem) {
    card.level = card.level.max(problem.level);
    card.why = card.why.take().or(problem.why);
    if card.title == problem.title {
        card.cause = format!("{}. {}", card.cause.trim_end_matches('.'), problem.cause);
    } else if !card.effects.contains(&problem.title) {
        card.effects.push(problem.title);
    }
    // A card that has taken in another cause now also explains the effects of that cause.
    if let (Some(link), Some(other)) = (&mut card.link, problem.link)
        && other.role == Role::Cause
    {
        link.affected.extend(other.affected);
        link.groups.extend(other.groups);
    }
}
