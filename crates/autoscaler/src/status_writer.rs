//! Writes the status of an AutoScaler: important changes at once, and details at most once a minute.
//!
//! The status also stores the memory of the *engine* in `crates/scaling`: its recent changes of the replicas, and its observations
//! of the load. That is one opaque string, so that it can change without changing the API. It is written only with a change of the
//! replicas and when the operator's leader changes, so an idle AutoScaler costs no writes.
//!
//! There are three kinds of writes: `write_changes` just before the replicas are changed, `write` at the end of each reconcile, and
//! `hand_over` when the process stops. Only the last includes the observations.

use std::borrow::Cow;
use std::time::Duration;

use controller_kit::{patch_params, post_params};
use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerStatus, PoolNeed};
use crawl_api::autoscale::conditions as c;
use crawl_api::conditions;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use scaling::Memory;
use serde_json::json;

use super::context::Context;
use super::error::Error;
use super::in_memory_state::InMemoryState;
use super::plan::State;
use super::status::compute_status;
use super::target::Written;

/// The shortest time between two writes that change only details, such as the value of a metric.
const DETAILS_INTERVAL: Duration = Duration::from_mins(1);

/// The same if the need of a pool has changed. Its owner compares that with the leases that exist now.
const NEED_INTERVAL: Duration = Duration::from_secs(4);

/// Writes the status of one AutoScaler during one reconcile.
pub(super) struct StatusWriter<'a> {
    ctx: &'a Context,
    /// The AutoScaler as the API server has it after the last write.
    stored: Cow<'a, AutoScaler>,
}

impl<'a> StatusWriter<'a> {
    pub(super) const fn new(ctx: &'a Context, scaler: &'a AutoScaler) -> Self {
        let stored = Cow::Borrowed(scaler);
        Self { ctx, stored }
    }

    /// Stores the engine's record of its changes of the replicas in `status.memory`. Fails if the AutoScaler has changed since it was read.
    pub(super) async fn write_changes(&mut self, engine: &Memory) -> Result<(), Error> {
        let mut status = self.stored.status.clone().unwrap_or_default();
        status.memory = serialize_changes(engine);
        self.replace(status).await
    }

    /// Computes the status, writes it if it has changed, and publishes events for changed conditions. `written` is the result of
    /// changing the replicas, if this reconcile has tried that.
    pub(super) async fn write(
        &mut self,
        state: &State<'_>,
        memory: &mut InMemoryState,
        written: Option<&Written>,
    ) -> Result<(), Error> {
        let ctx = self.ctx;
        let now = ctx.clock.now();
        let elapsed = ctx.clock.elapsed();
        let before = self.stored.status.clone().unwrap_or_default();

        // Builds the new status, with what the engine and the forecasts have to store.
        let mut status = compute_status(&before, state, memory.evaluation.as_ref(), written, now);
        // The observations that the previous leader has stored are outdated after our first evaluation.
        let replaces_predecessor = memory.has_predecessor && memory.evaluation.is_some();
        if written.is_some() || replaces_predecessor {
            status.memory = serialize_changes(&memory.engine);
        }
        let stores_forecasts =
            state.scaler.spec.effective_forecast().is_some() && memory.forecasters.is_due(elapsed);
        if stores_forecasts {
            status.forecast_history = memory.forecasters.serialize();
        }
        // The metrics follow the new status even if its write waits.
        ctx.metrics.set_status(state.scaler, &status);

        let interval = if needs(&before).eq(needs(&status)) {
            DETAILS_INTERVAL
        } else {
            NEED_INTERVAL
        };
        let was_written_recently = memory
            .status_written
            .is_some_and(|last| elapsed.saturating_sub(last) < interval);
        let can_wait = was_written_recently
            && !replaces_predecessor
            && differs_only_in_details(&before, &status);
        if can_wait || before == status {
            return Ok(());
        }

        let after = status.conditions.clone();
        self.replace(status).await?;
        // These are noted only after the write has succeeded, so that the next reconcile repeats a failed one.
        memory.status_written = Some(elapsed);
        if stores_forecasts {
            memory.forecasters.mark_stored(elapsed);
        }
        if replaces_predecessor {
            memory.has_predecessor = false;
        }
        ctx.events
            .publish_transitions(
                state.scaler,
                &select_for_events(&before.conditions, &before.conditions),
                &select_for_events(&after, &before.conditions),
            )
            .await;
        Ok(())
    }

    /// Writes a whole status, and keeps the response, whose resourceVersion a second write in this reconcile needs.
    async fn replace(&mut self, status: AutoScalerStatus) -> Result<(), Error> {
        let namespace = self.stored.namespace().unwrap_or_default();
        let api: Api<AutoScaler> = Api::namespaced(self.ctx.client.clone(), &namespace);
        let mut changed = self.stored.as_ref().clone();
        changed.status = Some(status);
        let written = api
            .replace_status(&changed.name_any(), &post_params(), &changed)
            .await;
        self.stored = Cow::Owned(written.map_err(Error::Status)?);
        self.ctx
            .states
            .record_write(&*self.stored, self.stored.resource_version().as_deref());
        Ok(())
    }
}

/// Stores all that the engine and the forecasts remember, for the operator's next leader. It uses a merge patch, which succeeds
/// even if the AutoScaler has changed since it was read.
pub(super) async fn hand_over(
    ctx: &Context,
    scaler: &AutoScaler,
    state: &InMemoryState,
) -> Result<(), kube::Error> {
    let namespace = scaler.namespace().unwrap_or_default();
    let api: Api<AutoScaler> = Api::namespaced(ctx.client.clone(), &namespace);
    let memory = serde_json::to_string(&state.engine).map_err(kube::Error::SerdeError)?;
    let status = json!({"memory": memory, "forecastHistory": state.forecasters.serialize()});
    let patch = Patch::Merge(json!({"status": status}));
    api.patch_status(&scaler.name_any(), &patch_params(), &patch)
        .await
        .map(drop)
}

/// The text for `status.memory`. It leaves out the observations, which would be incomplete after the next evaluation.
fn serialize_changes(engine: &Memory) -> Option<String> {
    let mut changes = engine.clone();
    changes.forget_observations();
    serde_json::to_string(&changes).ok()
}

fn needs(status: &AutoScalerStatus) -> impl Iterator<Item = &PoolNeed> {
    let metrics = status.last_decision.iter().flat_map(|it| &it.metrics);
    metrics.filter_map(|metric| metric.need.as_ref())
}

/// Whether two statuses differ only in details, whose write may wait for [`DETAILS_INTERVAL`].
fn differs_only_in_details(before: &AutoScalerStatus, after: &AutoScalerStatus) -> bool {
    let without_details = |status: &AutoScalerStatus| {
        let mut status = status.clone();
        status.ready_replicas = None;
        status.recommended_replicas = None;
        status.last_decision = None;
        for condition in &mut status.conditions {
            condition.message.clear();
        }
        status
    };
    without_details(before) == without_details(after)
}

/// Selects the conditions whose changes are published as events. A condition that is not in `before` is selected only if it is
/// False, so that a new AutoScaler that works publishes none.
fn select_for_events(conditions: &[Condition], before: &[Condition]) -> Vec<Condition> {
    let types = [
        c::TARGET_AVAILABLE,
        c::METRICS_AVAILABLE,
        c::METRICS_CHECKED,
        c::ABLE_TO_SCALE,
        c::FLOORS_VALID,
    ];
    let has_event = |condition: &&Condition| {
        types.contains(&condition.type_.as_str())
            && (condition.status == "False" || conditions::find(before, &condition.type_).is_some())
    };
    conditions.iter().filter(has_event).cloned().collect()
}
