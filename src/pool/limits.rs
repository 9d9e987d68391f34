//! Computes how many more members `spec.limits` allows, and in which placement. Pure.

use crawl_api::pool::PoolLimits;

use super::placement::{self, PlacementState};

/// The size up to which pools are tested. More `replicas` are not refused, because released versions have accepted them.
pub(crate) const SUPPORTED_MEMBERS: usize = proxy_dial::list::DEFAULT_MAX_PROXIES;

/// How many more members a pool may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Headroom {
    /// `usize::MAX` without a limit.
    pub members: usize,
    /// The placements for new members in order of preference, each with the number that the price limit allows there.
    pub placements: Vec<(usize, usize)>,
    /// The limit that determines `members`.
    pub limited_by: Option<LimitedBy>,
    /// The pool has more members than a limit allows, so a deleted one cannot be replaced.
    pub exceeded: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LimitedBy {
    /// All placements are paused.
    PausedPlacements,
    /// `limits.replicas`.
    Replicas(u32),
    /// `limits.pricePerHour`.
    PricePerHour(String),
}

/// `placed` has the placement of each member that has or may have an instance. `expected` is the
/// number of members that were created and that the cache does not show.
pub(super) fn compute_headroom(
    limits: &PoolLimits,
    placements: &[PlacementState],
    placed: &[Option<usize>],
    expected: usize,
) -> Headroom {
    let PoolLimits {
        creates_per_hour: _, // a budget of instances: see proxy::budget
        replicas,
        price_per_hour,
    } = limits;
    let candidates = placement::candidates(placements);
    if candidates.is_empty() && !placements.is_empty() {
        return Headroom {
            members: 0,
            placements: Vec::new(),
            limited_by: Some(LimitedBy::PausedPlacements),
            exceeded: false,
        };
    }
    let mut headroom = Headroom {
        members: usize::MAX,
        placements: candidates.iter().map(|it| (*it, usize::MAX)).collect(),
        limited_by: None,
        exceeded: false,
    };
    if let Some(limit) = price_per_hour {
        let spent = total_price(placements, placed, expected);
        let left = parse_price(limit).saturating_sub(spent);
        headroom.exceeded = spent > parse_price(limit);
        headroom.limited_by = Some(LimitedBy::PricePerHour(limit.clone()));
        for (index, members) in &mut headroom.placements {
            if let Some(count) = left.checked_div(price(&placements[*index])) {
                *members = usize::try_from(count).unwrap_or(usize::MAX);
            }
        }
        headroom.placements.retain(|(_, members)| *members > 0);
        headroom.members = match headroom.placements.first() {
            Some((_, members)) => *members,
            None if placements.is_empty() => usize::MAX, // there are no prices
            None => 0,
        };
    }
    if let Some(limit) = *replicas {
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        let present = placed.len() + expected;
        let left = most.saturating_sub(present);
        headroom.exceeded |= present > most;
        if left < headroom.members {
            headroom.members = left;
            headroom.limited_by = Some(LimitedBy::Replicas(limit));
        }
    }
    headroom
}

/// How many members have no price, and so count as free.
pub(super) fn count_unpriced(placements: &[PlacementState], placed: &[Option<usize>]) -> usize {
    let has_price = |state: &PlacementState| state.placement.price_per_hour.is_some();
    let is_priced = |index: &Option<usize>| match index.and_then(|index| placements.get(index)) {
        Some(state) => has_price(state),
        None => placements.iter().any(has_price),
    };
    placed.iter().filter(|index| !is_priced(index)).count()
}

/// What the members cost per hour, as a decimal number. `None` if no placement has a price.
pub(super) fn price_per_hour(
    placements: &[PlacementState],
    placed: &[Option<usize>],
) -> Option<String> {
    const MILLION: u64 = 1_000_000;
    let mut prices = placements.iter().map(|it| &it.placement.price_per_hour);
    prices.any(Option::is_some).then(|| {
        let total = total_price(placements, placed, 0);
        let text = format!("{}.{:06}", total / MILLION, total % MILLION);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    })
}

/// What the members cost per hour, in millionths. Those whose placement is unknown count at the
/// highest price, so that the limit holds: they are not in the cache yet, or older than the
/// placements.
fn total_price(placements: &[PlacementState], placed: &[Option<usize>], expected: usize) -> u64 {
    let highest = placements.iter().map(price).max().unwrap_or_default();
    let prices = placed.iter().map(|index| {
        let state = index.and_then(|index| placements.get(index));
        state.map_or(highest, price)
    });
    let expected = u64::try_from(expected).unwrap_or(u64::MAX);
    prices
        .fold(0, u64::saturating_add)
        .saturating_add(highest.saturating_mul(expected))
}

/// In millionths.
fn price(state: &PlacementState) -> u64 {
    let price = state.placement.price_per_hour.as_deref();
    price.map_or(0, parse_price)
}

/// Parses a price into millionths. The schema allows at most six decimals and nothing but digits.
fn parse_price(text: &str) -> u64 {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    format!("{whole}{decimals:0<6}").parse().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crawl_api::pool::PoolPlacement;

    use super::*;

    fn placement(price: Option<&str>) -> PlacementState {
        PlacementState {
            placement: PoolPlacement {
                price_per_hour: price.map(str::to_owned),
                ..PoolPlacement::default()
            },
            exhausted: false,
            has_reached_quota: false,
        }
    }

    fn headroom(
        limits: &PoolLimits,
        placements: &[PlacementState],
        placed: &[Option<usize>],
    ) -> Headroom {
        compute_headroom(limits, placements, placed, 0)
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
        let of = |placed: &[_]| price_per_hour(&placements, placed).unwrap();
        assert_eq!(of(&[Some(0); 3]), "0.0252");
        assert_eq!(of(&[Some(1); 2]), "10");
        assert_eq!(of(&[]), "0");
        assert_eq!(price_per_hour(&[placement(None)], &[Some(0)]), None);
    }

    #[test]
    fn prices_are_parsed_exactly() {
        assert_eq!(parse_price("0.1"), 100_000);
        assert_eq!(parse_price("12"), 12_000_000);
        assert_eq!(parse_price("0.000001"), 1);
        assert_eq!(parse_price("999999999.999999"), 999_999_999_999_999);
    }

    #[test]
    fn the_replica_limit_includes_terminating_members() {
        let limits = PoolLimits {
            replicas: Some(3),
            ..PoolLimits::default()
        };
        let two = headroom(&limits, &[], &[None, None]);
        assert_eq!(
            (two.members, two.limited_by),
            (1, Some(LimitedBy::Replicas(3)))
        );
        assert!(!headroom(&limits, &[], &[None; 3]).exceeded);
        let above = headroom(&limits, &[], &[None; 5]);
        assert_eq!((above.members, above.exceeded), (0, true));
        let unlimited = headroom(&PoolLimits::default(), &[], &[]);
        assert_eq!(unlimited.members, usize::MAX);
    }

    #[test]
    fn new_members_go_to_the_first_placement_within_the_price_limit() {
        let placements = [placement(Some("0.3")), placement(Some("0.1"))];
        // Three tenths are ten times three hundredths, exactly.
        let full = headroom(&priced("0.9"), &placements, &[Some(0), Some(0)]);
        assert_eq!(full.members, 1);
        assert_eq!(full.placements, [(0, 1), (1, 3)]);
        let cheaper = headroom(&priced("0.8"), &placements, &[Some(0), Some(0)]);
        assert_eq!(cheaper.members, 2);
        assert_eq!(cheaper.placements, [(1, 2)]);
        let none = headroom(&priced("0.6"), &placements, &[Some(0), Some(0)]);
        assert_eq!(
            (none.members, none.limited_by),
            (0, Some(LimitedBy::PricePerHour("0.6".into())))
        );
        assert!(!none.exceeded);
        assert!(headroom(&priced("0.5"), &placements, &[Some(0), Some(0)]).exceeded);
    }

    #[test]
    fn members_in_no_placement_of_the_pool_count_at_the_highest_price() {
        let placements = [placement(Some("0.3")), placement(Some("0.1"))];
        let left = headroom(&priced("0.7"), &placements, &[None, None]);
        assert_eq!(left.members, 1);
        assert_eq!(left.placements, [(1, 1)]);
    }

    #[test]
    fn members_without_a_price_count_as_free() {
        let placements = [placement(None), placement(Some("0.5"))];
        let left = headroom(&priced("0.5"), &placements, &[Some(0), None]);
        assert_eq!(left.members, usize::MAX, "the first placement has no price");
        assert_eq!(count_unpriced(&placements, &[Some(0), None, Some(1)]), 1);
        assert_eq!(count_unpriced(&placements[..1], &[Some(0), None]), 2);
        assert_eq!(headroom(&priced("0.5"), &[], &[None]).members, usize::MAX);
    }
}
