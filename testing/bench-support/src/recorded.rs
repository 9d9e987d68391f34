//! Compares *counts* with those that `benches/recorded.json` has from an earlier run. A count is a figure that hardly
//! depends on the speed of the machine, such as requests, bytes or memory. So a run can fail if one gets worse.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};

use crate::table::{Goal, Row};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../benches/recorded.json");
/// The factor by which a count may exceed the recorded one.
const MARGIN: f64 = 1.2;

/// By the name of the row.
type Counts = BTreeMap<String, f64>;

/// The recorded counts of one run. The default has none, and is for runs with other settings.
#[derive(Default)]
pub struct Recorded {
    counts: Option<Counts>,
    /// A line for each count that is too high, or is missing in the file.
    problems: Vec<String>,
}

impl Recorded {
    /// Reads the counts of the run with this name, if the file has any.
    pub fn of(run: &str) -> Result<Self> {
        let text = std::fs::read_to_string(FILE).context("cannot read benches/recorded.json")?;
        let mut runs: BTreeMap<String, Counts> =
            serde_json::from_str(&text).context("benches/recorded.json is invalid")?;
        Ok(Self {
            counts: runs.remove(run),
            problems: Vec::new(),
        })
    }

    /// Returns the row of a count, which stands beside the recorded one.
    pub fn row(&mut self, name: &str, unit: &'static str, value: f64) -> Row {
        let row = Row::new(name.to_owned(), unit, Some(value));
        let Some(counts) = &self.counts else {
            return row;
        };
        let recorded = counts.get(name).copied();
        match recorded {
            Some(recorded) if value <= recorded * MARGIN => {},
            Some(recorded) => self.problems.push(format!(
                "{name:?} is {value:.2}, over a fifth more than the recorded {recorded}"
            )),
            None => self
                .problems
                .push(format!("{name:?} is {value:.2}, and is not recorded")),
        }
        row.beside(recorded, "the recorded count", Some(Goal::AtMost(MARGIN)))
    }

    /// Returns the row of a count that must stay below a limit, whatever was recorded.
    pub fn limited_row(&mut self, name: String, unit: &'static str, value: f64, limit: f64) -> Row {
        if self.counts.is_some() && value > limit {
            let problem = format!("{name:?} is {value:.2}, above the limit of {limit}");
            self.problems.push(problem);
        }
        Row::new(name, unit, Some(value)).beside(Some(limit), "the limit", Some(Goal::AtMost(1.0)))
    }

    /// Fails if a count was too high, or had no recorded one.
    pub fn check(&self) -> Result<()> {
        ensure!(
            self.problems.is_empty(),
            "{}\nIf that is intended, write the new counts into benches/recorded.json",
            self.problems.join("\n")
        );
        Ok(())
    }
}
