//! Resident memory of both servers, with and without leases.

use std::time::Duration;

use anyhow::Result;
use bench_support::machine;
use bench_support::table::{Goal, Row};

use crate::environment::Operator;
use crate::leases;
use crate::phases::{Bench, QUIET_PERIOD};

/// The goal for both servers together.
const MEMORY_MIB: f64 = 100.0;
/// lease-apiserver keeps changes in memory for up to a minute.
const AFTER_BURST: Duration = Duration::from_secs(70);

impl Bench<'_> {
    /// Returns the memory of both servers with all leases.
    pub(crate) async fn measure_leases(&mut self, operator: &Operator) -> Result<f64> {
        let count = self.plan.proxies();
        let before = self
            .memory(operator, &format!("with {count} proxies"))
            .await?;
        let wanted = count * usize::from(self.plan.leases_per_proxy());
        let leases = leases::create(self.env, wanted).await?;
        let state = format!("with {count} proxies and {wanted} leases");
        let with_leases = self.memory(operator, &state).await?;
        let row = Row::new(
            format!("resident memory, both, {state}"),
            "MiB",
            Some(with_leases),
        );
        let goal = (count <= 1000).then_some(Goal::AtMost(1.0));
        self.row(row.beside(Some(MEMORY_MIB), "100 MiB", goal));

        leases.delete().await?;
        self.memory(operator, "when the leases are deleted").await?;
        self.env.clock.sleep(AFTER_BURST).await;
        let state = "75 s later";
        let after = self.memory(operator, state).await?;
        let row = Row::new(
            format!("resident memory, both, {state}"),
            "MiB",
            Some(after),
        );
        self.row(row.beside(Some(before), "before the leases", Some(Goal::AtMost(1.2))));
        Ok(with_leases)
    }

    /// Adds a row for each server, and returns the sum.
    pub(crate) async fn memory(&mut self, operator: &Operator, state: &str) -> Result<f64> {
        self.env.clock.sleep(QUIET_PERIOD).await;
        machine::wait_until_quiet(QUIET_PERIOD, &self.env.clock).await?;
        let mut together = 0.0;
        for process in [&operator.process, &self.env.lease_apiserver] {
            process.check_running()?;
            let resident = machine::resident_mib(process.pid())?;
            together += resident;
            let name = format!("resident memory, {} {state}", process.name());
            self.figure(&name, "MiB", resident);
        }
        Ok(together)
    }
}
