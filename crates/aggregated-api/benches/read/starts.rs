//! Measures, for the benchmark `read`, how long a server with many objects needs to start after a
//! kill, and how much memory each object takes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bench_support::machine;
use http_body_util::BodyExt as _;
use serde_json::Value;

use crate::figures::Figures;
use crate::subjects::{Data, Launcher, PAGE, Running, ServerKind};

/// The longest wait for a quiet machine before the memory is read.
const SETTLING: Duration = Duration::from_secs(4);

/// The name, in the benchmark's table, of the time that a server with `objects` objects needs to
/// become ready. `main.rs` attaches a goal to the figure with this name.
pub(crate) fn ready(objects: u32) -> String {
    format!("start with {objects} objects: ready after")
}

/// Measures one server with `objects` objects, and adds the results to `figures`.
pub(crate) async fn round(
    launcher: &Launcher<'_>,
    kind: ServerKind,
    objects: u32,
    figures: &mut Figures,
) -> Result<()> {
    // The memory of an empty server is the baseline for the memory per object.
    let idle = launcher.start(kind, Data::Empty).await?;
    let empty_mib = settled_mib(launcher, &idle).await?;
    figures.add(
        "resident memory with no object".to_owned(),
        "MiB",
        kind,
        empty_mib,
    );
    drop(idle);

    // A first process on the store is killed, so that the measured start is one after a crash.
    let killed = launcher.spawn(kind, Data::ForStarts).await?;
    killed.process.kill9()?;
    drop(killed);
    let running = launcher.start(kind, Data::ForStarts).await?;
    figures.add(ready(objects), "s", kind, running.ready_after.as_secs_f64());
    let name = format!("start with {objects} objects: processor time until ready");
    figures.add(name, "s", kind, running.ready_used.as_secs_f64());
    let name = format!("start with {objects} objects: first page of {PAGE} after");
    let answers = running.answers_after.as_secs_f64();
    figures.add(name, "s", kind, answers);
    let name = format!("start with {objects} objects: first watch after");
    figures.add(name, "s", kind, running.watches_after.as_secs_f64());
    check(&running, objects).await?;
    let full_mib = settled_mib(launcher, &running).await?;
    let name = format!("resident memory with {objects} objects");
    figures.add(name, "MiB", kind, full_mib);
    let bytes_per_object = (full_mib - empty_mib) * 1024.0 * 1024.0 / f64::from(objects);
    figures.add(
        "bytes per cached object".to_owned(),
        "B",
        kind,
        bytes_per_object,
    );

    // Measure the time and the peak memory of one list of all objects.
    running.forget_peak()?;
    let begin = launcher.clock.elapsed();
    list(&running, objects).await?;
    let took = launcher.clock.elapsed().saturating_sub(begin);
    figures.add(format!("list of {objects}"), "s", kind, took.as_secs_f64());
    let name = format!("peak resident memory while {objects} objects are listed");
    figures.add(name, "MiB", kind, running.peak()?);
    Ok(())
}

/// Reads the server's resident memory once the machine is quiet.
async fn settled_mib(launcher: &Launcher<'_>, running: &Running) -> Result<f64> {
    machine::wait_until_quiet(SETTLING, &launcher.clock).await?;
    running.process.check_running()?;
    running.resident()
}

/// Checks that the server has all objects, by the count in the first page of a list.
async fn check(running: &Running, objects: u32) -> Result<()> {
    let body = running
        .ask(&format!("{}?limit=1", running.collection()))
        .await?;
    let page: Value = serde_json::from_slice(&body)?;
    let rest = page["metadata"]["remainingItemCount"].as_u64();
    ensure!(
        rest == Some(u64::from(objects) - 1),
        "behind the first object there are {rest:?}"
    );
    Ok(())
}

/// Lists all objects. It only counts the bytes, because parsing them would take processor time from
/// the server. Each object must account for more than 1,000 bytes.
async fn list(running: &Running, objects: u32) -> Result<()> {
    let mut sender = running.server.connect().await?;
    let request = running.request(&running.collection())?;
    let response = sender.send_request(request).await.context("no list")?;
    let status = response.status();
    let mut body = response.into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame?.into_data().unwrap_or_default().len();
    }
    ensure!(
        status.is_success() && bytes > usize::try_from(objects)? * 1000,
        "{status}: a list of {objects} has {bytes} bytes"
    );
    Ok(())
}
