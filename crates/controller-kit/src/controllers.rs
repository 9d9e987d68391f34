//! Builds a controller on a shared watch, and wraps its `reconcile`.

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use kube::Resource;
use kube::runtime::Controller;
use kube::runtime::controller::{Action, Config, Error};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::reconcile_metrics::ReconcileMetrics;
use crate::watch::{Change, SharedWatch};

/// What all controllers share.
pub struct Controllers {
    pub metrics: ReconcileMetrics,
    /// How many objects of a kind are reconciled at once.
    pub concurrency: u16,
    pub shutdown: CancellationToken,
}

impl Controllers {
    /// A controller that reconciles each object that is created or changed, and forgets each one
    /// that is deleted.
    pub fn controller<K>(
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
pub fn measure<K, C, E, F>(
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
pub fn skip_unreadable<K, C, E>(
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
pub fn log_result<K, E>(result: PassResult<K, E>) -> impl Future<Output = ()>
where
    K: Resource<DynamicType = ()>,
    E: std::error::Error + 'static,
{
    if let Err(error) = result {
        tracing::debug!(error = %runtime_kit::chain(&error), "pass ended with an error");
    }
    ready(())
}
