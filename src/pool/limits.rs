//! Computes how many more members a pool's `spec.limits` allow, and what its members cost. It does
//! no I/O.
//!
//! A *placement* is an entry of the pool's `placements`: a zone or machine type with a price per
//! hour. Placements are identified by their index in that list.

use crawl_api::names;
use crawl_api::pool::{PoolLimits, PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::placement::{self, PlacementState};

/// The size up to which pools are tested. More `replicas` are not refused, because released versions have accepted them.
pub(crate) const SUPPORTED_MEMBERS: usize = proxy_list::DEFAULT_MAX_PROXIES;

/// A price per hour, in millionths.
pub(crate) type Price = u64;

/// The price that is written as `1`.
pub(crate) const ONE_UNIT: Price = 1_000_000;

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
        creates_per_hour: _, // an allowance of instances: see proxy::allowance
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
        };
    }
    let mut headroom = Headroom {
        members: usize::MAX,
        placements: candidates.iter().map(|it| (*it, usize::MAX)).collect(),
        limited_by: None,
        exceeded: false,
        price_limit,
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

/// What a member costs, or `None` if it has no price and counts as free.
///
/// If the member's placement was removed from the pool, the price in the member's annotation is
/// used. Without that annotation, the pool's highest price is used, so that the limit still holds.
pub(crate) fn price_of(pool: &ProxyPool, member: &Proxy) -> Option<Price> {
    let placements = &pool.spec.placements;
    if let Some(index) = placement::index_of(pool, member) {
        return price_in(&placements[index]);
    }
    let recorded = member
        .annotations()
        .get(names::ANNOTATION_PRICE_PER_HOUR)
        .and_then(|text| parse_price(text));
    recorded.or_else(|| placements.iter().filter_map(price_in).max())
}

pub(super) fn price_limit(limits: &PoolLimits) -> Option<Price> {
    parse_price(limits.price_per_hour.as_deref()?)
}

pub(super) fn price_in(placement: &PoolPlacement) -> Option<Price> {
    parse_price(placement.price_per_hour.as_deref()?)
}

pub(super) fn sum(prices: impl IntoIterator<Item = Price>) -> Price {
    prices.into_iter().fold(0, Price::saturating_add)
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

/// Writes a price as a decimal number, without zeros at its end.
pub(super) fn format_price(price: Price) -> String {
    let text = format!("{}.{:06}", price / ONE_UNIT, price % ONE_UNIT);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Parses a price. Returns `None` unless the text is a number with at most six decimals.
fn parse_price(text: &str) -> Option<Price> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    if whole.is_empty() || decimals.len() > 6 {
        return None;
    }
    // With exactly six decimals and no point, the digits are the price in millionths.
    format!("{whole}{decimals:0<6}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{member, pool};
    use super::*;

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
    fn prices_are_parsed_exactly() {
        assert_eq!(parse_price("0.1"), Some(100_000));
        assert_eq!(parse_price("12"), Some(12_000_000));
        assert_eq!(parse_price("0.000001"), Some(1));
        assert_eq!(parse_price("999999999.999999"), Some(999_999_999_999_999));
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
    fn a_member_in_no_placement_keeps_its_last_price_or_else_counts_at_the_highest() {
        let mut pool = pool(1);
        let placements =
            r#"[{"zone": "a", "pricePerHour": "0.3"}, {"zone": "b", "pricePerHour": "0.1"}]"#;
        pool.spec.placements = serde_json::from_str(placements).unwrap();
        let mut member = member("outside", 0);
        assert_eq!(price_of(&pool, &member), Some(300_000));
        for (recorded, price) in [("0.02", 20_000), ("cheap", 300_000), ("", 300_000)] {
            let key = names::ANNOTATION_PRICE_PER_HOUR.to_owned();
            member.annotations_mut().insert(key, recorded.into());
            assert_eq!(price_of(&pool, &member), Some(price), "{recorded:?}");
        }
    }

    #[test]
    fn members_without_a_price_count_as_free() {
        let placements = [placement(None), placement(Some("0.5"))];
        let left = headroom(&priced("0.5"), &placements, &[Some(0), Some(1)]);
        assert_eq!(left.members, usize::MAX, "the first placement has no price");
        assert_eq!(headroom(&priced("0.5"), &[], &[None]).members, usize::MAX);
    }
}
