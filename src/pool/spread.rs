//! Divides the members of a pool with `placementPolicy: Spread` among its *placements*, such as
//! zones, by their weights. It does no I/O.
//!
//! The shares follow the Sainte-Laguë method for seats in a parliament, which assigns one member at
//! a time. So a pool of any size can grow or shrink by one member without moving another. A
//! placement is identified by its index in the pool's `placements`, and `counts` always has the
//! number of members for each index.
//!
//! For example, with the weights 2 and 1, the members of the first placement raise its [`Load`] to
//! 1/2, 3/2 and 5/2, and those of the second to 1 and 3. So five members go to the first, the
//! second, the first, the first and the second placement.

use crawl_api::pool::{PlacementPolicy, ProxyPool};

use super::member::Member;
use super::state::PoolState;
use crate::placement;
use crate::placement::prices::{self, Price};

/// How full a placement is for its weight. A new member goes to the placement whose load is then
/// lowest, and a pool that shrinks takes a member from the placement with the highest load.
pub(super) type Load = u64;

/// The factor by which a load is multiplied, so that the division by a weight is exact enough in
/// whole numbers.
const PRECISION: u64 = 1 << 30;

/// The weight of each placement. It is 0 if the placement gets no new members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spread(Vec<u64>);

impl Spread {
    /// The spread of a pool, or `None` if its placements are an order of preference.
    pub(super) fn of(pool: &ProxyPool) -> Option<Self> {
        if pool.spec.placement_policy != Some(PlacementPolicy::Spread) {
            return None;
        }
        let placements = &pool.spec.placements;
        let places: Vec<_> = placements
            .iter()
            .map(|it| placement::merge(&pool.spec.template.spec, it))
            .collect();
        let mut weights = vec![0; placements.len()];
        for (placement, place) in placements.iter().zip(&places) {
            if placement.paused {
                continue;
            }
            // If a place is listed twice, its members count for the first entry.
            if let Some(first) = places.iter().position(|other| other == place) {
                weights[first] += u64::try_from(placement.weight.unwrap_or(1)).unwrap_or(0);
            }
        }
        Some(Self(weights))
    }

    /// The load of a placement with this number of members, which is `(2 * members - 1) / weight`.
    fn load(&self, placement: usize, members: usize) -> Load {
        let odd_number = u64::try_from((2 * members).saturating_sub(1)).unwrap_or(u64::MAX);
        let load = odd_number
            .saturating_mul(PRECISION)
            .checked_div(self.0[placement]);
        load.unwrap_or(Load::MAX)
    }

    /// How many of these members each placement has.
    pub(super) fn count<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> Vec<usize> {
        let mut counts = vec![0; self.0.len()];
        for index in members.into_iter().filter_map(|member| member.placement) {
            counts[index] += 1;
        }
        counts
    }

    /// The placement among `open` that has the lowest load after it has got one more member.
    fn emptiest(&self, counts: &[usize], open: impl Iterator<Item = usize>) -> Option<usize> {
        open.min_by_key(|index| self.load(*index, counts[*index] + 1))
    }

    /// Assigns `new` further members to the `open` placements. Returns the placement of each, the
    /// most urgent first.
    fn assign(&self, mut counts: Vec<usize>, open: &[usize], new: usize) -> Vec<usize> {
        let mut assigned = Vec::new();
        while assigned.len() < new {
            let Some(index) = self.emptiest(&counts, open.iter().copied()) else {
                break;
            };
            counts[index] += 1;
            assigned.push(index);
        }
        assigned
    }

    /// The placements of the members that the pool still has to create and can afford now, the most urgent first. Members that
    /// are leaving do not count, so the spread is right when they have gone.
    pub(super) fn next_placements(&self, state: &PoolState) -> Vec<usize> {
        let staying = self.count(state.members.iter().filter(|it| !it.is_leaving()));
        let affordable: Vec<_> = state
            .headroom
            .placements
            .iter()
            .map(|(index, _)| *index)
            .collect();
        let Some(limit) = state.headroom.price_limit else {
            return self.assign(staying, &affordable, state.batch_size());
        };
        let mut planned = self.plan_within_price_limit(state, limit, staying.clone());
        planned.retain(|index| affordable.contains(index));
        // A missing member is worse than an uneven spread, so it goes to any affordable placement.
        // But the pool waits if a running deletion is about to free money for the right placement.
        let lacks_members = state.members.len() < state.replicas;
        let awaits_deletion = state.terminating != state.paused_terminating.len();
        if planned.is_empty() && lacks_members && !awaits_deletion {
            return self.assign(staying, &affordable, 1);
        }
        planned
    }

    /// Chooses a placement for each member that the pool still has to create, within the price
    /// `limit`. Members that are being replaced cost nothing here, so that a lack of money that
    /// ends with the update does not decide where a machine runs afterwards.
    fn plan_within_price_limit(
        &self,
        state: &PoolState,
        limit: Price,
        mut counts: Vec<usize>,
    ) -> Vec<usize> {
        let open = placement::candidates(&state.placements);
        let price = |index: usize| state.placements[index].price();
        let cheapest = open
            .iter()
            .map(|index| price(*index))
            .min()
            .unwrap_or_default();
        let staying: Vec<_> = state.members.iter().filter(|it| !it.is_leaving()).collect();
        let surplus = state.surplus.iter().map(|it| &it.member);
        let spent = prices::sum(staying.iter().copied().chain(surplus).map(|it| it.price));
        let mut money = limit.saturating_sub(spent);
        let mut planned = Vec::new();
        while staying.len() + planned.len() < state.replicas {
            let later_members = state.replicas - staying.len() - planned.len() - 1;
            let highest_price = highest_price(money, cheapest, later_members);
            let fitting = open
                .iter()
                .copied()
                .filter(|index| price(*index) <= highest_price);
            let Some(index) = self.emptiest(&counts, fitting) else {
                break;
            };
            counts[index] += 1;
            money -= price(index);
            planned.push(index);
        }
        planned
    }

    /// If these members leave one after the other, returns the load of each one's placement before it leaves.
    pub(super) fn loads_before_leaving(&self, all: &[Member], leaving: &[&Member]) -> Vec<Load> {
        let mut counts = self.count(all);
        let leave = |member: &&Member| {
            let Some(index) = member.placement else {
                return Load::MAX;
            };
            let load = self.load(index, counts[index]);
            counts[index] = counts[index].saturating_sub(1);
            load
        };
        leaving.iter().map(leave).collect()
    }

    /// If these members join one after the other, returns the load of each one's placement after it has joined.
    pub(super) fn loads_after_joining(&self, all: &[Member], joining: &[&Member]) -> Vec<Load> {
        let mut counts = self.count(all);
        let join = |member: &&Member| {
            let Some(index) = member.placement else {
                return Load::MAX;
            };
            counts[index] += 1;
            self.load(index, counts[index])
        };
        joining.iter().map(join).collect()
    }

    /// Returns the right shares if moving a member would improve the spread. Each entry has the
    /// index of a placement with a weight, and the number of members that it should have.
    pub(super) fn shares_if_uneven(&self, counts: &[usize]) -> Option<Vec<(usize, usize)>> {
        let open: Vec<_> = (0..self.0.len()).filter(|it| self.0[*it] > 0).collect();
        let highest_load = open
            .iter()
            .map(|index| self.load(*index, counts[*index]))
            .max()?;
        let lowest_load_with_one_more = open
            .iter()
            .map(|index| self.load(*index, counts[*index] + 1))
            .min()?;
        if highest_load <= lowest_load_with_one_more {
            return None;
        }
        let total = open.iter().map(|index| counts[*index]).sum();
        let assigned = self.assign(vec![0; counts.len()], &open, total);
        let share = |index: &usize| (*index, assigned.iter().filter(|it| *it == index).count());
        Some(open.iter().map(share).collect())
    }
}

/// The most that the next member may cost. The pool's size matters more than its spread, so the
/// `cheapest` price is reserved for each later member. If the money is too little even for that, the
/// next member may still have the cheapest price, as long as the money pays for it.
fn highest_price(money: Price, cheapest: Price, later_members: usize) -> Price {
    let reserve = cheapest.saturating_mul(later_members.try_into().unwrap_or(Price::MAX));
    let unreserved = money.saturating_sub(reserve);
    unreserved.max(cheapest).min(money)
}
