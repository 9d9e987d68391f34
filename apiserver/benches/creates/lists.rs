//! Measures lists through kube-apiserver: their speed beside the Go sample-apiserver, and the memory
//! that the largest ones and a backup take.

use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bench_support::load::{self, Target};
use bench_support::progress::Progress;
use bench_support::table::{Goal, Row};
use bench_support::{machine, process};
use bytes::Bytes;
use devcluster::Process;
use http::Request;
use http::header::ACCEPT;
use http_body_util::{BodyExt as _, Full};
use runtime_kit::Clock;
use serde_json::Value;

use crate::flags::Plan;
use crate::servers;
use crate::setup::NAMESPACE;
use crate::subjects::{Parts, Route, ServerKind, Subject, subject};

/// The memory limit of lease-apiserver in the Helm chart.
pub(crate) const CHART_LIMIT_MIB: f64 = 768.0;
/// The goal for the time of a list, as a part of the peer's.
const TIME_GOAL: Goal = Goal::AtMost(1.0 / 3.0);
/// The goal for the additional memory, as a multiple of the response.
const MEMORY_GOAL: Goal = Goal::AtMost(2.0);
/// The bytes in a flunder's spec that make it as large as a lease.
const FLUNDER_PADDING: usize = 900;
/// The number of clients that create the objects.
const CREATORS: usize = 32;
/// The pause between the requests that show whether the server answers during a list.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two readings of the memory of the command `backup`.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The longest wait for background work to end before a measurement.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);

const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// The name, the query and the `Accept` header of each unpaged list.
const FORMS: [(&str, &str, &str); 4] = [
    ("JSON", "", JSON),
    ("Table", "", TABLE),
    ("YAML", "", "application/yaml"),
    ("indented JSON", "?pretty=true", JSON),
];

/// What the measurements of lists use.
pub(crate) struct Lists<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) parts: &'a Parts<'a>,
    pub(crate) subjects: &'a [Subject],
    pub(crate) server: &'a Process,
    /// The folder of the server's store.
    pub(crate) folder: &'a Path,
    pub(crate) clock: &'a Arc<dyn Clock>,
    pub(crate) progress: &'a Progress,
}

impl Lists<'_> {
    /// Compares the speed with a tenth of the leases, and then measures the memory with all. Returns
    /// the rows, and the highest memory in MiB.
    pub(crate) async fn measure(&self) -> Result<(Vec<Row>, f64)> {
        let all = self.plan.slots();
        let tenth = all / 10;
        let leases = &subject(self.subjects, ServerKind::LeasesManyUsers, Route::Direct)?.target;
        let flunders = padded(&subject(self.subjects, ServerKind::Sample, Route::Direct)?.target)?;
        self.progress
            .say(&format!("creating {tenth} leases and flunders"));
        load::create_many(leases, CREATORS, tenth, self.clock).await?;
        load::create_many(&flunders, CREATORS, tenth, self.clock).await?;
        let leases_for_administrator = self.parts.administrator(&leases.path)?;
        let flunders_for_administrator = self.parts.administrator(&flunders.path)?;
        let mut rows = self
            .compare_speed(
                &leases_for_administrator,
                &flunders_for_administrator,
                tenth,
            )
            .await?;

        self.progress.say(&format!("creating {all} leases"));
        load::create_many(leases, CREATORS, all - tenth, self.clock).await?;
        let mut highest = 0.0_f64;
        for (form, query, accept) in FORMS {
            let list = async {
                let bytes = read(&leases_for_administrator, query, accept).await?;
                Ok(Output {
                    mib: mib(bytes),
                    own_peak_mib: 0.0,
                })
            };
            let name = format!("list of {all} as {form}");
            let peak = Box::pin(self.measure_memory(&name, list, &mut rows)).await?;
            highest = highest.max(peak);
        }
        let name = format!("backup of {all}");
        highest = highest.max(
            self.measure_memory(&name, self.back_up(), &mut rows)
                .await?,
        );
        Ok((rows, highest))
    }

    async fn compare_speed(
        &self,
        leases: &Target,
        flunders: &Target,
        count: usize,
    ) -> Result<Vec<Row>> {
        let peer = &self.parts.sample.process;
        // The custom resource for comparison has the same plural.
        let resource = format!("proxyleases.{}", crawl_api::lease::LEASE_GROUP);
        let get_leases = async || self.kubectl_get(&resource, count);
        let get_flunders = async || self.kubectl_get("flunders", count);
        let mut rows = compared(
            &format!("kubectl get of {count}"),
            self.time(self.server, get_leases).await?,
            self.time(peer, get_flunders).await?,
        );
        // Both selectors match all objects. A flunder has no selectable field but its name and namespace.
        let select_leases =
            async || read(leases, "?fieldSelector=status.phase!=Pending", JSON).await;
        let select_flunders =
            async || read(flunders, "?fieldSelector=metadata.name!=a", JSON).await;
        rows.extend(compared(
            &format!("list of {count} with a field selector"),
            self.time(self.server, select_leases).await?,
            self.time(peer, select_flunders).await?,
        ));
        Ok(rows)
    }

    fn kubectl_get(&self, resource: &str, count: usize) -> Result<()> {
        let arguments = ["get", resource, "--namespace", NAMESPACE, "--no-headers"];
        let output = tokio::task::block_in_place(|| self.parts.cluster.kubectl(&arguments))?;
        let printed = String::from_utf8_lossy(&output.stdout).lines().count();
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            printed == count,
            "kubectl printed {printed} {resource}: {errors}"
        );
        Ok(())
    }

    /// Repeats a list once for a warm-up, and then once for each round.
    async fn time<T>(&self, server: &Process, list: impl AsyncFn() -> Result<T>) -> Result<Times> {
        list().await?;
        machine::wait_until_quiet(QUIET_TIMEOUT, self.clock).await?;
        let used_before = process::processor_time(server.pid())?;
        let mut milliseconds = Vec::new();
        for _ in 0..self.plan.rounds() {
            let begin = self.clock.elapsed();
            list().await?;
            milliseconds.push(self.milliseconds_since(begin));
        }
        let used = process::processor_time(server.pid())?.saturating_sub(used_before);
        Ok(Times {
            median: machine::median(milliseconds),
            processor: used.as_secs_f64() * 1000.0 / f64::from(self.plan.rounds()),
        })
    }

    /// Adds the rows for a list or backup. Returns the highest memory during it, in MiB.
    async fn measure_memory(
        &self,
        name: &str,
        work: impl Future<Output = Result<Output>>,
        rows: &mut Vec<Row>,
    ) -> Result<f64> {
        self.progress.say(name);
        machine::wait_until_quiet(QUIET_TIMEOUT, self.clock).await?;
        let pid = self.server.pid();
        process::forget_peak(pid)?;
        let before = process::peak_mib(pid)?;
        let is_done = Cell::new(false);
        let timed_work = async {
            let begin = self.clock.elapsed();
            let output = work.await?;
            is_done.set(true);
            Ok((output, self.milliseconds_since(begin)))
        };
        let ((output, milliseconds), longest_answer) =
            tokio::try_join!(timed_work, self.probe(&is_done)).with_context(|| name.to_owned())?;
        let peak = process::peak_mib(pid)? + output.own_peak_mib;
        let row = |what: &str, unit, value| Row::new(format!("{name}: {what}"), unit, Some(value));
        rows.extend([
            row("done after", "ms", milliseconds),
            row("longest wait of others", "ms", longest_answer),
            row("more memory", "MiB", peak - before).beside(
                Some(output.mib),
                "its size",
                Some(MEMORY_GOAL),
            ),
            row("peak memory", "MiB", peak).beside(
                Some(CHART_LIMIT_MIB),
                "the chart's limit",
                Some(Goal::AtMost(1.0)),
            ),
        ]);
        Ok(peak)
    }

    /// Asks for `/healthz` and, as a pod, for a page of a table, until `is_done` is set. Returns the
    /// milliseconds of the slowest pair of answers.
    async fn probe(&self, is_done: &Cell<bool>) -> Result<f64> {
        let direct = subject(self.subjects, ServerKind::Leases, Route::Direct)?;
        let pod = subject(self.subjects, ServerKind::Leases, Route::Aggregator)?;
        let health = Target {
            path: "/healthz".to_owned(),
            ..direct.target.clone()
        };
        let mut longest = 0.0_f64;
        while !is_done.get() {
            let begin = self.clock.elapsed();
            read(&health, "", JSON).await.context("no /healthz")?;
            let page = read(&pod.target, "?limit=500", TABLE).await;
            page.context("another user got no page")?;
            longest = longest.max(self.milliseconds_since(begin));
            self.clock.sleep(PROBE_INTERVAL).await;
        }
        Ok(longest)
    }

    /// Runs the command `backup`, which shares the server's container.
    async fn back_up(&self) -> Result<Output> {
        let file = self.folder.join("backup");
        let mut child = Command::new(servers::lease_apiserver_program())
            .args([
                "backup",
                "--store",
                &servers::store_url(self.folder),
                "--file",
            ])
            .arg(&file)
            .stdin(Stdio::null())
            .spawn()?;
        let pid = i32::try_from(child.id())?;
        let mut own_peak_mib = 0.0;
        let status = loop {
            self.clock.sleep(SAMPLE_INTERVAL).await;
            // A process that has ended has no figures of memory.
            own_peak_mib = process::peak_mib(pid).unwrap_or(own_peak_mib);
            if let Some(status) = child.try_wait()? {
                break status;
            }
        };
        ensure!(status.success(), "the command has failed: {status}");
        Ok(Output {
            mib: mib(u32::try_from(file.metadata()?.len())?),
            own_peak_mib,
        })
    }

    fn milliseconds_since(&self, begin: Duration) -> f64 {
        self.clock.elapsed().saturating_sub(begin).as_secs_f64() * 1000.0
    }
}

/// What a list or backup has produced.
struct Output {
    mib: f64,
    /// The highest memory of a further process in the server's container.
    own_peak_mib: f64,
}

/// The milliseconds of one list.
#[derive(Clone, Copy)]
struct Times {
    median: f64,
    /// The server's processor time.
    processor: f64,
}

fn compared(name: &str, ours: Times, peer: Times) -> Vec<Row> {
    let peer_name = ServerKind::Sample.name();
    let time = Row::new(name.to_owned(), "ms", Some(ours.median));
    let processor = Row::new(
        format!("{name}: server's processor time"),
        "ms",
        Some(ours.processor),
    );
    vec![
        time.beside(Some(peer.median), peer_name, Some(TIME_GOAL)),
        processor.beside(Some(peer.processor), peer_name, None),
    ]
}

/// A target that creates flunders of the size of a lease.
fn padded(flunders: &Target) -> Result<Target> {
    let mut flunder: Value = serde_json::from_slice(&flunders.body)?;
    flunder["spec"]["reference"] = "x".repeat(FLUNDER_PADDING).into();
    Ok(Target {
        body: flunder.to_string().into(),
        ..flunders.clone()
    })
}

/// Gets the path of `target`, and returns the size of the response in bytes.
async fn read(target: &Target, query: &str, accept: &str) -> Result<u32> {
    let uri = format!(
        "https://localhost:{}{}{query}",
        target.server.port, target.path
    );
    let mut request = Request::get(uri)
        .header(ACCEPT, accept)
        .body(Full::default())?;
    request.headers_mut().extend(target.headers.clone());
    let mut sender = target.server.connect().await?;
    let response = sender.send_request(request).await?;
    ensure!(
        response.status().is_success(),
        "answered {}",
        response.status()
    );
    let mut body = response.into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame?.data_ref().map_or(0, Bytes::len);
    }
    Ok(u32::try_from(bytes)?)
}

fn mib(bytes: u32) -> f64 {
    f64::from(bytes) / 1024.0 / 1024.0
}
