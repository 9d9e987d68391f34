//! Reads and writes the prices of placements, and finds what a member costs.

use crawl_api::names;
use crawl_api::pool::{PoolLimits, PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::index_of;

/// A price per hour, in millionths.
pub(crate) type Price = u64;

/// The price that is written as `1`.
pub(crate) const ONE_UNIT: Price = 1_000_000;

/// What a member costs, or `None` if it has no price and counts as free.
///
/// If the member's placement was removed from the pool, the price in the member's annotation is
/// used. Without that annotation, the pool's highest price is used, so that the limit still holds.
pub(crate) fn price_of(pool: &ProxyPool, member: &Proxy) -> Option<Price> {
    let placements = &pool.spec.placements;
    if let Some(index) = index_of(pool, member) {
        return price_in(&placements[index]);
    }
    recorded_price(member).or_else(|| placements.iter().filter_map(price_in).max())
}

/// The last price of a member's placement, which its pool keeps in an annotation.
pub(crate) fn recorded_price(member: &Proxy) -> Option<Price> {
    parse_price(member.annotations().get(names::ANNOTATION_PRICE_PER_HOUR)?)
}

pub(crate) fn price_limit(limits: &PoolLimits) -> Option<Price> {
    parse_price(limits.price_per_hour.as_deref()?)
}

pub(crate) fn price_in(placement: &PoolPlacement) -> Option<Price> {
    parse_price(placement.price_per_hour.as_deref()?)
}

pub(crate) fn sum(prices: impl IntoIterator<Item = Price>) -> Price {
    prices.into_iter().fold(0, Price::saturating_add)
}

/// Writes a price as a decimal number, without zeros at its end.
pub(crate) fn format_price(price: Price) -> String {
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
    use super::*;
    use crate::pool::tests::{member, pool};

    #[test]
    fn prices_are_parsed_exactly() {
        assert_eq!(parse_price("0.1"), Some(100_000));
        assert_eq!(parse_price("12"), Some(12_000_000));
        assert_eq!(parse_price("0.000001"), Some(1));
        assert_eq!(parse_price("999999999.999999"), Some(999_999_999_999_999));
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
}
