//! Compares the results with each other and with the goals.

use bench_support::table::{Goal, Row, number};

use crate::memory::Resident;
use crate::rounds::Measured;
use crate::subjects::{CLIENTS, Route, ServerKind};

/// Milliseconds that a create may take longer than the instant peer, besides one sync.
const ALLOWANCE: f64 = 0.15;

pub(crate) fn rows(measured: &Measured, memory: &[Resident]) -> Vec<Row> {
    let mut rows = Vec::new();
    for clients in CLIENTS {
        for (route, peer) in [
            (Route::Aggregator, ServerKind::Instant),
            (Route::Aggregator, ServerKind::Crd),
            (Route::Aggregator, ServerKind::Sample),
            (Route::Direct, ServerKind::Instant),
            (Route::Direct, ServerKind::Sample),
        ] {
            let name = format!("creates {}, {}", route.name(), count(clients));
            let rate =
                |server_kind| measured.median((server_kind, route, clients), |sample| sample.rate);
            let goal = goal_of(route, peer).filter(|_| clients == 64);
            rows.push(Row::new(name, "1/s", rate(ServerKind::Leases)).beside(
                rate(peer),
                peer.name(),
                goal,
            ));
        }
    }
    let direct =
        |server_kind| measured.median((server_kind, Route::Direct, 64), |sample| sample.rate);
    let many = Row::new(
        "creates directly, 64 clients, 1,000 identities".to_owned(),
        "1/s",
        direct(ServerKind::LeasesManyUsers),
    );
    rows.push(many.beside(
        direct(ServerKind::Leases),
        "the same with one identity",
        Some(Goal::AtLeast(0.8)),
    ));
    rows.extend(latencies(measured));
    rows.extend(memory.iter().map(|resident| {
        Row::new(
            format!("resident memory, {}", resident.of),
            "MiB",
            Some(resident.mib),
        )
    }));
    rows
}

fn latencies(measured: &Measured) -> Vec<Row> {
    let mut rows = Vec::new();
    for clients in [1, 64] {
        for route in [Route::Aggregator, Route::Direct] {
            let p50 =
                |server_kind| measured.median((server_kind, route, clients), |sample| sample.p50);
            let p99 =
                |server_kind| measured.median((server_kind, route, clients), |sample| sample.p99);
            let instant = ServerKind::Instant.name();
            let name = |what| format!("{what} of a create {}, {}", route.name(), count(clients));
            rows.push(Row::new(name("p50"), "ms", p50(ServerKind::Leases)).beside(
                p50(ServerKind::Instant),
                instant,
                None,
            ));
            rows.push(Row::new(name("p99"), "ms", p99(ServerKind::Leases)).beside(
                p99(ServerKind::Instant),
                instant,
                None,
            ));
        }
    }
    let p50 =
        |server_kind| measured.median((server_kind, Route::Aggregator, 1), |sample| sample.p50);
    let added = p50(ServerKind::Leases)
        .zip(p50(ServerKind::Instant))
        .map(|(ours, instant)| ours - instant);
    let row = Row::new(
        "p50 added to the instant peer through the aggregator, 1 client".to_owned(),
        "ms",
        added,
    );
    let allowed = measured.sync() + ALLOWANCE;
    rows.push(row.beside(
        Some(allowed),
        "one fsync + 0.15 ms",
        Some(Goal::AtMost(1.0)),
    ));
    rows.push(Row::new(
        "fsync of 4 KiB".to_owned(),
        "ms",
        Some(measured.sync()),
    ));
    rows
}

fn goal_of(route: Route, peer: ServerKind) -> Option<Goal> {
    match (route, peer) {
        (Route::Aggregator, ServerKind::Instant) => Some(Goal::AtLeast(0.85)),
        (Route::Aggregator, ServerKind::Crd) => Some(Goal::AtLeast(3.5)),
        (Route::Direct, ServerKind::Instant) => Some(Goal::AtLeast(0.30)),
        (Route::Aggregator, ServerKind::Sample) => Some(Goal::AtLeast(2.0)),
        (Route::Direct, ServerKind::Sample) => Some(Goal::AtLeast(4.0)),
        (Route::Aggregator | Route::Direct, _) => None,
    }
}

fn count(clients: usize) -> String {
    if clients == 1 {
        "1 client".to_owned()
    } else {
        format!("{clients} clients")
    }
}

/// Prints the range of every subject over the rounds, and failures.
#[expect(clippy::print_stdout, reason = "tables are what the benchmark is for")]
pub(crate) fn print(measured: &Measured) {
    println!(
        "\n{:<60} {:>7} {:>9} {:>19} {:>8} {:>8}",
        "each subject", "clients", "1/s", "min - max", "p50 ms", "p99 ms"
    );
    for (&(server_kind, route, clients), samples) in &measured.samples {
        let cell = (server_kind, route, clients);
        let rates = || samples.iter().map(|sample| sample.rate);
        let spread = format!(
            "{:.0} - {:.0}",
            rates().fold(f64::INFINITY, f64::min),
            rates().fold(0.0, f64::max)
        );
        println!(
            "{:<60} {clients:>7} {:>9} {spread:>19} {:>8} {:>8}",
            format!("{} {}", server_kind.name(), route.name()),
            number(measured.median(cell, |sample| sample.rate)),
            number(measured.median(cell, |sample| sample.p50)),
            number(measured.median(cell, |sample| sample.p99)),
        );
    }
    for (&(server_kind, route, clients), failure) in &measured.failures {
        println!(
            "\nNO FIGURE for {} {}, {}: {failure}",
            server_kind.name(),
            route.name(),
            count(clients)
        );
    }
}
