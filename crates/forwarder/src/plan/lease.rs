//! A lease that the forwarder holds, as far as decisions depend on it.
//!
//! A *grant* is one proxy that a lease has got. A *turn* is the permission to send one request, which comes when the
//! lease's pace allows it. Some clients ask `/turn` for each one, and report the response. A lease *offers* its exit to the
//! server, which may exchange it for another one.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::LeasedProxy;
use crawl_api::lease_report::LeaseBinding;
use lease_client::Outlook;

use super::speed::StayTimes;
use crate::destination::Destination;
use crate::refusal::ForwarderRefusal;
use crate::retry::LeaseBackoff;

/// Identifies one grant of a proxy. A lease that gets another proxy also gets another ID, and later grants have greater ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LeaseId(pub(super) u64);

/// The facts about a grant that never change. Reports need them after the lease has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ExitIdentity {
    /// Name of the `ProxyLease`.
    pub(crate) lease: String,
    pub(crate) binding: LeaseBinding,
    pub(crate) proxy: LeasedProxy,
    pub(crate) ip: Option<String>,
}

impl ExitIdentity {
    /// The value of the header `Px-Exit`. Each proxy counts its own tokens, so a lease may get the same token twice.
    pub(crate) fn name(&self) -> String {
        format!(
            "{}.{}.{:.8}",
            self.lease, self.binding.token, self.proxy.uid
        )
    }

    /// The exit IP, or the name of the proxy if that is unknown.
    pub(crate) fn address(&self) -> &str {
        self.ip.as_ref().unwrap_or(&self.proxy.name)
    }

    /// Whether sites see the same address for both, as far as we know.
    pub(crate) fn is_same_exit(&self, other: &Self) -> bool {
        match (&self.ip, &other.ip) {
            (Some(ip), Some(other)) => ip == other,
            _ => self.proxy.uid == other.proxy.uid,
        }
    }
}

/// One cooldown of an exit, during which the exit may not be used for a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SiteCooldown {
    /// The registrable domain, or `None` for all sites.
    pub(crate) site: Option<String>,
    /// A time of the monotonic clock.
    pub(crate) until: Duration,
}

/// What the server says about the proxy of a lease.
#[derive(Clone)]
pub(crate) struct ExitStatus {
    pub(crate) scheme: Scheme,
    /// Whether the target lists of the proxy allow a host.
    pub(crate) allows: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// The proxy is unhealthy or being drained.
    pub(crate) is_draining: bool,
    /// Whether the lease can offer its exit.
    pub(crate) can_rotate: bool,
    /// The exit has recently failed, and the lease has got it in order to test it.
    pub(crate) is_on_trial: bool,
    pub(crate) cooldowns: Vec<SiteCooldown>,
}

/// How far a lease has got with the offer of its exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferStep {
    /// It has asked what it would get for its exit.
    DryRun,
    /// New connections avoid the lease, so that it becomes idle.
    Emptying {
        /// The offer is given up if connections are still open at this time.
        until: Duration,
        /// Whether the lease has no wish for another exit itself.
        only_if_needed: bool,
    },
    /// It has made the offer, and waits for the answer.
    Sent,
}

/// One of our own limits that has held a turn back, for the log of its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    Slots,
    Quota(ForwarderRefusal),
    LeaseApi,
    LeasesPerSite,
    LeasesPerTarget,
    RequestsPerProxy,
    /// The crawl keeps one exit for its login.
    Login,
}

pub(super) struct Lease {
    pub(super) exit: Arc<ExitIdentity>,
    pub(super) status: ExitStatus,
    /// The registrable domain of its target.
    pub(super) site: Option<String>,
    /// When its next turn comes. It is set while a rate or a pause holds back the connections to its site.
    pub(super) pace: Option<Outlook>,
    /// When its latest pause ends or has ended, unless a rate limit applied. `pace` has that time too, but becomes `None`
    /// as soon as a request succeeds.
    pub(super) pause_ends_at: Option<Duration>,
    /// A *detour* is a further lease of a session, for one site that the exit of the session may not be used for.
    pub(super) is_detour: bool,
    /// Whether it was taken only to spread the connections over more exits.
    pub(super) began_as_spare: bool,
    /// The limit that has delayed its grant. This is cleared once a turn has told a client about it.
    pub(super) waited_for: Option<Bottleneck>,
    /// Whether the last request to the API about this lease has succeeded.
    pub(super) is_in_contact: bool,
    /// The last attempt to connect to its proxy has failed.
    pub(super) has_failed: bool,
    /// The wait after failures of its proxy. Only clients of `/turn` start it and wait for it.
    pub(super) backoff: LeaseBackoff,
    /// The lease whose backoff it has taken over.
    pub(super) replaces: Option<LeaseId>,
    /// Whether a client of `/turn` has loaded a page through it.
    pub(super) has_worked: bool,
    /// Whether the last turn that was reported for it has failed.
    pub(super) has_last_turn_failed: bool,
    /// How long its pages have taken.
    pub(super) times: StayTimes,
    /// Whether it has carried a turn that could not have been repeated through another exit.
    pub(super) had_single_attempt: bool,
    /// When a client has reported a refusal, if that was its last report.
    pub(super) refused_at: Option<Duration>,
    /// It gets no new connections, and is released when its last one has ended.
    pub(super) is_retired: bool,
    /// Since when new connections avoid it, so that it can be released for somebody who waits.
    pub(super) paused_at: Option<Duration>,
    /// It is not paused again before this time.
    pub(super) next_pause: Duration,
    pub(super) offer: Option<OfferStep>,
    /// It begins no offer before this time.
    pub(super) next_offer: Duration,
    /// Whether a body is still arriving through it. It then keeps its exit, unless its proxy is drained or one of our own
    /// connections needs its slot.
    pub(super) has_download: bool,
    pub(super) open_connections: usize,
    pub(super) total_connections: u64,
    /// The number of its latest connection among all connections of the forwarder, so that equal leases alternate.
    pub(super) last_connection: u64,
    pub(super) granted_at: Duration,
    /// When its last connection or download ended.
    pub(super) used_at: Duration,
}

impl Lease {
    /// Whether nothing is wrong with the lease or its proxy.
    pub(super) fn is_healthy(&self) -> bool {
        !(self.is_retired || self.has_failed || self.status.is_draining)
    }

    /// Whether a page has come through it, and its last request has succeeded.
    pub(super) fn is_working(&self) -> bool {
        self.has_worked && !self.has_last_turn_failed && !self.is_refused()
    }

    /// Whether the site has refused a request, and none has worked since.
    pub(super) fn is_refused(&self) -> bool {
        self.refused_at.is_some() || self.pace.is_some_and(|pace| pace.is_refused)
    }

    /// Whether the lease is paced, and its last request has just been refused without making it pause. Its next request is
    /// then likely to be accepted: above its rate, a limiter without a burst accepts only a request that follows a refusal.
    pub(super) fn follows_refusal(&self, now: Duration) -> bool {
        let refusal = self.refused_at.zip(self.pace);
        refusal.is_some_and(|(at, pace)| !pace.is_refused && now < at + pace.interval)
    }

    pub(super) fn is_emptying(&self) -> bool {
        matches!(self.offer, Some(OfferStep::Emptying { .. }))
    }

    /// The site of a detour. Other leases serve all sites of their route.
    pub(super) fn only_site(&self) -> Option<&str> {
        self.site.as_deref().filter(|_| self.is_detour)
    }

    /// When the exit may be used for this site again, if it is in cooldown. With `None`, only cooldowns for all sites count.
    pub(super) fn cooldown_end(&self, site: Option<&str>, now: Duration) -> Option<Duration> {
        self.status
            .cooldowns
            .iter()
            .filter(|cooldown| cooldown.site.is_none() || cooldown.site.as_deref() == site)
            .map(|cooldown| cooldown.until)
            .filter(|until| now < *until)
            .max()
    }

    pub(super) fn is_for_site_of(&self, to: &Destination) -> bool {
        self.site.as_deref() == Some(&to.domain)
    }

    /// For about how long a further connection would wait for its turn.
    pub(super) fn wait_for_turn(&self, to: &Destination, now: Duration) -> Duration {
        let pace = self.pace.as_ref().filter(|_| self.is_for_site_of(to));
        let wait = pace.map_or(Duration::ZERO, |pace| pace.next_turn.saturating_sub(now));
        wait.max(self.backoff_left(now))
    }

    pub(super) fn backoff_left(&self, now: Duration) -> Duration {
        Duration::try_from_secs_f64(self.backoff.until() - now.as_secs_f64()).unwrap_or_default()
    }

    /// Gives the next turn to a connection, so that the one after it comes an interval later.
    pub(super) fn reserve_turn(&mut self, to: &Destination, now: Duration) {
        if let Some(mut pace) = self.pace.filter(|_| self.is_for_site_of(to)) {
            pace.next_turn = pace.next_turn.max(now).saturating_add(pace.interval);
            self.pace = Some(pace);
        }
    }

    /// For how long it has had no connection, or `None` if it has one.
    pub(super) fn idle_for(&self, now: Duration) -> Option<Duration> {
        (self.open_connections == 0).then(|| now.saturating_sub(self.used_at))
    }
}
