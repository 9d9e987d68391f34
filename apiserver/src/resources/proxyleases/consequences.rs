//! What happens to the exit and to the session when a report takes the proxy from a lease. [`decide`] has the whole rule.
//!
//! A *crawl* is a set of leases that rotate through the exits of a pool for one site.
//!
//! Cooldowns and pauses are not decided here, because a refusal causes them whether or not the lease leaves.

use crawl_api::lease::ProxyLease;

use super::meaning::{Event, ParsedReport};
use crate::allocator::BadResult;

/// Why a report takes the proxy from a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    /// The holder ends the lease, with `then: Release`.
    Released,
    /// A crawl has offered its exit, and the lease ends in favour of one that waits.
    GaveWay,
    /// The holder wants another proxy, with `then: Replace`.
    Replaced,
    /// The server moves the lease after a refusal, which the holder allows with `pace.mayMove`.
    Moved,
}

/// The kind of proxy that the lease leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProxyKind {
    /// The proxy has a single exit.
    Fixed,
    /// The proxy has many exits, so one bad exit says nothing about the next.
    Gateway,
    /// A gateway, and the lease could also get a proxy of another pool.
    GatewayWithFallback,
}

/// What the lease is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseKind {
    /// The lease belongs to no crawl. It may have a session.
    Single,
    /// The lease belongs to a crawl whose host has recently served a page.
    InWorkingCrawl,
    /// The lease belongs to a crawl that is still searching for an exit that its host accepts.
    InSearchingCrawl,
}

/// How the exit is treated when later leases for the same site get their proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitFate {
    Unchanged,
    /// The namespace does not get the exit for a few seconds, so the lease cannot get it again at once.
    Avoided,
    /// The exit comes after all others, until it has worked again.
    ComesLast(BadResult),
    AvoidedAndComesLast(BadResult),
}

/// What happens to the session of the lease, if it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionFate {
    /// The session returns to the exit when that is available again.
    KeepsExit,
    /// The session gets another exit for good. At a gateway, that is another address of the same proxy.
    ChangesExit,
    /// The session gives up the gateway as well as its address there, so that it can change its pool.
    LeavesGateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Consequences {
    pub(super) exit: ExitFate,
    pub(super) session: SessionFate,
}

impl ProxyKind {
    pub(super) fn of(lease: &ProxyLease, is_gateway: bool) -> Self {
        let status = lease.status.as_ref();
        let has_fallback = status.is_some_and(|status| !status.fallback_pools.is_empty());
        match (is_gateway, has_fallback) {
            (false, _) => Self::Fixed,
            (true, false) => Self::Gateway,
            (true, true) => Self::GatewayWithFallback,
        }
    }
}

/// Says what happens to the exit and the session. `tests/integration/in_process/report_decisions.txt` lists the cases.
pub(super) fn decide(
    departure: Departure,
    report: &ParsedReport,
    proxy: ProxyKind,
    lease: LeaseKind,
) -> Consequences {
    match departure {
        Departure::Released | Departure::GaveWay => Consequences {
            exit: ExitFate::Unchanged,
            session: SessionFate::KeepsExit,
        },
        Departure::Replaced | Departure::Moved => Consequences {
            exit: exit_fate(departure, report, proxy, lease),
            session: session_fate(report, proxy),
        },
    }
}

/// Says what happens to the exit. The first arm that matches decides.
fn exit_fate(
    departure: Departure,
    report: &ParsedReport,
    proxy: ProxyKind,
    lease: LeaseKind,
) -> ExitFate {
    let is_crawl = lease != LeaseKind::Single;
    match report.event {
        Event::Failure => ExitFate::ComesLast(BadResult::Failed),
        // One bad exit of a gateway says nothing about its other exits.
        _ if proxy != ProxyKind::Fixed => ExitFate::Unchanged,
        // The exit already pauses or is in cooldown.
        _ if departure == Departure::Moved => ExitFate::Unchanged,
        // The page has come through a fallback pool. The crawl needs no mark to get another exit, because it always
        // gets its least used one.
        _ if is_crawl && report.has_fallen_back() => ExitFate::Unchanged,
        Event::Refusal { .. } if report.is_rate_limit() => ExitFate::Avoided,
        // The host may refuse every exit, so it is enough that this one comes last.
        Event::Response if lease == LeaseKind::InSearchingCrawl => {
            ExitFate::ComesLast(BadResult::Failed)
        },
        Event::Error => ExitFate::AvoidedAndComesLast(BadResult::Failed),
        // A crawl asks for another exit only if its requests fail.
        _ if is_crawl => ExitFate::AvoidedAndComesLast(BadResult::Failed),
        Event::Routine
        | Event::Page
        | Event::Response
        | Event::Refusal { .. }
        | Event::Ban { .. } => ExitFate::AvoidedAndComesLast(BadResult::Rejected),
    }
}

/// Says what happens to the session. After a rate limit, it returns to its exit when the cooldown is over. A gateway
/// gets no cooldowns, so there it needs another exit.
fn session_fate(report: &ParsedReport, proxy: ProxyKind) -> SessionFate {
    match proxy {
        ProxyKind::Fixed if report.is_rate_limit() => SessionFate::KeepsExit,
        ProxyKind::Fixed | ProxyKind::Gateway => SessionFate::ChangesExit,
        ProxyKind::GatewayWithFallback => SessionFate::LeavesGateway,
    }
}
