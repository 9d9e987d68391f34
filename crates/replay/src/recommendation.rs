//! Writes the settings that `--tune` has found as YAML, which the user can paste into a manifest.

use crawl_api::autoscale::behavior::ScalingBehavior;
use crawl_api::autoscale::policy::build_scaling_behavior;
use runtime_kit::shell;
use scaling::Policy;

use super::input::Input;
use crate::simulation::{ForecastingEngine, Hpa};

/// What to write into the AutoScaler.
pub(super) fn autoscaler(input: &Input, tuned: &ForecastingEngine) -> anyhow::Result<String> {
    let forecast = tuned.forecast;
    let tuned = &tuned.engine.policy;
    // The search gives all metrics the same behavior.
    let first = tuned.metrics.first().map(|metric| metric.behavior);
    let behavior = build_scaling_behavior(&first.unwrap_or_default());
    let yaml = if behavior == ScalingBehavior::default() {
        "behavior: {}\n".to_owned()
    } else {
        format!(
            "behavior:\n{}",
            indent(&serde_saphyr::to_string(&behavior)?)
        )
    };
    let mut text = format!(
        "To use the tuned settings, write this into spec, in place of any preset, behavior and forecast, also of the metrics:\n\n{yaml}"
    );
    text.extend(forecast.map(|forecast| {
        let seconds = forecast.look_ahead.as_secs();
        let margin = forecast.error_margin;
        format!("forecast:\n  lookAheadSeconds: {seconds}\n  errorMargin: {margin}\n")
    }));
    if targets(tuned) != targets(&input.policy) {
        let capacities = input.metrics.iter().zip(&input.workload.capacities);
        let flags =
            capacities.map(|(name, load)| format!(" --capacity {}={load}", shell::word(name)));
        text.extend([
            "\nAlso raise the targets:\n\n",
            &describe_targets(input, "targetPerReplica", &targets(tuned)),
            "\nA replica serves no more than before, so replay these settings with",
            &flags.collect::<String>(),
            "\n",
        ]);
    }
    Ok(text)
}

/// What to write into the HPA.
pub(super) fn hpa(input: &Input, hpa: &Hpa) -> anyhow::Result<String> {
    Ok(format!(
        "behavior:\n{}\n{}",
        indent(&serde_saphyr::to_string(&hpa.behavior())?),
        describe_targets(input, "averageValue", &hpa.settings().targets)
    ))
}

fn targets(policy: &Policy) -> Vec<f64> {
    policy
        .metrics
        .iter()
        .map(|metric| metric.target_per_replica)
        .collect()
}

/// A line of YAML for each metric, which sets `field` to the metric's target.
fn describe_targets(input: &Input, field: &str, targets: &[f64]) -> String {
    let line = |(name, target): (&String, &f64)| {
        format!(
            "{field}: \"{}\"   # in the metric {name}\n",
            quantity(*target)
        )
    };
    input.metrics.iter().zip(targets).map(line).collect()
}

/// Writes a number as a Kubernetes quantity. `targetPerReplica` allows 8 characters, so a longer number gets an exponent. That
/// is short enough because tuned targets have four significant digits.
fn quantity(value: f64) -> String {
    let plain = value.to_string();
    if plain.len() <= 8 {
        plain
    } else {
        format!("{value:e}")
    }
}

fn indent(yaml: &str) -> String {
    yaml.lines().flat_map(|line| ["  ", line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_has_at_most_eight_characters() {
        for (value, text) in [
            (103.0, "103"),
            (0.515, "0.515"),
            (3_091_000_000.0, "3.091e9"),
            (0.000_103_1, "1.031e-4"),
        ] {
            assert_eq!(quantity(value), text);
        }
    }
}
