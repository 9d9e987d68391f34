//! The phases of the benchmark `fleet` that create and delete leases and sites, and the restart of lease-apiserver with
//! them. They measure the memory that the operator and lease-apiserver need for these objects.

use std::time::Duration;

use anyhow::{Result, ensure};
use bench_support::table::{Goal, Row};
use bench_support::{machine, process};
use crawl_api::lease::ProxyLease;
use futures::{StreamExt as _, TryStreamExt as _};
use http::HeaderMap;
use kube::api::{DeleteParams, ListMeta, ListParams, PostParams, WatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use crate::environment::Operator;
use crate::flags::Phase;
use crate::leases::{self, Created, Objects};
use crate::phases::{Bench, QUIET_PERIOD, number};
use crate::pool::POOL;
use crate::prepare::NAMESPACE;
use crate::span::Measurement;
use crate::usage::LEASE_APISERVER;

/// The operator's memory limit in the Helm chart.
const OPERATOR_LIMIT_MIB: f64 = 512.0;
/// The memory limit of lease-apiserver in the Helm chart.
const LEASE_APISERVER_LIMIT_MIB: f64 = 768.0;
/// The goal for the peak of a server's start, as a multiple of the peak before the restart.
const START_FACTOR: f64 = 1.15;
/// The goal for the time from the start of lease-apiserver until it renews and grants leases.
const RESTART_SECONDS: f64 = 10.0;
/// The wait between the last delete and the measurement. lease-apiserver keeps changes in memory for up to a minute.
const AFTER_BURST: Duration = Duration::from_secs(70);

impl Bench<'_> {
    pub(crate) async fn measure_leases(
        &mut self,
        pods: &[HeaderMap],
        operator: &Operator,
    ) -> Result<Created> {
        let count = self.plan.proxies() * usize::from(self.plan.leases_per_proxy());
        let span = Measurement::begin(self.env, operator).await?;
        let leases = Objects::leases_of_one_site(count, pods);
        let created = leases.create(self.env).await?;
        let took = span.elapsed();
        // A server that handles renewals needs more memory, because it keeps the older versions for watches.
        created.renew(self.env, pods).await?;
        self.end_creates("leases", count, took, span).await?;
        Ok(created)
    }

    pub(crate) async fn measure_sites(
        &mut self,
        pods: &[HeaderMap],
        operator: &Operator,
    ) -> Result<[Created; 2]> {
        let count = self.plan.proxies();
        let span = Measurement::begin(self.env, operator).await?;
        let administrator = [leases::administrator()];
        let sites = Objects::sites(count, &administrator);
        let leases = Objects::leases_of_sites(count, pods);
        let created = [
            sites.create(self.env).await?,
            leases.create(self.env).await?,
        ];
        self.end_creates("sites", count, span.elapsed(), span)
            .await?;
        Ok(created)
    }

    /// Adds the rows of a phase that has created `count` objects. The figures of the processes include a short wait after
    /// the last request.
    async fn end_creates(
        &mut self,
        phase: &str,
        count: usize,
        took: Duration,
        span: Measurement<'_>,
    ) -> Result<()> {
        self.env.clock.sleep(QUIET_PERIOD).await;
        let span = span.end().await?;
        let seconds = took.as_secs_f64();
        self.figure(&format!("{phase}: {count} created after"), "s", seconds);
        self.figure(&format!("{phase}: created"), "1/s", number(count) / seconds);
        self.usage(phase, &span);
        Ok(())
    }

    /// Kills lease-apiserver, and measures its next start until it has given all leases their new time.
    pub(crate) async fn measure_restart_of_lease_apiserver(&mut self) -> Result<()> {
        let before = self.list_first_lease().await?;
        let running = process::peak_mib(self.env.lease_apiserver().pid())?;
        self.measure_time_of_restart().await?;

        self.wait_until("lease-apiserver to write no more leases", async || {
            self.env.clock.sleep(QUIET_PERIOD).await;
            self.leases_are_unchanged().await
        })
        .await?;
        let latest = self.list_first_lease().await?;
        ensure!(
            latest.remaining_item_count == before.remaining_item_count,
            "the restart has changed the number of leases"
        );
        self.peak_of_start(LEASE_APISERVER, self.env.lease_apiserver().pid(), running)
    }

    /// Restarts lease-apiserver, and measures when a client of kube-apiserver can renew its lease, and gets a new one
    /// with its login.
    async fn measure_time_of_restart(&mut self) -> Result<()> {
        let leases = Api::<ProxyLease>::namespaced(self.env.client.clone(), NAMESPACE);
        let params = PostParams::default();
        let spec = json!({"poolRef": {"name": POOL}, "ttlSeconds": 3600});
        let old = ProxyLease::new("before-restart", serde_json::from_value(spec)?);
        let new = ProxyLease::new("after-restart", old.spec.clone());
        let old_name = leases.create(&params, &old).await?.name_any();
        let renewal = json!({});

        let begin = self.env.clock.elapsed();
        self.env.restart_lease_apiserver()?;
        self.wait_until("a renewal", async || {
            let renew = leases.create_subresource("renew", &old_name, &params, &renewal);
            let answer: kube::Result<Value> = renew.await;
            Ok(answer.is_ok())
        })
        .await?;
        let renewed = self.env.clock.elapsed().saturating_sub(begin);
        self.wait_until("a new lease with its login", async || {
            let created = leases.create(&params, &new).await.ok();
            let url = created.and_then(|lease| lease.status?.proxy_url);
            Ok(url.is_some_and(|url| url.contains('@')))
        })
        .await?;
        let granted = self.env.clock.elapsed().saturating_sub(begin);

        self.figure(
            "restart: a renewal succeeds after",
            "s",
            renewed.as_secs_f64(),
        );
        let name = "restart: a new lease has its URL after".to_owned();
        let row = Row::new(name, "s", Some(granted.as_secs_f64()));
        self.row(row.beside(Some(RESTART_SECONDS), "the goal", Some(Goal::AtMost(1.0))));
        for name in [old_name, new.name_any()] {
            leases.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    /// Watches the leases for [`QUIET_PERIOD`], and returns whether none has changed. Comparing the resourceVersions of two
    /// lists would not work, because writes to ProxyEndpoints raise them too.
    #[expect(
        clippy::disallowed_methods,
        reason = "an unreadable lease should fail the benchmark"
    )]
    async fn leases_are_unchanged(&self) -> Result<bool> {
        let leases = Api::<ProxyLease>::namespaced(self.env.client.clone(), NAMESPACE);
        let revision = self.list_first_lease().await?.resource_version;
        let params = WatchParams::default()
            .timeout(u32::try_from(QUIET_PERIOD.as_secs())?)
            .disable_bookmarks();
        let changes = leases.watch(&params, &revision.unwrap_or_default()).await?;
        Ok(changes.boxed().try_next().await?.is_none())
    }

    /// Lists one lease. The metadata of the list has the store's revision, and `remainingItemCount` counts the other leases.
    async fn list_first_lease(&self) -> Result<ListMeta> {
        let leases = Api::<ProxyLease>::namespaced(self.env.client.clone(), NAMESPACE);
        let first = ListParams::default().limit(1);
        Ok(leases.list_metadata(&first).await?.metadata)
    }

    /// Adds the rows for the memory of a server that has just started. `running` is the peak of the process before the
    /// restart, while the leases were created and renewed.
    pub(crate) fn peak_of_start(&mut self, server: &str, pid: i32, running: f64) -> Result<()> {
        let peak = process::peak_mib(pid)?;
        self.count(&format!("restart: peak memory, {server}"), "MiB", peak);
        let name = format!("restart: against the chart's limit, {server}");
        let limit = if server == LEASE_APISERVER {
            LEASE_APISERVER_LIMIT_MIB
        } else {
            OPERATOR_LIMIT_MIB
        };
        let limited = self.recorded.limited_row(name, "MiB", peak, limit);
        self.row(limited);
        let name = format!("restart: against the running server, {server}");
        let row = Row::new(name, "MiB", Some(peak));
        let goal = Some(Goal::AtMost(START_FACTOR));
        self.row(row.beside(Some(running), "its peak under load", goal));
        Ok(())
    }

    /// Deletes the leases and sites if a later phase needs that, and runs the phase `Release` if the plan has it.
    /// `before` is the memory of both servers without these objects.
    pub(crate) async fn measure_release(
        &mut self,
        created: &[Created],
        before: f64,
        operator: &Operator,
    ) -> Result<()> {
        let measures_release = self.begin_if_planned(Phase::Release);
        let without_leases = [Phase::Release, Phase::Failures, Phase::Deletion];
        if without_leases.iter().any(|phase| self.plan.has(*phase)) {
            for objects in created.iter().rev() {
                objects.delete(self.env).await?;
            }
        }
        if measures_release {
            self.env.clock.sleep(AFTER_BURST).await;
            let name = "release: resident memory, both, 70 s later".to_owned();
            let row = Row::new(name, "MiB", Some(self.resident_mib(operator)?));
            self.row(row.beside(Some(before), "before the leases", Some(Goal::AtMost(1.2))));
        }
        Ok(())
    }

    /// Returns the memory of both servers together.
    pub(crate) fn resident_mib(&self, operator: &Operator) -> Result<f64> {
        let both = [&operator.process, self.env.lease_apiserver()];
        both.iter()
            .map(|server| machine::resident_mib(server.pid()))
            .sum()
    }
}
