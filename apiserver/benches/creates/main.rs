//! Measures the rate of lease creates on a real control plane, compared with other servers. `make bench` runs it, and
//! `benches/README.md` explains the results.
//!
//! ```text
//! setup, servers    start the control plane and all servers, create a user and proxies
//! subjects          list what is measured: servers, routes and requests
//! instant           is the "instant peer", a server that stores nothing, and so shows the highest possible rate
//! rounds            measure each subject in each round
//! traffic           measures the bytes that the store writes and reads for a create
//! memory, sync      measure resident memory and the time of a sync to disk
//! lists             measures lists and a backup instead, and writes target/bench/lists.json
//! report            compares the results, and writes target/bench/creates.json
//! ```

mod flags;
mod instant;
mod lists;
mod memory;
mod report;
mod rounds;
mod servers;
mod setup;
mod subjects;
mod sync;
mod traffic;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bench_support::process::Traffic;
use bench_support::progress::Progress;
use bench_support::recorded::Recorded;
use bench_support::table::Row;
use bench_support::{load, machine, pods, run, table};
use clap::Parser as _;
use devcluster::{Cluster, Options};
use runtime_kit::Clock;
use runtime_kit::clock::SystemClock;

use crate::flags::{Flags, Plan, Role};
use crate::lists::{CHART_LIMIT_MIB, Lists};
use crate::memory::Resident;
use crate::subjects::{Parts, Route, ServerKind, Subject, subject};

#[tokio::main]
async fn main() -> ExitCode {
    runtime_kit::tls::install_default_provider();
    let Flags { role, plan } = Flags::parse();
    match role {
        Some(Role::Instant(flags)) => run::run(instant::serve(flags)).await,
        None => run::run(Box::pin(benchmark(&plan))).await,
    }
}

async fn benchmark(plan: &Plan) -> Result<ExitCode> {
    let clock = SystemClock::shared();
    let progress = Progress::new(&clock);
    let results_folder = servers::bench_folder();
    std::fs::create_dir_all(&results_folder).context("cannot create the folder of the results")?;
    let mut work = tempfile::Builder::new()
        .prefix("work-")
        .tempdir_in(&results_folder)?;
    work.disable_cleanup(plan.keep);
    machine::require_disk(work.path())?;
    if plan.keep {
        progress.say(&format!("logs and data: {}", work.path().display()));
    }

    progress.say("starting a control plane");
    let options = Options::default()
        .durable()
        .dir(work.path().join("cluster"));
    let cluster = Cluster::start(options).await?;
    let results = measure_on_cluster(plan, &cluster, work.path(), &clock, &progress).await?;
    drop(cluster);
    let (measured, memory, traffic) = match results {
        Results::Creates(measured, memory, traffic) => (measured, memory, traffic),
        Results::Lists { rows, highest_mib } => {
            table::write(&rows, &results_folder.join("lists.json"))?;
            table::print(&rows);
            ensure!(
                highest_mib <= CHART_LIMIT_MIB,
                "{highest_mib:.0} MiB is more than the chart allows"
            );
            return Ok(ExitCode::SUCCESS);
        },
    };

    let mut recorded = if plan.has_default_fleet() {
        Recorded::of("creates")?
    } else {
        Recorded::default()
    };
    let mut rows = report::rows(&measured, &memory);
    rows.extend([
        recorded.row(
            "written by the store for a create",
            "kB",
            traffic.written / 1000.0,
        ),
        recorded.row(
            "read by the store for a create",
            "kB",
            traffic.read / 1000.0,
        ),
    ]);
    let file = results_folder.join("creates.json");
    table::write(&rows, &file)?;
    table::print(&rows);
    report::print(&measured);
    progress.say(&format!("written to {}", file.display()));
    recorded.check()?;
    Ok(if measured.failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

enum Results {
    /// The results of the rounds, the figures of memory, and the store's traffic for a create.
    Creates(rounds::Measured, Vec<Resident>, Traffic),
    Lists {
        rows: Vec<Row>,
        highest_mib: f64,
    },
}

/// Starts the servers on the control plane, and measures them.
async fn measure_on_cluster(
    plan: &Plan,
    cluster: &Cluster,
    folder: &Path,
    clock: &Arc<dyn Clock>,
    progress: &Progress,
) -> Result<Results> {
    let client = cluster.client().await?;
    setup::install_definitions(&client).await?;
    let groups = [
        crawl_api::lease::LEASE_GROUP,
        instant::GROUP,
        setup::CRD_GROUP,
        devcluster::SAMPLE_GROUP,
    ];
    setup::create_caller(&client, &groups).await?;

    progress.say("starting lease-apiserver, sample-apiserver and the instant peer");
    let lease_server = servers::start_lease_apiserver(cluster, folder).await?;
    let sample = devcluster::sample_apiserver(cluster).await?;
    // The instant peer is registered last. Once kube-controller-manager watches it, it watches the others too.
    let instant = servers::start_instant_peer(cluster).await?;
    let mut memory = vec![memory::resident(&lease_server.process, "idle", clock).await?];
    memory.extend(memory::resident_operator(cluster, folder, "idle", clock).await?);

    progress.say(&format!("creating {} proxies", plan.proxies()));
    setup::create_fleet(&client, plan.proxies(), plan.max_leases()).await?;
    setup::wait_for_endpoints(cluster, plan.proxies()).await?;
    let with_fleet = format!("with {} proxies", plan.proxies());
    memory.push(memory::resident(&lease_server.process, &with_fleet, clock).await?);

    let pods = setup::create_pods(&client).await?;
    let token = cluster.pod_token(setup::NAMESPACE, &pods::name(0)).await?;
    let parts = Parts {
        cluster,
        token: &token,
        pods: &pods,
        lease_port: lease_server.port,
        instant_port: instant.port,
        sample: &sample,
        slots: plan.slots(),
    };
    let mut subjects = parts.subjects()?;

    let answer = real_answer(&subjects, clock).await?;
    if plan.lists {
        servers::prepare_instant_peer(cluster, &instant, answer).await?;
        let lists = Lists {
            plan,
            parts: &parts,
            subjects: &subjects,
            server: &lease_server.process,
            folder,
            clock,
            progress,
        };
        let (rows, highest_mib) = Box::pin(lists.measure()).await?;
        return Ok(Results::Lists { rows, highest_mib });
    }
    let direct = subject(&subjects, ServerKind::Leases, Route::Direct)?;
    memory
        .extend(memory::with_leases(cluster, folder, direct, &lease_server.process, clock).await?);
    let traffic = traffic::measure(direct, &lease_server.process, clock).await?;
    progress.say("waiting for kube-controller-manager to watch everything");
    servers::prepare_instant_peer(cluster, &instant, answer).await?;
    if let Some(only) = &plan.only {
        subjects.retain(|subject| subject.label().contains(only.as_str()));
    }
    let measured = rounds::run(plan, cluster, &subjects, folder, clock, progress).await?;
    let state = "after the rounds, leases deleted";
    memory.push(memory::resident(&lease_server.process, state, clock).await?);
    for process in [&lease_server.process, &instant.process, &sample.process] {
        process.check_running()?;
    }
    Ok(Results::Creates(measured, memory, traffic))
}

/// Returns a real response of lease-apiserver to a create. The instant peer sends it too, so that both responses have
/// the same size.
async fn real_answer(subjects: &[Subject], clock: &Arc<dyn Clock>) -> Result<String> {
    let direct = subject(subjects, ServerKind::Leases, Route::Direct)?;
    let mut created = load::create_one(&direct.target).await;
    // kube-apiserver takes a moment to apply a new role, so try again for ten seconds.
    for _ in 0..50 {
        if created.is_ok() {
            break;
        }
        clock.sleep(Duration::from_millis(200)).await;
        created = load::create_one(&direct.target).await;
    }
    let answer = String::from_utf8(created.context("cannot create a lease")?.to_vec())?;
    direct
        .cleanup
        .clean(vec![load::name_in(answer.as_bytes())?])
        .await?;
    Ok(answer.replacen(crawl_api::lease::LEASE_GROUP, instant::GROUP, 1))
}
