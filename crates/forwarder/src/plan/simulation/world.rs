//! The simulated world of the tests. It connects clients, the real decision logic (the *plan*) of several forwarders and
//! the model of the server.
//!
//! At each step it checks that no connection is refused or uses a banned exit, and that a session moves only if it must and
//! is told so. An *offer* is a lease's request to exchange its exit.
//!
//! In each step the clients act first, and then each forwarder. The plan returns *effects*: those for a client happen at
//! once, and those for the server become *calls*, which arrive after the latency. A lease goes from `Forwarder::requested`
//! to `Forwarder::held` when the forwarder sees its proxy, and back when it exchanges its exit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::denial::Reason;
use crawl_api::lease::{LeasedProxy, PoolRef, ProxyLeaseSpec};
use crawl_api::lease_report::LeaseBinding;
use crawl_api::rotation::RotationOutcome;
use lease_client::Outlook;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::server::{Lease, Server};
use crate::destination::Destination;
use crate::plan::settle::plan;
use crate::plan::{
    Admission, Arrival, Connection, ConnectionId, Effect, ExitIdentity, ExitStatus, LeaseId, Offer,
    RequestId, RetryCause, RouteKey, Settings, SiteCooldown, State, Visit,
};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::user::Selection;

/// The simulated time between two steps.
const STEP: Duration = Duration::from_millis(50);
const NAMESPACE: &str = "crawlers";

pub(super) fn pool() -> PoolRef {
    PoolRef {
        name: "eu".to_owned(),
        namespace: None,
    }
}

/// The defaults of the forwarder.
pub(super) fn settings() -> Settings {
    Settings {
        namespace: NAMESPACE.to_owned(),
        lease: ProxyLeaseSpec::default(),
        wait: Duration::from_secs(20),
        release_after: Duration::from_secs(30),
        leases_per_site: 4,
        leases_per_paced_site: 16,
        leases_with_extras: 128,
        crawl_prefix: None,
        max_sessions: 1000,
        rotates: false,
    }
}

/// How a client behaves. The times are in milliseconds.
#[derive(Clone)]
pub(super) struct Habit {
    /// The session in its user name.
    pub(super) session: Option<String>,
    /// The site in its user name.
    pub(super) site: Option<String>,
    /// Each connection goes to a random one of these.
    pub(super) hosts: Vec<String>,
    pub(super) connection_time: Range<u64>,
    pub(super) pause: Range<u64>,
}

enum Activity {
    /// It opens its next connection at this time.
    Pausing(Duration),
    Waiting(ConnectionId),
    /// Its connection ends at this time.
    Connected(Arc<Visit>, Duration),
}

pub(super) struct Client {
    forwarder: usize,
    habit: Habit,
    activity: Activity,
    to: Destination,
    /// The number of exits through which its present connection has failed.
    attempts: usize,
    /// The proxy of each connection that has worked.
    pub(super) exits: Vec<usize>,
}

pub(super) struct Forwarder {
    pub(super) state: State,
    /// Calls of the API that are on their way, and when they arrive.
    calls: VecDeque<(Duration, Effect)>,
    /// The offers that wait for a batch.
    offers: Vec<Offer>,
    /// When the last batch was sent.
    last_batch: Duration,
    /// The server's number for the lease of each request.
    requested: BTreeMap<RequestId, u64>,
    /// The server's number for each lease that has a proxy.
    held: BTreeMap<LeaseId, u64>,
    /// How often it has asked the server to create a lease.
    pub(super) creates: usize,
}

impl Forwarder {
    /// Sends the waiting offers if a batch is due. Like lease-client, it lets a quarter of a second pass between batches,
    /// and a whole one if they have only dry runs.
    fn send_batch(&mut self, now: Duration, latency: Duration) {
        let gap = |it: &Offer| Duration::from_millis(if it.is_dry_run { 1000 } else { 250 });
        if self
            .offers
            .iter()
            .any(|it| now >= self.last_batch + gap(it))
        {
            self.last_batch = now;
            let offers = self.offers.drain(..).map(Effect::Offer);
            self.calls.extend(offers.map(|it| (now + latency, it)));
        }
    }

    /// Hands an offer to the server, and tells the plan what has become of the lease.
    fn send_offer(&mut self, server: &mut Server, offer: Offer, now: Duration) {
        let Some((_, lease)) = self.state.leases.get(&offer.lease) else {
            return;
        };
        assert!(
            offer.is_dry_run || lease.open_connections == 0,
            "a tunnel would be cut"
        );
        let number = self.held[&offer.lease];
        let answer = server.rotate(number, offer);
        self.state.record_answer(offer, Some(&answer), now);
        if offer.is_dry_run || answer.outcome == RotationOutcome::Kept {
            return;
        }
        self.held.remove(&offer.lease);
        if answer.outcome == RotationOutcome::GaveWay {
            self.state.record_loss(offer.lease);
            return server.delete(number);
        }
        let spec = server.leases[&number].spec.clone();
        let request = self.state.record_replacement(offer.lease, spec, now);
        self.requested.insert(request.unwrap(), number);
    }
}

pub(super) struct World {
    seed: u64,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    pub(super) server: Server,
    pub(super) is_api_down: bool,
    /// Whether the clients ask `/turn` before each request, and so can retry it.
    pub(super) takes_turns: bool,
    /// The time that a call of the API takes to reach the server.
    pub(super) latency: Duration,
    /// The pace that new leases get.
    pub(super) pace: Option<Outlook>,
    pub(super) forwarders: Vec<Forwarder>,
    pub(super) clients: Vec<Client>,
    /// Whether the clients open no further connections.
    is_stopping: bool,
}

impl World {
    /// Creates a world without clients. With an odd seed, leases can exchange their exits in any case, so a test with several
    /// seeds covers both kinds of pool. A test that needs one kind sets `server.exchanges_exits` afterwards.
    pub(super) fn new(seed: u64, mut server: Server, forwarders: &[Settings]) -> Self {
        server.exchanges_exits |= seed % 2 == 1;
        let mut rng = StdRng::seed_from_u64(seed);
        let forwarders = forwarders
            .iter()
            .enumerate()
            .map(|(index, settings)| Forwarder {
                state: State::new(Settings {
                    crawl_prefix: Some(index.to_string()),
                    ..settings.clone()
                }),
                calls: VecDeque::new(),
                offers: Vec::new(),
                last_batch: Duration::ZERO,
                requested: BTreeMap::new(),
                held: BTreeMap::new(),
                creates: 0,
            });
        Self {
            seed,
            latency: Duration::from_millis(rng.random_range(0..150)),
            rng,
            now: Duration::ZERO,
            server,
            is_api_down: false,
            takes_turns: false,
            pace: None,
            forwarders: forwarders.collect(),
            clients: Vec::new(),
            is_stopping: false,
        }
    }

    /// Adds a client of the forwarder with this index, and returns the index of the client.
    pub(super) fn add_client(&mut self, forwarder: usize, habit: Habit) -> usize {
        self.clients.push(Client {
            forwarder,
            to: Destination::new(&habit.hosts[0], 443).unwrap(),
            habit,
            activity: Activity::Pausing(self.now),
            attempts: 0,
            exits: Vec::new(),
        });
        self.clients.len() - 1
    }

    /// Lets simulated seconds pass.
    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += STEP;
            for client in 0..self.clients.len() {
                self.step_client(client);
            }
            for forwarder in 0..self.forwarders.len() {
                self.step_forwarder(forwarder);
            }
        }
    }

    /// Lets all forwarders see the present state of the server, without any time passing.
    pub(super) fn show_changes(&mut self) {
        for forwarder in 0..self.forwarders.len() {
            self.watch(forwarder);
        }
    }

    /// Lets the clients finish, and checks that no lease and no route outlives the need for it.
    pub(super) fn finish(mut self) {
        self.is_stopping = true;
        let is_pausing = |client: &Client| matches!(client.activity, Activity::Pausing(_));
        while !self.clients.iter().all(is_pausing) {
            self.run(1);
        }
        self.run(settings().release_after.as_secs() + 2);
        let seed = self.seed;
        let mut leases = self.server.leases.values();
        assert!(
            leases.all(|lease| lease.holder.is_none()),
            "seed {seed}: a lease is left"
        );
        for Forwarder { state, .. } in &self.forwarders {
            assert!(state.routes.is_empty(), "seed {seed}: a route is left");
            assert_eq!(state.sessions, 0);
            assert_eq!(state.requests.len(), 0);
            assert_eq!(state.leases.len(), 0);
        }
    }

    fn step_client(&mut self, index: usize) {
        let client = &mut self.clients[index];
        match &client.activity {
            Activity::Connected(visit, until) if *until <= self.now => {
                let state = &mut self.forwarders[client.forwarder].state;
                state.end_connection(visit, self.now);
                let pause =
                    Duration::from_millis(self.rng.random_range(client.habit.pause.clone()));
                client.activity = Activity::Pausing(self.now + pause);
            },
            Activity::Pausing(until) if *until <= self.now && !self.is_stopping => {
                let hosts = &client.habit.hosts;
                let host = &hosts[self.rng.random_range(0..hosts.len())];
                client.to = Destination::new(host, 443).unwrap();
                client.attempts = 0;
                self.connect(index, None);
            },
            Activity::Connected(..) | Activity::Pausing(_) | Activity::Waiting(_) => {},
        }
    }

    /// Hands the connection of a client to its forwarder, which admits it at once or lets it wait.
    fn connect(&mut self, index: usize, retry: Option<RetryCause>) {
        let client = &mut self.clients[index];
        let selection = Selection {
            pool: Some(pool()),
            session: client.habit.session.clone(),
            site: client.habit.site.clone(),
            ..Selection::default()
        };
        let connection = Connection {
            to: &client.to,
            client_port: index.try_into().unwrap(),
            retry,
            // A list, even an empty one, marks the connection as a turn.
            tried: self.takes_turns.then_some(&[]),
            preferred_exit: None,
            can_retry: self.takes_turns,
            crawl: None,
        };
        let key = RouteKey::new(selection, &client.to.domain);
        let state = &mut self.forwarders[client.forwarder].state;
        match state.add_connection(&key, connection, self.now).unwrap() {
            Arrival::Admitted { admission, .. } => self.admit(index, admission),
            Arrival::Waits(_, id) => client.activity = Activity::Waiting(id),
        }
    }

    /// Lets a client use the lease that it has got, and checks that it is a proper one. If its proxy cannot reach the site,
    /// the client connects again instead.
    fn admit(&mut self, index: usize, admission: Admission) {
        let seed = self.seed;
        let now = self.now;
        let visit = admission.visit;
        let client = &mut self.clients[index];
        let proxy: usize = visit.exit.proxy.uid.parse().unwrap();
        let domain = &client.to.domain;
        if self.server.proxies[proxy].blocked.contains(domain) {
            client.attempts += 1;
            let state = &mut self.forwarders[client.forwarder].state;
            let retries = state.record_path_failure(&visit, &client.to, now);
            state.end_connection(&visit, now);
            assert!(
                retries && client.attempts < 3,
                "seed {seed}: no exit reaches {domain}"
            );
            return self.connect(index, Some(RetryCause::ProxyUnsuitable));
        }
        let is_banned = self.server.proxies[proxy].banned_by.contains(domain);
        assert!(
            !is_banned,
            "seed {seed}: proxy {proxy} is used for {domain} in its cooldown"
        );
        if let (Some(session), Some(&earlier)) = (&client.habit.session, client.exits.last())
            && earlier != proxy
        {
            let is_lost = self.server.unusable(earlier, Some(domain)).is_some();
            assert!(
                is_lost,
                "seed {seed}, {now:?}: {session} has left proxy {earlier} for {proxy}"
            );
            let announced = admission.moved_from.map(|from| from.proxy.uid.clone());
            assert_eq!(
                announced,
                Some(earlier.to_string()),
                "seed {seed}: a silent move"
            );
        }
        client.exits.push(proxy);
        let time = self.rng.random_range(client.habit.connection_time.clone());
        let (_, lease) = &self.forwarders[client.forwarder].state.leases[&visit.lease];
        let pace = lease.pace.unwrap_or_default();
        // The plan has reserved this connection's place in the pace, which is one interval before the next one.
        let turn = pace.next_turn.saturating_sub(pace.interval).max(now);
        client.activity = Activity::Connected(visit, turn + Duration::from_millis(time));
    }

    /// Lets a forwarder learn what has happened, then decide, and then act. The calls that it makes here reach the
    /// server in a later step, even without latency.
    fn step_forwarder(&mut self, index: usize) {
        self.make_calls(index);
        if !self.is_api_down {
            self.watch(index);
        }
        let seed = self.seed;
        let now = self.now;
        let forwarder = &mut self.forwarders[index];
        for id in forwarder.held.keys() {
            forwarder.state.update_contact(*id, !self.is_api_down);
        }
        let effects = forwarder.state.settle(now);
        assert_eq!(
            plan(&forwarder.state, now),
            [],
            "seed {seed}: the plan does not settle"
        );
        for effect in effects {
            self.carry_out(index, effect);
        }
        self.forwarders[index].send_batch(now, self.latency);
    }

    /// Answers a waiting client of the forwarder with this index, or queues a call or an offer for the server.
    fn carry_out(&mut self, index: usize, effect: Effect) {
        let seed = self.seed;
        let now = self.now;
        match effect {
            Effect::Serve(id, admission) => self.admit(self.find_client(index, id), admission),
            Effect::Refuse(id, refusal) => {
                let client = self.find_client(index, id);
                panic!("seed {seed}, {now:?}: client {client} is refused: {refusal}");
            },
            Effect::Offer(offer) => self.forwarders[index].offers.push(offer),
            call @ (Effect::Create(..)
            | Effect::Check(..)
            | Effect::Cancel(_)
            | Effect::Release { .. }) => {
                self.forwarders[index]
                    .calls
                    .push_back((now + self.latency, call));
            },
        }
    }

    fn find_client(&self, forwarder: usize, id: ConnectionId) -> usize {
        let is_waiting_client = |client: &Client| {
            client.forwarder == forwarder
                && matches!(client.activity, Activity::Waiting(own) if own == id)
        };
        self.clients.iter().position(is_waiting_client).unwrap()
    }

    /// Hands the server the calls that have arrived by now. During an outage creates and offers fail, and lease-client
    /// repeats the other calls until the API is back.
    fn make_calls(&mut self, index: usize) {
        let forwarder = &mut self.forwarders[index];
        let server = &mut self.server;
        let now = self.now;
        let denied = |denial| ForwarderRefusal::denied(denial, "no proxy can be leased");
        for (at, call) in std::mem::take(&mut forwarder.calls) {
            let is_repeated =
                self.is_api_down && !matches!(call, Effect::Create(..) | Effect::Offer(_));
            if at > now || is_repeated {
                forwarder.calls.push_back((at, call));
                continue;
            }
            match call {
                Effect::Create(id, _) if self.is_api_down => {
                    let refusal = RefusalKind::LeaseAPIUnavailable.because("the API is down");
                    forwarder.state.record_refusal(id, refusal, now);
                },
                Effect::Create(id, order) => {
                    forwarder.creates += 1;
                    let lease = Lease {
                        spec: order.spec,
                        proxy: None,
                        holder: Some(index),
                        session_proxy: order.session_proxy,
                    };
                    match server.create(lease) {
                        Ok(number) => {
                            let earlier = forwarder.requested.insert(id, number);
                            assert_eq!(earlier, None);
                        },
                        Err(denial) => forwarder.state.record_refusal(id, denied(denial), now),
                    }
                },
                Effect::Check(waiter, spec) => {
                    let refusal = server.dry_run(&spec).err().map(denied);
                    forwarder.state.record_check(&waiter, refusal, now);
                },
                Effect::Offer(offer) if self.is_api_down => {
                    forwarder.state.record_answer(offer, None, now);
                },
                Effect::Offer(offer) => forwarder.send_offer(server, offer, now),
                Effect::Cancel(id) => {
                    if let Some(number) = forwarder.requested.remove(&id) {
                        server.delete(number);
                    }
                },
                Effect::Release { lease, .. } => {
                    server.delete(forwarder.held.remove(&lease).unwrap());
                },
                Effect::Serve(..) | Effect::Refuse(..) => panic!("this is no call of the API"),
            }
        }
    }

    /// Tells a forwarder what its watches would show: which of its leases have got a proxy, the status of those that it
    /// holds, and who else waits.
    fn watch(&mut self, index: usize) {
        let forwarder = &mut self.forwarders[index];
        let server = &mut self.server;
        let now = self.now;
        // A test may have changed the proxies, which the server does not notice by itself.
        server.serve_waiting();
        for (id, number) in forwarder.requested.clone() {
            let Some(proxy) = server.leases[&number].proxy else {
                continue;
            };
            let exit = build_identity(number, proxy);
            let status = build_status(server, number);
            if let Some(lease) = forwarder.state.record_grant(id, exit, status, now) {
                forwarder.state.update_pace(lease, self.pace);
                forwarder.requested.remove(&id);
                forwarder.held.insert(lease, number);
            }
        }
        for (id, number) in &forwarder.held {
            forwarder
                .state
                .update_status(*id, build_status(server, *number));
        }
        let mut waiting = BTreeSet::new();
        for (number, lease) in &server.leases {
            if lease.proxy.is_none() && lease.holder != Some(index) {
                waiting.insert(number.to_string());
                forwarder.state.add_other_waiter(
                    number.to_string(),
                    lease.spec.clone(),
                    lease.holder.is_some(),
                    lease.session_proxy.clone(),
                    now + Duration::from_millis(self.rng.random_range(0..400)),
                );
            }
        }
        forwarder
            .state
            .retain_other_waiters(|name| waiting.contains(name));
    }
}

fn build_identity(number: u64, proxy: usize) -> Arc<ExitIdentity> {
    Arc::new(ExitIdentity {
        lease: number.to_string(),
        binding: LeaseBinding::default(),
        proxy: LeasedProxy {
            namespace: NAMESPACE.to_owned(),
            name: format!("eu-{proxy}"),
            uid: proxy.to_string(),
        },
        ip: Some(format!("203.0.113.{proxy}")),
    })
}

fn build_status(server: &Server, number: u64) -> ExitStatus {
    let lease = &server.leases[&number];
    let proxy = &server.proxies[lease.proxy.unwrap()];
    let cooldowns = proxy.banned_by.iter().map(|site| SiteCooldown {
        site: Some(site.clone()),
        until: Duration::from_hours(1),
    });
    ExitStatus {
        scheme: Scheme::Http,
        allows: Arc::new(|_| true),
        is_draining: proxy.closed == Some(Reason::Draining),
        can_rotate: lease.spec.crawl.is_some(),
        is_on_trial: proxy.is_on_trial,
        cooldowns: cooldowns.collect(),
    }
}
