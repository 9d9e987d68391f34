//! Computes how many more members a pool's `spec.limits` allow, and what its members cost. It does
//! no I/O.
//!
//! A *placement* is an entry of the pool's `placements`: a zone or machine type with a price per
//! hour. Placements are identified by their index in that list.

use crawl_api::pool::PoolLimits;

use crate::placement::prices::{Price, format_price, price_limit, sum};
use crate::placement::{self, PlacementState};

/// The size up to which pools are tested. More `replicas` are not refused, because stored pools may have them.
pub(crate) const SUPPORTED_MEMBERS: usize = proxy_list::DEFAULT_MAX_PROXIES;

/// How many more members a pool may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Headroom {
    /// How many members may be created. It is `usize::MAX` without a limit.
    pub members: usize,
    /// The placements for new members, in order of preference. Each entry has the index of a
    /// placement, and the number of further members that the price limit allows there.
    pub placements: Vec<(usize, usize)>,
    /// The limit that determines `members`.
    pub limited_by: Option<LimitedBy>,
    /// The pool has more members than a limit allows, so a deleted one cannot be replaced.
    pub exceeded: bool,
    /// `limits.pricePerHour`.
    pub price_limit: Option<Price>,
    /// If the pool has stopped buying machines, the placement in which the limits allow a single trial.
    pub trial_placement: Option<usize>,
}

/// What keeps a pool from having more members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LimitedBy {
    /// All placements are paused.
    PausedPlacements,
    /// New machines have failed to pass a probe in every placement.
    FailedBoots,
    /// `limits.replicas`.
    Replicas(u32),
    /// `limits.pricePerHour`.
    PricePerHour(String),
}

/// Computes how many more members the limits allow. `prices` has the price of each member that has
/// or may have an instance. `expected` is the number of members that were created and that the
/// cache does not show.
pub(super) fn compute_headroom(
    limits: &PoolLimits,
    placements: &[PlacementState],
    prices: &[Option<Price>],
    expected: usize,
) -> Headroom {
    let PoolLimits {
        creates_per_hour: _, // an allowance of instances: see brakes::allowance
        replicas,
        price_per_hour,
    } = limits;
    let price_limit = price_limit(limits);
    let candidates = placement::candidates(placements);
    if candidates.is_empty() && !placements.is_empty() {
        return Headroom {
            members: 0,
            placements: Vec::new(),
            limited_by: Some(LimitedBy::PausedPlacements),
            exceeded: false,
            price_limit,
            trial_placement: None,
        };
    }
    let mut headroom = Headroom {
        members: usize::MAX,
        placements: candidates.iter().map(|it| (*it, usize::MAX)).collect(),
        limited_by: None,
        exceeded: false,
        price_limit,
        trial_placement: None,
    };
    if let (Some(limit), Some(text)) = (price_limit, price_per_hour) {
        let spent = total_price(placements, prices, expected);
        headroom.limit_by_price(placements, limit, spent);
        headroom.limited_by = Some(LimitedBy::PricePerHour(text.clone()));
    }
    // This limit comes second, because it only lowers what the price allows.
    if let Some(limit) = *replicas {
        headroom.limit_by_replicas(limit, prices.len() + expected);
    }
    headroom
}

impl Headroom {
    /// Allows no further member, because the pool has stopped buying machines.
    pub(super) fn stop_for_failed_boots(&mut self) {
        let first = self.placements.first().filter(|_| self.members > 0);
        self.trial_placement = first.map(|(index, _affordable)| *index);
        self.members = 0;
        self.placements.clear();
        self.limited_by = Some(LimitedBy::FailedBoots);
    }

    /// Allows only as many members as the rest of the price limit pays for.
    fn limit_by_price(&mut self, placements: &[PlacementState], limit: Price, spent: Price) {
        self.exceeded = spent > limit;
        if placements.is_empty() {
            return; // Only placements have prices, so new members are free.
        }
        let money = limit.saturating_sub(spent);
        for (index, members) in &mut self.placements {
            *members = affordable_members(money, placements[*index].price());
        }
        self.placements.retain(|(_, members)| *members > 0);
        self.members = match self.placements.first() {
            Some((_, members)) => *members,
            None => 0,
        };
    }

    /// Allows no more members than `limits.replicas` does beside the `present` ones.
    fn limit_by_replicas(&mut self, limit: u32, present: usize) {
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        if present > most {
            self.exceeded = true;
        }
        let room = most.saturating_sub(present);
        if room < self.members {
            self.members = room;
            self.limited_by = Some(LimitedBy::Replicas(limit));
        }
    }
}

/// What the present and the `expected` members cost. The cache does not show yet where the expected
/// ones are, so they count at the highest price.
fn total_price(placements: &[PlacementState], prices: &[Option<Price>], expected: usize) -> Price {
    let highest = placements
        .iter()
        .map(PlacementState::price)
        .max()
        .unwrap_or_default();
    let unseen = std::iter::repeat_n(highest, expected);
    sum(prices.iter().flatten().copied().chain(unseen))
}

/// How many members of this price the money pays for. It is `usize::MAX` if they are free.
fn affordable_members(money: Price, price: Price) -> usize {
    match money.checked_div(price) {
        Some(count) => usize::try_from(count).unwrap_or(usize::MAX),
        None => usize::MAX,
    }
}

/// What the members cost per hour, as a decimal number. `None` if neither a placement nor a member has a price.
pub(super) fn price_per_hour(
    placements: &[PlacementState],
    prices: &[Option<Price>],
) -> Option<String> {
    let has_priced_placement = placements
        .iter()
        .any(|it| it.placement.price_per_hour.is_some());
    let has_priced_member = prices.iter().any(Option::is_some);
    if !has_priced_placement && !has_priced_member {
        return None;
    }
    Some(format_price(sum(prices.iter().flatten().copied())))
}

#[cfg(test)]
mod tests {
    use crawl_api::pool::PoolPlacement;

    use super::*;
    use crate::placement::prices::price_in;

    fn placement(price: Option<&str>) -> PlacementState {
        PlacementState {
            placement: PoolPlacement {
                price_per_hour: price.map(str::to_owned),
                ..PoolPlacement::default()
            },
            exhausted: false,
            has_failed_boots: false,
            has_reached_quota: false,
        }
    }

    /// The headroom of a pool. `placed` has the index of each member's placement.
    fn headroom(
        limits: &PoolLimits,
        placements: &[PlacementState],
        placed: &[Option<usize>],
    ) -> Headroom {
        let expected = 0;
        compute_headroom(limits, placements, &prices(placements, placed), expected)
    }

    fn prices(placements: &[PlacementState], placed: &[Option<usize>]) -> Vec<Option<Price>> {
        let price = |index: &Option<usize>| price_in(&placements[(*index)?].placement);
        placed.iter().map(price).collect()
    }

    fn priced(limit: &str) -> PoolLimits {
        PoolLimits {
            price_per_hour: Some(limit.into()),
            ..PoolLimits::default()
        }
    }

    #[test]
    fn the_price_of_a_pool_is_the_exact_sum_or_unknown() {
        let placements = [placement(Some("0.0084")), placement(Some("5"))];
        let total =
            |placed: &[_]| price_per_hour(&placements, &prices(&placements, placed)).unwrap();
        assert_eq!(total(&[Some(0); 3]), "0.0252");
        assert_eq!(total(&[Some(1); 2]), "10");
        assert_eq!(total(&[]), "0");
        assert_eq!(price_per_hour(&[placement(None)], &[None]), None);
    }

    #[test]
    fn the_replica_limit_includes_terminating_members() {
        let limits = PoolLimits {
            replicas: Some(3),
            ..PoolLimits::default()
        };
        let two = headroom(&limits, &[], &[None, None]);
        assert_eq!(two.members, 1);
        assert_eq!(two.limited_by, Some(LimitedBy::Replicas(3)));
        assert!(!headroom(&limits, &[], &[None; 3]).exceeded);
        let above = headroom(&limits, &[], &[None; 5]);
        assert_eq!(above.members, 0);
        assert!(above.exceeded);
        let unlimited = headroom(&PoolLimits::default(), &[], &[]);
        assert_eq!(unlimited.members, usize::MAX);
    }

    #[test]
    fn new_members_go_to_the_first_placement_within_the_price_limit() {
        let placements = [placement(Some("0.3")), placement(Some("0.1"))];
        // Two members cost 0.6, and the remaining 0.3 buys one or three more without rounding errors.
        let full = headroom(&priced("0.9"), &placements, &[Some(0), Some(0)]);
        assert_eq!(full.members, 1);
        assert_eq!(full.placements, [(0, 1), (1, 3)]);
        let cheaper = headroom(&priced("0.8"), &placements, &[Some(0), Some(0)]);
        assert_eq!(cheaper.members, 2);
        assert_eq!(cheaper.placements, [(1, 2)]);
        let none = headroom(&priced("0.6"), &placements, &[Some(0), Some(0)]);
        assert_eq!(none.members, 0);
        assert_eq!(none.limited_by, Some(LimitedBy::PricePerHour("0.6".into())));
        assert!(!none.exceeded);
        assert!(headroom(&priced("0.5"), &placements, &[Some(0), Some(0)]).exceeded);
    }

    #[test]
    fn members_without_a_price_count_as_free() {
        let placements = [placement(None), placement(Some("0.5"))];
        let left = headroom(&priced("0.5"), &placements, &[Some(0), Some(1)]);
        assert_eq!(left.members, usize::MAX, "the first placement has no price");
        assert_eq!(headroom(&priced("0.5"), &[], &[None]).members, usize::MAX);
    }
}
