//! Finds out what the columns of an exported table mean, and reads its series.
//!
//! A column holds the time, values, or *labels*, which are names such as `metric` or `pod` that
//! tell series apart. There is one series for each column of values and each combination of labels.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use anyhow::{Context as _, bail};
use csv::StringRecord;

use super::{Cell, Export, Position, Sample, Series, list, numbers, quoted, times};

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

pub(super) struct Row {
    pub(super) position: Position,
    pub(super) record: StringRecord,
}

impl Row {
    pub(super) fn cells(&self) -> impl Iterator<Item = &str> {
        self.record.iter().map(clean)
    }

    /// The cell in this column. It is empty if the row is shorter.
    pub(super) fn get(&self, column: usize) -> &str {
        self.record.get(column).map_or("", clean)
    }
}

/// Trims a cell, and removes the quotes that the CSV reader leaves if a space comes before them.
fn clean(cell: &str) -> &str {
    let cell = cell.trim();
    let unquoted = cell
        .strip_prefix('"')
        .and_then(|cell| cell.strip_suffix('"'));
    unquoted.unwrap_or(cell)
}

/// Reduces the name of a column to its plain words, so that `_time`, `@Time` and `Time (UTC)` all
/// become `time`.
fn simplify(name: &str) -> String {
    let without_unit = name.split(['(', '[']).next().unwrap_or_default();
    without_unit
        .trim_matches(|c: char| !c.is_alphanumeric())
        .to_lowercase()
        .replace('_', " ")
}

pub(super) fn is_time_name(name: &str) -> bool {
    TIME_NAMES.contains(&simplify(name).as_str())
}

/// The rows of data, with the names of their columns.
struct Table<'a> {
    /// Empty without a header.
    names: Vec<&'a str>,
    rows: &'a [&'a Row],
    width: usize,
    uses_points: bool,
}

/// Checks the width of the rows, and reads their series. `uses_points` says that 1.234 has a
/// decimal point, as in JSON and where commas are between the columns.
pub(super) fn read(
    header: Option<&Row>,
    rows: &[&Row],
    uses_points: bool,
) -> anyhow::Result<Export> {
    let first = rows
        .first()
        .context("it has no line with a time and a value")?;
    let last_used = |row: &Row| (0..row.record.len()).rfind(|column| !row.get(*column).is_empty());
    let table = Table {
        names: header.into_iter().flat_map(Row::cells).collect(),
        rows,
        uses_points,
        width: match header {
            Some(header) => last_used(header).map_or(0, |last| last + 1),
            None => first.record.len(),
        },
    };
    let width = table.width;
    for row in rows {
        let position = row.position;
        if last_used(row).is_some_and(|last| last >= width) {
            bail!(
                "{position} has more than {width} columns: put numbers with a comma in quotes, and give each column a \
                 name"
            );
        }
        if row.record.len() < width {
            bail!("{position} has fewer than {width} columns: complete it, or remove it");
        }
    }
    table.read()
}

impl Table<'_> {
    /// Decides what each column holds, and then sorts the cells into series.
    fn read(&self) -> anyhow::Result<Export> {
        let mut export = Export::default();
        // `time`, `clock`, `labels` and `values` are indexes of columns. `clock` has the time of day, if `time` has only dates.
        let (time, clock) = match self.find_time() {
            Some(found) => found,
            None => (self.assume_time(&mut export.warnings)?, None),
        };
        // pandas numbers its rows in a first column without a name.
        let is_index = |column| column == 0 && self.names.first() == Some(&"");
        let is_other =
            |column: &usize| *column != time && Some(*column) != clock && !is_index(*column);
        let (labels, others): (Vec<_>, Vec<_>) = (0..self.width)
            .filter(is_other)
            .partition(|column| self.is_label(*column));
        let values = self.find_values(&others)?;
        let is_left_out = |column: &&usize| !values.contains(column) && self.varies(**column);
        let left_out: Vec<_> = others
            .iter()
            .filter(is_left_out)
            .map(|column| self.name(*column))
            .collect();
        if !left_out.is_empty() {
            let names = list(left_out.iter().map(|name| &**name));
            export
                .warnings
                .push(format!("these columns are left out: {names}"));
        }

        let times = self.read_times(time, clock)?;
        // The labels that vary name the series. If none does, the first one gives the name.
        let varying: Vec<_> = labels
            .iter()
            .copied()
            .filter(|column| self.varies(*column))
            .collect();
        let labels = if varying.is_empty() {
            &labels[..labels.len().min(1)]
        } else {
            &varying
        };
        for column in &values {
            let cells: Vec<_> = self.cells(*column).collect();
            let (numbers, unit) = numbers::parse_values(&cells, self.uses_points)?;
            let mut title = self.name(*column).into_owned();
            let is_name_repeated = values
                .iter()
                .any(|other| other != column && self.name(*other) == title);
            if is_name_repeated {
                title = format!("{title} (column {})", column + 1);
            }
            // The place of each series of this column in `export.series`, by its labels.
            let mut indexes: HashMap<Vec<&str>, usize> = HashMap::new();
            for ((row, time), value) in self.rows.iter().zip(&times).zip(numbers) {
                let mut key: Vec<_> = labels.iter().map(|column| row.get(*column)).collect();
                if key.is_empty() || values.len() > 1 {
                    key.push(&title);
                }
                let index = match indexes.entry(key) {
                    Entry::Occupied(existing) => *existing.get(),
                    Entry::Vacant(new) => {
                        export.series.push(Series {
                            name: new.key().join(" "),
                            unit: unit.clone(),
                            has_fixed_step: false,
                            samples: Vec::new(),
                        });
                        *new.insert(export.series.len() - 1)
                    },
                };
                export.series[index].samples.push(Sample {
                    time: *time,
                    value,
                    position: row.position,
                });
            }
        }
        export.series.iter().try_for_each(check_order)?;
        Ok(export)
    }

    fn cells(&self, column: usize) -> impl Iterator<Item = Cell<'_>> {
        self.rows
            .iter()
            .map(move |row| (row.position, row.get(column)))
    }

    fn name(&self, column: usize) -> Cow<'_, str> {
        match self.names.get(column) {
            Some(name) if !name.is_empty() => Cow::Borrowed(name),
            _ => Cow::Owned(format!("column {}", column + 1)),
        }
    }

    fn varies(&self, column: usize) -> bool {
        self.cells(column)
            .any(|(_, cell)| cell != self.rows[0].get(column))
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

    /// The column with the time, and the one with the time of day if the first has only days.
    fn find_time(&self) -> Option<(usize, Option<usize>)> {
        let columns = || 0..self.width;
        let clock = columns().find(|column| self.mostly(*column, times::is_time_of_day));
        if let Some(day) = columns().find(|column| self.mostly(*column, times::is_day))
            && clock.is_some()
        {
            return Some((day, clock));
        }
        // Among columns with the name of a time, one that has more than the day comes first.
        let named = columns()
            .filter(|column| is_time_name(&self.name(*column)))
            .min_by_key(|column| self.mostly(*column, times::is_day));
        let dated = || columns().find(|column| self.mostly(*column, times::is_date));
        let similar =
            || columns().find(|column| simplify(&self.name(*column)).contains("timestamp"));
        Some((named.or_else(dated).or_else(similar)?, None))
    }

    /// Takes the first column for the time, because nothing says which one has it. That is an error
    /// if a later column looks like Unix times.
    fn assume_time(&self, warnings: &mut Vec<String>) -> anyhow::Result<usize> {
        let has_unix_times = |column: &usize| self.mostly(*column, times::is_unix_time);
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
    fn is_label(&self, column: usize) -> bool {
        // Our own format, t,metric,value, needs no header.
        let is_metric_of_own_format =
            self.width == 3 && column == 1 && self.names.first().is_none_or(|name| *name == "t");
        let is_named = LABEL_NAMES.contains(&simplify(&self.name(column)).as_str());
        let has_value = || (0..self.width).any(|column| simplify(&self.name(column)) == "value");
        if self.mostly(column, numbers::is_plain_number) {
            is_named && has_value()
        } else {
            is_named || is_metric_of_own_format
        }
    }

    /// Chooses the columns of values among the `others`: those called `value`, or else those with
    /// numbers.
    fn find_values(&self, others: &[usize]) -> anyhow::Result<Vec<usize>> {
        let columns = || others.iter().copied();
        let mut values: Vec<_> = columns()
            .filter(|column| {
                self.name(*column)
                    .trim_start_matches('_')
                    .eq_ignore_ascii_case("value")
            })
            .collect();
        if values.is_empty() {
            values.extend(columns().filter(|column| self.mostly(*column, numbers::is_value)));
        }
        if values.is_empty() {
            // Reading it gives the error with the line.
            values.extend(others.last());
        }
        if values.is_empty() {
            bail!(
                "it has no column with values: export a column with the time, and one with the load"
            );
        }
        Ok(values)
    }

    fn read_times(&self, time: usize, clock: Option<usize>) -> anyhow::Result<Vec<f64>> {
        let join = |row: &&Row| match clock {
            Some(clock) => format!("{} {}", row.get(time), row.get(clock)),
            None => row.get(time).to_owned(),
        };
        let texts: Vec<_> = self.rows.iter().map(join).collect();
        let cells: Vec<_> = self
            .rows
            .iter()
            .zip(&texts)
            .map(|(row, text)| (row.position, text.as_str()))
            .collect();
        times::parse(&cells, &self.name(time), self.uses_points)
    }
}

/// Refuses a series that has a time twice, even with equal values, because the rows may be of
/// several pods and have to be added up. It also refuses plain seconds that go back, which suggest a
/// second recording or the wrong column, unless the whole series is newest first. Dates may have any
/// order.
fn check_order(series: &Series) -> anyhow::Result<()> {
    let mut samples: Vec<_> = series.samples.iter().collect();
    samples.sort_by(|a, b| a.time.total_cmp(&b.time));
    if let Some(pair) = samples.windows(2).find(|pair| pair[0].time >= pair[1].time) {
        bail!(
            "{} repeats the time of {} for {}. If the rows are of several pods or series, add the series up, for \
             example with sum(). If the times have lost their seconds, or the clocks were set back, export them with \
             seconds and in UTC",
            pair[1].position,
            pair[0].position,
            quoted(&series.name)
        );
    }
    let mut pairs = series.samples.windows(2);
    let is_newest_first = pairs.clone().all(|pair| pair[0].time > pair[1].time);
    if let Some(pair) = pairs.find(|pair| pair[0].time > pair[1].time)
        && !is_newest_first
        && times::to_date(pair[0].time).is_none()
    {
        bail!(
            "{}: the time {} is lower than the one before: sort the rows by time, and name its column t",
            pair[1].position,
            pair[1].time
        );
    }
    Ok(())
}
