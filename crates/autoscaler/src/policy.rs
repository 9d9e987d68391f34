//! Builds the policy that applies to an AutoScaler now, which is its spec in the form that `crates/scaling` needs.
//!
//! It depends on the time because of *floors*, which raise the minimum of replicas on a schedule. A *boost* is a floor that
//! applies once, until a given time.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::policy::{InvalidValue, build_policy};
use jiff::Timestamp;
use kube::ResourceExt;
use scaling::Policy;

use super::schedule;

/// Why an AutoScaler cannot be evaluated.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum InvalidSpec {
    #[error(transparent)]
    Value(#[from] InvalidValue),
    #[error(
        "maxReplicas is {found}, and the operator allows {limit}: an administrator can raise --max-replicas-limit"
    )]
    TooManyReplicas { found: u32, limit: u32 },
}

/// The annotation that lets a workload above `maxReplicas` be reduced although metrics fail. It applies only while its value
/// equals the AutoScaler's `metadata.generation`.
const CONVERGE_NOW: &str = "autoscale.example.com/converge-now";

/// Builds the policy that applies now. Invalid floors are skipped, and [`find_invalid_floors`] reports them.
pub(super) fn build(
    scaler: &AutoScaler,
    max_replicas_limit: u32,
    now: Timestamp,
) -> Result<Policy, InvalidSpec> {
    let spec = &scaler.spec;
    if spec.max_replicas > max_replicas_limit {
        return Err(InvalidSpec::TooManyReplicas {
            found: spec.max_replicas,
            limit: max_replicas_limit,
        });
    }
    let generation = scaler.metadata.generation.unwrap_or_default();
    let mut policy = build_policy(spec, generation.unsigned_abs())?;
    policy.floor = spec
        .boost
        .as_ref()
        .filter(|boost| now < boost.until.0)
        .map(|boost| boost.min_replicas);
    for floor in &spec.floors {
        if schedule::is_active(floor, now) == Ok(true) {
            policy.floor = policy.floor.max(Some(floor.min_replicas));
        }
    }
    let converge = scaler.annotations().get(CONVERGE_NOW);
    policy.converge =
        converge.is_some_and(|for_generation| *for_generation == generation.to_string());
    Ok(policy)
}

/// What is wrong with each floor that cannot be used. The API server knows neither time zones nor cron expressions.
pub(super) fn find_invalid_floors(scaler: &AutoScaler) -> Vec<String> {
    scaler
        .spec
        .floors
        .iter()
        .enumerate()
        .filter_map(|(index, floor)| {
            let error = schedule::parse(floor).err()?;
            Some(format!("floors[{index}] is skipped: {error}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::scaler;

    #[test]
    fn the_highest_floor_that_applies_now_counts() {
        let floor = |replicas: u32, schedule: &str| json!({"minReplicas": replicas, "schedule": schedule, "durationSeconds": 3600});
        let floors = json!([floor(5, "0 8 * * *"), floor(7, "30 8 * * *")]);
        let boost = json!({"minReplicas": 9, "until": "2026-01-01T08:50:00Z"});
        let mut scaler = scaler(&json!({"maxReplicas": 20, "floors": floors, "boost": boost}));
        for (time, floor) in [
            ("2026-01-01T08:49:59Z", Some(9)),
            ("2026-01-01T08:50:00Z", Some(7)),
            ("2026-01-01T09:10:00Z", Some(7)),
            ("2026-01-01T09:30:00Z", None),
        ] {
            let policy = build(&scaler, 1000, time.parse().unwrap()).unwrap();
            assert_eq!(policy.floor, floor, "{time}");
        }
        // An invalid floor is reported, and the other floor still applies.
        scaler.spec.floors[0].schedule = "* * * *".into();
        let policy = build(&scaler, 1000, "2026-01-01T08:55:00Z".parse().unwrap());
        assert_eq!(policy.unwrap().floor, Some(7));
        let [problem] = find_invalid_floors(&scaler).try_into().unwrap();
        assert!(
            problem.starts_with("floors[0] is skipped: the schedule"),
            "{problem}"
        );
        // The operator's limit of 19 is below the `maxReplicas` of 20.
        let error = build(&scaler, 19, Timestamp::UNIX_EPOCH).unwrap_err();
        assert!(
            error.to_string().contains("--max-replicas-limit"),
            "{error}"
        );
    }

    #[test]
    fn the_annotation_to_converge_holds_for_one_generation() {
        let mut scaler = scaler(&json!({}));
        scaler.metadata.generation = Some(3);
        for (value, converge) in [("3", true), ("2", false), ("true", false)] {
            scaler
                .annotations_mut()
                .insert(CONVERGE_NOW.into(), value.into());
            let policy = build(&scaler, 1000, Timestamp::UNIX_EPOCH).unwrap();
            assert_eq!(policy.converge, converge, "{value}");
        }
    }
}
