//! Reads recorded load from a CSV file. It guesses the delimiter, and finds the header and the data
//! between titles, comments and totals.
//!
//! A file has, from the top: titles, a header, a row of units, the data, and totals. All but the data are optional. The first
//! rows of data may have gaps or mistakes, so the parts are found from the first *complete* row, which has a time and a value.

use anyhow::{Context as _, bail};

use super::columns::{self, Row, is_time_name};
use super::json_file::check_cloudwatch_status;
use super::{Export, Position, numbers, quoted, times};

/// The delimiters that are tried. If two fit equally, the later one is taken, because a comma may
/// be a part of a number.
const DELIMITERS: [u8; 4] = *b",|;\t";

/// How many rows are looked at to find the delimiter.
const PROBED_ROWS: usize = 200;

/// Reads the series of a CSV file.
pub(super) fn parse(text: &str) -> anyhow::Result<Export> {
    let delimiter = find_delimiter(text);
    let rows: Vec<_> = split(text, delimiter).collect::<Result<_, _>>()?;
    let first_complete = find_first_complete(&rows)?;
    let header_index = find_header(&rows[..first_complete]);
    let data_start = match header_index {
        Some(index) => index + 1,
        // Without a header, the data begins after the titles, which fill only one cell.
        None => rows.iter().take_while(|row| filled_cells(row) < 2).count(),
    };
    let header = header_index.map(|index| &rows[index]);

    let mut warnings = check_statuses(&rows[..data_start])?;
    let mut data = without_headers(&rows[data_start..], header);
    // A first row without any digit has the units.
    let has_units = |row: &&Row| !row.cells().any(|cell| cell.contains(char::is_numeric));
    let units = data.first().is_some_and(has_units).then(|| data.remove(0));
    // Spreadsheets may end with rows of totals.
    while let Some(row) = data.pop_if(|row| is_total(row, &rows[first_complete])) {
        let position = row.position;
        let title = quoted(row.get(0));
        warnings.push(format!("{position} ({title}) is left out"));
    }
    // A quote that is not closed swallows the rows after it, which would otherwise be lost unnoticed.
    if let Some(row) = data
        .iter()
        .find(|row| row.cells().any(|cell| cell.contains('\n')))
    {
        bail!(
            "{}: a cell goes on in the next line: close its quotes, or remove the line break",
            row.position
        );
    }
    // Programs that write a decimal comma put something else between the columns.
    let uses_points = delimiter == b',';
    let mut export = columns::read(header, units, &data, uses_points)?;
    export.warnings.extend(warnings);
    Ok(export)
}

/// The index of the first row with a time and a value. If no row has both, one with a time is enough, so that reading it
/// gives an error that names its line.
fn find_first_complete(rows: &[Row]) -> anyhow::Result<usize> {
    let has_time =
        |row: &Row| filled_cells(row) > 1 && !names_time(row) && row.cells().any(times::is_time);
    let index = rows
        .iter()
        .position(is_complete)
        .or_else(|| rows.iter().position(has_time));
    index.context(
        "no line has a time and a value: write lines such as 2026-09-21 14:14:00,420, with commas, semicolons or \
         tabs between the columns",
    )
}

/// Checks the status of each query, which an export of CloudWatch has above its data. Returns the warnings.
fn check_statuses(above_data: &[Row]) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for row in above_data.iter().filter(|row| row.get(0) == "StatusCode") {
        for status in row.cells().skip(1).filter(|status| !status.is_empty()) {
            warnings.extend(check_cloudwatch_status(status)?);
        }
    }
    Ok(warnings)
}

/// Leaves out the repeated headers of files that were concatenated.
fn without_headers<'a>(rows: &'a [Row], header: Option<&Row>) -> Vec<&'a Row> {
    let mut data: Vec<_> = rows.iter().collect();
    if let Some(header) = header {
        data.retain(|row| !row.cells().eq(header.cells()));
    }
    data
}

/// The delimiter that a first line such as `sep=;` names, or else the one that fits best.
fn find_delimiter(text: &str) -> u8 {
    // Excel reads this line, and Grafana writes it for Excel.
    let first = text.lines().next().unwrap_or_default().trim_matches('"');
    if let Some([delimiter, ..]) = first.strip_prefix("sep=").map(str::as_bytes) {
        return *delimiter;
    }
    // The best delimiter gives most complete rows, and among those most rows with several cells.
    let fit = |delimiter: &u8| {
        let rows: Vec<_> = split(text, *delimiter)
            .take(PROBED_ROWS)
            .flatten()
            .collect();
        let complete = rows.iter().filter(|row| is_complete(row)).count();
        let with_several_cells = rows.iter().filter(|row| filled_cells(row) > 1).count();
        (complete, with_several_cells)
    };
    DELIMITERS.into_iter().max_by_key(fit).unwrap_or(b',')
}

/// The rows that are neither empty nor comments.
fn split(text: &str, delimiter: u8) -> impl Iterator<Item = Result<Row, csv::Error>> {
    let reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let rows = reader
        .into_records()
        .map(move |record| -> Result<Row, csv::Error> {
            let record = record?;
            let position = Position::Line(line_number(text, &record));
            Ok(Row { position, record })
        });
    rows.filter(|row| match row {
        Ok(row) => filled_cells(row) > 0 && !is_comment(row),
        Err(_) => true,
    })
}

/// The line of `text` in which a record stands.
fn line_number(text: &str, record: &csv::StringRecord) -> usize {
    let to_usize = |number: u64| usize::try_from(number).unwrap_or_default();
    let start_line = record.position().map_or(0, |start| to_usize(start.line()));
    let start_byte = record.position().map_or(0, |start| to_usize(start.byte()));
    // For the reader, a record starts where the previous one ends, before empty lines.
    let rest = text.as_bytes().get(start_byte..).unwrap_or_default();
    let empty_lines = rest.iter().take_while(|byte| **byte == b'\n').count();
    start_line + empty_lines
}

/// Whether a row is a comment, or the line `sep=;`. A header that begins with `#`, such as `#time,value`, is neither.
fn is_comment(row: &Row) -> bool {
    let first = row.get(0);
    let is_marked = ["#", "sep="].iter().any(|mark| first.starts_with(mark));
    // Spreadsheets write errors as #N/A.
    is_marked && !numbers::is_value(first) && !names_time(row)
}

fn filled_cells(row: &Row) -> usize {
    row.cells().filter(|cell| !cell.is_empty()).count()
}

/// Whether a row is a header that names a column of times. Its other names may be numbers, as in
/// `Time,200,503`.
fn names_time(row: &Row) -> bool {
    filled_cells(row) > 1 && !times::is_time(row.get(0)) && row.cells().any(is_time_name)
}

/// Whether a row has a time, and a value in another cell.
fn is_complete(row: &Row) -> bool {
    let Some(time) = row.cells().position(times::is_time) else {
        return false;
    };
    let has_value = row
        .cells()
        .enumerate()
        .any(|(index, cell)| index != time && !cell.is_empty() && numbers::is_value(cell));
    has_value && !names_time(row)
}

/// Returns the index of the header among the rows above the first complete row of data. Any rows between the two count as
/// data with a gap or a mistake. It takes the last row that names a column of times and has no time or number in
/// it. Failing that, the first of these conditions is enough, and then the second.
fn find_header(above: &[Row]) -> Option<usize> {
    let has_only_names = |row: &Row| row.record.len() > 1 && !row.cells().any(times::is_time);
    let named = above
        .iter()
        .rposition(|row| names_time(row) && has_only_names(row));
    named
        .or_else(|| above.iter().rposition(names_time))
        .or_else(|| above.iter().rposition(has_only_names))
}

/// Whether a row is a total, and no data. `first` is the first row of data.
fn is_total(row: &Row, first: &Row) -> bool {
    let title = row.get(0).trim_end_matches(':').to_lowercase();
    let titles = [
        "total",
        "totals",
        "grand total",
        "sum",
        "average",
        "mean",
        "min",
        "max",
    ];
    // If the first column has no times, it has names of series, and one of them may be such a word.
    titles.contains(&title.as_str()) && times::is_time(first.get(0))
}
