//! Answers `api/ends` with the machines that have ended last, as `kubectl px history` has them.

use crawl_api::history::EndCause;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use crate::history::{Dropped, Records};

/// The most machines that the page gets.
const MAX_ROWS: usize = 500;

pub(super) fn render(snapshot: &Snapshot) -> Value {
    let records = Records::of(&snapshot.pools.objects, &snapshot.proxies.objects);
    let newest = records.ended().iter().rev().take(MAX_ROWS);
    let rows = newest.map(|record| {
        let mut row = json!(record);
        row["explanation"] = json!(record.explanation());
        row["isFailure"] = json!(record.machine.end_cause().is_some_and(EndCause::is_failure));
        row["placement"] = json!(record.machine.placement());
        row["cost"] = json!(record.machine.cost(snapshot.now));
        row
    });
    let dropped = records.dropped.iter().map(Dropped::describe);
    json!({
        "machines": rows.collect::<Vec<_>>(),
        "recorded": records.ended().len(),
        "dropped": dropped.collect::<Vec<_>>(),
    })
}
