//! Warns of a pool whose limits leave no room for a *surge*, which is the extra machine that a
//! rolling update starts before it deletes an old one. Such a pool deletes machines first.

use crawl_api::conditions as c;
use crawl_api::pool::{PlacementPolicy, ProxyPool};
use crawl_api::usage::Money;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::finding::{Finding, Level, Scope, Topic};

pub(super) fn check_surges(pools: &[ProxyPool]) -> impl Iterator<Item = Finding> {
    pools.iter().filter_map(|pool| {
        let finding = Finding::new(Level::Warn, "pools", surge_warning(pool)?)
            .remedy("raise the limit by one machine, or set strategy.maxUnavailable to 1")
            .about(Topic::Other, [Scope::of_pool(pool)]);
        Some(finding)
    })
}

/// Returns the warning if the pool allows no member to be unavailable during an update, but a limit
/// leaves no room for the surge that this needs.
pub(crate) fn surge_warning(pool: &ProxyPool) -> Option<String> {
    let needs_surge = pool.replicas() > 0 && !allows_unavailable(pool);
    if !needs_surge {
        return None;
    }
    let limit = limit_without_room(pool)?;
    Some(format!(
        "{limit} of pool {} leaves no room for one more machine, so a rolling update may delete a machine before its \
         successor works, although maxUnavailable is 0",
        Scope::of_pool(pool)
    ))
}

/// Whether `maxUnavailable` amounts to at least one member.
fn allows_unavailable(pool: &ProxyPool) -> bool {
    match &pool.spec.strategy.max_unavailable {
        IntOrString::Int(members) => *members > 0,
        IntOrString::String(percent) => {
            let percent: i32 = percent.trim_end_matches('%').parse().unwrap_or_default();
            pool.replicas().saturating_mul(percent) >= 100
        },
    }
}

/// Returns the name of the limit that one more machine would exceed, if there is one.
fn limit_without_room(pool: &ProxyPool) -> Option<&'static str> {
    let limits = pool.spec.limits.as_ref()?;
    if limits
        .replicas
        .is_some_and(|most| i64::from(most) <= i64::from(pool.replicas()))
    {
        return Some("limits.replicas");
    }
    // During a rolling update, the pool's price may already include the surge, so it cannot be
    // judged.
    let progressing = pool.condition(c::PROGRESSING);
    if progressing.is_some_and(|condition| {
        condition.reason == c::REASON_ROLLING_OUT || condition.reason == c::REASON_ROLLOUT_HALTED
    }) {
        return None;
    }
    let price_limit = parse_price(limits.price_per_hour.as_deref())?;
    let present_price = parse_price(pool.status.as_ref()?.price_per_hour.as_deref())?;
    let price_with_surge = present_price.saturating_add(price_of_surge(pool)?);
    (price_with_surge > price_limit).then_some("limits.pricePerHour")
}

/// The hourly price of one more machine, or `None` if the pool has no placement to start it in.
fn price_of_surge(pool: &ProxyPool) -> Option<Money> {
    let prices = pool
        .spec
        .placements
        .iter()
        .filter(|placement| !placement.paused)
        .map(|placement| parse_price(placement.price_per_hour.as_deref()).unwrap_or_default());
    // A pool with the policy Spread needs a new machine in each of its placements, even the dearest.
    // Any other pool may use its cheapest.
    if pool.spec.placement_policy == Some(PlacementPolicy::Spread) {
        prices.max()
    } else {
        prices.min()
    }
}

fn parse_price(text: Option<&str>) -> Option<Money> {
    text?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pool_with(fields: &Value) -> ProxyPool {
        let mut spec = json!({
            "replicas": 4,
            "template": {"spec": {"provider": "local"}},
            "placements": [{"zone": "a", "pricePerHour": "0.01"}, {"zone": "b", "pricePerHour": "0.03"}],
        });
        spec.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let pool = json!({"metadata": {"name": "eu", "namespace": "fleet"}, "spec": spec, "status": {"pricePerHour": "0.08"}});
        serde_json::from_value(pool).unwrap()
    }

    #[test]
    fn a_limit_without_room_for_a_surge_is_named_unless_members_may_be_unavailable() {
        // The pool has 4 members, which cost 0.08 an hour. One more costs 0.01, or 0.03 with the
        // policy Spread. 25% of the members are one, whereas 20% round down to none.
        for (fields, limit) in [
            (json!({}), None),
            (json!({"limits": {"replicas": 5}}), None),
            (json!({"limits": {"replicas": 4}}), Some("limits.replicas")),
            (
                json!({"limits": {"replicas": 4}, "strategy": {"maxUnavailable": "25%"}}),
                None,
            ),
            (
                json!({"limits": {"replicas": 4}, "strategy": {"maxUnavailable": "20%"}}),
                Some("limits.replicas"),
            ),
            (json!({"limits": {"pricePerHour": "0.09"}}), None),
            (
                json!({"limits": {"pricePerHour": "0.085"}}),
                Some("limits.pricePerHour"),
            ),
            (
                json!({"limits": {"pricePerHour": "0.09"}, "placementPolicy": "Spread"}),
                Some("limits.pricePerHour"),
            ),
        ] {
            let warning = surge_warning(&pool_with(&fields));
            assert_eq!(
                warning.as_deref().and_then(|text| text.split(' ').next()),
                limit,
                "{fields}"
            );
        }
    }
}
