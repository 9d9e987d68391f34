//! Replays files as people export and write them.

#![allow(
    clippy::unwrap_used,
    clippy::unwrap_in_result,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod manifests;
mod traces;

use std::path::{Path, PathBuf};

use clap::Parser;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: replay::Args,
}

/// An AutoScaler with the metric `r`.
const AUTOSCALER: &str = include_str!("samples/reference.yaml");

/// Reads a sample file. The samples are made up, in the shapes of real exports, and most have the
/// same load as `reference.csv`.
fn sample(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/input/samples");
    std::fs::read(folder.join(name)).unwrap()
}

/// Replays files with these contents. Returns the CSV with all decisions, or the error.
fn replay(autoscaler: &[u8], traces: &[&[u8]]) -> Result<String, String> {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    };
    let decisions = write("decisions.csv", b"");
    let mut words: Vec<PathBuf> = vec!["replay".into(), "--decisions".into(), decisions.clone()];
    words.extend(["--autoscaler".into(), write("autoscaler.yaml", autoscaler)]);
    for (number, trace) in (1..).zip(traces) {
        words.extend(["--trace".into(), write(&format!("load{number}"), trace)]);
    }
    let result = replay::run(&Command::parse_from(words).args);
    let prefix = format!("{}/", folder.path().display());
    result.map_err(|error| format!("{error:#}").replace(&prefix, ""))?;
    Ok(std::fs::read_to_string(decisions).unwrap())
}

/// The decisions for `reference.csv`, with which the other formats are compared.
fn reference() -> Result<String, String> {
    let result = replay(AUTOSCALER.as_bytes(), &[&sample("reference.csv")]);
    assert!(result.is_ok(), "{result:?}");
    result
}

#[track_caller]
fn assert_refused(result: Result<String, String>, message: &str) {
    match result {
        Ok(_) => panic!("it was replayed, instead of: {message}"),
        Err(error) => assert!(error.contains(message), "{error}\ninstead of: {message}"),
    }
}

fn utf16(text: &str) -> Vec<u8> {
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}
