//! Finds the connection that a client's request to `/report` or `/rotate` is about. It also finds the lease that has the
//! exit of that connection now, and keeps this lease from being released while the report is on its way.
//!
//! Connections are remembered as *visits*. A visit is the use of one exit for one site by one *route*, which is the set of
//! leases of a user name.
//!
//! By default, a report is about the latest visit to the site. So if several requests meet the same ban, their reports
//! replace only one exit, as long as they come before the next connection. A report that names the client's port or the exit
//! always finds the right visit.

use std::sync::Arc;
use std::time::Duration;

use super::lease::{LeaseId, OfferStep};
use super::route::{Route, RouteKey, Visit, VisitRecord};
use super::state::State;
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::user::Selection;

/// The longest time by which the forwarder may see a connection end after the client's next one has begun.
const CLOSE_DELAY: Duration = Duration::from_millis(50);

/// How a report describes its connection. Each field may be missing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReportedConnection<'a> {
    /// The registrable domain of the site.
    pub(crate) domain: Option<&'a str>,
    /// The value of `Px-Exit` or `Px-Exit-IP`.
    pub(crate) exit: Option<&'a str>,
    pub(crate) client_port: Option<u16>,
    /// The report asks for another exit for all sites, so it needs no site.
    pub(crate) is_rotation: bool,
}

impl ReportedConnection<'_> {
    /// Whether the report names the exit of this visit, or none.
    fn has_exit_of(&self, visit: &Visit) -> bool {
        self.exit
            .is_none_or(|exit| visit.exit.ip.as_deref() == Some(exit) || visit.exit.name() == exit)
    }
}

impl State {
    /// Returns the visit that a report is about, and the registrable domain that it concerns.
    pub(crate) fn find_reported(
        &self,
        selection: Selection,
        reported: ReportedConnection<'_>,
    ) -> Result<(Arc<Visit>, Option<String>), ForwarderRefusal> {
        match reported.client_port {
            Some(port) => self.find_by_port(&selection, reported, port),
            None => self.find_by_site(selection, reported),
        }
    }

    /// Finds the visit of the latest connection from a client's port, and the domain that the report concerns.
    fn find_by_port(
        &self,
        selection: &Selection,
        reported: ReportedConnection<'_>,
        port: u16,
    ) -> Result<(Arc<Visit>, Option<String>), ForwarderRefusal> {
        let visit = self
            .client_ports
            .get(&port)
            .filter(|visit| visit.key.selection == *selection && reported.has_exit_of(visit))
            .ok_or_else(|| unknown_port(port))?;
        let is_for_all_sites = reported.is_rotation && !visit.key.is_shared();
        let domain = match reported.domain {
            Some(named) => Some(named),
            None if is_for_all_sites => None,
            None => Some(visit.site.as_deref().unwrap_or(&visit.to.domain)),
        };
        Ok((Arc::clone(visit), domain.map(str::to_owned)))
    }

    /// Finds the route of a report without a port, its latest visit that fits, and the domain that the report concerns.
    fn find_by_site(
        &self,
        selection: Selection,
        reported: ReportedConnection<'_>,
    ) -> Result<(Arc<Visit>, Option<String>), ForwarderRefusal> {
        let key = RouteKey::new(selection, reported.domain.unwrap_or_default());
        if key.is_shared() && reported.domain.is_none() {
            return Err(needs_target());
        }
        let route = self
            .route_ids
            .get(&key)
            .and_then(|id| self.routes.get(id))
            .ok_or_else(unknown_exit)?;
        let domain = match reported.domain {
            None if reported.is_rotation => None,
            // Without a target, the cooldown would be for all sites.
            None => Some(only_site(route).ok_or_else(needs_target)?),
            named => named,
        };
        let latest = find_latest_visit(route, reported, domain).ok_or_else(unknown_exit)?;
        if self.settings.spreads(&key) && reported.exit.is_none() {
            self.refuse_if_ambiguous(route, latest)?;
        }
        Ok((Arc::clone(&latest.visit), domain.map(str::to_owned)))
    }

    /// Refuses a report that could be about several exits. If connections to the site ran on several exits at once, the
    /// latest need not be the one that was banned.
    fn refuse_if_ambiguous(
        &self,
        route: &Route,
        latest: &VisitRecord,
    ) -> Result<(), ForwarderRefusal> {
        let overlaps = |record: &&VisitRecord| {
            let is_other_exit = record.visit.lease != latest.visit.lease
                && (record.has_rotated || self.leases.contains_key(&record.visit.lease));
            let was_open =
                record.open_connections > 0 || record.ended_at > latest.began_at + CLOSE_DELAY;
            is_other_exit && was_open
        };
        let others = route.visits.iter().filter(overlaps);
        let names: Vec<_> = others.map(|record| record.visit.exit.name()).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(RefusalKind::InvalidRequest.because(format!(
            "this site has several exits: set port= to the local port of the connection, or exit= to the header Px-Exit, \
             one of {}, {}",
            latest.visit.exit.name(),
            names.join(", ")
        )))
    }

    /// The lease that has the exit of a visit now. If the visit's own lease was released for somebody who waited, its
    /// route may have got a later lease on the same exit.
    pub(crate) fn find_present_lease(&self, visit: &Visit) -> Option<LeaseId> {
        if let Some((_, lease)) = self.leases.get(&visit.lease) {
            let may_have_left = lease.offer == Some(OfferStep::Sent);
            return if may_have_left {
                None
            } else {
                Some(visit.lease)
            };
        }
        let route = self.routes.get(&visit.route)?;
        // Two leases on a gateway have the same exit only if they have the same session.
        let is_comparable = route.has_session() || visit.exit.ip.is_some();
        if !is_comparable || has_replaced_since(route, visit) {
            return None;
        }
        let mut leases = self.leases_in(&route.leases);
        let (id, _) = leases.find(|(_, lease)| lease.exit.is_same_exit(&visit.exit))?;
        Some(id)
    }

    /// Whether the lease of a visit has exchanged that exit, or is about to. Call it only if [`Self::find_present_lease`]
    /// finds none.
    pub(crate) fn has_rotated(&self, visit: &Visit) -> bool {
        let mut records = self
            .routes
            .get(&visit.route)
            .into_iter()
            .flat_map(|it| &it.visits);
        // If we still hold the lease, it was not found only because its offer is on its way.
        self.leases.contains_key(&visit.lease)
            || records.any(|it| it.has_rotated && it.visit.lease == visit.lease)
    }

    /// Makes a lease count as busy until [`Self::end_report`]. The watch may show the report's cooldown before the server has
    /// answered. An idle lease would then be released, although the server may already have given it another exit.
    pub(crate) fn begin_report(&mut self, id: LeaseId) {
        if let Some(lease) = self.lease_mut(id) {
            lease.open_connections += 1;
        }
    }

    /// Undoes [`Self::begin_report`]. Call it exactly once for each call of that.
    pub(crate) fn end_report(&mut self, id: LeaseId) {
        if let Some(lease) = self.lease_mut(id) {
            lease.open_connections -= 1;
        }
    }

    /// Whether the session of a visit has no lease now, and would get the same exit again.
    pub(crate) fn would_return_to(&self, visit: &Visit) -> bool {
        self.routes.get(&visit.route).is_some_and(|route| {
            route.has_session() && route.leases.is_empty() && !has_replaced_since(route, visit)
        })
    }
}

/// Returns the route's latest visit to this domain through the reported exit, or else its latest visit to any domain.
fn find_latest_visit<'a>(
    route: &'a Route,
    reported: ReportedConnection<'_>,
    domain: Option<&str>,
) -> Option<&'a VisitRecord> {
    let mut through_exit = route
        .visits
        .iter()
        .filter(|record| reported.has_exit_of(&record.visit));
    // With a site in the user name, all hosts belong to it, so any visit is one to that site.
    if domain == route.site.as_deref() {
        return through_exit.next();
    }
    let to_domain = through_exit
        .clone()
        .find(|record| domain == Some(&record.visit.to.domain));
    to_domain.or_else(|| through_exit.next())
}

/// Whether the lease of this visit, or a later lease of its route, has given up its exit.
fn has_replaced_since(route: &Route, visit: &Visit) -> bool {
    route
        .last_replaced
        .is_some_and(|replaced| replaced >= visit.lease)
}

/// Returns the site of the user name, or the only one that the session has visited.
fn only_site(route: &Route) -> Option<&str> {
    route.site.as_deref().or_else(|| {
        let mut domains = route.visits.iter().map(|record| &*record.visit.to.domain);
        let latest = domains.next()?;
        domains.all(|domain| domain == latest).then_some(latest)
    })
}

fn needs_target() -> ForwarderRefusal {
    RefusalKind::InvalidRequest.because("name the site in target=, or the connection in port=")
}

fn unknown_port(port: u16) -> ForwarderRefusal {
    RefusalKind::UnknownExit.because(format!(
        "no connection with this user name has come from port {port}: port= is the local port of your \
         connection to the forwarder"
    ))
}

fn unknown_exit() -> ForwarderRefusal {
    RefusalKind::UnknownExit
        .because("no such exit has recently carried a connection with this user name")
}
