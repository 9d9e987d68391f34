//! The phases in which the benchmark `fleet` measures one pool, in this order: create the proxies, stay idle,
//! lease them, restart both servers, stay idle again, break most proxies, and delete all.
//!
//! A [`Span`] has what the processes did between two moments. A *pass* is one reconcile, and the *lag* is how late
//! a probe starts.
//!
//! [`Bench::run`] is the place to start. The first phase is in `startup.rs`, and those with leases are in `memory.rs` and
//! `quiet.rs`. All phases work on the same pool, so each begins with what the one before has left. The broken proxies
//! are never repaired, which is why only the deletion follows that phase. The helpers that all phases share come last.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::process;
use bench_support::progress::Progress;
use bench_support::recorded::Recorded;
use bench_support::table::{self, Goal, Row};
use crawl_api::conditions;
use crawl_api::proxy::Proxy;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams};
use mock_cloud::faults::Behaviour;
use mock_cloud::model::ListInstances;

use crate::environment::{Environment, Operator};
use crate::flags::{Phase, Plan, Pool};
use crate::leases;
use crate::peer::PeerResult;
use crate::pool::{self, CALLERS, POOL};
use crate::span::{Measurement, Span};
use crate::usage::{self, Cost, LEASE_APISERVER, OPERATOR};

const TIMEOUT: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two reads of the operator's metrics, for each proxy, because the metrics grow with the pool.
const SCRAPE_PAUSE_PER_PROXY: Duration = Duration::from_micros(500);
/// The time without writes after which the operator counts as idle.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// The longest wait for an idle operator. After it, the measurement continues anyway.
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);
/// The operator's default for `--max-concurrent-probes`.
const MAX_PROBES: f64 = 512.0;

/// The measurement of one pool, with the rows that it has given so far.
pub(crate) struct Bench<'a> {
    pub(crate) plan: &'a Plan<'a>,
    pub(crate) env: &'a Environment,
    pub(crate) progress: &'a Progress,
    /// The process of the operator that was started last.
    pub(crate) operator_pid: &'a Cell<Option<i32>>,
    pub(crate) rows: Vec<Row>,
    /// How many of the rows have been printed.
    pub(crate) printed: usize,
    /// The processor time and memory of our servers, which are compared between the sizes of a pool.
    pub(crate) cost: Cost,
    pub(crate) recorded: Recorded,
}

impl Bench<'_> {
    /// Runs all phases of the plan. `peer` is the result of a client that has only created as many Proxies.
    pub(crate) async fn run(&mut self, peer: Option<PeerResult>) -> Result<()> {
        pool::create_secret(self.env, self.plan).await?;
        let mut operator = self.start_operator()?;
        self.wait_until("the operator to lead", async || {
            operator.process.check_running()?;
            Ok(operator.process.log().contains("leading"))
        })
        .await?;
        self.env.clock.sleep(QUIET_PERIOD).await;
        let idle = self.resident_mib(&operator)?;
        self.figure("without proxies: resident memory, both", "MiB", idle);

        self.say("startup");
        self.measure_startup(&operator, peer).await?;
        if self.begin_if_planned(Phase::Rest) {
            self.measure_idle(&operator).await?;
        }
        let without_leases = self.resident_mib(&operator)?;
        let pods = leases::create_pods(self.env, self.plan.pods()).await?;
        let mut created = Vec::new();
        if self.begin_if_planned(Phase::Leases) {
            created.push(self.measure_leases(&pods, &operator).await?);
        }
        if self.begin_if_planned(Phase::Restart) {
            self.measure_restart_of_lease_apiserver().await?;
            operator = self.measure_restarts(operator).await?;
        }
        if self.begin_if_planned(Phase::Sites) {
            created.extend(self.measure_sites(&pods, &operator).await?);
        }
        if self.begin_if_planned(Phase::Quiet) {
            self.measure_quiet().await?;
        }
        self.measure_release(&created, without_leases, &operator)
            .await?;
        if self.begin_if_planned(Phase::Failures) {
            self.measure_failures(&operator).await?;
        }
        if self.begin_if_planned(Phase::Deletion) {
            self.measure_deletion(&operator).await?;
        }
        Ok(())
    }

    /// Prints the figures of the last phase, and announces this one if the plan has it. Returns whether it does.
    pub(crate) fn begin_if_planned(&mut self, phase: Phase) -> bool {
        self.print_new_rows();
        let runs = self.plan.has(phase);
        if runs {
            self.say(&format!("{phase:?}").to_lowercase());
        }
        runs
    }

    pub(crate) fn print_new_rows(&mut self) {
        if let Some(new @ [_, ..]) = self.rows.get(self.printed..) {
            table::print(new);
        }
        self.printed = self.rows.len();
    }

    fn say(&self, line: &str) {
        self.progress.say(&format!("{}: {line}", self.plan.name()));
    }

    /// Starts the operator. It also prints the IDs of all processes, so that a profiler can attach.
    fn start_operator(&self) -> Result<Operator> {
        let operator = self.env.start_operator(&self.plan.operator_flags())?;
        self.operator_pid.set(Some(operator.process.pid()));
        let all: Vec<_> = usage::processes(self.env, self.operator_pid.get())
            .iter()
            .map(|(name, pid)| format!("{name} {pid}"))
            .collect();
        self.say(&format!("process IDs: {}", all.join(", ")));
        Ok(operator)
    }

    async fn pause_before_scrape(&self) -> Result<()> {
        let pause = SCRAPE_PAUSE_PER_PROXY * u32::try_from(self.plan.proxies())?;
        self.env.clock.sleep(pause).await;
        Ok(())
    }

    /// Measures the phase `Rest`, in which the operator only probes and should write nothing to our objects.
    async fn measure_idle(&mut self, operator: &Operator) -> Result<()> {
        // The first probes ran under load, so the operator writes better latencies a minute later. Wait until that is
        // over.
        self.env.clock.sleep(self.plan.interval() * 3).await;
        self.wait_until_idle().await?;
        let span = Measurement::begin(self.env, operator).await?;
        self.env.clock.sleep(self.plan.window()).await;
        let span = span.end().await?;
        let per_hour = 3600.0 / span.seconds();
        let per_proxy = per_hour / number(self.plan.proxies());
        let seconds = span.seconds();
        self.row(
            Row::new(
                format!("at rest: writes to Proxies, pools and events in {seconds:.0} s"),
                "",
                Some(span.object_writes()),
            )
            .none_wanted(),
        );
        self.figure(
            "at rest: kube writes of the operator per hour (leadership)",
            "1/h",
            span.writes() * per_hour,
        );
        self.figure(
            "at rest: provider calls per proxy and hour",
            "1/h",
            span.provider_calls() * per_proxy,
        );
        self.figure(
            "at rest: reconciles per proxy and hour",
            "1/h",
            span.passes() * per_proxy,
        );
        self.lag("at rest", &span);
        self.figure(
            "at rest: open sockets of the operator at peak",
            "",
            span.sockets,
        );
        self.figure(
            "at rest: processor time of the operator per hour",
            "s/h",
            span.processor_time(OPERATOR) * per_hour,
        );
        self.figure(
            "at rest: processor time of lease-apiserver per hour",
            "s/h",
            span.processor_time(LEASE_APISERVER) * per_hour,
        );
        self.usage("at rest", &span);
        Ok(())
    }

    /// Restarts the operator after SIGTERM, then after SIGKILL.
    async fn measure_restarts(&mut self, operator: Operator) -> Result<Operator> {
        self.wait_until_idle().await?;
        let before = self.env.read_proxies().await?;
        let writes = self.env.object_writes().await?;
        let running = process::peak_mib(operator.process.pid())?;

        operator
            .process
            .terminate()
            .await
            .context("the operator does not stop")?;
        let operator = self.start_again("restart").await?;
        let begun = self.env.clock.elapsed();
        let all = number(self.plan.proxies());
        self.wait_until("every proxy to be probed again", async || {
            self.pause_before_scrape().await?;
            let probes = operator
                .scrape()
                .await?
                .sum("proxy_operator_probe_lag_seconds_count", |_| true);
            Ok(probes >= all)
        })
        .await?;
        let probed = self.env.clock.elapsed().saturating_sub(begun).as_secs_f64();
        let row = Row::new(
            "restart: then, as many probes as proxies after".to_owned(),
            "s",
            Some(probed),
        );
        self.row(row.beside(
            Some(self.plan.interval().as_secs_f64()),
            "one interval",
            None,
        ));

        self.peak_of_start(OPERATOR, operator.process.pid(), running)?;

        operator.process.kill9()?;
        let operator = self.start_again("kill -9, restart").await?;
        self.wait_until_idle().await?;
        let written = self.env.object_writes().await? - writes;
        self.row(
            Row::new(
                "both restarts: writes to Proxies, pools and events".to_owned(),
                "",
                Some(written),
            )
            .none_wanted(),
        );
        let changed =
            number(with_changed_readiness(&before, &self.env.read_proxies().await?).len());
        self.row(
            Row::new(
                "both restarts: proxies whose Ready changed".to_owned(),
                "",
                Some(changed),
            )
            .none_wanted(),
        );
        Ok(operator)
    }

    /// Starts the operator, and measures how soon it has reconciled every proxy. `how` begins the names of the
    /// rows.
    async fn start_again(&mut self, how: &str) -> Result<Operator> {
        let begin = self.env.clock.elapsed();
        let operator = self.start_operator()?;
        let all = number(self.plan.proxies());
        let took = || self.env.clock.elapsed().saturating_sub(begin).as_secs_f64();
        self.wait_until("the first pass", async || {
            Ok(operator.proxy_passes().await? > 0.0)
        })
        .await?;
        let first = took();
        self.wait_until("a pass over every proxy", async || {
            self.pause_before_scrape().await?;
            Ok(operator.proxy_passes().await? >= all)
        })
        .await?;
        let every = took();
        self.figure(&format!("{how}: first reconcile after"), "s", first);
        self.figure(
            &format!("{how}: as many reconciles as proxies after"),
            "s",
            every,
        );
        Ok(operator)
    }

    /// Breaks four of five proxies, and measures the operator while it notices that, and afterwards.
    async fn measure_failures(&mut self, operator: &Operator) -> Result<()> {
        let before = self.env.read_proxies().await?;
        let (broken, working) = before.split_at(before.len() * 4 / 5);
        let span = Measurement::begin(self.env, operator).await?;
        self.break_all(broken).await?;
        self.wait_until("the broken proxies to be Unhealthy", async || {
            Ok(pool::ready(self.env).await? <= working.len())
        })
        .await?;
        let unhealthy_after = span.elapsed().as_secs_f64();
        let span = span.end().await?;
        let row = Row::new(
            "80 % dead: all of them Unhealthy after".to_owned(),
            "s",
            Some(unhealthy_after),
        );
        // A proxy is Unhealthy after three failed probes in a row. The first may be up to an interval away.
        let expected = self.plan.interval().as_secs_f64() * 3.0 + self.plan.timeout().as_secs_f64();
        self.row(row.beside(Some(expected), "3 intervals and a timeout", None));
        self.figure(
            "80 % dead: kube writes per dead proxy",
            "",
            span.writes() / number(broken.len()),
        );
        self.lag("80 % dead, while they die", &span);
        self.sockets("80 % dead, while they die", &span);

        self.wait_until_idle().await?;
        let span = Measurement::begin(self.env, operator).await?;
        self.env.clock.sleep(self.plan.window()).await;
        let span = span.end().await?;
        self.lag("80 % dead, later", &span);
        self.sockets("80 % dead, later", &span);
        let per_hour = 3600.0 / span.seconds();
        let seconds = span.seconds();
        self.row(
            Row::new(
                format!("80 % dead, later: writes to Proxies, pools and events in {seconds:.0} s"),
                "",
                Some(span.object_writes()),
            )
            .none_wanted(),
        );
        self.figure(
            "80 % dead, later: processor time of the operator per hour",
            "s/h",
            span.processor_time(OPERATOR) * per_hour,
        );
        let changed =
            number(with_changed_readiness(working, &self.env.read_proxies().await?).len());
        self.row(
            Row::new(
                "80 % dead: others whose Ready changed".to_owned(),
                "",
                Some(changed),
            )
            .none_wanted(),
        );
        Ok(())
    }

    /// Makes the proxies hang, refuse connections or drop packets, in turn.
    async fn break_all(&self, broken: &[Proxy]) -> Result<()> {
        let cloud = &self.env.cloud;
        let instances = cloud.list(&ListInstances::default()).await?;
        let by_host: BTreeMap<_, _> = instances
            .into_iter()
            .filter_map(|found| Some((found.ip?.to_string(), found)))
            .collect();
        let kinds = [Behaviour::Hang, Behaviour::Dead, Behaviour::BlackHole];
        let breaking = broken
            .iter()
            .zip(kinds.iter().cycle())
            .map(|(proxy, behaviour)| {
                let instance = proxy.endpoint().and_then(|at| by_host.get(&at.host));
                async move {
                    let instance = instance
                        .with_context(|| format!("{} has no instance", proxy.name_any()))?;
                    let set = cloud.set_behaviour(&instance.zone, &instance.id, behaviour);
                    set.await.context("cannot break an instance")
                }
            });
        stream::iter(breaking)
            .buffer_unordered(CALLERS)
            .try_collect()
            .await
    }

    /// Deletes the pool, and measures how soon its Proxies and their instances are gone.
    async fn measure_deletion(&mut self, operator: &Operator) -> Result<()> {
        let count = self.plan.proxies();
        let span = Measurement::begin(self.env, operator).await?;
        let pools = self.env.pools();
        let proxies = self.env.proxies();
        pools
            .delete(POOL, &DeleteParams::default())
            .await
            .context("cannot delete the pool")?;
        self.wait_until("the deletion of all objects", async || {
            let first = ListParams::default().limit(1);
            Ok(proxies.list_metadata(&first).await?.items.is_empty())
        })
        .await?;
        let objects = span.elapsed().as_secs_f64();
        if self.plan.pool == Pool::Managed {
            self.wait_until("the deletion of all instances", async || {
                let left = self.env.cloud.list(&ListInstances::default()).await?;
                Ok(left.is_empty())
            })
            .await?;
            let name = format!("deletion: {count} instances gone after");
            self.figure(&name, "s", span.elapsed().as_secs_f64());
        }
        let span = span.end().await?;
        self.figure(
            &format!("deletion: {count} objects gone after"),
            "s",
            objects,
        );
        self.figure(
            "deletion: provider calls per proxy",
            "",
            span.provider_calls() / number(count),
        );
        self.figure(
            "deletion: kube writes of the operator per proxy",
            "",
            span.writes() / number(count),
        );
        self.usage("deletion", &span);
        Ok(())
    }

    /// Adds the rows for the lag of the probes.
    fn lag(&mut self, when: &str, span: &Span) {
        let lag = span.lag();
        let row = |name: &str, share| {
            let name = format!("{when}: {name} of the probe lag");
            Row::new(name, "s", lag.quantile(share))
        };
        let p50 = row("p50", 0.5);
        let p99 = row("p99", 0.99);
        let interval = self.plan.interval().as_secs_f64();
        self.row(p50);
        self.row(p99.beside(Some(interval), "one interval", Some(Goal::AtMost(1.0))));
    }

    /// Adds the row for the peak of the operator's open sockets.
    fn sockets(&mut self, when: &str, span: &Span) {
        let row = Row::new(
            format!("{when}: open sockets of the operator at peak"),
            "",
            Some(span.sockets),
        );
        self.row(row.beside(Some(MAX_PROBES), "--max-concurrent-probes", None));
    }

    /// Waits until there are no writes for [`QUIET_PERIOD`], but at most for [`QUIET_TIMEOUT`]: on a busy machine,
    /// changing latencies cause writes.
    async fn wait_until_idle(&self) -> Result<()> {
        let begin = self.env.clock.elapsed();
        let mut last_writes = self.env.object_writes().await?;
        let mut last_write_at = begin;
        self.wait_until("an idle operator", async || {
            self.env.clock.sleep(QUIET_PERIOD).await;
            let writes = self.env.object_writes().await?;
            let now = self.env.clock.elapsed();
            if writes > last_writes {
                last_writes = writes;
                last_write_at = now;
            }
            let quiet = now.saturating_sub(last_write_at);
            let waited = now.saturating_sub(begin);
            Ok(quiet >= QUIET_PERIOD || waited >= QUIET_TIMEOUT)
        })
        .await
    }

    /// Polls until the condition holds. Fails after [`TIMEOUT`], or if a process other than the operator has exited.
    pub(crate) async fn wait_until(
        &self,
        what: &str,
        mut condition: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<()> {
        let end = self.env.clock.elapsed() + TIMEOUT;
        while !condition()
            .await
            .with_context(|| format!("while waiting for {what}"))?
        {
            self.env.check_running()?;
            anyhow::ensure!(
                self.env.clock.elapsed() < end,
                "timeout while waiting for {what}"
            );
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Adds a row with a single value.
    pub(crate) fn figure(&mut self, name: &str, unit: &'static str, value: f64) {
        self.row(Row::new(name.to_owned(), unit, Some(value)));
    }

    /// Adds a row with a value that must not be much higher than the recorded one.
    pub(crate) fn count(&mut self, name: &str, unit: &'static str, value: f64) {
        let row = self.recorded.row(name, unit, value);
        self.row(row);
    }

    pub(crate) fn row(&mut self, row: Row) {
        self.rows.push(row);
    }
}

/// Returns the status of Ready and the time of its last change.
fn ready_since(proxy: &Proxy) -> Option<(String, Timestamp)> {
    let ready = proxy.condition(conditions::READY)?;
    Some((ready.status.clone(), ready.last_transition_time.0))
}

/// Returns the proxies whose condition Ready has changed, or that were deleted.
fn with_changed_readiness(before: &[Proxy], now: &[Proxy]) -> Vec<String> {
    let now: BTreeMap<_, _> = now
        .iter()
        .map(|proxy| (proxy.uid(), ready_since(proxy)))
        .collect();
    before
        .iter()
        .filter(|proxy| now.get(&proxy.uid()).cloned().flatten() != ready_since(proxy))
        .map(kube::ResourceExt::name_any)
        .collect()
}

/// Converts a count for use in a figure.
pub(crate) fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}
