//! Decides whether an AutoScaler adds members to a pool when its exits are in cooldown.
//!
//! The answer becomes the pool's `status.growsForCooldowns`. lease-apiserver, which does not watch
//! AutoScalers, reads it there, so that it does not tell clients to wait for the end of a cooldown
//! while new proxies are on their way.

use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerSpec, ScaleDirection};
use crawl_api::autoscale::conditions::{READY, REASON_REPLICAS_CONTESTED};
use crawl_api::conditions;
use crawl_api::pool::ProxyPool;
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};

use super::member::Readiness;
use super::rollout::Rollout;
use super::state::PoolState;

/// The pool that an AutoScaler scales, or `None` if it scales another kind of object.
pub(crate) fn pool_of_scaler(scaler: &AutoScaler) -> Option<ObjectRef<ProxyPool>> {
    let target = &scaler.spec.target_ref;
    let pool = ObjectRef::new(&target.name).within(&scaler.namespace()?);
    (target.kind == ProxyPool::kind(&())).then_some(pool)
}

/// Whether an AutoScaler's status says that it can add replicas. That includes one that is not
/// ready only because somebody else changes the replicas too.
fn can_add_replicas(scaler: &AutoScaler) -> bool {
    let status = scaler.status.as_ref();
    let ready = status.and_then(|status| conditions::find(&status.conditions, READY));
    ready.is_some_and(|ready| ready.status == "True" || ready.reason == REASON_REPLICAS_CONTESTED)
}

/// The `maxReplicas` of the AutoScaler that adds members to this pool when its exits are in
/// cooldown, or `None` if no AutoScaler does that at present.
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
            metric.count_cooldown == Some(true)
                && metric.pool_ref.iter().any(|it| it.name == reference.name)
        });
        let is_held_back = *paused || *dry_run || *paused_direction == Some(ScaleDirection::Up);
        let may_grow = !is_held_back && can_add_replicas(scaler);
        counts_cooldowns && may_grow && pool_of_scaler(scaler).as_ref() == Some(&reference)
    };
    let scaler = scalers.iter().find(grows)?;
    scaler.spec.max_replicas.try_into().ok()
}

/// Whether a lease that finds all exits in cooldown can expect the pool to get another member.
pub(super) fn grows_for_cooldowns(state: &PoolState, rollout: &Rollout) -> bool {
    let ready = state
        .members
        .iter()
        .filter(|member| member.readiness == Readiness::Ready);
    let has_room = state.headroom.members > 0 || !state.surplus.is_empty();
    let Some(max_replicas) = state.max_replicas_for_cooldowns else {
        return false;
    };
    let can_grow = state.replicas < max_replicas && has_room;
    let awaits_members = ready.count() < rollout.desired;
    can_grow || awaits_members
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_conflict_lets_an_autoscaler_that_is_not_ready_add_replicas() {
        for (reason, can_add) in [("ReplicasContested", true), ("BindingConflict", false)] {
            let scaler = json!({
                "metadata": {"name": "eu"},
                "spec": {"targetRef": {"name": "eu"}, "minReplicas": 1, "maxReplicas": 3, "metrics": []},
                "status": {"conditions": [{
                    "type": "Ready", "status": "False", "reason": reason, "message": "", "lastTransitionTime": "1970-01-01T00:00:00Z",
                }]},
            });
            let scaler = serde_json::from_value(scaler).unwrap();
            assert_eq!(can_add_replicas(&scaler), can_add, "{reason}");
        }
    }
}
