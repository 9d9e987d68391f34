//! Builds objects with the constructors of crawl-api, limits a site, and reads a denial.

use std::time::Duration;

use crawl_api::autoscale::ScaleTargetRef;
use crawl_api::autoscale::auto_scaler::{AutoScalerSpec, MetricType, ScalingMetric};
use crawl_api::autoscale::metric_profile::{MetricKind, MetricProfileSpec, ReplicaCoverage};
use crawl_api::ban_replacement::ReplaceBanned;
use crawl_api::cooldown::ProxyCooldownSpec;
use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease::denial::{EndedBy, LeaseDenial, Reason};
use crawl_api::pace::Rate;
use crawl_api::pool::{PoolPlacement, ProxyPoolSpec, ProxyTemplate};
use crawl_api::proxy::ProxySpec;
use crawl_api::site::{LearnedFor, ProxySite, ProxySiteSpec, ProxySiteStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{from_value, json, to_value};

#[test]
fn follows_the_recipe_of_the_architecture_page() {
    let proxy = ProxySpec { max_leases: 2, ..ProxySpec::managed("gcp") };
    let pool = ProxyPoolSpec { replicas: 3, ..ProxyPoolSpec::of(ProxyTemplate::of(proxy)) };
    let lease = ProxyLeaseSpec { wait_seconds: 60, ..ProxyLeaseSpec::default() };
    assert_eq!(to_value(pool).unwrap()["template"]["spec"]["maxLeases"], 2);
    assert_eq!(to_value(lease).unwrap()["waitSeconds"], 60);
}

#[test]
fn builds_a_pool_that_replaces_banned_members() {
    let pool = to_value(ProxyPoolSpec {
        replace_banned: Some(ReplaceBanned::default()),
        ipv6_prefix_length: Some(64),
        surplus_timeout_seconds: Some(900),
        placements: vec![PoolPlacement { provider: Some("aws".to_owned()), ..PoolPlacement::default() }],
        ..ProxyPoolSpec::of(ProxyTemplate::of(ProxySpec::managed("gcp")))
    }).unwrap();
    assert_eq!(pool["replaceBanned"]["minCooldownSeconds"], 300);
    assert_eq!(pool["ipv6PrefixLength"], 64);
    assert_eq!(pool["placements"][0]["provider"], "aws");
}

#[test]
fn builds_a_cooldown_for_a_network() {
    let until = from_value(json!("2050-01-01T00:00:00Z")).unwrap();
    let cooldown = ProxyCooldownSpec { exit_ip: Some("2001:db8::7".to_owned()), prefix_length: Some(64), ..ProxyCooldownSpec::new(until) };
    assert_eq!(to_value(cooldown).unwrap()["prefixLength"], 64);
}

#[test]
fn builds_an_autoscaler_and_a_profile() {
    let target = ScaleTargetRef { api_version: "apps/v1".to_owned(), kind: "Deployment".to_owned(), name: "shop".to_owned() };
    let metric = ScalingMetric { in_flight_per_replica: Some(4), ..ScalingMetric::new("queue", MetricType::Prometheus, IntOrString::Int(7)) };
    let scaler = to_value(AutoScalerSpec::new(target, 0, 9, vec![metric])).unwrap();
    assert_eq!(scaler["maxReplicas"], 9);
    assert_eq!(scaler["metrics"][0]["inFlightPerReplica"], 4);

    let replica_coverage = Some(ReplicaCoverage::new("count(load)"));
    let profile = MetricProfileSpec { replica_coverage, ..MetricProfileSpec::new("main", "sum(load)", MetricKind::Total) };
    assert_eq!(to_value(profile).unwrap()["replicaCoverage"]["query"], "count(load)");
}

#[test]
fn limits_a_site_and_reads_its_rate() {
    let mut spec = ProxySiteSpec::default();
    spec.max_requests_per_second = Some(Rate(2.5));
    assert_eq!(to_value(ProxySite::new("example.com", spec)).unwrap()["spec"]["maxRequestsPerSecond"], 2.5);

    let status: ProxySiteStatus = from_value(json!({"learnedRequestsPerSecond": 4, "learnedFor": "EachExit"})).unwrap();
    assert!(matches!(status.learned_for, Some(LearnedFor::EachExit)));
    assert_eq!(status.learned_requests_per_second.and_then(Rate::interval), Some(Duration::from_millis(250)));
}

#[test]
fn decides_whether_to_wait_after_a_denial() {
    let denial = LeaseDenial::new(Reason::named("InCooldown"), Some(Duration::from_secs(600)));
    assert!(denial.is_ended_by(EndedBy::Time) && !denial.may_end_within(Duration::from_secs(60)));
    assert!(LeaseDenial::new([Reason::SiteBlocked], None).is_permanent());
}
