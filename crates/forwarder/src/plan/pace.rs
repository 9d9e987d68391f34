//! What the pace of a site means for the choice of a lease.
//!
//! A connection first gets a lease, and then waits there for its turn. So the plan keeps no time itself. It only estimates
//! when the next turn of each lease comes.

use std::time::Duration;

use lease_client::Outlook;

use super::choice::{choose, compute_fitness};
use super::lease::LeaseId;
use super::route::Visit;
use super::state::State;
use crate::destination::Destination;

impl State {
    pub(crate) fn update_pace(&mut self, id: LeaseId, pace: Option<Outlook>) {
        let Some((route, lease)) = self.leases.get_mut(&id) else {
            return;
        };
        lease.pace = pace;
        if let Some(route) = self.routes.get_mut(route) {
            let mut leases = route.leases.iter().filter_map(|id| self.leases.get(id));
            route.is_paced = leases.any(|(_, lease)| lease.pace.is_some());
            if route.is_paced {
                route.borrowed.clear();
            }
        }
    }

    /// Whether a connection that waits for its turn should ask for a lease again: because its exit may not be used any more,
    /// or because another exit has a turn before its own can have any.
    pub(crate) fn should_choose_again(
        &self,
        visit: &Visit,
        to: &Destination,
        now: Duration,
    ) -> bool {
        let (Some(route), Some((_, lease))) =
            (self.routes.get(&visit.route), self.leases.get(&visit.lease))
        else {
            return true;
        };
        if compute_fitness(route, lease, to, now).is_none() {
            return true;
        }
        let stopped_until = lease.pace.map(|pace| pace.stopped_until);
        let stopped_for = stopped_until.unwrap_or_default().saturating_sub(now);
        self.settings.spreads(&route.key)
            && choose(self, route, to, now).is_some_and(|best| {
                best.id != visit.lease
                    && best.fitness.is_good()
                    && best.lease.wait_for_turn(to, now) <= stopped_for
            })
    }
}
