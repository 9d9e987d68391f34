//! Decides what one reconcile, or *pass*, of an AutoScaler does.
//!
//! Before it may scale a workload, an AutoScaler reserves it with a ScaleBinding. A dry run needs none.

use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use scaling::Policy;

use super::error::Obstacle;
use super::ownership::Ownership;
use super::policy::InvalidSpec;
use super::target::{Lookup, Target};

/// What a pass knows about an AutoScaler and its workload.
pub(super) struct State<'a> {
    pub(super) scaler: &'a AutoScaler,
    pub(super) policy: Result<Policy, InvalidSpec>,
    /// The workload, or why it cannot be read.
    pub(super) lookup: &'a Lookup,
    pub(super) ownership: Ownership,
    /// Whether others keep changing the replicas.
    pub(super) is_contested: bool,
    /// Why the workload keeps one replica although `minReplicas` is 0.
    pub(super) zero_obstacle: Option<Obstacle>,
    /// Why the last attempt to reserve or to scale the workload has failed.
    pub(super) failure: Option<Obstacle>,
}

impl State<'_> {
    pub(super) fn target(&self) -> Option<&Target> {
        match self.lookup {
            Lookup::Found(target) => Some(target),
            Lookup::Unavailable(_) => None,
        }
    }
}

/// The one thing that a pass does.
#[derive(Debug)]
pub(super) enum Action<'a> {
    Nothing,
    /// Reserve the workload.
    Bind,
    /// Delete the own ScaleBinding with this UID, because a dry run reserves nothing.
    Unbind(&'a str),
    /// Delete the ScaleBinding of an AutoScaler that no longer exists.
    DeleteOrphan(&'a Arc<ScaleBinding>),
    /// Read the metrics if the poll interval is over, and change the replicas if the decision says so.
    Evaluate(&'a Policy, &'a Target),
}

/// Chooses the action. The ScaleBinding is put right first, even while the AutoScaler is paused.
pub(super) fn plan<'a>(state: &'a State<'a>) -> Action<'a> {
    let (Ok(policy), Some(target)) = (&state.policy, state.target()) else {
        return Action::Nothing;
    };
    let spec = &state.scaler.spec;
    match &state.ownership {
        Ownership::Own(binding) if spec.dry_run => Action::Unbind(binding),
        Ownership::Free if !spec.dry_run => Action::Bind,
        Ownership::Orphaned(binding) if !spec.dry_run => Action::DeleteOrphan(binding),
        _ if spec.paused => Action::Nothing,
        _ if spec.dry_run => Action::Evaluate(policy, target),
        Ownership::Own(_) => Action::Evaluate(policy, target),
        Ownership::Free | Ownership::Orphaned(_) | Ownership::Other(_) | Ownership::Hpa(_) => {
            Action::Nothing
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::policy;
    use crate::testing::{scaler, target};

    /// The action for a spec with these fields.
    fn action(fields: &serde_json::Value, ownership: Ownership) -> String {
        let scaler = scaler(fields);
        let state = State {
            scaler: &scaler,
            policy: policy::build(&scaler, 10, jiff::Timestamp::UNIX_EPOCH),
            lookup: &Lookup::Found(target(2, 2)),
            ownership,
            is_contested: false,
            zero_obstacle: None,
            failure: None,
        };
        let action = format!("{:?}", plan(&state));
        action.split('(').next().unwrap().to_owned()
    }

    #[test]
    fn only_the_owner_and_dry_runs_evaluate_and_a_dry_run_reserves_nothing() {
        let own = || Ownership::Own("b".into());
        let other = || Ownership::Other("a".into());
        let active = json!({});
        let dry = json!({"dryRun": true});
        let paused = json!({"paused": true});
        let paused_dry = json!({"paused": true, "dryRun": true});
        for (fields, ownership, expected) in [
            (&active, Ownership::Free, "Bind"),
            (&active, own(), "Evaluate"),
            (&active, other(), "Nothing"),
            (&active, Ownership::Hpa("h".into()), "Nothing"),
            (&dry, Ownership::Free, "Evaluate"),
            (&dry, own(), "Unbind"),
            (&dry, other(), "Evaluate"),
            (&dry, Ownership::Hpa("h".into()), "Evaluate"),
            (&paused, Ownership::Free, "Bind"),
            (&paused, own(), "Nothing"),
            (&paused_dry, Ownership::Free, "Nothing"),
        ] {
            let case = format!("{fields} {ownership:?}");
            assert_eq!(action(fields, ownership), expected, "{case}");
        }
    }
}
