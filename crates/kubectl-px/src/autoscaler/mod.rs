//! `kubectl px autoscaler`: explains and changes AutoScalers, and creates them from
//! HorizontalPodAutoscalers. This file has the subcommands, and implements `pause`, `resume` and
//! `boost`. A *boost* raises the minimum of replicas for some time.

mod hpa;
mod import;
mod waiting_leases;
pub(crate) mod why;

use std::process::ExitCode;
use std::time::Duration;

use crawl_api::autoscale::AUTOSCALE_GROUP;
use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerSpec, Boost};
use crawl_api::conditions::api_time;
use kube::api::{ListParams, Patch};
use kube::{Api, ResourceExt};
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use self::import::Import;
use crate::duration::parse_timeout;
use crate::error::Error;
use crate::session::{AUTOSCALERS, KubeFlags, Session, patch_params};
use crate::terminal::{exit_code, print};

const WHY_EXAMPLES: &str = "\
Examples:
  # Find out why a workload has its number of replicas
  kubectl px autoscaler why shop";

const PAUSE_EXAMPLES: &str = "\
Examples:
  # Keep the replicas as they are, and change them by hand
  kubectl px autoscaler pause shop
  kubectl scale deployment shop --replicas 12";

const RESUME_EXAMPLES: &str = "\
Examples:
  # Let the replicas follow the metrics again
  kubectl px autoscaler resume shop";

const BOOST_EXAMPLES: &str = "\
Examples:
  # Keep at least 20 replicas during a campaign
  kubectl px autoscaler boost shop --min 20 --for 2h

  # End it early
  kubectl px autoscaler boost shop --end";

const IMPORT_EXAMPLES: &str = "\
Examples:
  # Show an AutoScaler that does what an HPA does
  kubectl px autoscaler import hpa/shop > shop.yaml

  # The same for pods that need two minutes to start
  kubectl px autoscaler import hpa/shop --ready-after 2m > shop.yaml

  # See how it would have scaled in the last 7 days
  kubectl px autoscaler import hpa/shop --prometheus-url http://localhost:9090 > shop.yaml

  # Create it. It is a dry run, so the HPA goes on
  kubectl px autoscaler import hpa/shop --create";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AutoscalerCommand {
    /// Tell why a workload has its number of replicas.
    ///
    /// You can also name the pool or the workload, if only one AutoScaler scales it.
    #[command(after_help = WHY_EXAMPLES)]
    Why(Box<Selected>),
    /// Keep the replicas as they are.
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(Box<Selected>),
    /// Let the replicas follow the metrics again.
    #[command(after_help = RESUME_EXAMPLES)]
    Resume(Box<Selected>),
    /// Keep more replicas for some time, for a load that you expect.
    #[command(after_help = BOOST_EXAMPLES)]
    Boost(Box<BoostFlags>),
    /// Create an AutoScaler from a HorizontalPodAutoscaler (HPA).
    ///
    /// Prints it, with a MetricProfile for each metric. The HPA does not change.
    #[command(after_help = IMPORT_EXAMPLES)]
    Import(Box<Import>),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Selected {
    /// Name of the AutoScaler.
    #[arg(value_name = "AUTOSCALER")]
    name: String,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct BoostFlags {
    #[command(flatten)]
    selected: Selected,

    /// The lowest number of replicas.
    #[arg(long, value_name = "REPLICAS", required_unless_present = "end")]
    min: Option<u32>,

    /// How long it applies, for example 30m or 12h.
    #[arg(long = "for", value_name = "DURATION", required_unless_present = "end", allow_hyphen_values = true, value_parser = parse_timeout)]
    duration: Option<u32>,

    /// End it now.
    #[arg(long, conflicts_with_all = ["min", "duration"])]
    end: bool,
}

impl AutoscalerCommand {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(match self {
            Self::Why(selected) => selected.explain().await,
            Self::Pause(selected) => {
                let unchanged = |spec: &AutoScalerSpec| spec.paused.then_some("already paused");
                selected
                    .change(&json!({"paused": true}), unchanged, describe_pause)
                    .await
            },
            Self::Resume(selected) => {
                let unchanged = |spec: &AutoScalerSpec| (!spec.paused).then_some("not paused");
                selected
                    .change(&json!({"paused": false}), unchanged, describe_resume)
                    .await
            },
            Self::Boost(flags) => flags.boost().await,
            Self::Import(import) => import.run().await,
        })
    }
}

impl Selected {
    async fn explain(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let scaler = match session.get(&self.name).await {
            Err(error) if error.is_object_missing() => {
                let of_target = Box::pin(only_scaler_of(&session, &self.name)).await;
                of_target.ok_or(error)?
            },
            scaler => scaler?,
        };
        let pending = Box::pin(waiting_leases::list(&session, &scaler)).await;
        print(&why::render(&scaler, &pending, SystemClock::new().now()))
    }

    /// Merges `spec` into the spec of the AutoScaler, and prints the text that `describe` makes
    /// from the changed object. If `unchanged` returns words for the present spec, it only prints those.
    async fn change(
        &self,
        spec: &Value,
        unchanged: impl Fn(&AutoScalerSpec) -> Option<&'static str>,
        describe: impl Fn(&AutoScaler) -> String,
    ) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let before: AutoScaler = session.get(&self.name).await?;
        if let Some(words) = unchanged(&before.spec) {
            return print(&format!("{} {words}\n", qualified_name(&before)));
        }
        let api: Api<AutoScaler> = session.api();
        let params = patch_params();
        let patch = Patch::Merge(json!({"spec": spec}));
        let changed = session.request_for(AUTOSCALERS, "patch", async || {
            api.patch(&self.name, &params, &patch).await
        });
        let changed = session.for_object::<AutoScaler, _>(&self.name, changed);
        print(&describe(&changed.await?))
    }
}

impl BoostFlags {
    async fn boost(&self) -> Result<(), Error> {
        let now = SystemClock::new().now();
        let boost = self.min.zip(self.duration).map(|(min_replicas, seconds)| {
            let until = now + Duration::from_secs(seconds.into());
            Boost {
                min_replicas,
                until: api_time(until),
            }
        });
        // With --end there is no boost, and the null in the merge patch removes the field.
        let spec = json!({ "boost": boost });
        let unchanged = |spec: &AutoScalerSpec| {
            let is_boosted = spec.boost.as_ref().is_some_and(|it| it.until.0 > now);
            (self.end && !is_boosted).then_some("not boosted")
        };
        self.selected.change(&spec, unchanged, describe_boost).await
    }
}

/// The AutoScaler whose target has this name, if the session's namespace has exactly one.
async fn only_scaler_of(session: &Session, target: &str) -> Option<AutoScaler> {
    let listed = session.list::<AutoScaler>(&ListParams::default()).await;
    let mut scalers = listed.ok()?.readable;
    scalers.retain(|scaler| scaler.spec.target_ref.name == target);
    scalers.pop().filter(|_| scalers.is_empty())
}

/// The name that kubectl prints.
fn qualified_name(scaler: &AutoScaler) -> String {
    format!("autoscaler.{AUTOSCALE_GROUP}/{}", scaler.name_any())
}

fn workload(scaler: &AutoScaler) -> String {
    let target = &scaler.spec.target_ref;
    format!("{} {}", target.kind, target.name)
}

fn describe_pause(scaler: &AutoScaler) -> String {
    format!(
        "{} paused\n{} keeps its replicas. You can change them by hand.\n",
        qualified_name(scaler),
        workload(scaler)
    )
}

fn describe_resume(scaler: &AutoScaler) -> String {
    let effect = if scaler.spec.dry_run {
        "This is a dry run, so the replicas do not change."
    } else {
        FOLLOWS_METRICS
    };
    format!("{} resumed\n{effect}\n", qualified_name(scaler))
}

/// The sentences for the end of a pause or a boost. Any change of the spec makes the AutoScaler
/// observe the metrics for a full stabilization window again.
const FOLLOWS_METRICS: &str = "The replicas follow the metrics. None are removed before these have been observed for a \
                               full window.";

fn describe_boost(scaler: &AutoScaler) -> String {
    let name = qualified_name(scaler);
    let Some(boost) = &scaler.spec.boost else {
        return format!("{name} no longer boosted\n{FOLLOWS_METRICS}\n");
    };
    let problem = if scaler.spec.paused {
        " But the AutoScaler is paused, so the replicas do not change."
    } else if scaler.spec.dry_run {
        " But this is a dry run, so the replicas do not change."
    } else {
        ""
    };
    let replicas = boost.min_replicas;
    let until = boost.until.0;
    let workload = workload(scaler);
    format!(
        "{name} boosted\n{workload} needs at least {replicas} replicas until {until}.{problem}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scaler(fields: &Value) -> AutoScaler {
        let mut spec = json!({
            "targetRef": {"name": "shop"},
            "minReplicas": 2,
            "maxReplicas": 20,
            "metrics": [],
        });
        let spec_fields = spec.as_object_mut().expect("an object");
        spec_fields.extend(fields.as_object().expect("an object").clone());
        AutoScaler::new("shop", serde_json::from_value(spec).expect("a spec"))
    }

    #[test]
    fn each_change_says_what_happens_to_the_replicas() {
        let boost = json!({"minReplicas": 20, "until": "2026-12-24T12:00:00Z"});
        for (text, result, effect) in [
            (
                describe_pause(&scaler(&json!({"paused": true}))),
                "paused",
                "Deployment shop keeps its replicas. You can change them by hand.",
            ),
            (
                describe_resume(&scaler(&json!({}))),
                "resumed",
                FOLLOWS_METRICS,
            ),
            (
                describe_resume(&scaler(&json!({"dryRun": true}))),
                "resumed",
                "This is a dry run, so the replicas do not change.",
            ),
            (
                describe_boost(&scaler(&json!({"boost": boost}))),
                "boosted",
                "Deployment shop needs at least 20 replicas until 2026-12-24T12:00:00Z.",
            ),
            (
                describe_boost(&scaler(&json!({"boost": boost, "paused": true}))),
                "boosted",
                "Deployment shop needs at least 20 replicas until 2026-12-24T12:00:00Z. But the AutoScaler is paused, so \
                 the replicas do not change.",
            ),
            (
                describe_boost(&scaler(&json!({}))),
                "no longer boosted",
                FOLLOWS_METRICS,
            ),
        ] {
            let name = "autoscaler.autoscale.example.com/shop";
            assert_eq!(text, format!("{name} {result}\n{effect}\n"));
        }
    }
}
