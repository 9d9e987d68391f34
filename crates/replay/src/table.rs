//! Writes the results of replays as text tables.

use crate::simulation::Score;

/// A row of the table: its title, and the function that formats its cell from the score of a replay.
type Row = (&'static str, fn(&Score) -> String);

const ROWS: [Row; 7] = [
    ("Cost, in replica hours", |score| {
        format!("{:.1}", score.replica_hours)
    }),
    ("Missing capacity, in replica hours", |score| {
        format!("{:.2}", score.missing_replica_hours)
    }),
    ("Time with missing capacity", |score| {
        duration(score.seconds_short)
    }),
    ("Most replicas missing at a time", |score| {
        format!("{:.1}", score.worst_shortage)
    }),
    ("Changes of the replicas", |score| score.changes.to_string()),
    ("Changes per day", |score| {
        format!("{:.1}", f64::from(score.changes) / score.hours * 24.0)
    }),
    ("Changes of direction per hour", |score| {
        format!("{:.2}", f64::from(score.reversals) / score.hours)
    }),
];

/// Builds the table of results, with a column for each replay's name and score.
pub(super) fn scores(columns: &[(String, Score)]) -> String {
    let header = columns.iter().map(|(name, _)| name.clone());
    let mut rows = vec![(String::new(), header.collect::<Vec<_>>())];
    for (title, cell) in ROWS {
        let cells = columns.iter().map(|(_, score)| cell(score));
        rows.push((title.to_owned(), cells.collect()));
    }
    align(&rows)
}

/// Aligns the first cell of each row on the left, and the others on the right.
pub(super) fn align(rows: &[(String, Vec<String>)]) -> String {
    let first = rows
        .iter()
        .map(|(title, _)| title.chars().count())
        .max()
        .unwrap_or_default();
    let mut text = String::new();
    for (title, cells) in rows {
        let mut line = format!("{title:<first$}");
        for (index, cell) in cells.iter().enumerate() {
            let width = rows
                .iter()
                .filter_map(|(_, cells)| cells.get(index))
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or_default();
            line.extend(["   ", &format!("{cell:>width$}")]);
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// A duration with two units at most, such as `3 h 20 min`.
pub(super) fn duration(seconds: f64) -> String {
    if seconds < 60.0 {
        return format!("{seconds:.0} s");
    }
    let minutes = (seconds / 60.0).round();
    if minutes < 60.0 {
        return format!("{minutes:.0} min");
    }
    let hours = (minutes / 60.0).floor();
    if hours < 48.0 {
        return format!("{hours:.0} h {:.0} min", minutes - hours * 60.0);
    }
    let days = (hours / 24.0).floor();
    format!("{days:.0} d {:.0} h", hours - days * 24.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        for (seconds, text) in [
            (0.0, "0 s"),
            (45.4, "45 s"),
            (90.0, "2 min"),
            (3600.0, "1 h 0 min"),
            (7260.0, "2 h 1 min"),
            (14.0 * 86_400.0, "14 d 0 h"),
        ] {
            assert_eq!(duration(seconds), text);
        }
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [
            (String::new(), vec!["HPA".to_owned(), "tuned".to_owned()]),
            ("Cost".to_owned(), vec!["1000".to_owned(), "7".to_owned()]),
        ];
        assert_eq!(align(&rows), "        HPA   tuned\nCost   1000       7\n");
    }
}
