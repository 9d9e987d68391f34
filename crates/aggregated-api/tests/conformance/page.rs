//! Writes the results of a conformance run: the summary for the terminal, and the page
//! `conformance.md`. Both are about *rows*, the numbered requirements on an aggregated API server.
//! The status of a row follows from its cases, and from the other tests that it names.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use crate::case::Case;
use crate::judge::Verdict;
use crate::normalise::RULES;
use crate::rows::{self, Row, Section};

/// Each case with its verdict.
pub(crate) type Results = Vec<(Case, Verdict)>;

/// Where the page is.
pub(crate) fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance.md")
}

fn cases_of_row<'a>(results: &'a Results, row: &Row) -> Vec<&'a (Case, Verdict)> {
    results
        .iter()
        .filter(|(case, _)| case.rows.contains(&row.number))
        .collect()
}

/// How well a requirement is met. [`Status::words`] explains each value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Passes,
    ShownByTests,
    Partly,
    Deviates,
    Fails,
    NoCase,
}

impl Status {
    const ALL: [Self; 6] = [
        Self::Passes,
        Self::ShownByTests,
        Self::Partly,
        Self::Deviates,
        Self::Fails,
        Self::NoCase,
    ];

    /// Its name on the page, and what it means.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Passes => (
                "passes",
                "its cases pass; tests that it names show the rest",
            ),
            Self::ShownByTests => (
                "shown by tests",
                "it has no case, but the named tests check it",
            ),
            Self::Partly => (
                "checked in part",
                "its cases and tests pass, but leave something out",
            ),
            Self::Deviates => ("deviates", "we do something else, or do not implement it"),
            Self::Fails => ("fails", "a case fails"),
            Self::NoCase => ("no case", "nothing checks it"),
        }
    }
}

fn status_of(results: &Results, row: &Row) -> Status {
    let cases = cases_of_row(results, row);
    let has_failing_case = cases
        .iter()
        .any(|(_, verdict)| matches!(verdict, Verdict::Failed(_) | Verdict::KnownFailure(..)));
    let has_deviating_case = cases
        .iter()
        .any(|(_, verdict)| matches!(verdict, Verdict::Deviates(_)));
    if has_failing_case {
        Status::Fails
    } else if has_deviating_case || row.deviation.is_some() {
        Status::Deviates
    } else if cases.is_empty() && row.tests.is_empty() {
        Status::NoCase
    } else if row.unchecked.is_some() {
        Status::Partly
    } else if cases.is_empty() {
        Status::ShownByTests
    } else {
        Status::Passes
    }
}

/// Why a row does not simply pass: its own deviation, the reasons of its cases, and what is not checked.
fn reasons_for(status: Status, results: &Results, row: &Row) -> Vec<String> {
    let mut reasons: Vec<_> = row.deviation.iter().cloned().collect();
    for (case, verdict) in cases_of_row(results, row) {
        let reason = match verdict {
            Verdict::Passed => continue,
            Verdict::Deviates(reason) | Verdict::KnownFailure(reason, _) => reason,
            Verdict::Failed(_) => &case.id,
        };
        if !reasons.contains(reason) {
            reasons.push(reason.clone());
        }
    }
    if let Some(unchecked) = &row.unchecked {
        if status == Status::NoCase {
            reasons.push(unchecked.clone());
        } else {
            reasons.push(format!("not checked: {unchecked}"));
        }
    }
    reasons
}

/// A table of how many rows have each status.
pub(crate) fn summary(sections: &[Section], results: &Results) -> String {
    let mut out =
        String::from("| status | meaning | P0 | P1 | P2 | all |\n|---|---|---|---|---|---|\n");
    for wanted in Status::ALL {
        let rows: Vec<_> = rows::all(sections)
            .filter(|row| status_of(results, row) == wanted)
            .collect();
        if rows.is_empty() {
            continue;
        }
        let count = |priority: &str| rows.iter().filter(|row| row.priority == priority).count();
        let p0 = count("P0");
        let p1 = count("P1");
        let p2 = count("P2");
        let all = rows.len();
        let (name, meaning) = wanted.words();
        let _infallible = writeln!(out, "| {name} | {meaning} | {p0} | {p1} | {p2} | {all} |");
    }
    out
}

/// The line of a requirement in the table of its section.
fn line(results: &Results, row: &Row) -> String {
    let status = status_of(results, row);
    let reasons = reasons_for(status, results, row);
    let (status_name, _) = status.words();
    let status_cell = if reasons.is_empty() {
        status_name.to_owned()
    } else {
        format!("**{status_name}**: {}", cell(&reasons.join("; ")))
    };
    let cases = cases_of_row(results, row).into_iter();
    let tests = row.tests.iter().flat_map(|(file, names)| {
        names
            .iter()
            .map(move |name| format!("[`{name}`](../../{file})"))
    });
    let proof: Vec<_> = cases
        .map(|(case, _)| case.id.clone())
        .chain(tests)
        .collect();
    format!(
        "| {} | {} | {} | {status_cell} | {} |\n",
        row.number,
        row.priority,
        cell(&row.title),
        proof.join(", ")
    )
}

/// Returns the text of the page. `faults` is the number of deliberate faults.
pub(crate) fn render(sections: &[Section], results: &Results, faults: usize) -> String {
    let mut out = String::from(INTRODUCTION);
    let _infallible = write!(
        out,
        "There are {} rows and {} cases. The runner itself is tested with {faults} deliberate faults, each of which makes a\ncase fail.\n\n{}\n",
        rows::all(sections).count(),
        results.len(),
        summary(sections, results)
    );
    for section in sections {
        let _infallible = write!(
            out,
            "## {}. {}\n\n| row | priority | requirement | status | cases and tests |\n|---|---|---|---|---|\n",
            section.letter, section.title
        );
        for row in &section.rows {
            out.push_str(&line(results, row));
        }
        out.push('\n');
    }
    out.push_str("## What is not compared\n\n");
    for (name, reason) in RULES {
        let _infallible = writeln!(out, "- {name}: {}", escaped(reason));
    }
    let disagreeing: Vec<_> = results
        .iter()
        .filter_map(|(case, _)| Some((case, case.oracle_disagrees.as_ref()?)))
        .collect();
    if !disagreeing.is_empty() {
        out.push_str("\n## Where upstream's server breaks the row\n\n");
        for (case, file) in disagreeing {
            let _infallible = writeln!(out, "- {}: {}", case.id, escaped(file));
        }
    }
    out
}

/// Escapes a text for a cell of a Markdown table.
fn cell(text: &str) -> String {
    escaped(text).replace('|', "\\|")
}

/// Escapes angle brackets, which would be read as HTML.
fn escaped(text: &str) -> String {
    text.replace('<', "&lt;")
}

const INTRODUCTION: &str = "# Conformance

Generated by `make conformance` from a run; `UPDATE_GOLDEN=1 make conformance` rewrites it, and a page
that does not tell what the run found fails it.

Each row is a requirement on an aggregated API server. Without P0, clients or the cluster break; P1 is a difference that
tools can see; P2 is optional. `tests/conformance/cases/rows.yaml` lists the rows. Those about operation and packaging are judged
for lease-apiserver and its chart.

Cases are files under `tests/conformance/cases/`: requests that are sent to a server built on `crates/aggregated-api` and to
`k8s.io/sample-apiserver`, each directly, as kube-aggregator sends them, and through kube-apiserver. What needs a schema or
a status is compared with a CustomResourceDefinition. A case passes when the responses meet what it expects and, except for
[what is not compared](#what-is-not-compared), equal those of the Go server. Cases and steps with `compare: expected` hold both
servers to the expectation only, and those with `compare: ours` do not ask the Go server. The linked tests run in `make test-all`.

";
