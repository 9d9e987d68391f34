//! Shows on recorded load how an AutoScaler would have scaled, without a cluster. For `proxy-operator replay`, and for
//! `kubectl px autoscaler import`.
//!
//! `input` reads the files, `simulation` replays it, `table` and `plot` show the results, `tuning` searches
//! for better settings, and `recommendation` writes them as YAML. Without `--tune`, this file itself compares the
//! AutoScaler with a HorizontalPodAutoscaler (HPA).

mod args;
mod input;
mod plot;
mod recommendation;
pub mod simulation;
mod table;
mod time_axis;
mod trace_file;
mod tuning;

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use jiff::SignedDuration;

pub use self::args::{Args, Capacity, ModelArgs};
use self::input::Input;
use self::plot::Panel;
use self::simulation::{
    Autoscaler, Engine, ForecastingEngine, Hpa, HpaBehavior, HpaSettings, Interval, MetricDelay,
    Scenario,
};

/// Values that are further apart than this hide peaks that an autoscaler would have to follow.
const COARSE_STEP: SignedDuration = SignedDuration::from_mins(1);

/// Replays the load, and prints and writes the results.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let delay = args.model.delay()?;
    let mut input = Input::read(args)?;
    let capacities = &mut input.workload.capacities;
    args.model.set_capacities(&input.metrics, capacities)?;
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(input.introduce(delay).as_bytes())?;
    let (text, panels) = if args.tune {
        let tuned = tuning::run(&input, delay, args.model.change_cost.try_into()?)?;
        (tuned.text, tuned.panels)
    } else {
        let comparison = input.compare(delay);
        if let Some(path) = &args.decisions {
            write_file(path, &comparison.decisions)?;
        }
        (comparison.text, comparison.panels)
    };
    stdout.write_all(text.as_bytes())?;
    match &args.plot {
        Some(path) => {
            let plot = plot::draw(&input.name, &input.legend, input.start, &panels);
            write_file(path, &plot)
        },
        None => Ok(()),
    }
}

/// Shows as a table how an AutoScaler would have scaled, beside an HPA. `answers` are those of Prometheus to
/// `query_range`, by metric.
pub fn compare(
    autoscaler: &AutoScaler,
    profiles: &[MetricProfile],
    answers: &[(&str, String)],
    ready_after: Duration,
) -> anyhow::Result<String> {
    let input = Input::from_answers(autoscaler, profiles, answers, ready_after)?;
    let delay = MetricDelay::USUAL;
    Ok(input.introduce(delay) + &input.compare(delay).text)
}

/// The results of an AutoScaler and of an HPA.
struct Comparison {
    text: String,
    panels: Vec<Panel>,
    /// All decisions of the AutoScaler, as CSV.
    decisions: String,
}

impl Input {
    fn engine(&self) -> ForecastingEngine {
        ForecastingEngine::new(self.policy.clone(), self.forecast)
    }

    /// What was read, and what the simulation assumes.
    fn introduce(&self, delay: MetricDelay) -> String {
        let warning = if self.step > COARSE_STEP {
            format!(
                "Warning: the load is coarse, with a value every {:#}. Shorter peaks are hidden, so missing capacity is\n\
                 underestimated, and short windows and forecasts look too good. Record a value every {COARSE_STEP:#} or more often.\n",
                self.step
            )
        } else {
            String::new()
        };
        format!(
            "{}{warning}Replicas are ready after {:#}. Metrics have a scrape interval of {:#} and a rate window of {:#}.\n\n",
            self.summary, self.workload.ready_after, delay.scrape_interval, delay.rate_window
        )
    }

    /// Replays the AutoScaler, an HPA with default settings, and an HPA that has the AutoScaler's behavior and cost.
    fn compare(&self, delay: MetricDelay) -> Comparison {
        let Self { name, policy, .. } = self;
        let scenario = Scenario::new(&self.trace, &self.workload, delay);
        let mut decisions = String::from("t,needed,ready,replicas,recommended,reasons\n");
        let mut simulation = scenario.simulate(self.engine());
        let mut intervals = Vec::new();
        while let Some(interval) = simulation.step() {
            decisions.push_str(&describe_decision(&interval, &simulation.autoscaler.engine));
            intervals.push(interval);
        }
        let autoscaler = Panel {
            name: format!("AutoScaler {name}"),
            intervals,
            score: simulation.score,
        };
        let hpa = replay(
            "Default HPA",
            Hpa::new(HpaSettings::of(policy, 1.0)),
            &scenario,
        );
        // An HPA has one behavior for all metrics.
        let first = policy.metrics.iter().find(|metric| !metric.advisory);
        let behavior = first.map(|metric| metric.behavior).unwrap_or_default();
        let behavior = HpaBehavior::like(&behavior, policy.poll_interval);
        // More replicas always miss less, so the targets of this HPA are scaled by `factor` until it costs the same.
        let same_cost = scenario.at_cost(autoscaler.score.replica_hours, |factor| {
            Hpa::with_behavior(HpaSettings::of(policy, factor), behavior.clone())
        });
        let scores = table::scores(&[
            (name.clone(), autoscaler.score),
            ("default HPA".to_owned(), hpa.score),
            ("HPA at the same cost".to_owned(), same_cost),
        ]);
        Comparison {
            text: format!(
                "{scores}\nThe HPA at the same cost has the tolerances, windows and steps of the AutoScaler.\n{}",
                describe_reasons(&simulation.autoscaler.engine)
            ),
            panels: vec![autoscaler, hpa],
            decisions,
        }
    }
}

/// Runs an autoscaler through the whole scenario, and keeps what the plot needs.
fn replay(name: &str, autoscaler: impl Autoscaler, scenario: &Scenario<'_>) -> Panel {
    let mut simulation = scenario.simulate(autoscaler);
    let intervals = std::iter::from_fn(|| simulation.step()).collect();
    Panel {
        name: name.to_owned(),
        intervals,
        score: simulation.score,
    }
}

/// A line of the file with all decisions.
fn describe_decision(interval: &Interval, engine: &Engine) -> String {
    let decision = engine.decision.as_ref();
    let recommended = decision.map(|decision| decision.recommended);
    let reasons: Vec<_> = decision
        .into_iter()
        .flat_map(scaling::Decision::reasons)
        .map(|reason| reason.to_string())
        .collect();
    format!(
        "{},{:.2},{},{},{},{}\n",
        interval.start.as_secs(),
        interval.needed,
        interval.ready,
        interval.replicas,
        recommended.unwrap_or_default(),
        reasons.join(" ")
    )
}

/// A table of the reasons for which decisions were changed, such as a limit on steps, with the share of decisions for each.
fn describe_reasons(engine: &Engine) -> String {
    if engine.reasons.is_empty() {
        return String::new();
    }
    let rows: Vec<_> = engine
        .reasons
        .iter()
        .map(|(reason, count)| {
            let share = f64::from(*count) / f64::from(engine.decisions) * 100.0;
            (format!("  {reason}"), vec![format!("{share:.1} %")])
        })
        .collect();
    format!("\nDecisions that a stage changed:\n{}", table::align(&rows))
}

fn write_file(path: &Path, text: &str) -> anyhow::Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
