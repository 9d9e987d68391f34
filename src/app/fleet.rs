//! Puts together the *fleet*: the part of the operator that manages Proxies and ProxyPools.
//!
//! Every replica of the operator builds it and fills its caches. Only the leader then starts it.

use std::sync::Arc;

use controller_kit::controllers::Controllers;
use controller_kit::events::Events;
use controller_kit::watch::SharedWatch;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use futures::StreamExt;
use futures::stream::select_all;
use kube::Client;
use providers::Providers;
use runtime_kit::Clock;
use runtime_kit::tasks::Spawner;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use super::{Startup, settings, spawn_until_shutdown};
use crate::abandoned_instances::AbandonedInstances;
use crate::admin_api::Cluster;
use crate::controllers::{run_pools, run_proxies};
use crate::gc::{self, Collector};
use crate::health::{Engine, VerdictChanges};
use crate::lease_api_client::LeaseApi;
use crate::secret_watch::objects_with_changed_secrets;
use crate::{metrics, pool, provider_credentials_watch, proxy};

/// The controllers' state, watches and services for Proxies and ProxyPools. Every replica runs the
/// watches, and only the leader starts the rest.
pub(super) struct Fleet {
    client: Client,
    events: Events,
    clock: Arc<dyn Clock>,
    providers: Providers,
    health_engine: Engine,
    verdicts: VerdictChanges,
    garbage_collector: Arc<Collector>,
    proxy_context: Arc<proxy::Context>,
    pool_context: Arc<pool::Context>,
    proxies: SharedWatch<Proxy>,
    pools: SharedWatch<ProxyPool>,
}

impl Startup {
    /// Builds the parts for Proxies and ProxyPools, and starts their watches, but not their
    /// controllers. `namespace` is the operator's own.
    pub(super) fn build_fleet(
        &self,
        client: &Client,
        namespace: &str,
        events: Events,
        cluster_id: String,
    ) -> anyhow::Result<Fleet> {
        let Self {
            args,
            clock,
            registry,
            providers,
            tasks,
            ..
        } = self;
        let proxies = SharedWatch::<Proxy>::start(client, &args.namespaces, tasks);
        let pools = SharedWatch::<ProxyPool>::start(client, &args.namespaces, tasks);
        let leases = LeaseApi::new(client.clone());
        let (health_engine, verdicts) = Engine::new(
            Arc::clone(clock),
            registry,
            args.health.clone(),
            Arc::new(leases.clone()),
        )?;
        let abandoned = AbandonedInstances::new(client.clone(), namespace);
        let garbage_collector = Collector::new(
            client.clone(),
            abandoned.clone(),
            providers.clone(),
            args.namespaces.clone(),
            cluster_id.clone(),
            Arc::clone(clock),
            gc::Args {
                dry_run: args.gc.dry_run || args.dry_run,
                ..args.gc.clone()
            },
            registry,
        )?;
        let garbage_collector = Arc::new(garbage_collector);
        let proxy_context = proxy::Context::new(
            client.clone(),
            abandoned,
            proxies.store(),
            pools.store(),
            providers.clone(),
            health_engine.clone(),
            leases.clone(),
            events.clone(),
            Arc::clone(clock),
            settings(args, cluster_id.clone(), namespace),
        );
        let proxy_context = Arc::new(proxy_context);
        let pool_context = pool::Context::new(
            client.clone(),
            proxies.store(),
            leases,
            events.clone(),
            Arc::clone(clock),
        )
        .with_health_engine(health_engine.clone())
        .with_interruptions(pools.store(), tasks.shutdown())
        .with_proxy_controller(Arc::clone(&proxy_context))
        .with_max_list_proxies(args.max_list_proxies)
        .with_unreadable(proxies.unreadable());
        metrics::register_proxy_count(registry, proxies.store())?;
        metrics::register_proxy_warnings(registry, proxies.store())?;
        metrics::register_pool_conditions(registry, pools.store())?;
        metrics::register_placements(registry, pools.store(), proxies.store())?;
        let replacements = &proxy_context.replacements;
        replacements.register(registry, proxies.store(), pools.store())?;
        // From here on, the admin server can answer questions about Proxies and orphans.
        self.cluster.get_or_init(|| Cluster {
            id: cluster_id,
            proxies: proxies.store(),
            health: health_engine.clone(),
            collector: Arc::clone(&garbage_collector),
        });
        Ok(Fleet {
            client: client.clone(),
            events,
            clock: Arc::clone(clock),
            providers: providers.clone(),
            health_engine,
            verdicts,
            garbage_collector,
            proxy_context,
            pool_context: Arc::new(pool_context),
            proxies,
            pools,
        })
    }
}

impl Fleet {
    /// Waits until both caches are filled. Returns `false` if a watch ends before that.
    pub(super) async fn wait_until_listed(&self) -> bool {
        self.proxies.wait_until_listed().await && self.pools.wait_until_listed().await
    }

    /// Starts the controllers and their services. `scalers` is None if the operator runs without its
    /// autoscaler.
    pub(super) fn start(
        self,
        controllers: &Controllers,
        scalers: Option<&SharedWatch<AutoScaler>>,
        tasks: &Spawner,
    ) {
        let Self {
            client,
            events,
            clock,
            providers,
            health_engine,
            verdicts,
            garbage_collector,
            proxy_context,
            pool_context,
            proxies,
            pools,
        } = self;

        // A trigger starts a pass over an object that has not changed itself.
        let (retry, proxies_to_retry) = mpsc::unbounded_channel();
        let credentials_watch =
            provider_credentials_watch::run(Arc::clone(&proxy_context), providers, clock, retry);
        let secret_cache = Some(Arc::clone(&proxy_context.secrets));
        let proxy_triggers = select_all([
            objects_with_changed_secrets(client.clone(), &proxies, secret_cache, |_| Vec::new())
                .boxed(),
            UnboundedReceiverStream::new(proxies_to_retry).boxed(),
            ReceiverStream::new(verdicts).boxed(),
        ]);
        let proxy_controller =
            run_proxies(controllers, &proxies, &pools, proxy_context, proxy_triggers);

        let context = Arc::clone(&pool_context);
        let pools_with_changed_secrets =
            objects_with_changed_secrets(client, &pools, None, move |secret| {
                context.record_secret_change(secret)
            });
        let mut pool_triggers = select_all([pools_with_changed_secrets.boxed()]);
        if let Some(scalers) = scalers {
            pool_context.set_scalers(scalers.store());
            let pool_of =
                |scaler: Arc<AutoScaler>| std::future::ready(pool::pool_of_scaler(&scaler));
            pool_triggers.push(scalers.touched_objects().filter_map(pool_of).boxed());
        }
        let pool_controller = run_pools(controllers, &proxies, &pools, pool_context, pool_triggers);
        let shutdown = tasks.shutdown();

        let warnings = proxies.unreadable().publish_events(events.clone());
        spawn_until_shutdown(tasks, "events of unreadable proxies", warnings);
        let warnings = pools.unreadable().publish_events(events);
        spawn_until_shutdown(tasks, "events of unreadable pools", warnings);
        tasks.spawn("proxy controller", proxy_controller);
        tasks.spawn("pool controller", pool_controller);
        tasks.spawn("health engine", health_engine.run(shutdown.clone()));
        tasks.spawn_job("garbage collector", garbage_collector.run(shutdown));
        spawn_until_shutdown(tasks, "watch of provider credentials", credentials_watch);
    }
}
