//! The *demand* of each pool as Prometheus metrics, computed at each scrape: how many of its leases are active, waiting
//! or denied, and how many it has room for. Autoscalers read them.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts, Registry};

use crate::allocator::Allocator;
use crate::allocator::demand::PoolDemand;
use crate::cluster::cache::ClusterCache;

struct DemandMetrics {
    allocator: Allocator,
    cluster: Arc<ClusterCache>,
    gauges: Gauges,
    /// There is one scrape at a time, because each one resets the gauges.
    scrape: Mutex<()>,
}

struct Gauges {
    leases: IntGaugeVec,
    largest_target: IntGaugeVec,
    scaling_leases: IntGaugeVec,
    scaling_largest_target: IntGaugeVec,
    spare: IntGaugeVec,
    leasable: IntGaugeVec,
    capacity: IntGaugeVec,
    banned: IntGaugeVec,
}

/// Registers the metrics. A replica has no series before it is the leader, and none of deleted pools.
pub fn register(
    registry: &Registry,
    allocator: Allocator,
    cluster: Arc<ClusterCache>,
) -> Result<(), prometheus::Error> {
    let gauge = |name: &str, help: &str, labels: &[&str]| {
        let labels = [&["namespace", "pool"][..], labels].concat();
        IntGaugeVec::new(
            Opts::new(format!("lease_apiserver_pool_{name}"), help),
            &labels,
        )
    };
    let gauges = Gauges {
        leases: gauge(
            "leases",
            "Leases of a pool that are active, waiting or denied. Those that were denied only because exits are in cooldown \
             for their site have the state denied_in_cooldown.",
            &["state"],
        )?,
        largest_target: gauge(
            "largest_target_leases",
            "Active, waiting and denied leases for the site that has most of them. The leases of a session count as one, and \
             those of a gateway do not count.",
            &[],
        )?,
        scaling_leases: gauge(
            "scaling_leases",
            "Leases of a pool as an autoscaler should count them. Those that wait or were denied only because exits are in \
             cooldown have the state denied_in_cooldown, and those that no further proxy would help are left out. So are the \
             extra leases of crawls.",
            &["state"],
        )?,
        scaling_largest_target: gauge(
            "scaling_largest_target_leases",
            "The same as lease_apiserver_pool_largest_target_leases, for the active, waiting and denied leases of \
             lease_apiserver_pool_scaling_leases.",
            &[],
        )?,
        spare: gauge(
            "spare_leases",
            "Waiting leases of lease_apiserver_pool_scaling_leases whose crawl has other exits, and would only get faster.",
            &[],
        )?,
        leasable: gauge(
            "leasable_proxies",
            "Proxies of a pool that accept new leases.",
            &[],
        )?,
        capacity: gauge(
            "capacity",
            "Leases that the leasable proxies of a pool can have.",
            &[],
        )?,
        banned: gauge(
            "banned_proxies",
            "Leasable proxies that are in cooldown after a reported ban or rate limit, for the site that has most of them.",
            &[],
        )?,
    };
    registry.register(Box::new(DemandMetrics {
        allocator,
        cluster,
        gauges,
        scrape: Mutex::default(),
    }))
}

impl Gauges {
    fn all(&self) -> [&IntGaugeVec; 8] {
        [
            &self.leases,
            &self.largest_target,
            &self.scaling_leases,
            &self.scaling_largest_target,
            &self.spare,
            &self.leasable,
            &self.capacity,
            &self.banned,
        ]
    }

    fn set(&self, namespace: &str, pool: &str, demand: &PoolDemand, banned: usize) {
        let number = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        let all = demand.all;
        let for_scaling = demand.for_scaling;
        let needed = demand.active.saturating_sub(demand.extra);
        for (gauge, active, unserved) in [
            (&self.leases, demand.active, all),
            (&self.scaling_leases, needed, for_scaling),
        ] {
            for (state, leases) in [
                ("active", active),
                ("waiting", unserved.waiting),
                ("denied", unserved.denied),
                ("denied_in_cooldown", unserved.denied_in_cooldown),
            ] {
                let labels = [namespace, pool, state];
                gauge.with_label_values(&labels).set(number(leases));
            }
        }
        for (gauge, value) in [
            (&self.largest_target, all.largest_target_wanted),
            (
                &self.scaling_largest_target,
                for_scaling.largest_target_wanted,
            ),
            (&self.spare, demand.spare),
            (&self.leasable, demand.leasable),
            (&self.capacity, demand.capacity),
            (&self.banned, banned),
        ] {
            gauge
                .with_label_values(&[namespace, pool])
                .set(number(value));
        }
    }
}

impl Collector for DemandMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges
            .all()
            .into_iter()
            .flat_map(Collector::desc)
            .collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _scrape = self.scrape.lock();
        let gauges = &self.gauges;
        for gauge in gauges.all() {
            gauge.reset();
        }
        for pool in self.cluster.pool_keys() {
            let demand = self.allocator.demand(&pool);
            let banned = self.allocator.banned_proxies(&pool);
            gauges.set(&pool.namespace, &pool.name, &demand, banned);
        }
        gauges
            .all()
            .into_iter()
            .flat_map(Collector::collect)
            .collect()
    }
}
