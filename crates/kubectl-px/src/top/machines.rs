//! What the machines of a pool cost, for `kubectl px top` and the dashboard.

use crawl_api::pool::ProxyPool;
use crawl_api::usage::Money;
use kube::ResourceExt;
use serde::Serialize;

use crate::numbers::decimal_number;

const HOURS_PER_DAY: f64 = 24.0;

/// The cost of the machines that a pool has now. `kubectl px history` has the costs of the past.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MachineCost {
    /// `None` if the pool's status has no price.
    per_day: Option<f64>,
    /// Whether some machines may have no price, and so count as free.
    is_partial: bool,
}

impl MachineCost {
    /// Returns `None` for a pool of External proxies, which has no machines.
    pub(crate) fn of(pool: &ProxyPool) -> Option<Self> {
        let status = pool.status.as_ref();
        let per_hour =
            status.and_then(|status| status.price_per_hour.as_ref()?.parse::<Money>().ok());
        let mut placements = pool.spec.placements.iter();
        pool.spec.template.spec.is_managed().then(|| Self {
            per_day: per_hour.map(|price| price.to_f64() * HOURS_PER_DAY),
            is_partial: per_hour.is_none()
                || placements.any(|placement| placement.price_per_hour.is_none()),
        })
    }
}

/// A sentence for each pool whose machines have a price, and one for their sum. Without any price, there is none.
pub(super) fn describe(pools: &[ProxyPool]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut total = 0.0;
    let mut is_partial = false;
    for pool in pools {
        let Some(cost) = MachineCost::of(pool) else {
            continue;
        };
        is_partial |= cost.is_partial;
        if let Some(per_day) = cost.per_day {
            total += per_day;
            lines.push(format!(
                "The machines of pool {}/{} cost {}.",
                pool.namespace().unwrap_or_default(),
                pool.name_any(),
                describe_amount(per_day)
            ));
        }
    }
    if lines.is_empty() {
        return lines;
    }
    if lines.len() > 1 {
        let amount = describe_amount(total);
        lines.push(format!(
            "Together, the machines of these pools cost {amount}."
        ));
    }
    if is_partial {
        lines.push("Machines without a placements[].pricePerHour are not counted.".to_owned());
    }
    lines.push("The cost in the rows is only that of traffic. kubectl px history shows what each machine has cost.".to_owned());
    lines
}

fn describe_amount(per_day: f64) -> String {
    let day = decimal_number(per_day);
    let hour = decimal_number(per_day / HOURS_PER_DAY);
    format!("{day} a day ({hour} an hour)")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A pool with a placement for each of the hourly `prices`. `sum` is the hourly price in its
    /// status.
    fn pool(name: &str, template: &Value, prices: &[Option<&str>], sum: Option<&str>) -> ProxyPool {
        let placements = prices.iter().map(|price| json!({"pricePerHour": price}));
        let spec =
            json!({"template": {"spec": template}, "placements": placements.collect::<Value>()});
        let metadata = json!({"namespace": "fleet", "name": name});
        let pool = json!({"metadata": metadata, "spec": spec, "status": {"pricePerHour": sum}});
        serde_json::from_value(pool).unwrap()
    }

    fn managed(name: &str, prices: &[Option<&str>], sum: Option<&str>) -> ProxyPool {
        pool(name, &json!({"provider": "local"}), prices, sum)
    }

    #[test]
    fn a_day_has_24_hours_and_pools_add_up() {
        let pools = [
            managed("eu", &[Some("1.25")], Some("2.5")),
            managed("us", &[Some("0.01")], Some("0.12")),
            pool("vendor", &json!({"mode": "External"}), &[], None),
        ];
        assert_eq!(
            describe(&pools),
            [
                "The machines of pool fleet/eu cost 60.00 a day (2.50 an hour).",
                "The machines of pool fleet/us cost 2.88 a day (0.12 an hour).",
                "Together, the machines of these pools cost 62.88 a day (2.62 an hour).",
                "The cost in the rows is only that of traffic. kubectl px history shows what each machine has cost.",
            ]
        );
    }

    #[test]
    fn machines_without_a_price_do_not_look_free() {
        let unpriced = managed("us", &[], None);
        assert_eq!(describe(std::slice::from_ref(&unpriced)), [""; 0]);
        for pools in [
            vec![managed("eu", &[Some("1")], Some("1")), unpriced],
            vec![managed("eu", &[Some("1"), None], Some("1"))],
        ] {
            let lines = describe(&pools);
            assert!(lines[1].ends_with("are not counted."), "{lines:?}");
        }
    }
}
