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

/// The indexes of the columns that together give the time of a row.
#[derive(Clone, Copy)]
struct TimeColumns {
    main: usize,
    /// The column with the time of day, if `main` has only dates.
    time_of_day: Option<usize>,
}

impl TimeColumns {
    const fn single(main: usize) -> Self {
        Self {
            main,
            time_of_day: None,
        }
    }

    fn contains(self, column: usize) -> bool {
        column == self.main || Some(column) == self.time_of_day
    }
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
        let time_columns = match self.find_time() {
            Some(found) => found,
            None => TimeColumns::single(self.assume_time(&mut export.warnings)?),
        };
        let (label_columns, other_columns): (Vec<_>, Vec<_>) = (0..self.width)
            .filter(|column| !time_columns.contains(*column) && !self.is_row_number(*column))
            .partition(|column| self.is_label(*column));
        let value_columns = self.find_values(&other_columns)?;
        export
            .warnings
            .extend(self.warn_of_left_out(&other_columns, &value_columns));

        let times = self.read_times(time_columns)?;
        let naming_columns = self.choose_naming_labels(&label_columns);
        for column in &value_columns {
            let series = self.read_series(*column, &value_columns, &naming_columns, &times)?;
            export.series.extend(series);
        }
        export.series.iter().try_for_each(check_order)?;
        Ok(export)
    }

    /// Whether a column only numbers the rows. pandas writes such a first column, without a name.
    fn is_row_number(&self, column: usize) -> bool {
        column == 0 && self.names.first() == Some(&"")
    }

    /// The warning about those of `other_columns` that are not read although their cells vary.
    fn warn_of_left_out(&self, other_columns: &[usize], value_columns: &[usize]) -> Option<String> {
        let left_out: Vec<_> = other_columns
            .iter()
            .copied()
            .filter(|column| !value_columns.contains(column) && self.varies(*column))
            .map(|column| self.name(column))
            .collect();
        if left_out.is_empty() {
            return None;
        }
        let names = list(left_out.iter().map(|name| &**name));
        Some(format!("these columns are left out: {names}"))
    }

    /// The columns whose labels name the series: those that vary, or else the first one.
    fn choose_naming_labels(&self, label_columns: &[usize]) -> Vec<usize> {
        let mut naming = label_columns.to_vec();
        naming.retain(|column| self.varies(*column));
        if naming.is_empty() {
            naming.extend(label_columns.first());
        }
        naming
    }

    /// Reads one column of values into a series for each combination of labels. `times` has the time of each row.
    fn read_series(
        &self,
        column: usize,
        value_columns: &[usize],
        naming_columns: &[usize],
        times: &[f64],
    ) -> anyhow::Result<Vec<Series>> {
        let cells: Vec<_> = self.cells(column).collect();
        let (values, unit) = numbers::parse_values(&cells, self.uses_points)?;
        let title = self.unique_name(column, value_columns);
        let is_title_needed = naming_columns.is_empty() || value_columns.len() > 1;

        let mut series: Vec<Series> = Vec::new();
        let mut index_by_name: HashMap<Vec<&str>, usize> = HashMap::new();
        for ((row, time), value) in self.rows.iter().zip(times).zip(values) {
            let mut name_parts: Vec<_> =
                naming_columns.iter().map(|label| row.get(*label)).collect();
            if is_title_needed {
                name_parts.push(&title);
            }
            let index = match index_by_name.entry(name_parts) {
                Entry::Occupied(existing) => *existing.get(),
                Entry::Vacant(new) => {
                    series.push(Series {
                        name: new.key().join(" "),
                        unit: unit.clone(),
                        has_fixed_step: false,
                        samples: Vec::new(),
                    });
                    *new.insert(series.len() - 1)
                },
            };
            series[index].samples.push(Sample {
                time: *time,
                value,
                position: row.position,
            });
        }
        Ok(series)
    }

    /// The name of a column, with its number if another of `value_columns` has the same name.
    fn unique_name(&self, column: usize, value_columns: &[usize]) -> String {
        let name = self.name(column);
        let is_repeated = value_columns
            .iter()
            .any(|other| *other != column && self.name(*other) == name);
        if is_repeated {
            format!("{name} (column {})", column + 1)
        } else {
            name.into_owned()
        }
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

    /// Finds the time by the names and the cells of the columns. None if no column looks like it.
    fn find_time(&self) -> Option<TimeColumns> {
        let columns = || 0..self.width;
        let time_of_day = columns().find(|column| self.mostly(*column, times::is_time_of_day));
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
        let dated = || columns().find(|column| self.mostly(*column, times::is_date));
        let similar =
            || columns().find(|column| simplify(&self.name(*column)).contains("timestamp"));
        named
            .or_else(dated)
            .or_else(similar)
            .map(TimeColumns::single)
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

    fn read_times(&self, columns: TimeColumns) -> anyhow::Result<Vec<f64>> {
        let join = |row: &&Row| match columns.time_of_day {
            Some(time_of_day) => format!("{} {}", row.get(columns.main), row.get(time_of_day)),
            None => row.get(columns.main).to_owned(),
        };
        let texts: Vec<_> = self.rows.iter().map(join).collect();
        let cells: Vec<_> = self
            .rows
            .iter()
            .zip(&texts)
            .map(|(row, text)| (row.position, text.as_str()))
            .collect();
        times::parse(&cells, &self.name(columns.main), self.uses_points)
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
