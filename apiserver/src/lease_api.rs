//! Creates the parts of the lease API: allocator, metrics, resources and the context of the controllers.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::auth::Authorizer;
use aggregated_api::http::ApiServiceBuilder;
use aggregated_api::registry::{Resource, StoreCache};
use aggregated_api::store::Store;
use anyhow::Context;
use crawl_api::lease::ProxyLease;
use prometheus::Registry;
use runtime_kit::admin::Health;
use runtime_kit::clock::Clock;

use crate::access::HolderAccess;
use crate::access::rule::AccessRule;
use crate::allocator::Allocator;
use crate::allocator::ban_history::BanTimes;
use crate::allocator::quotas::LeaseLimits;
use crate::cluster::cache::ClusterCache;
use crate::cluster::lookup::ClusterLookup;
use crate::controllers::ControllerContext;
use crate::demand_metrics;
use crate::ended_leases::EndedLeases;
use crate::metrics::{self, Metrics};
use crate::objects::Collections;
use crate::past_bindings::PastBindings;
use crate::proxy_traffic::ProxyTraffic;
use crate::resources::proxyleases::{self, LeaseStrategy, RecentReports, StoreSpace};
use crate::resources::{self, ComputedResources};
use crate::usage::Usage;

pub struct LeaseApiConfig {
    pub store: Arc<dyn Store>,
    pub cache: Arc<StoreCache>,
    pub clock: Arc<dyn Clock>,
    pub lookup: Arc<dyn ClusterLookup>,
    /// Says whether holders may still have their leases.
    pub authorizer: Arc<dyn Authorizer>,
    pub metrics: Registry,
    pub health: Health,
    pub max_ttl: Duration,
    pub limits: LeaseLimits,
    pub ban_times: BanTimes,
    /// The namespaces of proxies and leases. An empty list means all namespaces.
    pub namespaces: Vec<String>,
}

pub struct LeaseApi {
    /// The leader uses this to restore the leases and to run the controllers.
    pub context: ControllerContext,
    leases: Resource<ProxyLease>,
    computed: ComputedResources,
    health: Health,
}

impl LeaseApi {
    pub fn new(config: LeaseApiConfig) -> anyhow::Result<Self> {
        let LeaseApiConfig {
            store,
            cache,
            clock,
            lookup,
            authorizer,
            metrics: registry,
            health,
            max_ttl,
            limits,
            ban_times,
            namespaces,
        } = config;
        let metrics = Metrics::new(&registry)?;
        let allocator = Allocator::new(Arc::clone(&clock), limits);
        let cluster = Arc::new(ClusterCache::new(&namespaces));
        let rule = AccessRule::new(
            authorizer,
            Arc::clone(&cluster),
            Arc::clone(&lookup),
            &clock,
        );
        let context = ControllerContext {
            access: HolderAccess::new(rule, allocator.clone(), Arc::clone(&clock)),
            usage: Usage::new(
                allocator.clone(),
                Arc::clone(&cluster),
                Arc::clone(&store),
                Arc::clone(&clock),
                &registry,
            )?,
            allocator,
            collections: Collections::new(&cache, &clock).context("a resource cannot be served")?,
            ended_leases: EndedLeases::new(Arc::clone(&clock)),
            past_bindings: PastBindings::new(Arc::clone(&clock)),
            cluster,
            lookup: Arc::clone(&lookup),
            credential_reads: Arc::default(),
            heartbeat: Arc::default(),
            room_lock: Arc::default(),
            namespaces: Arc::default(),
            site_writes: Arc::default(),
            revocations: Arc::default(),
            has_unstored_endpoints: Arc::default(),
            store: Arc::clone(&store),
            metrics: Arc::clone(&metrics),
            clock,
        };
        context.allocator.set_ban_times(ban_times);
        metrics::register_gauges(&registry, context.allocator.clone(), Arc::clone(&store))?;
        let cluster = Arc::clone(&context.cluster);
        demand_metrics::register(&registry, context.allocator.clone(), cluster)?;
        warn_when_full(&health, Arc::clone(&store));
        let strategy = Arc::new(LeaseStrategy {
            context: context.clone(),
            allocator: context.allocator.clone(),
            leases: context.collections.leases.clone(),
            cooldowns: context.collections.cooldowns.clone(),
            space: StoreSpace::new(store, Arc::clone(&context.clock)),
            cluster: Arc::clone(&context.cluster),
            lookup,
            ended_leases: Arc::clone(&context.ended_leases),
            past_bindings: Arc::clone(&context.past_bindings),
            recent_reports: RecentReports::new(limits),
            metrics,
            usage: Arc::clone(&context.usage),
            traffic: ProxyTraffic::new(Arc::clone(&context.clock)),
            max_ttl,
        });
        Ok(Self {
            context,
            leases: proxyleases::resource(&strategy)?,
            computed: ComputedResources::new(&strategy)?,
            health,
        })
    }

    /// Adds the resources to a server, and the readiness checks of the process.
    pub fn serve(self, server: ApiServiceBuilder) -> ApiServiceBuilder {
        let health = self.health;
        resources::serve(server, &self.context, self.leases, self.computed)
            .request_gate(Arc::new(self.context.clone()))
            .ready_check("dependencies", Arc::new(move || check(&health)))
    }
}

/// Makes `/readyz` warn of a full store. It still succeeds, because clients must be able to delete leases.
fn warn_when_full(health: &Health, store: Arc<dyn Store>) {
    health.warning("store space", move || {
        if store.is_full() {
            return Err(
                "the store is full: leases can be deleted, not created or renewed".to_owned(),
            );
        }
        Ok(())
    });
}

/// Fails if one of the readiness checks fails.
pub fn check(health: &Health) -> Result<(), String> {
    health.ready().map_err(|failed| {
        let causes: Vec<_> = failed
            .iter()
            .map(|(name, cause)| format!("{name}: {cause}"))
            .collect();
        causes.join("; ")
    })
}
