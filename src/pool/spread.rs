//! Spreads the members of a pool over its placements by their weights. Pure.
//!
//! The shares follow the Sainte-Laguë method, which assigns one member at a time. So a pool of any size can grow or shrink
//! by one member without moving another.

use crawl_api::pool::{PlacementPolicy, ProxyPool};

use super::member::Member;
use super::placement;

/// How full a placement is for its weight. The next member goes where the load stays lowest, and the next one to go is taken
/// from where it is highest.
pub(super) type Load = u64;

/// Keeps the division by a weight exact enough in whole numbers.
const PRECISION: u64 = 1 << 30;

/// The weight of each placement. It is 0 if the placement gets no new members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spread(Vec<u64>);

impl Spread {
    /// Returns `None` if the placements are an order of preference.
    pub(super) fn of(pool: &ProxyPool) -> Option<Self> {
        if pool.spec.placement_policy != Some(PlacementPolicy::Spread) {
            return None;
        }
        let placements = &pool.spec.placements;
        let places = placements.iter();
        let places: Vec<_> = places
            .map(|it| placement::merge(&pool.spec.template.spec, it))
            .collect();
        let mut weights = vec![0; placements.len()];
        for (placement, place) in placements.iter().zip(&places) {
            // If a place is listed twice, its members count for the first entry.
            let first = places.iter().position(|other| other == place);
            if let Some(index) = first.filter(|_| !placement.paused) {
                weights[index] += u64::try_from(placement.weight.unwrap_or(1)).unwrap_or(0);
            }
        }
        Some(Self(weights))
    }

    /// The load of a placement with this number of members.
    fn load(&self, placement: usize, members: usize) -> Load {
        let seats = u64::try_from((2 * members).saturating_sub(1)).unwrap_or(u64::MAX);
        let load = seats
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

    /// Assigns new members to the `open` placements. Returns the placement of each, the most urgent first.
    pub(super) fn assign(&self, mut counts: Vec<usize>, open: &[usize], new: usize) -> Vec<usize> {
        let next = || {
            let open = open.iter().copied();
            let index = open.min_by_key(|index| self.load(*index, counts[*index] + 1))?;
            counts[index] += 1;
            Some(index)
        };
        std::iter::from_fn(next).take(new).collect()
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

    /// If moving a member would improve the spread, returns each placement that has a weight with its share of the members.
    pub(super) fn shares_if_uneven(&self, counts: &[usize]) -> Option<Vec<(usize, usize)>> {
        let open: Vec<_> = (0..self.0.len()).filter(|it| self.0[*it] > 0).collect();
        let loads = |more: usize| {
            let open = open.iter();
            open.map(move |index| self.load(*index, counts[*index] + more))
        };
        if loads(0).max()? <= loads(1).min()? {
            return None;
        }
        let total = open.iter().map(|index| counts[*index]).sum();
        let assigned = self.assign(vec![0; counts.len()], &open, total);
        let share = |index: &usize| (*index, assigned.iter().filter(|it| *it == index).count());
        Some(open.iter().map(share).collect())
    }
}
