//! The conformance runner. It sends the requests of the cases in `tests/conformance/cases/` to our server and to the
//! *oracle*, the Go sample-apiserver, and compares their answers. Each case covers some *rows*, the numbered
//! requirements in `cases/rows.yaml`. Those with the priority P0 are the ones without which clients or the cluster
//! break.
//!
//! It is a test target without the test harness. Arguments select cases by a part of their id. A run of all cases also
//! checks that the cases notice deliberate faults, and that `conformance.md` is up to date (`UPDATE_GOLDEN=1` rewrites
//! it). Every run checks that no row is missing, and that the tests which rows cite exist.

#![expect(clippy::print_stdout, reason = "the report of a run is what it prints")]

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
use futures::StreamExt as _;
use judge::{Played, Verdict, compare, judge};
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
    cases.retain(|case| runs_all || filters.iter().any(|filter| case.id.contains(filter)));
    if cases.is_empty() {
        println!("0 passed, 0 failed, 0 skipped");
        return Ok(true);
    }
    let (ours, oracle) = tokio::try_join!(Subject::ours(), Subject::oracle())?;
    // Play and judge the cases. The exclusive ones come last, one at a time.
    let (together, alone): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| !case.exclusive);
    let mut results = Results::new();
    let mut oracle_transcripts = HashMap::new();
    for (cases, at_once) in [(together, AT_ONCE), (alone, 1)] {
        let mut playing = futures::stream::iter(cases)
            .map(|case| async {
                let played = play_everywhere(&case, &ours, &oracle).await;
                (case, played)
            })
            .buffer_unordered(at_once);
        while let Some((case, played)) = playing.next().await {
            let verdict = judge(&case, &played);
            print_verdict(&case, &verdict, !runs_all);
            if let Some((_, Some(oracle))) = played.get(&Route::Direct) {
                oracle_transcripts.insert(case.id.clone(), oracle.clone());
            }
            results.push((case, verdict));
        }
    }

    // Check the run as a whole.
    ours.check_running()?;
    oracle.check_running()?;
    results
        .sort_by(|(a, _), (b, _)| (&a.section, &a.rows, &a.id).cmp(&(&b.section, &b.rows, &b.id)));
    let mut problems = deviations_of_p0(&sections, &results);
    problems.extend(unknown_rows(&sections, &results));
    if runs_all {
        problems.extend(unnoticed_faults(&results, &ours, &oracle_transcripts).await);
        problems.extend(stale_page(&page::render(&sections, &results, FAULTS.len())));
        print!("{}", page::summary(&sections, &results));
    }
    ours.stop().await?;
    for problem in &problems {
        println!("FAILED: {problem}");
    }
    Ok(summary(&results, problems.len()))
}

/// Runs a case on each of its routes, against our server and, unless the case excludes that, against the oracle.
async fn play_everywhere(case: &Case, ours: &Subject, oracle: &Subject) -> Played {
    let mut played = BTreeMap::new();
    for route in &case.routes {
        let mine = play(case, ours, *route, None);
        let pair = if case.compare == Compare::Ours {
            (mine.await, None)
        } else {
            let (mine, theirs) = tokio::join!(mine, play(case, oracle, *route, None));
            (mine, Some(theirs))
        };
        played.insert(*route, pair);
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
    oracle: &HashMap<String, Transcript>,
) -> Vec<String> {
    let outcomes = futures::stream::iter(FAULTS).map(|fault| async move {
        for id in fault.cases {
            let passing = results
                .iter()
                .find(|(case, verdict)| case.id == *id && *verdict == Verdict::Passed);
            let Some((case, _)) = passing else {
                continue;
            };
            let played = play(case, ours, Route::Direct, Some(fault.name)).await;
            let differs = oracle
                .get(case.id.as_str())
                .is_some_and(|oracle| !compare(&played, oracle).is_empty());
            if !played.failures.is_empty() || differs {
                return None;
            }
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

/// Returns a problem if `conformance.md` differs from `page`. With `UPDATE_GOLDEN`, it writes the file instead.
fn stale_page(page: &str) -> Option<String> {
    let path = page::path();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        return std::fs::write(&path, page)
            .err()
            .map(|error| format!("{}: {error}", path.display()));
    }
    let current = std::fs::read_to_string(&path).is_ok_and(|text| text == page);
    (!current)
        .then(|| "conformance.md is stale: UPDATE_GOLDEN=1 make conformance rewrites it".to_owned())
}

/// Prints the counts of the run, and returns whether nothing has failed.
fn summary(results: &Results, problems: usize) -> bool {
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
    failed == 0
}
