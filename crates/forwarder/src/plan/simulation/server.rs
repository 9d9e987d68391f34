//! A model of lease-apiserver with one pool. It follows docs/leases/leasing.md, and `rules.rs` and `session_choice.rs` of the allocator.
//!
//! Proxies are known by their index, and leases by a number. In a *rotation*, a lease offers its exit, and gets another one
//! or gives it to a waiting lease. A session's *substitute* is the proxy that it uses while its own is unusable.

use std::collections::BTreeMap;

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease::denial::{LeaseDenial, Reason};
use crawl_api::rotation::{Rotation, RotationOutcome};
use crawl_api::target;

use crate::plan::Offer;

/// The most free exits that the answer to an offer counts.
const MAX_COUNTED_FREE_EXITS: usize = 16;

#[derive(Clone, Default)]
pub(super) struct Proxy {
    /// Why it accepts no leases.
    pub(super) closed: Option<Reason>,
    /// The registrable domains for which it is in cooldown.
    pub(super) banned_by: Vec<String>,
    /// The registrable domains that it cannot reach. The server does not know that.
    pub(super) blocked: Vec<String>,
    /// Whether it has recently failed. The server only passes that on to the forwarders.
    pub(super) is_on_trial: bool,
    /// When a rotation last left this proxy, on a counter that only grows.
    left_at: u64,
}

pub(super) struct Lease {
    pub(super) spec: ProxyLeaseSpec,
    /// The index of its proxy, or `None` while the lease waits.
    pub(super) proxy: Option<usize>,
    /// The index of its forwarder, if it has one.
    pub(super) holder: Option<usize>,
    /// The uid of the proxy that its session had last, which other forwarders read.
    pub(super) session_proxy: Option<String>,
}

#[derive(Clone, Copy)]
struct SessionProxies {
    /// The proxy of its first lease. It never changes.
    own: usize,
    /// The other proxy that it has had last. It is forgotten when the session returns to an own proxy that no site bans.
    substitute: Option<usize>,
}

pub(super) struct Server {
    pub(super) proxies: Vec<Proxy>,
    /// The number of slots of each proxy.
    pub(super) max_leases: usize,
    /// The most leases that may exist, including those that wait.
    pub(super) quota: usize,
    /// Whether leases can exchange their exits. Otherwise each keeps its proxy, as it does at a gateway.
    pub(super) exchanges_exits: bool,
    /// By their number, so the oldest comes first.
    pub(super) leases: BTreeMap<u64, Lease>,
    /// The proxies of each session that has had a lease, by its name.
    sessions: BTreeMap<String, SessionProxies>,
    /// Counts creates and exchanges together. A create takes the count for its lease's number, and an exchange for
    /// `left_at`.
    last_number: u64,
}

fn site_of(spec: &ProxyLeaseSpec) -> Option<&str> {
    spec.target.as_deref().map(target::domain_of)
}

impl Server {
    pub(super) fn new(proxies: usize, max_leases: usize) -> Self {
        Self {
            proxies: vec![Proxy::default(); proxies],
            max_leases,
            quota: usize::MAX,
            exchanges_exits: false,
            leases: BTreeMap::new(),
            sessions: BTreeMap::new(),
            last_number: 0,
        }
    }

    fn leases_on(&self, proxy: usize) -> impl Iterator<Item = &Lease> {
        self.leases
            .values()
            .filter(move |lease| lease.proxy == Some(proxy))
    }

    /// Why a proxy cannot serve a lease, whatever other leases do.
    pub(super) fn unusable(&self, proxy: usize, site: Option<&str>) -> Option<Reason> {
        let Proxy {
            closed, banned_by, ..
        } = &self.proxies[proxy];
        let is_banned = banned_by.iter().any(|banned| Some(&**banned) == site);
        closed.or_else(|| is_banned.then_some(Reason::InCooldown))
    }

    /// The proxies that a lease with `sessionWaits` waits for. An empty list means that the lease accepts any proxy.
    fn awaited(&self, spec: &ProxyLeaseSpec) -> Vec<usize> {
        let session = spec
            .session
            .as_ref()
            .and_then(|name| self.sessions.get(name));
        let Some(&SessionProxies { own, substitute }) =
            session.filter(|_| spec.session_waits == Some(true))
        else {
            return Vec::new();
        };
        let is_usable = |proxy: &usize| self.unusable(*proxy, site_of(spec)).is_none();
        // If only another site has banned the session's own proxy, the substitute is for that site and not for this lease.
        let is_for_other_site = is_usable(&own) && !self.proxies[own].banned_by.is_empty();
        let substitute = substitute.filter(|_| !is_for_other_site);
        [own]
            .into_iter()
            .chain(substitute)
            .filter(is_usable)
            .collect()
    }

    /// The proxy that a lease would get now. `maxLeasesPerTarget` is 1.
    fn choose(&self, spec: &ProxyLeaseSpec) -> Result<usize, LeaseDenial> {
        let awaited = self.awaited(spec);
        let site = site_of(spec);
        let reason_against = |proxy: usize| {
            // A rival is a lease for the same site. The leases of one session may share their exit.
            let is_rival = |other: &Lease| {
                site_of(&other.spec) == site
                    && (spec.session.is_none() || other.spec.session != spec.session)
            };
            if !awaited.is_empty() && !awaited.contains(&proxy) {
                Some(Reason::OtherExit)
            } else if let Some(reason) = self.unusable(proxy, site) {
                Some(reason)
            } else if self.leases_on(proxy).count() >= self.max_leases {
                Some(Reason::AtCapacity)
            } else {
                (site.is_some() && self.leases_on(proxy).any(is_rival))
                    .then_some(Reason::AtTargetCapacity)
            }
        };
        let all = || 0..self.proxies.len();
        let session = spec
            .session
            .as_ref()
            .and_then(|name| self.sessions.get(name));
        // The session's own proxy comes first, then the one that a crawl has left longest ago, then the least busy one.
        let rank = |proxy: &usize| {
            let is_own = session.is_some_and(|it| it.own == *proxy);
            let left_at = spec.crawl.as_ref().map(|_| self.proxies[*proxy].left_at);
            (!is_own, left_at, self.leases_on(*proxy).count())
        };
        let best = all()
            .filter(|proxy| reason_against(*proxy).is_none())
            .min_by_key(rank);
        best.ok_or_else(|| LeaseDenial::new(all().filter_map(reason_against), None))
    }

    pub(super) fn dry_run(&self, spec: &ProxyLeaseSpec) -> Result<(), LeaseDenial> {
        if self.leases.len() >= self.quota {
            return Err(LeaseDenial::new([Reason::QuotaExceeded], None));
        }
        self.choose(spec).map(drop)
    }

    /// Creates a lease, which waits if it may, and returns its number.
    pub(super) fn create(&mut self, mut lease: Lease) -> Result<u64, LeaseDenial> {
        if !self.exchanges_exits {
            lease.spec.crawl = None;
        }
        match self.dry_run(&lease.spec) {
            Err(denial) if lease.spec.wait_seconds == 0 || denial.has(Reason::QuotaExceeded) => {
                return Err(denial);
            },
            Ok(()) | Err(_) => {},
        }
        self.last_number += 1;
        self.leases.insert(self.last_number, lease);
        self.serve_waiting();
        Ok(self.last_number)
    }

    /// Answers the offer of a lease as the allocator's `engine/rotation.rs` does. A lease gives its exit only to a waiting
    /// crawl of the same site that has fewer leases. This only answers `GaveWay`, and the caller then deletes the lease.
    /// If neither that nor an exchange applies, the outcome is the default, `Kept`.
    pub(super) fn rotate(&mut self, number: u64, offer: Offer) -> Rotation {
        let Lease { spec, proxy, .. } = &self.leases[&number];
        let own = proxy.unwrap();
        let mut answer = Rotation::default();
        let count_held = |spec: &ProxyLeaseSpec| {
            self.leases
                .values()
                .filter(|it| it.proxy.is_some() && it.spec.crawl == spec.crawl)
                .count()
        };
        let has_needier_crawl = self.leases.values().any(|it| {
            let is_waiting_crawl = it.proxy.is_none() && it.spec.crawl.is_some();
            is_waiting_crawl
                && site_of(&it.spec) == site_of(spec)
                && count_held(&it.spec) < count_held(spec)
        });
        let free = (0..self.proxies.len()).filter(|it| self.leases_on(*it).count() == 0);
        answer.free_exits = free
            .take(MAX_COUNTED_FREE_EXITS)
            .count()
            .try_into()
            .unwrap();
        let moves = !offer.request.only_if_needed || self.proxies[own].closed.is_some();
        if has_needier_crawl {
            answer.outcome = RotationOutcome::GaveWay;
        } else if let Some(next) = self.choose(spec).ok().filter(|_| moves) {
            answer.outcome = RotationOutcome::Exchanged;
            if !offer.is_dry_run {
                self.last_number += 1;
                self.proxies[own].left_at = self.last_number;
                self.leases.get_mut(&number).unwrap().proxy = Some(next);
            }
        }
        answer
    }

    pub(super) fn delete(&mut self, number: u64) {
        self.leases.remove(&number);
        self.serve_waiting();
    }

    /// Gives a proxy to each waiting lease that can get one, the oldest first.
    pub(super) fn serve_waiting(&mut self) {
        let waiting: Vec<_> = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.proxy.is_none())
            .map(|(number, _)| *number)
            .collect();
        for number in waiting {
            let Ok(proxy) = self.choose(&self.leases[&number].spec) else {
                continue;
            };
            let lease = self.leases.get_mut(&number).unwrap();
            lease.proxy = Some(proxy);
            if let Some(name) = &lease.spec.session {
                let first = SessionProxies {
                    own: proxy,
                    substitute: None,
                };
                let session = self.sessions.entry(name.clone()).or_insert(first);
                if session.own != proxy {
                    session.substitute = Some(proxy);
                } else if self.proxies[proxy].banned_by.is_empty() {
                    session.substitute = None;
                }
            }
        }
    }
}
