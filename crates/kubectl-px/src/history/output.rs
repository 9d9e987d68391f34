//! Prints the history of machines as a table, JSON or CSV.

use std::collections::{BTreeSet, HashMap};

use crawl_api::history::Machine;
use crawl_api::text::single_line;
use jiff::Timestamp;
use runtime_kit::plural::{count, count_with};
use serde_json::{Value, json};

use super::records::{Dropped, Kind, Record, Records};
use crate::numbers::decimal_number;
use crate::top::output::{Cell, Column, Format, Sheet};

impl Records<'_> {
    /// The table, and below it the meaning of its causes, its cost and what it lacks.
    pub(crate) fn to_text(&self, has_namespaces: bool, now: Timestamp) -> String {
        let mut lines = Vec::new();
        let causes = self.machines.iter().filter_map(|it| it.machine.end_cause());
        for cause in causes.collect::<BTreeSet<_>>() {
            lines.push(format!("{cause}: {}.", cause.explanation()));
        }
        lines.extend(self.describe_cost(now));
        lines.extend(self.dropped.iter().map(Dropped::describe));
        let mut text = self.sheet(has_namespaces, now).render(Format::Table);
        if !text.is_empty() && !lines.is_empty() {
            text.push('\n');
        }
        text.extend(lines.iter().map(|line| single_line(line) + "\n"));
        text
    }

    pub(crate) fn to_json(&self, now: Timestamp) -> Value {
        let machines: Value = self.sheet(true, now).objects().collect();
        json!({"machines": machines, "dropped": self.dropped})
    }

    pub(super) fn to_csv(&self, now: Timestamp) -> String {
        self.sheet(true, now).render(Format::Csv)
    }

    /// A sentence about the sum of the costs, in which no machine without a price counts as free.
    fn describe_cost(&self, now: Timestamp) -> Option<String> {
        let costs = self.machines.iter().filter_map(|it| it.machine.cost(now));
        let costs: Vec<_> = costs.collect();
        let unpriced = self.machines.len() - costs.len();
        if costs.is_empty() {
            let text = "The cost is unknown, because only placements[].pricePerHour of a pool gives a machine a price.";
            return (unpriced > 0).then(|| text.to_owned());
        }
        let sum = decimal_number(costs.iter().sum());
        let priced = count_with(costs.len(), "machine has", "machines have");
        Some(match unpriced {
            0 => format!("{priced} cost {sum} so far."),
            _ => format!(
                "{priced} cost {sum} so far. That leaves out {} without a price.",
                count(unpriced, "machine")
            ),
        })
    }

    fn sheet(&self, has_namespaces: bool, now: Timestamp) -> Sheet {
        let has_pools = self.machines.iter().any(|it| it.pool.is_some());
        let has_details = self.machines.iter().any(|it| it.machine.detail.is_some());
        let has_exits = self.machines.iter().any(|it| it.machine.exit_ip.is_some());
        let columns = vec![
            Column::new("NAMESPACE", "namespace").in_table_if(has_namespaces),
            Column::new("POOL", "pool").in_table_if(has_pools),
            Column::new("PROXY", "proxy"),
            Column::new("ADDRESS", "address"),
            Column::new("EXIT-IP", "exitIP").in_table_if(has_exits),
            Column::new("STARTED", "started"),
            Column::new("ENDED", "ended"),
            Column::new("CAUSE", "cause"),
            Column::new("PRICE", "pricePerHour"),
            Column::data_only("billedHours"),
            Column::new("COST", "cost"),
            Column::table_only("PLACEMENT"),
            Column::data_only("provider"),
            Column::data_only("zone"),
            Column::data_only("machineType"),
            Column::data_only("spot"),
            Column::new("INSTANCE", "instance"),
            Column::new("DETAIL", "detail").in_table_if(has_details),
            Column::data_only("olderDropped"),
        ];
        let dropped: HashMap<_, _> = self
            .dropped
            .iter()
            .map(|it| (it.keeper, it.count))
            .collect();
        let rows = self.machines.iter().map(|record| {
            let mut of_proxy = record.keeper();
            of_proxy.kind = Kind::Proxy;
            of_proxy.name = &record.machine.proxy;
            let dropped = dropped
                .get(&record.keeper())
                .or_else(|| dropped.get(&of_proxy));
            row(record, dropped.copied().unwrap_or(0), now)
        });
        Sheet {
            columns,
            rows: rows.collect(),
        }
    }
}

fn row(record: &Record<'_>, older_dropped: usize, now: Timestamp) -> Vec<Cell> {
    let machine = record.machine;
    let price = machine.price_per_hour.as_deref();
    let cost = machine.cost(now);
    vec![
        Cell::plain(record.namespace),
        optional(record.pool),
        Cell::plain(machine.proxy.as_str()),
        optional(machine.address.as_deref()),
        optional(machine.exit_ip.as_deref()),
        Cell::plain(machine.started.0.to_string()),
        end(machine),
        optional(machine.cause.as_deref()),
        Cell {
            text: price.unwrap_or("-").to_owned(),
            value: price.and_then(|it| it.parse::<f64>().ok()).into(),
        },
        Cell::plain(to_millionths(machine.billed_hours(now))),
        Cell {
            text: cost.map_or_else(|| "unknown".to_owned(), decimal_number),
            value: cost.map(to_millionths).into(),
        },
        Cell::plain(machine.placement()),
        Cell::plain(machine.provider.as_str()),
        optional(machine.zone.as_deref()),
        optional(machine.machine_type.as_deref()),
        Cell::plain(machine.spot),
        Cell::plain(machine.instance.as_str()),
        optional(machine.detail.as_deref().map(single_line).as_deref()),
        Cell::plain(older_dropped),
    ]
}

fn end(machine: &Machine) -> Cell {
    match machine.end() {
        Some(end) => Cell::plain(format!("{end:.0}")),
        None => Cell {
            text: if machine.cause.is_some() {
                "ending"
            } else {
                "running"
            }
            .to_owned(),
            value: Value::Null,
        },
    }
}

fn optional(text: Option<&str>) -> Cell {
    Cell {
        text: text.unwrap_or("-").to_owned(),
        value: text.into(),
    }
}

/// Rounds to the six decimal places that prices have.
fn to_millionths(number: f64) -> f64 {
    (number * 1e6).round() / 1e6
}
