//! Runs the controllers of Proxies and of pools, and defines what starts their passes.

use std::sync::Arc;

use controller_kit::controllers::{Controllers, log_result, measure, skip_unreadable};
use controller_kit::watch::SharedWatch;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use futures::{Stream, StreamExt};
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use crate::{pool, proxy};

/// Runs the controller of Proxies. A pass over a Proxy starts when it changes and when
/// `triggers` names it. While it waits for a limit of its pool, a pass also starts when the
/// pool changes.
pub(crate) fn run_proxies<S>(
    controllers: &Controllers,
    proxies: &SharedWatch<Proxy>,
    pools: &SharedWatch<ProxyPool>,
    ctx: Arc<proxy::Context>,
    triggers: S,
) -> impl Future<Output = ()> + Send + use<S>
where
    S: Stream<Item = ObjectRef<Proxy>> + Send + 'static,
{
    let forget = {
        let ctx = Arc::clone(&ctx);
        move |proxy: &Proxy| ctx.forget(&proxy.uid().unwrap_or_default())
    };
    let context = Arc::clone(&ctx);
    controllers
        .controller(proxies, controllers.concurrency, forget)
        .watches_shared_stream(pools.touched_objects(), move |pool| {
            context.members_to_wake(&pool)
        })
        .reconcile_on(triggers)
        .run(
            skip_unreadable(
                proxies.clone(),
                measure(controllers.metrics.clone(), "proxy", proxy::reconcile),
            ),
            proxy::error_policy,
            ctx,
        )
        .for_each(log_result)
}

/// Runs the controller of ProxyPools. A pass over a pool starts when it, one of its members
/// or one of its fallback pools changes, and when `triggers` name it.
pub(crate) fn run_pools<S>(
    controllers: &Controllers,
    proxies: &SharedWatch<Proxy>,
    pools: &SharedWatch<ProxyPool>,
    ctx: Arc<pool::Context>,
    triggers: S,
) -> impl Future<Output = ()> + Send + use<S>
where
    S: Stream<Item = ObjectRef<ProxyPool>> + Send + 'static,
{
    let forget = {
        let ctx = Arc::clone(&ctx);
        move |pool: &ProxyPool| ctx.forget(&pool.uid().unwrap_or_default())
    };
    let all_pools = pools.store();
    controllers
        .controller(pools, controllers.concurrency, forget)
        .watches_shared_stream(proxies.touched_objects(), |proxy| pool::pool_of(&proxy))
        .watches_shared_stream(pools.touched_objects(), move |fallback| {
            pool::pools_falling_back_to(&all_pools, &fallback)
        })
        .reconcile_on(triggers)
        .run(
            skip_unreadable(
                pools.clone(),
                measure(controllers.metrics.clone(), "pool", pool::reconcile),
            ),
            pool::error_policy,
            ctx,
        )
        .for_each(log_result)
}
