//! A [`Usage`] is a connection's hold on its exit, and counts what goes through it.
//!
//! A *turn* is the permission to send one request through one exit. A client that gets one from `/turn` names that exit
//! in its user name, which *pins* the connection to it. Such a client reports the response itself, so the connection
//! counts only its bytes.
//!
//! Each admission to a lease has exactly one `Usage` that is not pinned. When that is dropped, it tells the *plan*
//! ([`crate::plan`]), which decides about leases, that the connection has ended.
//!
//! A `Visit` is the use of one exit for one site under one user name. When a lease changes its pool, the bytes of the
//! connections that are still open count for the new pool.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lease_client::{BlockName, ReportResult, RequestCounts, Turn};
use parking_lot::Mutex;

use super::downloads::Arrival;
use super::exit::{Exit, MOVED_HEADER, is_header_value};
use super::hosts::Extent;
use super::shared::Fleet;
use super::tunnel_comparison::watch_tunnels;
use super::turn_record::SeenFailure;
use crate::destination::Destination;
use crate::monitor::ConnectionRecord;
use crate::plan::{Admission, ExitIdentity, RouteKey, Visit};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::retry;
use crate::turn_request::result_of;
use crate::user::Selection;

/// The client that wants a connection.
pub(crate) struct Caller {
    pub(crate) selection: Selection,
    /// The port on its side of the connection to the forwarder.
    pub(crate) port: u16,
}

impl Caller {
    pub(super) fn route_key(self, fleet: &Fleet, to: &Destination) -> RouteKey {
        let mut selection = self.selection;
        fleet.settings.normalize(&mut selection.pool);
        RouteKey::new(selection, &to.domain)
    }
}

/// One tunnel or request on an exit. While it exists, the lease counts as busy.
pub(crate) struct Usage {
    pub(crate) exit: Arc<Exit>,
    pub(super) fleet: Arc<Fleet>,
    pub(super) visit: Arc<Visit>,
    /// Whether the exit may have failed before, for this destination or for all. The plan then has to hear of a
    /// success.
    pub(super) has_failed_before: bool,
    /// The pacer's record of this connection, or `None` if the connection is not paced.
    pub(super) turn: Option<Turn>,
    /// Whether its user name names the exit of a turn. The turn then keeps the lease busy, and the connection itself does
    /// not.
    pub(super) is_pinned: bool,
    /// Whether its turn is for a page that is known to answer 402 itself.
    pub(crate) is_for_paid_page: bool,
    /// Whether its response is a proxy's own page, which has been counted as an error.
    pub(super) has_error_page: bool,
    /// The exit that its session had before, if this connection is the first through another one.
    moved_from: Option<Arc<ExitIdentity>>,
    /// Whether its response has been counted. For plain HTTP, `set_status` does that and must come before `count`,
    /// which would take the connection for a tunnel.
    has_response: AtomicBool,
    arrival: Mutex<Arrival>,
    /// When it got its exit. The duration in the log begins here, because plain HTTP is open only once its response comes.
    admitted_at: Duration,
    /// Its entry for the log and the metrics. This is `None` until the connection is open, or if both are off.
    record: Option<Box<ConnectionRecord>>,
}

pub(super) fn lease_has_ended() -> ForwarderRefusal {
    RefusalKind::NoProxyAvailable.because("the lease has ended before the connection was open")
}

impl Usage {
    pub(super) fn new(
        fleet: &Arc<Fleet>,
        admission: Admission,
        exit: Option<Arc<Exit>>,
    ) -> Result<Self, ForwarderRefusal> {
        let Admission {
            visit,
            moved_from,
            has_failed_before,
        } = admission;
        if let (Some(from), Some(session)) = (&moved_from, &visit.key.selection.session) {
            let from = from.address();
            let to = visit.exit.address();
            let proxy = &visit.exit.proxy.name;
            let text =
                format!("session {session:?} has moved from exit {from} to {to} (proxy {proxy})");
            fleet.log.warn(&text, &text);
            fleet.monitor.count_session_move();
        }
        Ok(Self {
            exit: exit.ok_or_else(lease_has_ended)?,
            fleet: Arc::clone(fleet),
            visit,
            has_failed_before,
            turn: None,
            is_pinned: false,
            is_for_paid_page: false,
            has_error_page: false,
            moved_from,
            has_response: AtomicBool::new(false),
            arrival: Mutex::default(),
            admitted_at: fleet.clock.elapsed(),
            record: None,
        })
    }

    /// Pins this request to its exit, and returns a second `Usage` that stands for its turn and keeps the lease busy.
    pub(super) fn split_off_turn(&mut self) -> Self {
        self.is_pinned = true;
        Self {
            exit: Arc::clone(&self.exit),
            fleet: Arc::clone(&self.fleet),
            visit: Arc::clone(&self.visit),
            turn: self.turn.take(),
            is_pinned: false,
            moved_from: None,
            has_response: AtomicBool::new(false),
            arrival: Mutex::default(),
            record: None,
            ..*self
        }
    }

    /// Marks the connection as open, so that it counts in the log and the metrics.
    pub(super) fn set_open(&mut self, to: &Destination, client_port: u16) {
        self.record = self
            .fleet
            .monitor
            .begin_connection(to, client_port, self.admitted_at);
    }

    /// Notes the status of a response of plain HTTP for the log, and counts it as a success or a refusal.
    pub(crate) fn set_status(&mut self, status: u16, block: Option<BlockName>) {
        *self.has_response.get_mut() = true;
        if status >= 500 {
            self.note_connection_failure();
        } else {
            self.note_connection_success();
        }
        // A proxy's own page has already been counted as an error.
        if !self.has_error_page {
            self.count_site_response(status, block);
        }
        if let Some(record) = &mut self.record {
            record.status = Some(status);
            record.block = block;
        }
    }

    /// Counts a response of the site for the lease, unless the report of a turn will, and names a refusal to the server.
    fn count_site_response(&self, status: u16, block: Option<BlockName>) {
        let host = &self.visit.to.host;
        let has_good_status = result_of(status) == ReportResult::Ok;
        if !self.is_reported() {
            if let Some(block) = block {
                self.exit.count_refusal();
                self.fleet.name_block(&self.exit, host, block);
            } else if has_good_status {
                self.exit.count_page(Some(status));
            } else {
                self.exit.count_refusal();
            }
        }
        if block.is_none() && !has_good_status {
            self.fleet.name_status(&self.exit, host, status);
        }
    }

    /// Warns that the client gets this block page. In a turn it does nothing, because the turn's report causes the warning.
    pub(crate) fn warn_of_block(&self, to: &Destination, block: BlockName) {
        if !self.is_reported() {
            self.fleet.warn_of_block(&to.host, block, Extent::Page);
        }
    }

    /// The headers that tell the client about its exit.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let exit = self
            .exit
            .headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()));
        let moved = self
            .moved_from
            .iter()
            .map(|from| from.address())
            .filter(|address| is_header_value(address))
            .map(|address| (MOVED_HEADER, address));
        exit.chain(moved)
    }

    /// Returns when the tunnel must close. If the user name has a site, all hosts belong to that site.
    pub(crate) async fn closed(&self) {
        let visit = &self.visit;
        self.exit
            .closed_for(&visit.to.domain, visit.site.as_deref())
            .await;
    }

    /// Counts bytes for the usage. A tunnel counts as a response when the first ones come back.
    pub(crate) fn count(&self, sent: usize, received: usize) {
        let mut is_first = false;
        if received > 0 {
            is_first = !self.has_response.swap(true, Ordering::Relaxed);
        }
        self.watch_for_download(sent, received);
        let mut counts = RequestCounts {
            bytes: (sent + received).try_into().unwrap_or_default(),
            ..RequestCounts::default()
        };
        if is_first && !self.is_reported() {
            counts.ok = 1;
            counts.tunnels = Some(1);
        }
        self.exit.count(counts);
        if let Some(record) = &self.record {
            self.fleet.monitor.count_bytes(record, sent, received);
        }
    }

    /// Tells the exit's downloads that this connection has moved bytes.
    fn watch_for_download(&self, sent: usize, received: usize) {
        let arrival = &mut *self.arrival.lock();
        let mut downloads = self.exit.downloads.lock();
        downloads.send(arrival, sent);
        if received == 0 {
            return;
        }
        let mut turns = self.exit.turns.lock();
        // A client of `/turn` says when its body has ended, whereas its connection would count until it is closed.
        let is_announced = self.is_pinned && (turns.open > 0 || downloads.streams > 0);
        if !is_announced || arrival.is_download() {
            downloads.receive(arrival, self.fleet.clock.elapsed());
        }
        if self.is_pinned || arrival.is_download() {
            turns.is_receiving = true;
        }
    }

    /// Whether the connection belongs to a turn of `/turn`, whose report counts the request. A session's client may
    /// connect with its own user name, so a connection without a turn of the pacer belongs to any turn that is open on
    /// its exit.
    pub(crate) fn is_reported(&self) -> bool {
        self.is_pinned || (self.turn.is_none() && self.exit.turns.lock().open > 0)
    }

    /// Keeps a failure for the report of the turn that has caused this connection.
    pub(super) fn note_failure(
        &self,
        to: &Destination,
        kind: retry::Kind,
        status: Option<u16>,
        answer: String,
        may_be_paid_page: bool,
    ) {
        let domain = to.domain.clone();
        let at = self.fleet.clock.elapsed();
        self.exit.turns.lock().add_failure(SeenFailure {
            domain,
            at,
            status,
            kind,
            answer,
            may_be_paid_page,
        });
    }

    /// Keeps a 5xx of plain HTTP as a possible failure of the proxy, if no turn has worked through it yet. A broken HTTP
    /// proxy answers like this without naming itself.
    pub(crate) fn note_unsigned_response(&self, to: &Destination, status: u16) {
        if matches!(status, 501 | 502 | 504..600) && self.exit.turns.lock().worked_from.is_none() {
            let answer = format!("the proxy or the site answers {status}");
            let may_be_paid_page = false;
            self.note_failure(
                to,
                retry::Kind::NoTunnel,
                Some(status),
                answer,
                may_be_paid_page,
            );
        }
    }

    /// Ends the streak of failures after which a session would compare its exit with another one.
    pub(super) fn note_connection_success(&self) {
        watch_tunnels(&self.fleet, &self.visit, &self.exit, None);
    }

    /// Adds this connection to the streak of failures after which a session compares its exit with another one.
    pub(super) fn note_connection_failure(&self) {
        watch_tunnels(&self.fleet, &self.visit, &self.exit, Some(self.admitted_at));
    }

    /// Counts a failed connection, unless the report of its turn will.
    pub(super) fn count_error(&self) {
        if !self.is_reported() {
            self.exit.count_error();
        }
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        let fleet = &self.fleet;
        let visit = &self.visit;
        let now = fleet.clock.elapsed();
        self.exit.downloads.lock().end(self.arrival.get_mut());
        if !self.is_pinned {
            let needs_plan = fleet.table.lock().state.end_connection(visit, now);
            if needs_plan {
                fleet.wake.notify_one();
            }
        }
        if let Some(record) = &self.record {
            let selection = &visit.key.selection;
            fleet.monitor.end_connection(record, selection, &visit.exit);
        }
    }
}
