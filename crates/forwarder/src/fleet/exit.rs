//! An [`Exit`] is the proxy that a lease has now, together with what the connections through it share: the records of
//! their results, the counts for the lease's usage, and a [`View`] that they watch to learn when they must close.
//!
//! An exit ends in two steps. It is *gone* once its lease has left it, and then gets no new connections. Its open
//! tunnels go on until [`Exit::close_tunnels`] or a ban closes them.
//!
//! A *turn* is the permission to send one request through this exit, which a client gets from `/turn`. A *streak* is a
//! run of failures without a success in between. A `Grant` is the server's description of the proxy, and a `Pacer`
//! keeps the lease's rate.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::target;
use lease_client::{Grant, HeldLease, Pacer, ProxyLeaseSpec, RequestCounts};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::cooldowns::Cooldown;
use super::downloads::Downloads;
use super::turn_record::TurnRecord;
use crate::plan::{ExitIdentity, LimitedSites};
use crate::retry::ExitStreak;

/// The header that names the exit in a response. A report can name the exit by its value.
pub(crate) const EXIT_HEADER: &str = "Px-Exit";
/// The header with the exit IP, which a report can use as well.
pub(crate) const EXIT_IP_HEADER: &str = "Px-Exit-IP";
/// The header with the earlier exit of a session, in the first response that comes through another one.
pub(crate) const MOVED_HEADER: &str = "Px-Session-Moved";
/// In the user name of a turn, this comes between the name of the exit and [`TurnRecord::generation`].
pub(super) const GENERATION_MARK: char = '_';
/// The user name of a turn ends with this if the site's own 402 is to reach the client. It begins with [`GENERATION_MARK`].
pub(super) const PAID_PAGE_MARK: &str = "_paid";
/// The time limit for fetching the credentials of a proxy again.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(5);

/// What can change while connections use an exit.
struct View {
    grant: Arc<Grant>,
    is_draining: bool,
    /// The lease does not have this proxy any more.
    is_gone: bool,
    /// The sites that have refused this exit, with `None` for all sites.
    banned: Vec<Option<String>>,
    /// The sites whose tunnels must close for other reasons.
    closed: Vec<Option<String>>,
    /// The sites with a ceiling or a block. Tunnels to them must close unless the lease was taken for them.
    limited: LimitedSites,
}

impl View {
    /// Whether tunnels to this site must close. With `None`, whether all tunnels must.
    fn closes(&self, domain: Option<&str>) -> bool {
        let mut sites = self.closed.iter().chain(&self.banned);
        sites.any(|site| site.is_none() || site.as_deref() == domain)
    }
}

/// What is known about the exit of a session, while all connections through it fail.
#[derive(Default)]
pub(super) struct TunnelRecord {
    pub(super) streak: ExitStreak,
    /// Whether another exit works, and the session may not move.
    pub(super) keeps_bad_exit: bool,
}

/// What the server says about a login that a proxy has refused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    /// The proxy should have accepted it.
    Valid,
    /// The lease has other credentials now.
    Changed,
    /// The lease has ended or has left this proxy, which was right to refuse it.
    Ended,
    /// The server has not answered.
    Unknown,
}

/// One proxy of one lease, from the moment that the lease gets it until its last tunnel has closed.
pub(crate) struct Exit {
    /// The lease, which lives on with another [`Exit`] after a ban.
    pub(super) lease: Arc<HeldLease>,
    pub(super) spec: ProxyLeaseSpec,
    /// [`EXIT_HEADER`], and [`EXIT_IP_HEADER`] if the address is known.
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) pacer: Option<Arc<Pacer>>,
    pub(super) turns: Mutex<TurnRecord>,
    pub(super) tunnels: Mutex<TunnelRecord>,
    pub(super) downloads: Mutex<Downloads>,
    /// Whether the forwarder has counted a refusal itself. It then does not count the refusals in reports a second time.
    pub(super) sees_refusals: AtomicBool,
    /// When the server last heard that a host has sent this exit a certain block page or status.
    pub(super) named_refusals: Mutex<HashMap<(String, String), Duration>>,
    view: watch::Sender<View>,
}

impl Exit {
    pub(super) fn new(
        lease: Arc<HeldLease>,
        spec: ProxyLeaseSpec,
        grant: Arc<Grant>,
        identity: &ExitIdentity,
    ) -> Self {
        let mut headers = vec![(EXIT_HEADER, identity.name())];
        headers.extend(identity.ip.clone().map(|ip| (EXIT_IP_HEADER, ip)));
        headers.retain(|(_, value)| is_header_value(value));
        let pacer = grant.pacer().cloned();
        let view = View {
            grant,
            is_draining: false,
            is_gone: false,
            banned: Vec::new(),
            closed: Vec::new(),
            limited: Arc::default(),
        };
        Self {
            lease,
            spec,
            headers,
            pacer,
            turns: Mutex::default(),
            tunnels: Mutex::default(),
            downloads: Mutex::default(),
            sees_refusals: AtomicBool::new(false),
            named_refusals: Mutex::default(),
            view: watch::Sender::new(view),
        }
    }

    pub(crate) fn grant(&self) -> Arc<Grant> {
        Arc::clone(&self.view.borrow().grant)
    }

    /// Adds to the usage that the lease reports for this exit, even if the lease has another one by now.
    pub(super) fn count(&self, counts: RequestCounts) {
        self.lease.count_through(&self.view.borrow().grant, counts);
    }

    /// Counts a request that has got no response.
    pub(super) fn count_error(&self) {
        self.count(RequestCounts {
            errors: 1,
            ..RequestCounts::default()
        });
    }

    /// Counts a response that is no refusal. One with a 4xx status also counts as an error page.
    pub(super) fn count_page(&self, status: Option<u16>) {
        let error_status = status.filter(|it| (400..500).contains(it));
        self.count(RequestCounts {
            ok: 1,
            error_pages: error_status.map(|_| 1),
            error_status,
            ..RequestCounts::default()
        });
    }

    pub(super) fn count_refusal(&self) {
        self.sees_refusals.store(true, Ordering::Relaxed);
        self.count(RequestCounts {
            refusals: 1,
            ..RequestCounts::default()
        });
    }

    /// The pacer of the lease, if this registrable domain is its site.
    pub(super) fn pacer_for(&self, domain: &str) -> Option<&Pacer> {
        self.pacer
            .as_deref()
            .filter(|pacer| pacer.domain() == domain)
    }

    /// Takes over the server's latest news about the proxy and its cooldowns.
    pub(super) fn update(&self, grant: &Arc<Grant>, is_draining: bool, cooldowns: &[Cooldown]) {
        let reported = cooldowns.iter().filter(|cooldown| cooldown.is_reported);
        let banned: Vec<_> = reported.map(|cooldown| cooldown.site.clone()).collect();
        // Each notification wakes all tunnels.
        self.view.send_if_modified(|view| {
            let has_changed = view.is_draining != is_draining || view.banned != banned;
            view.grant = Arc::clone(grant);
            view.is_draining = is_draining;
            view.banned = banned;
            has_changed
        });
    }

    /// Marks the exit as one that its lease does not have any more. Returns whether that is news.
    pub(super) fn set_gone(&self) -> bool {
        self.view
            .send_if_modified(|view| !std::mem::replace(&mut view.is_gone, true))
    }

    /// Closes the tunnels to a site, or all tunnels.
    pub(super) fn close_tunnels(&self, domain: Option<&str>) {
        let domain = domain.map(str::to_owned);
        self.view.send_modify(|view| {
            if !view.closed.contains(&domain) {
                view.closed.push(domain);
            }
        });
    }

    /// Counts a new connection, and returns whether it belongs to an open turn, so that it needs no turn of its own. A turn
    /// covers any number of connections, because a browser opens several for one page. Under a ceiling it covers only one.
    pub(super) fn covers_connection(&self, domain: &str) -> bool {
        let has_ceiling = self.view.borrow().limited.contains(domain);
        self.turns.lock().add_connection(has_ceiling)
    }

    /// Records which sites have a ceiling or a block. If the lease's own site is among them, the pacer asks for its rate.
    pub(super) fn set_limited_sites(&self, sites: &LimitedSites) {
        if let Some(pacer) = self.pacer.as_ref().filter(|it| sites.contains(it.domain())) {
            pacer.ask_for_pace();
        }
        self.view
            .send_modify(|view| view.limited = Arc::clone(sites));
    }

    /// Waits until a tunnel to `domain` must close. `site` is the site in its user name, whose bans close the tunnel too.
    pub(super) async fn closed_for(&self, domain: &str, site: Option<&str>) {
        let own_site = || self.spec.target.as_deref().map(target::domain_of);
        let closes = |view: &View| {
            view.closes(Some(domain))
                || view.closes(site)
                || (view.limited.contains(domain) && own_site() != Some(domain))
        };
        drop(self.view.subscribe().wait_for(closes).await);
    }

    /// Returns when all connections must close, or the exit was dropped.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let mut view = self.view.subscribe();
        async move { drop(view.wait_for(|view| view.closes(None)).await) }
    }

    /// Returns when the exit is gone.
    pub(super) async fn gone(&self) {
        drop(self.view.subscribe().wait_for(|view| view.is_gone).await);
    }

    /// Returns when the exit is gone or has begun to drain, so that a connection that is not open yet should use another
    /// one.
    pub(super) async fn worsened(&self) {
        let was_draining = self.view.borrow().is_draining;
        let mut view = self.view.subscribe();
        drop(
            view.wait_for(|view| view.is_gone || (view.is_draining && !was_draining))
                .await,
        );
    }

    /// Asks the server why the proxy has refused the credentials of `refused`, and takes over new ones.
    pub(super) async fn check_login(&self, refused: &Grant) -> Login {
        let refresh = self.lease.refresh_credentials(refused);
        let refreshed = tokio::select! {
            biased;
            () = self.gone() => return Login::Ended,
            refreshed = tokio::time::timeout(CREDENTIALS_TIMEOUT, refresh) => refreshed,
        };
        let present = self.lease.watch().borrow().grant().cloned();
        let Some(grant) = present.filter(|grant| grant.binding == refused.binding) else {
            // Until the exit is gone, the plan would choose the same lease again.
            self.gone().await;
            return Login::Ended;
        };
        if grant.credentials != refused.credentials {
            self.view.send_modify(|view| view.grant = grant);
            Login::Changed
        } else if refreshed.is_ok() && self.lease.is_in_contact() {
            Login::Valid
        } else {
            Login::Unknown
        }
    }
}

/// Whether a text of the server can be written into a response as it is.
pub(super) fn is_header_value(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}
