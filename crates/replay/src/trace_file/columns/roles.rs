//! Finds out what each column of a table holds, from its name and its cells.
//!
//! The time is found first. Of the remaining columns, the *labels* are those that tell series apart, such as `pod`. The values
//! are chosen among the rest. *Our own format* has the three columns `t,metric,value`.

use anyhow::bail;

use super::{Table, TimeColumns};
use crate::trace_file::{numbers, quoted, times};

/// The names of columns that hold the time, as [`simplify`] writes them.
const TIME_NAMES: [&str; 13] = [
    "t",
    "ts",
    "time",
    "timestamp",
    "time stamp",
    "timebucket",
    "date",
    "datetime",
    "date time",
    "date/time",
    "epoch",
    "datum",
    "zeit",
];

/// The names of columns that hold labels.
const LABEL_NAMES: [&str; 18] = [
    "metric",
    "metric name",
    "metricname",
    "name",
    "series",
    "query",
    "group",
    "label",
    "field",
    "pod",
    "instance",
    "host",
    "node",
    "job",
    "container",
    "service",
    "deployment",
    "namespace",
];

/// The number of cells that are looked at to find out what a column holds.
const PROBED_CELLS: usize = 100;

/// Reduces the name of a column to its plain words, so that `_time`, `@Time` and `Time (UTC)` all
/// become `time`.
fn simplify(name: &str) -> String {
    let without_unit = name.split(['(', '[']).next().unwrap_or_default();
    without_unit
        .trim_matches(|c: char| !c.is_alphanumeric())
        .to_lowercase()
        .replace('_', " ")
}

pub(in crate::trace_file) fn is_time_name(name: &str) -> bool {
    TIME_NAMES.contains(&simplify(name).as_str())
}

/// Whether a cell is a value, or would be one without its bytes that are not UTF-8. A column of such cells is read and
/// refused, so that no other column takes its place.
fn looks_like_value(cell: &str) -> bool {
    numbers::is_value(cell.replace(char::REPLACEMENT_CHARACTER, " ").trim())
}

impl Table<'_> {
    /// Whether a column only numbers the rows. pandas writes such a first column, without a name.
    pub(super) fn is_row_number(&self, column: usize) -> bool {
        column == 0 && self.names.first() == Some(&"")
    }

    /// Whether at least half of the first cells that are not empty pass a test. A mistake in one is reported later.
    fn mostly(&self, column: usize, test: fn(&str) -> bool) -> bool {
        let cells: Vec<_> = self
            .cells(column)
            .map(|(_, cell)| cell)
            .filter(|cell| !cell.is_empty())
            .take(PROBED_CELLS)
            .collect();
        !cells.is_empty() && cells.iter().filter(|cell| test(cell)).count() * 2 >= cells.len()
    }

    /// Finds the time by the names and the cells of the columns. None if no column looks like it.
    pub(super) fn find_time(&self) -> Option<TimeColumns> {
        let columns = || 0..self.width;
        let time_of_day = columns().find(|column| self.mostly(*column, times::is_time_of_day));
        // The day and the time of day may be in two columns.
        if let Some(day) = columns().find(|column| self.mostly(*column, times::is_day))
            && time_of_day.is_some()
        {
            return Some(TimeColumns {
                main: day,
                time_of_day,
            });
        }
        // Among columns with the name of a time, one that has more than the day comes first.
        let named = columns()
            .filter(|column| is_time_name(&self.name(*column)))
            .min_by_key(|column| self.mostly(*column, times::is_day));
        // Failing that, a column with dates is taken, and then one with a name such as `event_timestamp`.
        let dated = || columns().find(|column| self.mostly(*column, times::is_date));
        let similar =
            || columns().find(|column| simplify(&self.name(*column)).contains("timestamp"));
        named
            .or_else(dated)
            .or_else(similar)
            .map(TimeColumns::single)
    }

    /// Takes the first column for the time, because nothing says which one has it. That is an error
    /// if the first column that looks like Unix times is a later one.
    pub(super) fn assume_time(&self, warnings: &mut Vec<String>) -> anyhow::Result<usize> {
        let has_unix_times = |column: &usize| self.mostly(*column, times::is_unix_time);
        // With labels in the second column, the table is laid out like our own format, and large numbers are its values.
        if let Some(column) = (0..self.width).find(has_unix_times)
            && column > 0
            && !self.is_label(1)
        {
            bail!(
                "{}: {} in column {} looks like a Unix time, but the first column has other numbers: name the column \
                 with the time t",
                self.rows[0].position,
                quoted(self.rows[0].get(column)),
                column + 1
            );
        }
        if let Some(name) = self.names.first() {
            warnings.push(format!(
                "the times are read from the first column, {}. Name the right one t",
                quoted(name)
            ));
        }
        Ok(0)
    }

    /// Whether a column tells series apart. One with numbers does so only if its name says so, and
    /// another column is called `value`.
    pub(super) fn is_label(&self, column: usize) -> bool {
        let is_named = LABEL_NAMES.contains(&simplify(&self.name(column)).as_str());
        let has_value = || (0..self.width).any(|column| simplify(&self.name(column)) == "value");
        // Our own format, t,metric,value, needs no header. With one, the second column may also hold values such as `1.2K`.
        let may_be_own_format = |first_name: &&str| {
            *first_name == "t" && (has_value() || !self.mostly(column, looks_like_value))
        };
        let is_metric_of_own_format =
            self.width == 3 && column == 1 && self.names.first().is_none_or(may_be_own_format);
        if self.mostly(column, numbers::is_plain_number) {
            is_named && has_value()
        } else {
            is_named || is_metric_of_own_format
        }
    }

    /// Chooses the columns of values among the `others`: those called `value`, or else those with
    /// numbers.
    pub(super) fn find_values(&self, others: &[usize]) -> anyhow::Result<Vec<usize>> {
        let columns = || others.iter().copied();
        let mut values: Vec<_> = columns()
            .filter(|column| {
                self.name(*column)
                    .trim_start_matches('_')
                    .eq_ignore_ascii_case("value")
            })
            .collect();
        if values.is_empty() {
            values.extend(columns().filter(|column| self.mostly(*column, looks_like_value)));
        }
        if values.is_empty() {
            // No column has numbers. The last one is taken, so that reading it gives an error with the line.
            values.extend(others.last());
        }
        if values.is_empty() {
            bail!(
                "it has no column with values: export a column with the time, and one with the load"
            );
        }
        Ok(values)
    }
}
