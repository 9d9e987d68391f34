//! Prints the rows of `kubectl px top` and `kubectl px history` as a table, JSON or CSV.

use crawl_api::usage::Money;
use serde_json::{Map, Value};

use crate::numbers::decimal_money;
use crate::table::render_table;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// A table with rounded numbers.
    Table,
    /// JSON with an object for each row.
    Json,
    /// Comma-separated values with a header.
    Csv,
}

/// A column of a [`Sheet`].
#[derive(Clone, Copy)]
pub(crate) struct Column {
    /// Its heading in a table, or `None` if tables leave it out.
    heading: Option<&'static str>,
    /// Its name in JSON and CSV, or `None` if those leave it out.
    field: Option<&'static str>,
}

impl Column {
    pub(crate) const fn new(heading: &'static str, field: &'static str) -> Self {
        Self {
            heading: Some(heading),
            field: Some(field),
        }
    }

    /// A column that only tables have.
    pub(crate) const fn table_only(heading: &'static str) -> Self {
        Self {
            heading: Some(heading),
            field: None,
        }
    }

    /// A column that only JSON and CSV have.
    pub(crate) const fn data_only(field: &'static str) -> Self {
        Self {
            heading: None,
            field: Some(field),
        }
    }

    /// Leaves the column out of tables unless `is_shown`.
    pub(crate) fn in_table_if(self, is_shown: bool) -> Self {
        Self {
            heading: self.heading.filter(|_| is_shown),
            ..self
        }
    }

    fn name_in(self, format: Format) -> Option<&'static str> {
        match format {
            Format::Table => self.heading,
            Format::Json | Format::Csv => self.field,
        }
    }
}

pub(crate) struct Cell {
    /// What a table shows, which may be rounded.
    pub(crate) text: String,
    /// The exact value, for JSON and CSV.
    pub(crate) value: Value,
}

impl Cell {
    pub(crate) fn plain(value: impl ToString + Into<Value>) -> Self {
        Self {
            text: value.to_string(),
            value: value.into(),
        }
    }

    pub(crate) fn money(amount: Option<Money>) -> Self {
        Self {
            text: amount.map(decimal_money).unwrap_or_default(),
            value: amount.map(Money::to_f64).into(),
        }
    }

    /// The cell as a field of CSV.
    fn csv(&self) -> String {
        let Some(text) = self.value.as_str() else {
            return if self.value.is_null() {
                String::new()
            } else {
                self.value.to_string()
            };
        };
        // Crawlers choose the names of sites, and a spreadsheet would run a name that looks like a
        // formula. An apostrophe makes it plain text.
        let prefix = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) {
            "'"
        } else {
            ""
        };
        if text.contains([',', ';', '"', '\n', '\r']) {
            return format!("\"{prefix}{}\"", text.replace('"', "\"\""));
        }
        format!("{prefix}{text}")
    }
}

/// The columns and rows of a table, which can be printed in each [`Format`].
pub(crate) struct Sheet {
    pub(crate) columns: Vec<Column>,
    pub(crate) rows: Vec<Vec<Cell>>,
}

impl Sheet {
    /// The rows as JSON objects.
    pub(crate) fn objects(&self) -> impl Iterator<Item = Map<String, Value>> {
        self.rows.iter().map(|row| {
            self.columns
                .iter()
                .zip(row)
                .filter_map(|(column, cell)| Some((column.field?.to_owned(), cell.value.clone())))
                .collect()
        })
    }

    pub(crate) fn render(&self, format: Format) -> String {
        // The index and the name of each column that this format has.
        let (shown, names): (Vec<_>, Vec<_>) = self
            .columns
            .iter()
            .enumerate()
            .filter_map(|(index, column)| Some((index, column.name_in(format)?)))
            .unzip();
        let texts = |text: fn(&Cell) -> String| -> Vec<Vec<String>> {
            self.rows
                .iter()
                .map(|row| shown.iter().map(|index| text(&row[*index])).collect())
                .collect()
        };
        match format {
            Format::Table if self.rows.is_empty() => String::new(),
            Format::Table => render_table(&names, &texts(|cell| cell.text.clone())),
            Format::Json => format!("{:#}\n", self.objects().collect::<Value>()),
            Format::Csv => {
                let lines = texts(Cell::csv).into_iter().map(|row| row.join(","));
                [names.join(",")]
                    .into_iter()
                    .chain(lines)
                    .map(|line| line + "\n")
                    .collect()
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nothing_looks_like_nothing() {
        let text = |amount: &str| Cell::money(amount.parse().ok()).text;
        let texts = ["0", "1234.5", "0.4", "0.015", "0.0000042", ""].map(text);
        assert_eq!(texts, ["0.00", "1234.50", "0.40", "0.015", "0.0000042", ""]);
    }

    #[test]
    fn a_site_is_one_field_of_text_in_csv() {
        let fields = ["a.example", "a,\"b", "=1+1"].map(|site| Cell::plain(site).csv());
        assert_eq!(fields, ["a.example", r#""a,""b""#, "'=1+1"]);
    }
}
