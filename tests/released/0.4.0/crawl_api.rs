//! Gives pools a price and a fallback, offers an exit, and reads the daily usage and the status of a site.

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease_report::{LeaseReportSpec, RequestCounts, Traffic};
use crawl_api::pool::{ProxyPoolSpec, ProxyTemplate};
use crawl_api::proxy::ProxySpec;
use crawl_api::rotation::{Crawl, Rotation, RotationOutcome};
use crawl_api::site::{ClosingCause, ProxySiteStatus};
use crawl_api::usage::{Money, PoolUsage, ProxyUsage, UsageTotals, day_of, first_day};
use serde_json::{from_value, json, to_value};

#[test]
fn builds_a_pool_with_a_price_a_budget_and_a_fallback() {
    let pool = to_value(ProxyPoolSpec {
        fallback_pools: vec!["residential".to_owned()],
        price_per_gb: Some("4.00".to_owned()),
        budget_per_day: Some("20".to_owned()),
        ..ProxyPoolSpec::of(ProxyTemplate::of(ProxySpec::managed("gcp")))
    }).unwrap();
    assert_eq!(pool["fallbackPools"], json!(["residential"]));
    assert_eq!((&pool["pricePerGB"], &pool["budgetPerDay"]), (&json!("4.00"), &json!("20")));
}

#[test]
fn offers_the_exit_of_a_crawl() {
    let mut crawl = Crawl::default();
    crawl.id = "shop-1".to_owned();
    crawl.needed_leases = Some(4);
    let lease = to_value(ProxyLeaseSpec { crawl: Some(crawl), ..ProxyLeaseSpec::default() }).unwrap();
    assert_eq!(lease["crawl"], json!({"id": "shop-1", "neededLeases": 4}));

    let mut report = LeaseReportSpec::default();
    report.rotation.get_or_insert_default().traffic = RequestCounts::new(Traffic { ok: 7, errors: 2, bytes: 900 }, 3);
    let counts = &to_value(report).unwrap()["rotation"]["traffic"];
    assert_eq!([&counts["ok"], &counts["errors"], &counts["bytes"], &counts["refusals"]], [7, 2, 900, 3]);

    let answer: Rotation = from_value(json!({"outcome": "GaveWay"})).unwrap();
    assert!(matches!(answer.outcome, RotationOutcome::GaveWay) && answer.lease.is_none());
}

#[test]
fn adds_up_the_usage_of_a_week() {
    let total = json!({"pages": 25000, "refusals": 40, "errors": 3, "bytes": 2_500_000_000_u64, "cost": "10"});
    let row = json!({"namespace": "prices", "poolNamespace": "fleet", "pool": "residential", "site": "shop.example", "total": total});
    let day = json!({"metadata": {"name": "2026-05-04"}, "spec": {"day": "2026-05-04"}, "status": {"total": total, "rows": [row]}});
    let leased: ProxyUsage = from_value(day.clone()).unwrap();
    let owned: PoolUsage = from_value(day).unwrap();

    let now = "2026-05-10T23:00:00Z".parse().unwrap();
    assert_eq!(day_of(now).to_string(), "2026-05-10");
    assert_eq!(first_day(7, now).to_string(), leased.spec.day);

    let mut sum = UsageTotals::default();
    sum.add(leased.status.unwrap().total);
    sum.add(owned.status.unwrap().rows[0].total);
    let price: Money = "4.00".parse().unwrap();
    assert_eq!((sum.pages, sum.refusals, sum.errors), (50000, 80, 6));
    assert_eq!(sum.cost, price.for_bytes(sum.bytes));
    assert_eq!(sum.cost_per_1000_pages().unwrap().to_string(), "0.4");
}

#[test]
fn reads_the_hosts_and_the_closed_pools_of_a_site() {
    let status: ProxySiteStatus = from_value(json!({
        "hosts": [{"name": "api.shop.example", "learnedRequestsPerSecond": 2, "learnedFor": "EachExit"}],
        "closedPools": [{"namespace": "fleet", "name": "datacenter", "cause": "Banned"}],
    })).unwrap();
    assert_eq!(status.hosts[0].learned_requests_per_second.map(|rate| rate.0), Some(2.0));
    assert!(matches!(status.closed_pools[0].cause, ClosingCause::Banned));
}
