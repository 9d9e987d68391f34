//! Prints tables as kubectl does.

use crawl_api::text::single_line;

/// Pads the cells so that the columns line up, with three spaces between them. Each row must have
/// as many cells as the header.
pub(crate) fn render_table(header: &[&str], rows: &[Vec<String>]) -> String {
    let header: Vec<_> = header.iter().map(ToString::to_string).collect();
    let rows: Vec<Vec<String>> = std::iter::once(&header)
        .chain(rows)
        .map(|row| row.iter().map(|cell| single_line(cell)).collect())
        .collect();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0) + 3
    };
    let widths: Vec<_> = (0..header.len()).map(width).collect();
    let mut text = String::new();
    for row in &rows {
        let padded_cells: Vec<_> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        text.push_str(padded_cells.concat().trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_longest_cell() {
        let rows = [["eu-1", ""], ["eu-200", "x\u{1b}\n"]].map(|row| row.map(String::from).into());
        assert_eq!(
            render_table(&["NAME", "UNTIL"], &rows),
            "NAME     UNTIL\neu-1\neu-200   x\\u{1b}\\n\n"
        );
    }
}
