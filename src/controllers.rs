//! Runs the controllers, and defines what starts their passes.
//!
//! A pass is one call of `reconcile` for one object. The modules `proxy`, `pool` and `autoscale` implement it.

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::runtime::Controller;
use kube::runtime::controller::{Action, Config, Error};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::metrics::ReconcileMetrics;
use crate::watch::{Change, SharedWatch};
use crate::{autoscale, pool, proxy};

/// The concurrency that lets any number of passes run at once.
const UNLIMITED: u16 = 0;

/// What all controllers share.
pub struct Controllers {
    pub metrics: ReconcileMetrics,
    /// How many objects of a kind are reconciled at once.
    pub concurrency: u16,
    pub shutdown: CancellationToken,
}

impl Controllers {
    /// Runs the controller of Proxies. A pass over a Proxy starts when it changes and when
    /// `triggers` names it. While it waits for a limit of its pool, a pass also starts when the
    /// pool changes.
    pub fn run_proxies<S>(
        &self,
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
        self.controller(proxies, self.concurrency, forget)
            .watches_shared_stream(pools.touched_objects(), move |pool| {
                context.members_to_wake(&pool)
            })
            .reconcile_on(triggers)
            .run(
                skip_unreadable(
                    proxies.clone(),
                    measure(self.metrics.clone(), "proxy", proxy::reconcile),
                ),
                proxy::error_policy,
                ctx,
            )
            .for_each(log_result)
    }

    /// Runs the controller of ProxyPools. A pass over a pool starts when it, one of its members
    /// or one of its fallback pools changes, and when `triggers` name it.
    pub fn run_pools<S>(
        &self,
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
        self.controller(pools, self.concurrency, forget)
            .watches_shared_stream(proxies.touched_objects(), |proxy| pool::pool_of(&proxy))
            .watches_shared_stream(pools.touched_objects(), move |fallback| {
                pool::pools_falling_back_to(&all_pools, &fallback)
            })
            .reconcile_on(triggers)
            .run(
                skip_unreadable(
                    pools.clone(),
                    measure(self.metrics.clone(), "pool", pool::reconcile),
                ),
                pool::error_policy,
                ctx,
            )
            .for_each(log_result)
    }

    /// Runs the controller of AutoScalers. A pass over an AutoScaler starts when it changes, when a
    /// related `ScaleBinding` or `HorizontalPodAutoscaler` changes, and when a lease begins to wait
    /// for its pool.
    pub fn run_autoscalers(
        &self,
        scalers: &SharedWatch<AutoScaler>,
        bindings: &SharedWatch<ScaleBinding>,
        hpas: &SharedWatch<HorizontalPodAutoscaler>,
        ctx: Arc<autoscale::Context>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let forget = {
            let ctx = Arc::clone(&ctx);
            move |scaler: &AutoScaler| ctx.forget(scaler)
        };
        let of_binding = scalers.store();
        let of_hpa = scalers.store();
        // Without a limit, metric sources that hang delay only the AutoScalers that use them.
        self.controller(scalers, UNLIMITED, forget)
            .watches_shared_stream(bindings.touched_objects(), move |binding| {
                autoscale::scalers_of_binding(&of_binding, &binding)
            })
            .watches_shared_stream(hpas.touched_objects(), move |hpa| {
                autoscale::scalers_of_hpa(&of_hpa, &hpa)
            })
            .reconcile_on(autoscale::scalers_of_waiting_leases(scalers, &ctx))
            .run(
                skip_unreadable(
                    scalers.clone(),
                    measure(self.metrics.clone(), "autoscaler", autoscale::reconcile),
                ),
                autoscale::error_policy,
                ctx,
            )
            .for_each(log_result)
    }

    /// A controller that reconciles each object that is created or changed, and forgets each one
    /// that is deleted.
    fn controller<K>(
        &self,
        watch: &SharedWatch<K>,
        concurrency: u16,
        forget: impl Fn(&K) + Send + 'static,
    ) -> Controller<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
        K: Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    {
        let applied = watch.changes().filter_map(move |change| {
            ready(match change {
                Change::Applied(object) => Some(object),
                Change::Deleted(object) => {
                    forget(&object);
                    None
                },
            })
        });
        Controller::for_shared_stream(applied, watch.store())
            .with_config(Config::default().concurrency(concurrency))
            .graceful_shutdown_on(self.shutdown.clone().cancelled_owned())
    }
}

/// Wraps `reconcile` so that its passes are counted and timed.
fn measure<K, C, E, F>(
    metrics: ReconcileMetrics,
    controller: &'static str,
    reconcile: impl Fn(Arc<K>, Arc<C>) -> F,
) -> impl Fn(Arc<K>, Arc<C>) -> BoxFuture<'static, Result<Action, E>>
where
    F: Future<Output = Result<Action, E>> + Send + 'static,
    E: Send + 'static,
{
    move |object, ctx| {
        let metrics = metrics.clone();
        let pass = reconcile(object, ctx);
        async move { metrics.observe(controller, pass).await }.boxed()
    }
}

/// Wraps `reconcile` so that it skips objects that could be decoded only in part. Writing one back
/// would lose the other part.
fn skip_unreadable<K, C, E>(
    watch: SharedWatch<K>,
    reconcile: impl Fn(Arc<K>, Arc<C>) -> BoxFuture<'static, Result<Action, E>>,
) -> impl Fn(Arc<K>, Arc<C>) -> BoxFuture<'static, Result<Action, E>>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    E: Send + 'static,
{
    move |object, ctx| {
        if watch.is_readable(&object) {
            reconcile(object, ctx)
        } else {
            ready(Ok(Action::await_change())).boxed()
        }
    }
}

type PassResult<K, E> = Result<(ObjectRef<K>, Action), Error<E, watcher::Error>>;

/// Logs errors only at debug level, because the error policies of the controllers log them too.
fn log_result<K, E>(result: PassResult<K, E>) -> impl Future<Output = ()>
where
    K: Resource<DynamicType = ()>,
    E: std::error::Error + 'static,
{
    if let Err(error) = result {
        tracing::debug!(error = %runtime_kit::chain(&error), "pass ended with an error");
    }
    ready(())
}
