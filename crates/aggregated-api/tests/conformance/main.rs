//! The conformance runner. It sends the requests of the cases in `tests/conformance/cases/` to our server and to the
//! *oracle*, the Go sample-apiserver, and compares their answers. Each case covers some *rows*, the numbered
//! requirements in `cases/rows.yaml`. Those with the priority P0 are the ones without which clients or the cluster
//! break.
//!
//! It is a test target without the test harness. Arguments select cases by a part of their id. A run of all cases also
//! checks that the cases notice deliberate faults, and that `conformance.md` is up to date (`UPDATE_GOLDEN=1` rewrites
//! it). Every run checks that no row is missing, and that the tests which rows cite exist.

#![expect(clippy::print_stdout, reason = "the report of a run is what it prints")]

mod answer;
mod case;
mod client;
mod fault_list;
mod faults;
mod gadgets;
mod judge;
mod normalise;
mod page;
mod pattern;
mod play;
mod rows;
mod subjects;
mod users;
#[path = "../../examples/wardle/wardle/mod.rs"]
#[allow(dead_code, reason = "shared with the example")]
mod wardle;
mod websocket;

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;

use case::{Case, Compare, Route};
use fault_list::FAULTS;
use faults::Fault;
use futures::StreamExt as _;
use judge::{Played, Transcripts, Verdict, compare, judge};
use page::Results;
use play::{Transcript, play};
use subjects::Subject;

/// The number of cases that run at the same time.
const AT_ONCE: usize = 6;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--list") {
        return ExitCode::SUCCESS;
    }
    let filters: Vec<String> = arguments
        .into_iter()
        .filter(|argument| !argument.starts_with('-'))
        .collect();
    runtime_kit::tls::install_default_provider();
    let outcome = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(run(&filters)));
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("the run broke off: {error:#}");
            println!("0 passed, 1 failed, 0 skipped");
            ExitCode::FAILURE
        },
    }
}

/// Runs the cases that the filters select, or all without a filter. Returns whether everything has passed.
async fn run(filters: &[String]) -> anyhow::Result<bool> {
    let sections = rows::load()?;
    let mut cases = case::load()?;
    let runs_all = filters.is_empty();
    if !runs_all {
        cases.retain(|case| filters.iter().any(|filter| case.id.contains(filter)));
    }
    if cases.is_empty() {
        println!("0 passed, 0 failed, 0 skipped");
        return Ok(true);
    }
    let (ours, oracle) = tokio::try_join!(Subject::ours(), Subject::oracle())?;
    let shows_known_failures = !runs_all;
    let JudgedCases {
        mut results,
        oracle_transcripts,
    } = play_and_judge(cases, &ours, &oracle, shows_known_failures).await;

    // Check the run as a whole.
    ours.check_running()?;
    oracle.check_running()?;
    results
        .sort_by(|(a, _), (b, _)| (&a.section, &a.rows, &a.id).cmp(&(&b.section, &b.rows, &b.id)));
    let mut problems = deviations_of_p0(&sections, &results);
    problems.extend(unknown_rows(&sections, &results));
    if runs_all {
        problems.extend(unnoticed_faults(&results, &ours, &oracle_transcripts).await);
        let page_text = page::render(&sections, &results, FAULTS.len());
        problems.extend(check_or_update_page(&page_text).err());
        print!("{}", page::summary(&sections, &results));
    }
    ours.stop().await?;
    for problem in &problems {
        println!("FAILED: {problem}");
    }
    let failed = print_counts(&results, problems.len());
    Ok(failed == 0)
}

/// What [`play_and_judge`] has found.
struct JudgedCases {
    results: Results,
    /// The oracle's answers on the direct route, by the id of the case. The runs with deliberate faults are compared with
    /// them.
    oracle_transcripts: HashMap<String, Transcript>,
}

/// Plays and judges the cases, and prints the verdicts. The exclusive cases come last, one at a time.
async fn play_and_judge(
    cases: Vec<Case>,
    ours: &Subject,
    oracle: &Subject,
    shows_known_failures: bool,
) -> JudgedCases {
    let (together, alone): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| !case.exclusive);
    let mut results = Results::new();
    let mut oracle_transcripts = HashMap::new();
    for (group, at_once) in [(together, AT_ONCE), (alone, 1)] {
        let mut playing = futures::stream::iter(group)
            .map(|case| async move {
                let played = play_everywhere(&case, ours, oracle).await;
                (case, played)
            })
            .buffer_unordered(at_once);
        while let Some((case, played)) = playing.next().await {
            let verdict = judge(&case, &played);
            print_verdict(&case, &verdict, shows_known_failures);
            if let Some(direct) = played.get(&Route::Direct)
                && let Some(transcript) = &direct.oracle
            {
                oracle_transcripts.insert(case.id.clone(), transcript.clone());
            }
            results.push((case, verdict));
        }
    }
    JudgedCases {
        results,
        oracle_transcripts,
    }
}

/// Runs a case on each of its routes, against our server and, unless the case excludes that, against the oracle.
async fn play_everywhere(case: &Case, ours: &Subject, oracle: &Subject) -> Played {
    let mut played = BTreeMap::new();
    for route in &case.routes {
        let against_ours = play(case, ours, *route, None);
        let transcripts = if case.compare == Compare::Ours {
            Transcripts {
                ours: against_ours.await,
                oracle: None,
            }
        } else {
            let (of_ours, of_oracle) = tokio::join!(against_ours, play(case, oracle, *route, None));
            Transcripts {
                ours: of_ours,
                oracle: Some(of_oracle),
            }
        };
        played.insert(*route, transcripts);
    }
    played
}

/// Prints how a case has ended, unless it has simply passed. The details of a known failure are printed only with
/// `in_full`.
fn print_verdict(case: &Case, verdict: &Verdict, in_full: bool) {
    match verdict {
        Verdict::Passed => {},
        Verdict::Deviates(reason) => println!("deviates: {}: {reason}", case.id),
        Verdict::KnownFailure(what, lines) => {
            println!("known failure: {}: {what}", case.id);
            if in_full {
                for line in lines {
                    println!("    {line}");
                }
            }
        },
        Verdict::Failed(lines) => {
            println!("FAILED: {} (rows {:?}): {}", case.id, case.rows, case.title);
            for line in lines {
                println!("    {line}");
            }
        },
    }
}

/// Returns a problem for each case that deviates from a P0 row which does not allow that.
fn deviations_of_p0(sections: &[rows::Section], results: &Results) -> Vec<String> {
    let forbids_deviation = |row: &u16| {
        rows::all(sections)
            .filter(|listed| listed.number == *row)
            .any(|listed| listed.priority == "P0" && !listed.may_deviate)
    };
    results
        .iter()
        .filter(|(case, verdict)| {
            matches!(verdict, Verdict::Deviates(_)) && case.rows.iter().any(forbids_deviation)
        })
        .map(|(case, _)| format!("{} deviates from a P0 row without mayDeviate", case.id))
        .collect()
}

/// Returns a problem for each row that a case names, but that does not exist.
fn unknown_rows(sections: &[rows::Section], results: &Results) -> Vec<String> {
    let exists = |row: &u16| rows::all(sections).any(|listed| listed.number == *row);
    results
        .iter()
        .flat_map(|(case, _)| case.rows.iter().map(move |row| (case, row)))
        .filter(|(_, row)| !exists(row))
        .map(|(case, row)| format!("{} covers row {row}, which is not in rows.yaml", case.id))
        .collect()
}

/// Runs the cases of each deliberate fault with that fault. Returns a problem for each fault that none of them
/// notices.
async fn unnoticed_faults(
    results: &Results,
    ours: &Subject,
    oracle_transcripts: &HashMap<String, Transcript>,
) -> Vec<String> {
    let outcomes = futures::stream::iter(FAULTS).map(|fault| async move {
        if is_noticed(fault, results, ours, oracle_transcripts).await {
            return None;
        }
        Some(format!(
            "no passing case of {:?} notices the fault {}: {}",
            fault.cases, fault.name, fault.what
        ))
    });
    let unnoticed: Vec<_> = outcomes
        .buffer_unordered(AT_ONCE)
        .filter_map(std::future::ready)
        .collect()
        .await;
    println!(
        "{} of {} deliberate faults are noticed",
        FAULTS.len() - unnoticed.len(),
        FAULTS.len()
    );
    unnoticed
}

/// Whether one of the fault's cases, which has passed without the fault, fails with it.
async fn is_noticed(
    fault: &Fault,
    results: &Results,
    ours: &Subject,
    oracle_transcripts: &HashMap<String, Transcript>,
) -> bool {
    for id in fault.cases {
        let passing = results
            .iter()
            .find(|(case, verdict)| case.id == *id && *verdict == Verdict::Passed);
        let Some((case, _)) = passing else {
            continue;
        };
        let spoiled = play(case, ours, Route::Direct, Some(fault.name)).await;
        let misses_expectation = !spoiled.failures.is_empty();
        let differs_from_oracle = oracle_transcripts
            .get(case.id.as_str())
            .is_some_and(|oracle| !compare(&spoiled, oracle).is_empty());
        if misses_expectation || differs_from_oracle {
            return true;
        }
    }
    false
}

/// Checks that `conformance.md` has this text. With `UPDATE_GOLDEN`, it writes the file instead.
fn check_or_update_page(text: &str) -> Result<(), String> {
    let path = page::path();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        return std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()));
    }
    if std::fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(());
    }
    Err("conformance.md is stale: UPDATE_GOLDEN=1 make conformance rewrites it".to_owned())
}

/// Prints the counts of the run. Returns the number of failures, which includes the `problems` of the run as a whole.
fn print_counts(results: &Results, problems: usize) -> usize {
    let count = |wanted: fn(&Verdict) -> bool| {
        results
            .iter()
            .filter(|(_, verdict)| wanted(verdict))
            .count()
    };
    let deviating = count(|verdict| matches!(verdict, Verdict::Deviates(_)));
    let known = count(|verdict| matches!(verdict, Verdict::KnownFailure(..)));
    let failed = count(|verdict| matches!(verdict, Verdict::Failed(_))) + problems;
    let passed = count(|verdict| *verdict == Verdict::Passed) + deviating;
    println!("{deviating} of those that passed deviate with a reason; {known} fail as is known");
    println!("{passed} passed, {failed} failed, 0 skipped");
    failed
}
