//! Decides whether a conformance case has passed.
//!
//! A case runs on each of its routes against our server and the *oracle*, the Go sample-apiserver.
//! Our answers must meet the case's expectations and equal the oracle's. A case can be *marked* as a
//! known failure or as differing from the oracle, and it also fails if such a mark is no longer
//! true. A *row* is a requirement that the case covers.

use std::collections::BTreeMap;

use crate::case::{Case, Compare, Route};
use crate::normalise::{differences, transcript};
use crate::play::Transcript;

/// The most lines that are reported for one case and route.
const MAX_LINES: usize = 12;

/// How a case ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The server does what the row demands, on every route.
    Passed,
    /// The server does what the row demands, except for a deviation with this reason.
    Deviates(String),
    /// The case is marked as failing, and does fail. Each line names one difference.
    KnownFailure(String, Vec<String>),
    /// The case fails unexpectedly. Each line names one problem.
    Failed(Vec<String>),
}

/// What the two servers have answered to a case on one route.
pub(crate) struct Transcripts {
    pub(crate) ours: Transcript,
    /// `None` if the oracle was not asked.
    pub(crate) oracle: Option<Transcript>,
}

/// The transcripts of one case for each route.
pub(crate) type Played = BTreeMap<Route, Transcripts>;

/// Judges a case by its transcripts.
pub(crate) fn judge(case: &Case, played: &Played) -> Verdict {
    let by_route = played
        .iter()
        .map(|(route, transcripts)| (*route, our_problems(transcripts)))
        .collect();
    let problems = merge_problems_of_routes(by_route);
    let oracle_failures = failures_of_oracle(played);
    let was_oracle_asked = case.compare != Compare::Ours;
    let is_marked_as_different = case.oracle_disagrees.is_some() || case.deviation.is_some();
    // A case that is marked as differing must have an expectation that the oracle does not meet.
    if was_oracle_asked && is_marked_as_different && oracle_failures.is_empty() {
        return Verdict::Failed(vec![
            "the oracle meets the expectation too: the mark is stale".to_owned(),
        ]);
    }
    // In any other case, the oracle has to meet the expectations too.
    if !is_marked_as_different && !oracle_failures.is_empty() {
        return Verdict::Failed(oracle_failures);
    }
    if let Some(what) = &case.known_failure {
        if problems.is_empty() {
            return Verdict::Failed(vec![
                "it passes: take the mark knownFailure away".to_owned(),
            ]);
        }
        return Verdict::KnownFailure(what.clone(), problems);
    }
    if !problems.is_empty() {
        return Verdict::Failed(problems);
    }
    match &case.deviation {
        Some(reason) => Verdict::Deviates(reason.clone()),
        None => Verdict::Passed,
    }
}

/// The expectations that our server has missed on one route, and its differences from the oracle. Lines beyond
/// [`MAX_LINES`] are only counted.
fn our_problems(transcripts: &Transcripts) -> Vec<String> {
    let mut lines = transcripts.ours.failures.clone();
    if let Some(oracle) = &transcripts.oracle {
        lines.extend(compare(&transcripts.ours, oracle));
    }
    if lines.len() > MAX_LINES {
        let more = lines.len() - MAX_LINES;
        lines.truncate(MAX_LINES);
        lines.push(format!("{more} more"));
    }
    lines
}

/// The expectations that the oracle has missed, on all routes.
fn failures_of_oracle(played: &Played) -> Vec<String> {
    let mut lines = Vec::new();
    for (route, transcripts) in played {
        let Some(oracle) = &transcripts.oracle else {
            continue;
        };
        for failure in &oracle.failures {
            lines.push(format!("{}, the oracle: {failure}", route.name()));
        }
    }
    lines
}

/// Joins the problems of all routes, each with the name of its route. If both routes have the same
/// problems, these are listed once, as `both ways`.
fn merge_problems_of_routes(by_route: Vec<(Route, Vec<String>)>) -> Vec<String> {
    if let [(_, first), (_, second)] = by_route.as_slice()
        && !first.is_empty()
        && first == second
    {
        return first
            .iter()
            .map(|line| format!("both ways: {line}"))
            .collect();
    }
    by_route
        .into_iter()
        .flat_map(|(route, lines)| {
            lines
                .into_iter()
                .map(move |line| format!("{}: {line}", route.name()))
        })
        .collect()
}

/// Returns a line for each place where our answers differ from the oracle's.
pub(crate) fn compare(ours: &Transcript, oracle: &Transcript) -> Vec<String> {
    let ours = transcript(&ours.answers);
    let oracle = transcript(&oracle.answers);
    if ours.len() != oracle.len() {
        return vec![format!(
            "ours came {} steps far, the oracle {}",
            ours.len(),
            oracle.len()
        )];
    }
    ours.iter()
        .zip(&oracle)
        .flat_map(|((number, ours), (_, oracle))| {
            differences(ours, oracle, &format!("step {number}: "))
        })
        .collect()
}
