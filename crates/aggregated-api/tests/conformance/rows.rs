//! Reads and checks `tests/conformance/cases/rows.yaml`. That file is the specification for the
//! conformance cases: it lists the requirements on an aggregated API server, which are called
//! *rows*.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use regex::Regex;
use serde::Deserialize;

use crate::case::folder;

/// The number of rows. They are numbered from 1, without gaps.
const ROWS: u16 = 261;

/// A section of the specification.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Section {
    /// Its letter.
    #[serde(rename = "section")]
    pub(crate) letter: String,
    pub(crate) title: String,
    pub(crate) rows: Vec<Row>,
}

/// A requirement.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Row {
    /// Its number.
    #[serde(rename = "row")]
    pub(crate) number: u16,
    /// `P0` if clients or the cluster break without it, `P1` if tools can see the difference, and
    /// `P2` if it is optional.
    pub(crate) priority: String,
    pub(crate) title: String,
    /// Tests that show what no case can: their names, by the path of their file in the repository.
    #[serde(default)]
    pub(crate) tests: BTreeMap<String, Vec<String>>,
    /// What we do differently and why, where no case says it.
    #[serde(default)]
    pub(crate) deviation: Option<String>,
    /// Lets the cases of a P0 row deviate.
    #[serde(default)]
    pub(crate) may_deviate: bool,
    /// What neither its cases nor its tests check, or why it has none.
    #[serde(default)]
    pub(crate) unchecked: Option<String>,
}

/// Reads the rows.
///
/// # Errors
/// The file cannot be read, a row is missing, or a test that a row cites does not exist.
pub(crate) fn load() -> anyhow::Result<Vec<Section>> {
    let name = "rows.yaml";
    let text = std::fs::read_to_string(folder().join(name)).context(name)?;
    let sections: Vec<Section> = serde_saphyr::from_str(&text).context(name)?;
    let rows: Vec<_> = all(&sections).collect();
    for (row, number) in rows.iter().zip(1..) {
        ensure!(
            row.number == number,
            "{name}: row {} is in the place of row {number}",
            row.number
        );
        check_tests(row).with_context(|| format!("{name}: row {number}"))?;
    }
    ensure!(
        rows.len() == usize::from(ROWS),
        "{name} has {} rows, and the specification has {ROWS}",
        rows.len()
    );
    Ok(sections)
}

/// The rows of all sections.
pub(crate) fn all(sections: &[Section]) -> impl Iterator<Item = &Row> {
    sections.iter().flat_map(|section| &section.rows)
}

/// Checks that each test which a row cites exists in its file.
fn check_tests(row: &Row) -> anyhow::Result<()> {
    for (file, names) in &row.tests {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../..")
            .join(file);
        let source = std::fs::read_to_string(path).with_context(|| file.clone())?;
        ensure!(!names.is_empty(), "name the tests of {file}");
        for name in names {
            let test = Regex::new(&format!(
                r"#\[(tokio::)?test\b.*\]\s*(#\[ignore = .*group: .*\]\s*)?(async )?fn {}\(",
                regex::escape(name)
            ))?;
            ensure!(test.is_match(&source), "{file} has no test {name}");
        }
    }
    Ok(())
}
