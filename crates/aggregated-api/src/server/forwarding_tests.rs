//! Tests how a replica of the server forwards requests to the leader, the one replica that handles them.
//!
//! The other replicas are called followers. All run in this process, speak TLS on loopback, and serve a test kind `Ticket`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use kube::CustomResource;
use parking_lot::Mutex;
use prometheus::Registry;
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;
use rustls::server::ResolvesServerCertUsingSni;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{Limits, ServingTls, Shutdown, serve};
use crate::admission::StaticNamespaces;
use crate::auth::test_pki::trusting;
use crate::auth::testing::{GROUP_HEADER, HeaderIdentity, ListAuthorizer, USER_HEADER};
use crate::auth::{Attributes, AuthError, Authenticator, Origin, User};
use crate::error::ApiError;
use crate::http::ApiService;
use crate::registry::{Collection, CreatePlan, CreateStrategy, RequestCtx, Resource, StoreCache};
use crate::replicas::{
    Followers, ForwardedIdentity, Leader, Replica, ReplicaCertificate, Replication,
    ServingCertificates,
};
use crate::store::redb::{Options, RedbStore};
use crate::store::{self, Store};

/// The time after which a test fails instead of waiting any longer.
const DEADLINE: Duration = Duration::from_secs(30);
const TICKETS: &str = "/apis/example.com/v1/namespaces/n/tickets";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
struct TicketSpec {}

/// Records the user of each create. A create of the ticket with the name `never` hangs for ever.
#[derive(Default)]
struct Recorder {
    users: Mutex<Vec<User>>,
    /// It is notified when a create arrives.
    created: Notify,
}

#[async_trait]
impl CreateStrategy<Ticket> for Recorder {
    async fn plan(
        &self,
        ctx: &RequestCtx,
        ticket: Ticket,
        _: Option<Ticket>,
    ) -> Result<CreatePlan<Ticket>, ApiError> {
        self.users.lock().push(User::clone(&ctx.user));
        self.created.notify_one();
        if ticket.metadata.name.as_deref() == Some("never") {
            std::future::pending::<()>().await;
        }
        ctx.warn("from the leader");
        Ok(CreatePlan::write(ticket))
    }
}

/// Authenticates as [`HeaderIdentity`] does, but says that the requests of the user `proxied` come through the front proxy.
struct Users;

#[async_trait]
impl Authenticator for Users {
    async fn authenticate(
        &self,
        req: &http::request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        Ok(match HeaderIdentity.authenticate(req).await? {
            Some((user, _)) if user.name == "proxied" => Some((user, Origin::FrontProxy)),
            found => found,
        })
    }
}

/// The fingerprints of the certificates whose forwarded requests a replica accepts.
#[derive(Default)]
struct KnownFollowers {
    fingerprints: Mutex<HashSet<String>>,
}

#[async_trait]
impl Followers for KnownFollowers {
    async fn contains(&self, fingerprint: &str) -> Result<bool, store::Error> {
        Ok(self.fingerprints.lock().contains(fingerprint))
    }
}

/// A running replica that serves tickets. Only their creates need the leader, and the test decides who leads.
struct TestReplica {
    service: ApiService,
    address: Replica,
    leader: watch::Sender<Leader>,
    followers: Arc<KnownFollowers>,
    recorder: Arc<Recorder>,
    authorizer: Arc<ListAuthorizer>,
    clock: SteppedClock,
    metrics: Registry,
    stop: CancellationToken,
    /// The task of the server. It returns the number of connections that the shutdown has cut off.
    served: JoinHandle<usize>,
}

impl TestReplica {
    async fn start(store: &Arc<RedbStore>) -> Self {
        let clock = SteppedClock::default();
        let shared_clock: Arc<dyn Clock> = Arc::new(clock.clone());
        let certificate = ReplicaCertificate::generate().unwrap();
        let leader = watch::Sender::new(Leader::Unknown);
        let followers = Arc::new(KnownFollowers::default());
        let replication = Replication {
            certificate: Arc::clone(&certificate),
            leader: leader.subscribe(),
            followers: Arc::<KnownFollowers>::clone(&followers),
            needs_leader: |request| matches!(request, Attributes::Resource { verb, .. } if verb == "create"),
        };
        let recorder = Arc::new(Recorder::default());
        let authorizer = Arc::new(ListAuthorizer::allow_all());
        let store: Arc<dyn Store> = Arc::<RedbStore>::clone(store);
        let cache = StoreCache::start(store).await.unwrap();
        let tickets = Collection::<Ticket>::new(&cache, Arc::clone(&shared_clock)).unwrap();
        let metrics = Registry::new();
        let service = ApiService::builder(
            Arc::new(ForwardedIdentity {
                followers: Arc::<KnownFollowers>::clone(&followers),
                users: Arc::new(Users),
            }),
            Arc::<ListAuthorizer>::clone(&authorizer),
            Arc::new(StaticNamespaces::all()),
            shared_clock,
        )
        .resource(Resource::crud(tickets).create(Arc::<Recorder>::clone(&recorder)))
        .forward_to_leader(&replication)
        .build(&metrics)
        .unwrap();
        let no_certificates_for_users = Arc::new(ResolvesServerCertUsingSni::new());
        let certificates = ServingCertificates::new(&certificate, no_certificates_for_users);
        let tls = ServingTls::new(Arc::new(certificates), trusting(None, None)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Replica {
            address: listener.local_addr().unwrap(),
            fingerprint: certificate.fingerprint().to_owned(),
        };
        let stop = CancellationToken::new();
        let shutdown = Shutdown {
            stop: stop.clone(),
            grace: Duration::ZERO,
        };
        let served = serve(listener, tls, service.clone(), Limits::default(), shutdown);
        Self {
            served: tokio::spawn(served),
            service,
            address,
            leader,
            followers,
            recorder,
            authorizer,
            clock,
            metrics,
            stop,
        }
    }

    /// Starts two replicas on one store, and returns the leader and its follower.
    async fn start_two() -> (Self, Self) {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let leader = Self::start(&store).await;
        let follower = Self::start(&store).await;
        leader.leader.send_replace(Leader::This);
        leader.accept(&follower);
        follower.follow(&leader);
        (leader, follower)
    }

    fn follow(&self, leader: &Self) {
        let leader = Leader::Other(leader.address.clone());
        self.leader.send_replace(leader);
    }

    fn accept(&self, follower: &Self) {
        let fingerprint = follower.address.fingerprint.clone();
        self.followers.fingerprints.lock().insert(fingerprint);
    }

    /// Returns the sum of `apiserver_request_total` over all of its labels.
    fn counted_requests(&self) -> u64 {
        self.metrics
            .gather()
            .iter()
            .filter(|family| family.name() == "apiserver_request_total")
            .flat_map(prometheus::proto::MetricFamily::get_metric)
            .map(|metric| metric.get_counter().get_value().round().to_string())
            .map(|count| count.parse::<u64>().unwrap())
            .sum()
    }

    /// Creates a ticket in the background. The task returns the status code, the headers and the body of the response.
    fn create(&self, name: &str, headers: &[(&str, &str)]) -> JoinHandle<(u16, HeaderMap, Value)> {
        let mut request = Request::post(TICKETS);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let body = format!(r#"{{"metadata": {{"name": {name:?}}}, "spec": {{}}}}"#);
        let request = request.body(Body::from(body)).unwrap();
        let service = self.service.clone();
        tokio::spawn(async move { read(service.oneshot(request).await.unwrap()).await })
    }
}

async fn read(response: Response<Body>) -> (u16, HeaderMap, Value) {
    let (parts, body) = response.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes();
    let json = serde_json::from_slice(&bytes).unwrap();
    (parts.status.as_u16(), parts.headers, json)
}

/// Waits for the response to a [`TestReplica::create`], and returns its status code.
async fn code_of(create: JoinHandle<(u16, HeaderMap, Value)>) -> u16 {
    let (code, ..) = in_time(create).await.unwrap();
    code
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap()
}

/// The follower forwards Jane's create with her real groups, and drops the `x-replica-group` that she has forged. She gets
/// the leader's response unchanged, whether it is a success with a warning or an error.
#[tokio::test]
async fn the_leader_gets_the_user_and_the_client_gets_the_response_as_it_is() {
    let (leader, follower) = TestReplica::start_two().await;
    let headers = [
        (USER_HEADER, "jane"),
        (GROUP_HEADER, "crawlers"),
        ("audit-id", "from-the-client"),
        ("x-replica-group", "system:masters"),
    ];
    let (code, headers, created) = in_time(follower.create("a", &headers)).await.unwrap();
    assert_eq!(code, 201, "{created}");
    assert_eq!(created["metadata"]["name"], "a");
    assert_eq!(headers["warning"], r#"299 - "from the leader""#);
    assert_eq!(headers["audit-id"], "from-the-client");
    let jane = User {
        name: "jane".to_owned(),
        groups: vec!["crawlers".to_owned()],
        ..User::default()
    };
    assert_eq!(*leader.recorder.users.lock(), [jane]);
    assert!(follower.recorder.users.lock().is_empty());
    // Only the leader authorizes the request.
    assert_eq!(leader.authorizer.requests().len(), 1);
    assert!(follower.authorizer.requests().is_empty());

    let (code, _, refused) = in_time(follower.create("a", &[(USER_HEADER, "jane")]))
        .await
        .unwrap();
    assert_eq!(code, 409);
    assert_eq!(refused["reason"], "AlreadyExists");

    // A read needs no leader, so the follower authorizes it.
    let get = Request::get(format!("{TICKETS}/a"))
        .header(USER_HEADER, "jane")
        .body(Body::empty())
        .unwrap();
    let response = follower.service.clone().oneshot(get).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(follower.authorizer.requests().len(), 1);
}

/// Every request claims in a header to come through the front proxy, but [`Users`] says so only of `proxied`. The origin
/// shows in the name that the leader authorizes: it is empty for the front proxy, and `a` for Jane, whose claim is ignored.
#[tokio::test]
async fn the_leader_learns_from_its_follower_and_not_from_the_client_where_a_request_comes_from() {
    let (leader, follower) = TestReplica::start_two().await;
    for replica in [&follower, &leader] {
        // Only a request through the front proxy, kube-apiserver, is first authorized without the object's name.
        for (user, reviewed_name) in [("proxied", ""), ("jane", "a")] {
            let request = Request::post(format!("{TICKETS}/a/status"))
                .header(USER_HEADER, user)
                .header("x-replica-from-front-proxy", "true")
                .body(Body::empty())
                .unwrap();
            in_time(replica.service.clone().oneshot(request))
                .await
                .unwrap();
            let (reviewed_user, reviewed) = leader.authorizer.requests().pop().unwrap();
            assert_eq!(reviewed_user.name, user);
            assert!(
                matches!(&reviewed, Attributes::Resource { name, .. } if name == reviewed_name),
                "{user}: {reviewed:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_request_is_counted_once_by_the_replica_that_the_client_talks_to() {
    let (leader, follower) = TestReplica::start_two().await;
    let jane = [(USER_HEADER, "jane")];
    assert_eq!(code_of(follower.create("a", &jane)).await, 201);
    let counted = || [&leader, &follower].map(TestReplica::counted_requests);
    assert_eq!(counted(), [0, 1]);
    assert_eq!(code_of(leader.create("b", &jane)).await, 201);
    assert_eq!(counted(), [1, 1]);
    let forged = [("x-replica-user", "admin"), (USER_HEADER, "jane")];
    // A client that only pretends to be a replica is refused, and its request is counted.
    assert_eq!(code_of(leader.create("c", &forged)).await, 401);
    assert_eq!(counted(), [2, 1]);
}

/// The leader accepts `x-replica-user` only with the certificate of one of its followers. A client that sends the header
/// gets 401. A follower that the leader has forgotten is refused too, and its own client gets 503 so that it tries again.
#[tokio::test]
async fn only_a_known_replica_can_name_the_user() {
    let (leader, follower) = TestReplica::start_two().await;
    let forged = [("x-replica-user", "admin"), (USER_HEADER, "jane")];
    let (code, ..) = in_time(leader.create("a", &forged)).await.unwrap();
    assert_eq!(code, 401);

    leader.followers.fingerprints.lock().clear();
    let create = follower.create("a", &[(USER_HEADER, "jane")]);
    // The leader no longer knows the follower. The follower tries again until its clock has passed the wait for a leader.
    let refused = async {
        while !create.is_finished() {
            follower.clock.advance(Duration::from_millis(100));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        create.await.unwrap()
    };
    let (code, headers, body) = in_time(refused).await;
    assert_eq!(code, 503);
    assert_eq!(headers["retry-after"], "1");
    let message = body["message"].as_str().unwrap();
    assert!(message.contains("no longer the leader"), "{message}");
    assert!(leader.recorder.users.lock().is_empty());
}

/// A follower keeps its creates while it knows no leader, or only one that cannot be reached. They succeed as soon as a
/// working replica leads, be it another one or the follower itself.
#[tokio::test]
async fn a_request_waits_until_there_is_a_leader() {
    let (leader, follower) = TestReplica::start_two().await;
    follower.leader.send_replace(Leader::Unknown);
    let create = follower.create("a", &[(USER_HEADER, "jane")]);
    let other = follower.create("b", &[(USER_HEADER, "jane")]);
    // The follower first hears of a leader that has already ended.
    let (ended, _) = TestReplica::start_two().await;
    ended.stop.cancel();
    assert_eq!(in_time(ended.served).await.unwrap(), 0);
    follower.leader.send_replace(Leader::Other(ended.address));
    tokio::task::yield_now().await;
    assert!(!create.is_finished());
    follower.follow(&leader);
    assert_eq!(code_of(create).await, 201);
    assert_eq!(code_of(other).await, 201);

    // If the follower itself becomes the leader, it handles the waiting request.
    follower.leader.send_replace(Leader::Unknown);
    let create = follower.create("c", &[(USER_HEADER, "jane")]);
    tokio::task::yield_now().await;
    follower.leader.send_replace(Leader::This);
    assert_eq!(code_of(create).await, 201);
    assert_eq!(follower.recorder.users.lock().len(), 1);
}

/// The leader stops while the create of `never` hangs in its [`Recorder`]. The follower cannot know whether it was stored,
/// so it neither sends it again nor invites the client to retry.
#[tokio::test]
async fn a_write_is_not_repeated_if_the_leader_ends_before_its_response() {
    let (leader, follower) = TestReplica::start_two().await;
    let create = follower.create("never", &[(USER_HEADER, "jane")]);
    in_time(leader.recorder.created.notified()).await;
    leader.stop.cancel();
    // The shutdown cuts off one connection: the one with the hanging create.
    assert_eq!(in_time(leader.served).await.unwrap(), 1);
    let (code, headers, body) = in_time(create).await.unwrap();
    assert_eq!(code, 500);
    assert_eq!(body["reason"], "ServerTimeout");
    assert!(!headers.contains_key("retry-after"));
    let message = body["message"].as_str().unwrap();
    assert!(message.contains("may have been carried out"), "{message}");
    assert_eq!(leader.recorder.users.lock().len(), 1);
}
