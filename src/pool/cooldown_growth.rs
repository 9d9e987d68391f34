//! Decides whether an AutoScaler adds members to a pool when its exits are in cooldown. Pure.
//!
//! lease-apiserver knows no AutoScalers. It reads the answer from the status of the pool, so that it does not tell clients
//! to wait for the end of a cooldown while new proxies are on their way.

use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerSpec, ScaleDirection};
use crawl_api::autoscale::conditions::READY;
use crawl_api::conditions;
use crawl_api::pool::ProxyPool;
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};

use super::member::Readiness;
use super::rollout::Rollout;
use super::state::PoolState;

/// The pool that an AutoScaler scales, if its workload is one.
pub(crate) fn pool_of_scaler(scaler: &AutoScaler) -> Option<ObjectRef<ProxyPool>> {
    let target = &scaler.spec.target_ref;
    let pool = ObjectRef::new(&target.name).within(&scaler.namespace()?);
    (target.kind == ProxyPool::kind(&())).then_some(pool)
}

/// Up to how many replicas an AutoScaler raises the pool for cooldowns, or `None` if none does.
pub(super) fn max_replicas(pool: &ProxyPool, scalers: &[Arc<AutoScaler>]) -> Option<usize> {
    let reference = ObjectRef::from_obj(pool);
    let grows = |scaler: &&Arc<AutoScaler>| {
        let AutoScalerSpec {
            metrics,
            paused,
            dry_run,
            paused_direction,
            ..
        } = &scaler.spec;
        let counts_cooldowns = metrics.iter().any(|metric| {
            let mut pools = metric.pool_ref.iter();
            metric.count_cooldown == Some(true) && pools.any(|it| it.name == reference.name)
        });
        let mut status = scaler.status.iter();
        counts_cooldowns
            && !(*paused || *dry_run || *paused_direction == Some(ScaleDirection::Up))
            && status.any(|status| conditions::is_true(&status.conditions, READY))
            && pool_of_scaler(scaler).as_ref() == Some(&reference)
    };
    let scaler = scalers.iter().find(grows)?;
    scaler.spec.max_replicas.try_into().ok()
}

/// Whether a lease that finds all exits in cooldown can expect a further one.
pub(super) fn grows_for_cooldowns(state: &PoolState, rollout: &Rollout) -> bool {
    let members = state.members.iter();
    let ready = members.filter(|member| member.readiness == Readiness::Ready);
    let has_room = state.headroom.members > 0 || !state.surplus.is_empty();
    state
        .max_replicas_for_cooldowns
        .is_some_and(|max| (state.replicas < max && has_room) || ready.count() < rollout.desired)
}
