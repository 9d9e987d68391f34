//! Tells apart the programs that share the leases of a route.
//!
//! A client can name its *crawl*. Each crawl has its own [`Login`], and its own number of *places*
//! on a lease, each of which takes one request at a time. So a program that has died in the middle
//! of its requests holds up no other one. A lease is *kept* if some crawl stays on it for a login.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::lease::{Lease, LeaseId};
use super::login::{Login, LoginSigns};
use super::request::Connection;
use super::route::{Route, RouteId, Visit};
use super::state::State;

/// The places on a lease that works, and has no rate. `_pool/capacity.py` has the same numbers.
const PLACES: usize = 4;
/// The places on a lease with a rate, which a slow response must not keep below that rate.
const PLACES_WITH_RATE: usize = 8;
/// After a pause for a rate limit, a lease sends one request at a time for this long, while the server learns the rate.
const RECOVERY: Duration = Duration::from_secs(1);
/// The time without a request after which a crawl that sends credentials is forgotten.
const LOGIN_IDLE: Duration = Duration::from_mins(5);

/// What a client says about its crawl when it asks for an exit.
#[derive(Clone, Debug, Default)]
pub(crate) struct CrawlOptions {
    pub(crate) name: Arc<str>,
    /// Whether this request may leave the exit of a login.
    pub(crate) rotates: bool,
    /// Whether the request has a cookie or `Authorization`, as far as the client knows that yet.
    pub(crate) has_credentials: bool,
    pub(crate) is_post: bool,
    /// The number of places on each lease, if the user has chosen it.
    pub(crate) requests_per_proxy: Option<usize>,
}

/// Why a crawl keeps a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keeping {
    /// It has no login to lose here, because it has sent no POST or has had no success through this lease.
    NothingAtStake,
    AfterPost,
}

/// One crawl's use of a route.
#[derive(Debug, Default)]
pub(super) struct Crawl {
    pub(super) login: Login,
    /// The number of its places that are taken, for each lease that has some.
    taken_places: BTreeMap<LeaseId, usize>,
    used_at: Duration,
}

impl Crawl {
    pub(super) fn take_place(&mut self, lease: LeaseId) {
        *self.taken_places.entry(lease).or_default() += 1;
    }

    pub(super) fn free_place(&mut self, lease: LeaseId, now: Duration) {
        if let Some(taken) = self.taken_places.get_mut(&lease) {
            *taken -= 1;
        }
        self.taken_places.retain(|_, taken| *taken > 0);
        self.used_at = now;
    }

    fn has_ended(&self, release_after: Duration, now: Duration) -> bool {
        let has_login = self.login.sends_credentials() && self.login.kept_lease().is_some();
        let longest_idle = if has_login {
            release_after.max(LOGIN_IDLE)
        } else {
            release_after
        };
        self.taken_places.is_empty() && now >= self.used_at + longest_idle
    }
}

impl Route {
    /// Whether a crawl can keep this lease. A session has its exit anyway, and a lease that is only
    /// borrowed belongs to the crawls of another site.
    pub(super) fn may_keep(&self, id: LeaseId) -> bool {
        self.key.is_shared() && self.leases.contains(&id)
    }

    /// Returns the names of the crawls that keep a lease.
    pub(super) fn keepers_of(&self, id: LeaseId) -> impl Iterator<Item = &Arc<str>> {
        self.crawls
            .iter()
            .filter(move |(_, crawl)| crawl.login.kept_lease() == Some(id))
            .map(|(name, _)| name)
    }

    pub(super) fn is_kept(&self, id: LeaseId) -> bool {
        self.keepers_of(id).next().is_some()
    }

    /// The lease that a connection has to use, because its crawl keeps it.
    pub(super) fn kept_lease_for(&self, connection: Connection<'_>) -> Option<LeaseId> {
        let options = connection.crawl.filter(|it| !it.rotates)?;
        self.crawls.get(&options.name)?.login.kept_lease()
    }

    /// Whether a lease has a free place for a connection. One without a crawl needs none.
    pub(super) fn has_place(
        &self,
        id: LeaseId,
        lease: &Lease,
        connection: Connection<'_>,
        now: Duration,
    ) -> bool {
        let Some(options) = connection.crawl else {
            return true;
        };
        let crawl = self.crawls.get(&options.name);
        let Some(taken) = crawl.and_then(|it| it.taken_places.get(&id)) else {
            return true;
        };
        match options.requests_per_proxy {
            Some(places) => *taken < places,
            None => self.has_session() || *taken < count_places(lease, now),
        }
    }
}

/// Returns how many requests of one crawl a lease takes at a time, unless the user has chosen that.
pub(super) fn count_places(lease: &Lease, now: Duration) -> usize {
    if !lease.is_working() {
        1
    } else if lease.pace.is_some_and(|pace| !pace.interval.is_zero()) {
        PLACES_WITH_RATE
    } else if lease.pause_ends_at.is_some_and(|end| now < end + RECOVERY) {
        1
    } else {
        PLACES
    }
}

impl State {
    /// Records that a crawl asks for an exit, before one is chosen.
    pub(super) fn note_crawl(&mut self, route: RouteId, options: &CrawlOptions, now: Duration) {
        let has_waiting_request = self.is_crawl_waiting(route, options);
        let Some(route) = self.routes.get_mut(&route) else {
            return;
        };
        let crawl = route.crawls.entry(Arc::clone(&options.name)).or_default();
        crawl.used_at = now;
        if options.has_credentials {
            crawl.login.note_credentials();
            if options.is_post {
                crawl.login.note_post(now);
            }
        }
        if has_waiting_request || !crawl.taken_places.is_empty() {
            crawl.login.note_overlap();
        }
    }

    pub(super) fn is_crawl_waiting(&self, route: RouteId, options: &CrawlOptions) -> bool {
        self.waiting_in(route)
            .filter_map(|connection| connection.crawl.as_ref())
            .any(|crawl| crawl.name == options.name)
    }

    pub(super) fn forget_ended_crawls(&mut self, now: Duration) {
        let release_after = self.settings.release_after;
        for route in self.routes.values_mut() {
            let crawls = &mut route.crawls;
            crawls.retain(|_, crawl| !crawl.has_ended(release_after, now));
        }
    }

    /// Records what a successful request shows about a login.
    pub(crate) fn record_login(&mut self, visit: &Visit, signs: LoginSigns, now: Duration) {
        let route = self.routes.get(&visit.route);
        if route.is_some_and(|it| it.may_keep(visit.lease))
            && let Some(crawl) = self.crawl_mut(visit)
        {
            crawl.login.succeed(visit.lease, signs, now);
        }
    }

    /// Takes the login of the crawl with this name to the lease of a visit.
    pub(crate) fn move_login(&mut self, name: &str, visit: &Visit) {
        if let Some(route) = self.routes.get_mut(&visit.route)
            && route.may_keep(visit.lease)
            && let Some(crawl) = route.crawls.get_mut(name)
        {
            crawl.login.move_to(visit.lease);
        }
    }

    /// Lets the crawl of a visit leave its exit. It then keeps another one.
    pub(crate) fn leave_login(&mut self, visit: &Visit) {
        if let Some(crawl) = self.crawl_mut(visit) {
            crawl.login.leave(visit.lease);
        }
    }

    /// Returns why the crawl of a visit keeps its lease, or `None` if it does not.
    pub(crate) fn keeping(&self, visit: &Visit) -> Option<Keeping> {
        let login = self.login_on(visit)?;
        Some(if login.is_at_stake() {
            Keeping::AfterPost
        } else {
            Keeping::NothingAtStake
        })
    }

    /// Whether any crawl keeps a lease.
    pub(crate) fn is_kept(&self, id: LeaseId) -> bool {
        let route = self
            .leases
            .get(&id)
            .and_then(|(route, _)| self.routes.get(route));
        route.is_some_and(|it| it.is_kept(id))
    }

    /// The login of a visit's crawl, if it keeps the lease of that visit.
    pub(super) fn login_on(&self, visit: &Visit) -> Option<&Login> {
        let route = self.routes.get(&visit.route)?;
        let login = &route.crawls.get(visit.crawl.as_ref()?)?.login;
        (login.kept_lease() == Some(visit.lease)).then_some(login)
    }

    pub(super) fn crawl_mut(&mut self, visit: &Visit) -> Option<&mut Crawl> {
        let route = self.routes.get_mut(&visit.route)?;
        route.crawls.get_mut(visit.crawl.as_ref()?)
    }
}
