//! Reads the series of an exported table.
//!
//! A column holds the time, values, or *labels*, which are names such as `metric` or `pod` that
//! tell series apart. There is one series for each column of values and each combination of labels.
//! `roles` finds out what each column holds, and `order` checks the times of each series.

mod order;
mod roles;

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use anyhow::{Context as _, bail};
use csv::StringRecord;

pub(super) use self::roles::is_time_name;
use super::{Cell, Export, Position, Sample, Series, list, numbers, times};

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

/// The rows of data, with the names of their columns.
struct Table<'a> {
    /// Empty without a header.
    names: Vec<&'a str>,
    /// The row of units below the header.
    units: Option<&'a Row>,
    /// There is at least one, and none is shorter than `width`.
    rows: &'a [&'a Row],
    /// The number of columns: up to the last name of the header, or those of the first row if there is no header.
    width: usize,
    /// Whether 1.234 has a decimal point, unless another number shows otherwise.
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
    units: Option<&Row>,
    rows: &[&Row],
    uses_points: bool,
) -> anyhow::Result<Export> {
    let first = rows
        .first()
        .context("it has no line with a time and a value")?;
    let last_used = |row: &Row| (0..row.record.len()).rfind(|column| !row.get(*column).is_empty());
    let table = Table {
        names: header.into_iter().flat_map(Row::cells).collect(),
        units,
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
        export.series.iter().try_for_each(order::check)?;
        Ok(export)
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
        // A series is named by its labels. The column's name is added if they alone would not tell it from the others.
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

    /// The time of each row, in seconds.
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
        let unit = self.units.map_or("", |units| units.get(columns.main));
        let name = self.names.get(columns.main).copied().unwrap_or_default();
        times::parse(&cells, format!("{name} {unit}").trim(), self.uses_points)
    }
}
