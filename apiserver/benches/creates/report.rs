//! Turns the measurements of creates into the rows of a table, which compare lease-apiserver with
//! other servers, its *peers*, and with the goals. The *instant peer* stores nothing and answers at
//! once. A [`Cell`] is one server, route and number of clients.

use bench_support::table::{Goal, Row, number};

use crate::memory::Resident;
use crate::rounds::{Cell, Measured};
use crate::subjects::{CLIENTS, MOST_CLIENTS, Route, ServerKind};

/// The milliseconds by which a create may be slower than at the instant peer, in addition to one
/// sync to disk.
const ALLOWANCE: f64 = 0.15;

/// Returns all rows: the rates beside each peer, the rate with many users, the latencies, and the
/// memory.
pub(crate) fn rows(measured: &Measured, memory: &[Resident]) -> Vec<Row> {
    let mut rows = Vec::new();
    let rate = |cell| measured.median(cell, |sample| sample.rate);
    for clients in CLIENTS {
        for (route, peer) in [
            (Route::Aggregator, ServerKind::Instant),
            (Route::Aggregator, ServerKind::Crd),
            (Route::Aggregator, ServerKind::Sample),
            (Route::Direct, ServerKind::Instant),
            (Route::Direct, ServerKind::Sample),
        ] {
            let ours = (ServerKind::Leases, route, clients);
            let theirs = (peer, route, clients);
            if was_run(measured, &[ours, theirs]) {
                let name = format!("creates {}, {}", route.name(), describe_clients(clients));
                let goal = goal_of(route, peer).filter(|_| clients == MOST_CLIENTS);
                rows.push(Row::new(name, "1/s", rate(ours)).beside(
                    rate(theirs),
                    peer.name(),
                    goal,
                ));
            }
        }
    }
    let many_users = (ServerKind::LeasesManyUsers, Route::Direct, MOST_CLIENTS);
    let one_user = (ServerKind::Leases, Route::Direct, MOST_CLIENTS);
    if was_run(measured, &[many_users, one_user]) {
        let name = "creates directly, 64 clients, 1,000 identities".to_owned();
        let peer = "the same with one identity";
        let goal = Some(Goal::AtLeast(0.8));
        rows.push(Row::new(name, "1/s", rate(many_users)).beside(rate(one_user), peer, goal));
    }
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

/// Whether all these cells were measured, with or without success. The flags can leave some out.
fn was_run(measured: &Measured, cells: &[Cell]) -> bool {
    let was_run =
        |cell| measured.samples.contains_key(cell) || measured.failures.contains_key(cell);
    cells.iter().all(was_run)
}

/// The rows about the time of one create: its percentiles, what we add to the time of the instant
/// peer, and the time of a sync to disk.
fn latencies(measured: &Measured) -> Vec<Row> {
    let mut rows = Vec::new();
    let p50 = |cell| measured.median(cell, |sample| sample.p50);
    let p99 = |cell| measured.median(cell, |sample| sample.p99);
    let cells = |route, clients| {
        [ServerKind::Leases, ServerKind::Instant].map(|kind| (kind, route, clients))
    };
    for clients in [1, MOST_CLIENTS] {
        for route in [Route::Aggregator, Route::Direct] {
            let [ours, instant] = cells(route, clients);
            if !was_run(measured, &[ours]) {
                continue;
            }
            for (percentile, our_time, peer_time) in [
                ("p50", p50(ours), p50(instant)),
                ("p99", p99(ours), p99(instant)),
            ] {
                let name = format!(
                    "{percentile} of a create {}, {}",
                    route.name(),
                    describe_clients(clients)
                );
                let row = Row::new(name, "ms", our_time);
                rows.push(if was_run(measured, &[instant]) {
                    row.beside(peer_time, ServerKind::Instant.name(), None)
                } else {
                    row
                });
            }
        }
    }
    let [ours, instant] = cells(Route::Aggregator, 1);
    if was_run(measured, &[ours, instant]) {
        let added = p50(ours)
            .zip(p50(instant))
            .map(|(ours, instant)| ours - instant);
        let name = "p50 added to the instant peer through the aggregator, 1 client".to_owned();
        let allowed = Some(measured.sync() + ALLOWANCE);
        let goal = Some(Goal::AtMost(1.0));
        rows.push(Row::new(name, "ms", added).beside(allowed, "one fsync + 0.15 ms", goal));
    }
    rows.push(Row::new(
        "fsync of 4 KiB".to_owned(),
        "ms",
        Some(measured.sync()),
    ));
    rows
}

/// The goal for our rate, as a multiple of the peer's.
fn goal_of(route: Route, peer: ServerKind) -> Option<Goal> {
    match (route, peer) {
        (Route::Aggregator, ServerKind::Instant) => Some(Goal::AtLeast(0.85)),
        (Route::Direct, ServerKind::Instant) => Some(Goal::AtLeast(0.30)),
        (Route::Aggregator, ServerKind::Sample) => Some(Goal::AtLeast(2.0)),
        (Route::Direct, ServerKind::Sample) => Some(Goal::AtLeast(4.5)),
        (Route::Aggregator | Route::Direct, _) => None,
    }
}

fn describe_clients(clients: usize) -> String {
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
            describe_clients(clients)
        );
    }
}
