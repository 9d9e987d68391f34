//! Metrics for the number and the price of each pool's members, by their *placement*: the provider,
//! zone and machine type in which they run. Each scrape reads them from the watch caches.

use std::collections::BTreeMap;

use controller_kit::series::{self, Label};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};
use prometheus::Registry;
use prometheus::core::{Collector, Desc, Number};
use prometheus::proto::{MetricFamily, MetricType};

use crate::placement::prices::{ONE_UNIT, Price, price_of};

const LABELS: [&str; 6] = [
    "machine_type",
    "namespace",
    "pool",
    "provider",
    "spot",
    "zone",
];

/// The values of [`LABELS`].
type Place = [String; 6];

#[derive(Default)]
struct Total {
    members: u64,
    price: Price,
}

struct Placements {
    pools: Store<ProxyPool>,
    proxies: Store<Proxy>,
    members: Desc,
    price: Desc,
}

pub(crate) fn register_placements(
    registry: &Registry,
    pools: Store<ProxyPool>,
    proxies: Store<Proxy>,
) -> Result<(), prometheus::Error> {
    let members = series::describe(
        "proxy_operator_placement_members",
        "Members of a pool that have a machine, including those that are surplus or being deleted.",
        &LABELS,
    )?;
    let price = series::describe(
        "proxy_operator_placement_price_per_hour",
        "What the members of a pool that have a machine cost per hour, by the pricePerHour of their placement.",
        &LABELS,
    )?;
    registry.register(Box::new(Placements {
        pools,
        proxies,
        members,
        price,
    }))
}

impl Placements {
    fn totals(&self) -> BTreeMap<Place, Total> {
        let mut totals = BTreeMap::<Place, Total>::new();
        for member in self.proxies.state() {
            if !member.has_instance() {
                continue;
            }
            let Some(owner) = member.pool() else {
                continue;
            };
            let namespace = member.namespace().unwrap_or_default();
            let pool = self
                .pools
                .get(&ObjectRef::new(&owner.name).within(&namespace));
            let total = totals.entry(place_of(&member, &owner.name)).or_default();
            total.members += 1;
            let price = pool.and_then(|pool| price_of(&pool, &member));
            total.price = total.price.saturating_add(price.unwrap_or(0));
        }
        totals
    }
}

fn place_of(member: &Proxy, pool: &str) -> Place {
    let is_spot = member.spec.placement.as_ref().is_some_and(|it| it.spot);
    [
        member.machine_type().unwrap_or_default().to_owned(),
        member.namespace().unwrap_or_default(),
        pool.to_owned(),
        member.spec.provider.clone().unwrap_or_default(),
        is_spot.to_string(),
        member.zone().unwrap_or_default().to_owned(),
    ]
}

impl Collector for Placements {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.members, &self.price]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut members = Vec::new();
        let mut prices = Vec::new();
        for (place, total) in self.totals() {
            let values = place.iter().map(String::as_str);
            let labels: Vec<Label<'_>> = LABELS.into_iter().zip(values).collect();
            members.push(series::gauge(&labels, total.members));
            let price = total.price.into_f64() / ONE_UNIT.into_f64();
            prices.push(series::gauge(&labels, price));
        }
        vec![
            series::family(&self.members, MetricType::GAUGE, members),
            series::family(&self.price, MetricType::GAUGE, prices),
        ]
    }
}

#[cfg(test)]
mod tests {
    use kube::runtime::{reflector, watcher};
    use serde_json::json;

    use super::*;

    fn member(name: &str, zone: &str, provider_id: Option<&str>) -> Proxy {
        let owner = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "u", "controller": true});
        serde_json::from_value(json!({
            "metadata": {"namespace": "a", "name": name, "ownerReferences": [owner]},
            "spec": {"provider": "local", "placement": {"zone": zone}},
            "status": {"providerID": provider_id},
        }))
        .unwrap()
    }

    #[test]
    fn only_members_with_a_machine_count_and_cost() {
        let (pools, mut pool_writer) = reflector::store();
        let (proxies, mut proxy_writer) = reflector::store();
        let registry = Registry::new();
        register_placements(&registry, pools, proxies).unwrap();
        let pool = json!({
            "metadata": {"namespace": "a", "name": "eu"},
            "spec": {
                "template": {"spec": {"provider": "local"}},
                "placements": [{"zone": "cheap"}, {"zone": "dear", "pricePerHour": "0.0125"}],
            },
        });
        let pool = serde_json::from_value(pool).unwrap();
        pool_writer.apply_watcher_event(&watcher::Event::Apply(pool));
        for member in [
            member("free", "cheap", Some("1")),
            member("first", "dear", Some("2")),
            member("second", "dear", Some("3")),
            member("refused", "dear", None),
        ] {
            proxy_writer.apply_watcher_event(&watcher::Event::Apply(member));
        }

        let text = prometheus::TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap();
        let series: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let place = r#"machine_type="",namespace="a",pool="eu",provider="local",spot="false""#;
        assert_eq!(
            series,
            [
                format!(r#"proxy_operator_placement_members{{{place},zone="cheap"}} 1"#),
                format!(r#"proxy_operator_placement_members{{{place},zone="dear"}} 2"#),
                format!(r#"proxy_operator_placement_price_per_hour{{{place},zone="cheap"}} 0"#),
                format!(r#"proxy_operator_placement_price_per_hour{{{place},zone="dear"}} 0.025"#),
            ]
        );
    }
}
