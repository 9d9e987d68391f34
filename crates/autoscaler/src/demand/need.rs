//! Says which of a pool's four needs decides its size, with the number of leases behind it.
//!
//! The load that the engine gets is proxies times `targetPerReplica`. Nobody can count that number
//! anywhere, so the status, the events and the log show this explanation instead.

use crawl_api::autoscale::auto_scaler::PoolNeed;
use runtime_kit::plural::count_with;
use scaling::stages::to_replicas;

use super::Demand;

/// A reason for a pool to have proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    AllLeases,
    BusiestSite,
    Cooldowns,
    WaitingLease,
}

impl Need {
    /// All needs. If several ask for the same size, the first of them explains it.
    pub(super) const ALL: [Self; 4] = [
        Self::AllLeases,
        Self::BusiestSite,
        Self::Cooldowns,
        Self::WaitingLease,
    ];
}

impl Demand {
    /// The number of leases behind the need that decides.
    pub(crate) fn deciding_leases(&self) -> i32 {
        match self.deciding_need() {
            Need::AllLeases | Need::Cooldowns => self.needed_leases(),
            Need::BusiestSite => self.leases_of_busiest_site(),
            Need::WaitingLease => self.status.for_scaling.waiting,
        }
    }

    /// Explains the `recommended` replicas, which the engine has computed from this demand.
    pub(crate) fn explain(&self, recommended: u32) -> PoolNeed {
        let need = self.deciding_need();
        let mut parts = vec![self.describe(need)];
        let usable = whole(self.usable_proxies_needed());
        let substitutes = self.substitutes();
        if substitutes > 0 {
            let more = count_with(substitutes, "more makes", "more make");
            parts.push(format!(
                "{more} up for proxies that are cordoned, drained or unhealthy"
            ));
        }
        let exact = usable.saturating_add_signed(substitutes);
        if exact != recommended {
            parts.push(format!(
                "without headroom and tolerance, it would need {exact}"
            ));
        }
        PoolNeed {
            reason: format!("{need:?}"),
            message: parts.join("; "),
        }
    }

    fn deciding_need(&self) -> Need {
        let most = whole(self.usable_proxies_needed());
        let decides = |need: &Need| whole(self.proxies_for(*need)) == most;
        Need::ALL
            .into_iter()
            .find(decides)
            .unwrap_or(Need::AllLeases)
    }

    fn describe(&self, need: Need) -> String {
        let leases = self.deciding_leases();
        let leases_are = count_with(leases, "lease is", "leases are");
        match need {
            Need::AllLeases => self.describe_all_leases(),
            Need::BusiestSite => {
                let limit = match self.status.max_leases_per_target {
                    ..=1 => "each needs its own exit".to_owned(),
                    limit => format!("an exit takes {limit} of them"),
                };
                format!("{leases_are} for one site, and {limit} (maxLeasesPerTarget)")
            },
            Need::Cooldowns => format!(
                "{leases_are} held or wanted, and exits are in cooldown for them (countCooldown)"
            ),
            Need::WaitingLease => format!(
                "{} for a proxy other than the present {}",
                count_with(leases, "lease waits", "leases wait"),
                self.status.leasable
            ),
        }
    }

    fn describe_all_leases(&self) -> String {
        let leases = self.needed_leases();
        if leases == 0 {
            return "no lease needs a proxy".to_owned();
        }
        let per_proxy = self.leases_per_proxy();
        let share = if self.proxies_for_leases() < f64::from(leases) / per_proxy {
            "spare slots would only go to leases at the limit of their site".to_owned()
        } else if per_proxy < self.target_per_replica {
            format!("a proxy takes {per_proxy} (maxLeases)")
        } else {
            format!("a proxy should have {per_proxy} (targetPerReplica)")
        };
        let extra = self.status.extra.map_or_else(String::new, |extra| {
            format!(" besides {extra} that crawls took only because exits were free")
        });
        let leases_are = count_with(leases, "lease is", "leases are");
        format!("{leases_are} held or wanted{extra}, and {share}")
    }
}

/// Rounds a number of proxies up. A quotient such as 3.0000000000000004 counts as 3.
fn whole(proxies: f64) -> u32 {
    to_replicas((proxies - 1e-9).ceil())
}
