//! The phases of the benchmark `fleet` that create and delete leases and sites. They measure the memory that the
//! operator and lease-apiserver need for these objects.

use std::time::Duration;

use anyhow::Result;
use bench_support::machine;
use bench_support::table::{Goal, Row};

use crate::environment::Operator;
use crate::flags::Phase;
use crate::leases::Objects;
use crate::phases::{Bench, QUIET_PERIOD, number};
use crate::span::Measurement;

/// The goal for both servers together, with 1,000 proxies and 10,000 leases.
const MEMORY_MIB: f64 = 90.0;
/// The wait between the last delete and the measurement. lease-apiserver keeps changes in memory for up to a minute.
const AFTER_BURST: Duration = Duration::from_secs(70);

impl Bench<'_> {
    /// Runs those of the phases `Leases`, `Sites` and `Release` that the plan has.
    pub(crate) async fn measure_leases(&mut self, operator: &Operator) -> Result<()> {
        let count = self.plan.proxies();
        let before = self.resident_mib(operator)?;
        let mut created = Vec::new();
        if self.begin_if_planned(Phase::Leases) {
            let wanted = count * usize::from(self.plan.leases_per_proxy());
            let leases = [Objects::leases_of_one_site(wanted)];
            self.measure_creates("leases", wanted, &leases, operator)
                .await?;
            created.extend(leases);
            let name = format!("leases: resident memory, both, with {wanted} leases");
            let row = Row::new(name, "MiB", Some(self.resident_mib(operator)?));
            let has_size_of_goal = count == 1000 && wanted == 10_000;
            self.row(if has_size_of_goal {
                row.beside(Some(MEMORY_MIB), "the goal", Some(Goal::AtMost(1.0)))
            } else {
                row
            });
        }
        if self.begin_if_planned(Phase::Sites) {
            let sites = [Objects::sites(count), Objects::leases_of_sites(count)];
            self.measure_creates("sites", count, &sites, operator)
                .await?;
            created.extend(sites);
        }
        let measures_release = self.begin_if_planned(Phase::Release);
        // These later phases need a pool without leases.
        let without_leases = [
            Phase::Release,
            Phase::Restart,
            Phase::Failures,
            Phase::Deletion,
        ];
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

    /// Creates the objects, and adds the rows of this phase. The figures of the processes include a short wait after
    /// the last create.
    async fn measure_creates(
        &mut self,
        phase: &str,
        count: usize,
        all: &[Objects],
        operator: &Operator,
    ) -> Result<()> {
        let span = Measurement::begin(self.env, operator).await?;
        for objects in all {
            objects.create(self.env).await?;
        }
        let seconds = span.elapsed().as_secs_f64();
        self.env.clock.sleep(QUIET_PERIOD).await;
        let span = span.end().await?;
        self.figure(&format!("{phase}: {count} created after"), "s", seconds);
        self.figure(&format!("{phase}: created"), "1/s", number(count) / seconds);
        self.usage(phase, &span);
        Ok(())
    }

    /// Returns the memory of both servers together.
    pub(crate) fn resident_mib(&self, operator: &Operator) -> Result<f64> {
        let both = [&operator.process, &self.env.lease_apiserver];
        both.iter()
            .map(|server| machine::resident_mib(server.pid()))
            .sum()
    }
}
