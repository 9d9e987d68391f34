//! Reads the input of a replay: an AutoScaler, its MetricProfiles, and the recorded load.

mod manifest;

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use crawl_api::autoscale::auto_scaler::{AutoScaler, ScalingMetric};
use crawl_api::autoscale::metric_profile::{EmptyMeaning, MetricKind, MetricProfile};
use crawl_api::autoscale::policy::build_policy;
use crawl_api::autoscale::promql::shortest_safe_window;
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use scaling::Policy;
use scaling::forecast::ForecastSettings;

use crate::args::Args;
use crate::simulation::{Trace, Workload};
use crate::trace_file::{self, Metric, Recording};

/// The size of the largest file that is read. JSON needs up to 40 times its size in memory.
const MAX_FILE_MIB: u64 = 32;
/// The revision of the policy. Any number would do, because the policy never changes during a replay.
const POLICY_REVISION: u64 = 1;

/// An AutoScaler and its recorded load, ready to be simulated.
pub(crate) struct Input {
    pub(crate) name: String,
    pub(crate) policy: Policy,
    pub(crate) forecast: Option<ForecastSettings>,
    pub(crate) trace: Trace,
    pub(crate) workload: Workload,
    /// The names of the metrics, in the order of the policy.
    pub(crate) metrics: Vec<String>,
    /// The names and units of the metrics, as text for the legend of the plot.
    pub(crate) legend: String,
    /// What was read, and warnings about it. Each line ends with a line break.
    pub(crate) summary: String,
    /// When the first value was recorded, if the file has dates.
    pub(crate) start: Option<Timestamp>,
    /// The typical distance of the recorded values.
    pub(crate) step: SignedDuration,
    /// The shortest window for scaling down that is safe with the queries of the MetricProfiles.
    pub(crate) shortest_window: SignedDuration,
}

impl Input {
    /// Reads the files that the command line names.
    pub(crate) fn read(args: &Args) -> anyhow::Result<Self> {
        let path = args.autoscaler.display();
        let unusable = || format!("{path} has no valid AutoScaler");
        let scalers: Vec<AutoScaler> =
            manifest::parse(&read_file(&args.autoscaler)?).with_context(unusable)?;
        let autoscaler = scalers.first().with_context(unusable)?;
        let profiles = args.profile.as_deref().map(read_profiles).transpose()?;
        let mut input = Self::new(
            autoscaler,
            profiles.as_deref(),
            args.ready_after,
            |recording| {
                args.trace.iter().try_for_each(|file| {
                    let name = file.path.display().to_string();
                    trace_file::parse(&read_file(&file.path)?)
                        .and_then(|export| recording.add(&name, file.metric.as_deref(), export))
                        .with_context(|| format!("{name} has no load to replay"))
                })
            },
        )?;
        if scalers.len() > 1 {
            input.summary.extend([format!(
                "Warning: {path} has {} AutoScalers, and only the first, {}, is replayed. For another one, put it into \
                 a file of its own.\n",
                scalers.len(),
                input.name
            )]);
        }
        Ok(input)
    }

    /// Builds the input without files. `answers` are the responses of Prometheus to `query_range`,
    /// each with the name of its metric.
    pub(crate) fn from_answers(
        autoscaler: &AutoScaler,
        profiles: &[MetricProfile],
        answers: &[(&str, String)],
        ready_after: Duration,
    ) -> anyhow::Result<Self> {
        Self::new(autoscaler, Some(profiles), ready_after, |recording| {
            answers.iter().try_for_each(|(metric, answer)| {
                trace_file::parse(answer.as_bytes())
                    .and_then(|export| {
                        recording.add(&format!("the response for {metric}"), Some(metric), export)
                    })
                    .with_context(|| format!("no load of the metric {metric}"))
            })
        })
    }

    /// Checks the AutoScaler, and then lets `record` add the load.
    fn new(
        autoscaler: &AutoScaler,
        profiles: Option<&[MetricProfile]>,
        ready_after: Duration,
        record: impl FnOnce(&mut Recording) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let name = autoscaler.name_any();
        if !autoscaler.spec.floors.is_empty() || autoscaler.spec.boost.is_some() {
            bail!(
                "the AutoScaler {name} has floors or a boost. A replay does not know the time of day: remove them for \
                 the replay"
            );
        }
        let policy = build_policy(&autoscaler.spec, POLICY_REVISION)
            .with_context(|| format!("the AutoScaler {name} is invalid"))?;
        // The MetricProfile of each metric gives its safe window, its unit, and what an empty value means.
        let mut metrics = Vec::new();
        let mut legend = Vec::new();
        let mut shortest_window = Duration::ZERO;
        for metric in &autoscaler.spec.metrics {
            let profile = find_profile(metric, profiles)?;
            if let Some(profile) = profile {
                shortest_window = shortest_window.max(shortest_safe_window(&profile.spec));
            }
            let unit = profile.and_then(|profile| profile.spec.unit.as_ref());
            legend.push(match unit {
                Some(unit) => format!("{} in {unit}", metric.name),
                None => metric.name.clone(),
            });
            let empty = profile.map(|profile| profile.spec.empty_means);
            metrics.push(Metric {
                name: metric.name.clone(),
                empty_is_zero: empty == Some(EmptyMeaning::Zero),
            });
        }
        let names = metrics.iter().map(|metric| metric.name.clone()).collect();
        let mut recording = Recording::new(metrics);
        record(&mut recording)?;
        let mut recorded = recording
            .into_load(policy.poll_interval)
            .context("the load cannot be replayed")?;
        recorded.trace.interpolate(policy.poll_interval);
        let ready_after = SignedDuration::try_from(ready_after)?;
        Ok(Self {
            name,
            workload: Workload::of(&policy, ready_after),
            policy,
            forecast: autoscaler.spec.effective_forecast().map(Into::into),
            trace: recorded.trace,
            metrics: names,
            legend: legend.join(", "),
            summary: recorded.summary,
            start: recorded.start,
            step: recorded.step,
            shortest_window: shortest_window.try_into()?,
        })
    }
}

fn read_profiles(path: &Path) -> anyhow::Result<Vec<MetricProfile>> {
    manifest::parse(&read_file(path)?)
        .with_context(|| format!("{} has no valid MetricProfile", path.display()))
}

/// Finds the profile of a metric, and checks that its values can be replayed.
fn find_profile<'a>(
    metric: &ScalingMetric,
    profiles: Option<&'a [MetricProfile]>,
) -> anyhow::Result<Option<&'a MetricProfile>> {
    let (Some(profiles), Some(name)) = (profiles, &metric.metric_profile_ref) else {
        return Ok(None);
    };
    // Of two with the same name, kubectl apply leaves the last.
    let profile = profiles
        .iter()
        .rfind(|profile| profile.name_any() == *name)
        .with_context(|| {
            format!(
                "the metric {} names the MetricProfile {name}, which --profile does not have",
                metric.name
            )
        })?;
    match profile.spec.kind {
        MetricKind::Total => Ok(Some(profile)),
        // Both depend on how many replicas there were when they were recorded.
        MetricKind::PerReplicaAverage => bail!(
            "the MetricProfile {name} has averages, which cannot be replayed: record the total, for example with \
             sum() instead of avg(), and set its kind to Total"
        ),
        MetricKind::Backlog => bail!(
            "the MetricProfile {name} has the length of a queue, which cannot be replayed: record the rate at which \
             items arrive, and set its kind to Total"
        ),
    }
}

/// Reads a file up to the size limit. It may be a pipe, whose size is unknown beforehand.
fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let limit = MAX_FILE_MIB << 20;
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(limit + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    if u64::try_from(bytes.len())? > limit {
        bail!(
            "{} is larger than {MAX_FILE_MIB} MiB: export a shorter time, fewer series, or with a larger step",
            path.display()
        );
    }
    Ok(bytes)
}
