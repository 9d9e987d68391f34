//! `proxy-operator replay --tune`: tunes the AutoScaler and a HorizontalPodAutoscaler (HPA), and says which settings to use.
//!
//! The search is `simulation::Contest`. It divides the load into quarters, and measures in each how much capacity was
//! missing with settings that were tuned on the quarters before. This file turns its results into text and plots.

use anyhow::ensure;
use jiff::SignedDuration;

use super::input::Input;
use super::plot::Panel;
use super::{recommendation, replay, table};
use crate::simulation::{Contest, Hpa, HpaSettings, MetricDelay, Missing, Scenario, Verdict};

/// The shortest load that can be tuned. Each quarter of it must be longer than the windows that are
/// tried.
const SHORTEST_LOAD: SignedDuration = SignedDuration::from_hours(2);
/// The fewest recorded values that can be tuned, so that each quarter has some.
const FEWEST_VALUES: f64 = 48.0;
/// The shortest load that gets no warning. With less, a quarter does not cover a whole day.
const GOOD_LOAD: SignedDuration = SignedDuration::from_hours(4 * 24);

const COLUMNS: [&str; 4] = ["default HPA", "tuned HPA", "present", "tuned"];

/// The results of a search.
pub(super) struct Tuned {
    pub(super) text: String,
    pub(super) panels: Vec<Panel>,
}

/// Searches, and describes the results.
pub(super) fn run(
    input: &Input,
    delay: MetricDelay,
    change_cost: SignedDuration,
) -> anyhow::Result<Tuned> {
    let length = input.trace.end();
    ensure!(
        length >= SHORTEST_LOAD && length.div_duration_f64(input.step) + 1.0 >= FEWEST_VALUES,
        "the load is too short to tune: it has {length:#} with a value every {:#}, and --tune needs {SHORTEST_LOAD:#} \
         and {FEWEST_VALUES} values. Record a week or more",
        input.step
    );
    let policy = &input.policy;
    let scenario = Scenario::new(&input.trace, &input.workload, delay)
        .with_shortest_window(input.shortest_window);
    let contest = Contest::run(&input.engine(), &scenario, change_cost);

    let default_hpa = Hpa::new(HpaSettings::of(policy, 1.0));
    let default_hpa = replay("Default HPA", default_hpa, &scenario);
    let tuned_hpa = replay("Tuned HPA", contest.tuned_hpa.clone(), &scenario);
    let present = replay("Present AutoScaler", input.engine(), &scenario);
    let tuned = replay("Tuned AutoScaler", contest.tuned.clone(), &scenario);
    let scores = [
        default_hpa.score,
        tuned_hpa.score,
        present.score,
        tuned.score,
    ];
    let columns: Vec<_> = COLUMNS.map(str::to_owned).into_iter().zip(scores).collect();

    let mut paragraphs = Vec::new();
    if length < GOOD_LOAD {
        let warning = "Warning: with less than 4 days of load, the settings may fit only some times of the day.\n";
        paragraphs.push(warning.to_owned());
    }
    paragraphs.extend([
        format!(
            "Missing capacity in replica hours, on load that the search did not see. Each target is changed until the\n\
             cost is that of the present settings. A change of the replicas costs as much as one replica for {change_cost:#}.\n"
        ),
        splits(&contest),
        compare_with_hpa(&contest.total()),
        "All of the load, with the settings that the search found on the first three quarters:\n".to_owned(),
        table::scores(&columns),
    ]);
    let recommended = match contest.verdict {
        Verdict::Better => {
            paragraphs.push(recommendation::autoscaler(input, &contest.tuned)?);
            tuned
        },
        Verdict::NoGain => {
            paragraphs.push(
                "Keep the present settings: the search found none that are clearly better.\n"
                    .to_owned(),
            );
            present
        },
        Verdict::Loses(quarter) => {
            paragraphs.push(format!(
                "Keep the present settings: in quarter {quarter}, tuned ones miss more than they do or than the default HPA.\n"
            ));
            present
        },
    };
    paragraphs.extend([
        introduce_hpa(&contest),
        recommendation::hpa(input, &contest.tuned_hpa)?,
    ]);
    Ok(Tuned {
        text: paragraphs.join("\n"),
        panels: vec![recommended, tuned_hpa, default_hpa],
    })
}

/// The table of the missing capacity in each quarter, with settings that were tuned on the quarters
/// before it.
fn splits(contest: &Contest) -> String {
    let cells = |missing: &Missing| {
        let Missing {
            default_hpa,
            tuned_hpa,
            present,
            tuned,
        } = missing;
        [default_hpa, tuned_hpa, present, tuned].map(|hours| format!("{hours:.2}"))
    };
    let mut rows = vec![(String::new(), COLUMNS.map(str::to_owned).into())];
    for (quarter, split) in (2..).zip(&contest.splits) {
        let title = format!("Quarter {quarter}, tuned on those before");
        rows.push((title, cells(split).into()));
    }
    rows.push(("Together".to_owned(), cells(&contest.total()).into()));
    table::align(&rows)
}

/// The sentence that compares the tuned AutoScaler with the better one of the two HPAs.
fn compare_with_hpa(total: &Missing) -> String {
    let own = total.tuned;
    let (name, hpa) = if total.default_hpa <= total.tuned_hpa {
        ("default HPA", total.default_hpa)
    } else {
        ("tuned HPA", total.tuned_hpa)
    };
    let percent_less = |smaller: f64, larger: f64| (1.0 - smaller / larger) * 100.0;
    if Missing::is_clearly_less(own, hpa) {
        let less = percent_less(own, hpa);
        format!("The tuned AutoScaler misses {less:.0} % less than the {name}.\n")
    } else if Missing::is_clearly_less(hpa, own) {
        let less = percent_less(hpa, own);
        format!("The {name} is better: it misses {less:.0} % less than the tuned AutoScaler.\n")
    } else {
        format!("The {name} is as good as the tuned AutoScaler.\n")
    }
}

/// The sentence above the settings of the tuned HPA. It advises against them if they lose to the default in any quarter.
fn introduce_hpa(contest: &Contest) -> String {
    let loses = |split: &Missing| Missing::is_more(split.tuned_hpa, split.default_hpa);
    let advice = if contest.splits.iter().any(loses) {
        "Do not use them: in a quarter, the default HPA misses less."
    } else {
        "Its tolerances need Kubernetes 1.35."
    };
    format!("The tuned HPA has these settings. {advice}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_says_when_an_hpa_is_as_good_or_better() {
        for (default_hpa, tuned_hpa, tuned, sentence) in [
            (9.0, 4.0, 3.0, "misses 25 % less than the tuned HPA"),
            (4.0, 9.0, 3.0, "misses 25 % less than the default HPA"),
            (9.0, 4.0, 3.9, "The tuned HPA is as good"),
            (9.0, 3.0, 4.0, "The tuned HPA is better: it misses 25 %"),
            (0.0, 0.0, 0.0, "The default HPA is as good"),
        ] {
            let text = compare_with_hpa(&Missing {
                default_hpa,
                tuned_hpa,
                present: 9.0,
                tuned,
            });
            assert!(text.contains(sentence), "{text}");
        }
    }
}
