//! Kills replicas of lease-apiserver while 64 clients lease proxies, and checks that no lease is lost or
//! granted twice.
//!
//! A *grant* is the assignment of a proxy to a lease. Each grant of a proxy has another token, which is a
//! rising number.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{LeasePhase, ProxyLease};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use futures::future::join_all;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Replicas, SERVER_NAME};
use crate::control_plane::DEADLINE;
use crate::lease;

const CLIENTS: usize = 64;
const PROXIES: usize = 6;
/// The slots of each proxy. All proxies together have fewer slots than there are clients.
const MAX_LEASES: usize = 8;
const KILLS: usize = 4;
/// Leases that are granted between two kills.
const GRANTS_PER_KILL: usize = 64;
/// The pause before a request is repeated. It is four times as long after a denial, because such requests
/// slow the others down.
const PAUSE: Duration = Duration::from_millis(100);

/// What the clients know from responses.
#[derive(Default)]
struct Ledger {
    /// Uid of the lease of each grant, by proxy and token.
    grants: HashMap<(String, i64), String>,
    /// Uids of the leases of each proxy that have been granted and are not being deleted.
    held: HashMap<String, HashSet<String>>,
}

struct Crawler {
    number: usize,
    /// A client for each replica.
    apis: Vec<Api<ProxyLease>>,
    ledger: Arc<Mutex<Ledger>>,
}

/// What a failed request means for its client.
enum FailedRequest {
    /// The request may have been carried out.
    Repeat,
    NoProxyAvailable,
    /// The lease does not exist.
    NotFound,
}

impl Crawler {
    /// Requests go to all replicas in turn.
    fn api(&self, attempt: usize) -> &Api<ProxyLease> {
        &self.apis[(self.number + attempt) % self.apis.len()]
    }

    /// Creates a lease, renews it, repeats the create and deletes the lease, again and again until `end`.
    async fn lease_until(self, end: CancellationToken) {
        let mut round = 0;
        while !end.is_cancelled() {
            let name = format!("crawler-{}-{round}", self.number);
            round += 1;
            let Some((proxy, uid)) = self.create(&name, &end).await else {
                return;
            };
            self.renew(&name).await;
            // The repeated create must return the same lease, so the end of the test does not
            // cancel it.
            let repeated = self.create(&name, &CancellationToken::new()).await;
            assert_eq!(repeated, Some((proxy.clone(), uid.clone())));
            self.ledger
                .lock()
                .held
                .get_mut(&proxy)
                .unwrap()
                .remove(&uid);
            self.delete(&name).await;
        }
    }

    /// Returns the uids of the proxy and of the lease, or `None` if there is no proxy until the end.
    async fn create(&self, name: &str, end: &CancellationToken) -> Option<(String, String)> {
        let wanted: ProxyLease = serde_json::from_value(lease(name, &json!({}))).unwrap();
        for attempt in 0.. {
            let parameters = PostParams::default();
            match self.api(attempt).create(&parameters, &wanted).await {
                Ok(lease) => return Some(self.record(&lease)),
                Err(error) => match classify(error) {
                    FailedRequest::Repeat => {},
                    FailedRequest::NoProxyAvailable if end.is_cancelled() => return None,
                    FailedRequest::NoProxyAvailable => tokio::time::sleep(PAUSE * 4).await,
                    FailedRequest::NotFound => panic!("a create cannot fail with 404"),
                },
            }
            tokio::time::sleep(PAUSE).await;
        }
        None
    }

    /// Notes a grant, and checks that its token is new and that its proxy has room. Returns the uids of
    /// the proxy and of the lease.
    fn record(&self, lease: &ProxyLease) -> (String, String) {
        let status = lease.status.as_ref().unwrap();
        let proxy = status.proxy.as_ref().unwrap().uid.clone();
        let uid = lease.uid().unwrap();
        let mut ledger = self.ledger.lock();
        let grant = (proxy.clone(), status.last_token.unwrap());
        let first = ledger.grants.entry(grant).or_insert_with(|| uid.clone());
        assert_eq!(*first, uid, "two leases have the same grant");
        let held = ledger.held.entry(proxy.clone()).or_default();
        held.insert(uid.clone());
        assert!(held.len() <= MAX_LEASES, "proxy {proxy} has {held:?}");
        (proxy, uid)
    }

    async fn renew(&self, name: &str) {
        for attempt in 0.. {
            let renewal = json!({"metadata": {}});
            let parameters = PostParams::default();
            let api = self.api(attempt);
            let renewed = api.create_subresource::<_, Value>("renew", name, &parameters, &renewal);
            match renewed.await.map_err(classify) {
                Ok(_) => return,
                Err(FailedRequest::Repeat) => tokio::time::sleep(PAUSE).await,
                Err(FailedRequest::NotFound | FailedRequest::NoProxyAvailable) => {
                    panic!("{name} is lost")
                },
            }
        }
    }

    async fn delete(&self, name: &str) {
        for attempt in 0.. {
            let parameters = DeleteParams::default();
            let deleted = self.api(attempt).delete(name, &parameters).await;
            match deleted.map_err(classify) {
                Ok(_) => return,
                // An earlier attempt has deleted the lease, but its response was lost.
                Err(FailedRequest::NotFound) if attempt > 0 => return,
                Err(FailedRequest::Repeat) => tokio::time::sleep(PAUSE).await,
                Err(FailedRequest::NotFound | FailedRequest::NoProxyAvailable) => {
                    panic!("{name} is lost")
                },
            }
        }
    }
}

fn classify(error: kube::Error) -> FailedRequest {
    let kube::Error::Api(status) = error else {
        return FailedRequest::Repeat; // The connection broke.
    };
    match (status.code, &*status.reason) {
        (409, "NoProxyAvailable") => FailedRequest::NoProxyAvailable,
        (409, "Conflict") | (429 | 500.., _) => FailedRequest::Repeat,
        (404, _) => FailedRequest::NotFound,
        _ => panic!("{status:?}"),
    }
}

impl Replicas {
    /// A client of one replica.
    async fn client(&self, replica: usize) -> Client {
        let kubeconfig = Kubeconfig::read_from(&self.crawler).unwrap();
        let options = KubeConfigOptions::default();
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &options)
            .await
            .unwrap();
        let port = self.members[replica].ports.port;
        config.cluster_url = format!("https://127.0.0.1:{port}").parse().unwrap();
        config.tls_server_name = Some(SERVER_NAME.to_owned());
        config.default_retry = false;
        Client::try_from(config).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn no_lease_is_lost_or_granted_twice_when_replicas_are_killed() {
    let replicas = Replicas::start(&["one", "two", "three"]).await;
    lease_while_replicas_are_killed(replicas).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn no_lease_is_lost_or_granted_twice_when_the_only_replica_is_killed() {
    let replicas = Replicas::start_single().await;
    lease_while_replicas_are_killed(replicas).await;
}

async fn lease_while_replicas_are_killed(mut replicas: Replicas) {
    let max_leases = MAX_LEASES.try_into().unwrap();
    for number in 0..PROXIES {
        let name = format!("p{number}");
        let exit = format!("203.0.113.{number}");
        replicas.cluster.proxy(&name, max_leases, &exit, &json!({}));
    }
    for number in 0..PROXIES {
        replicas.cluster.accepting(&format!("p{number}")).await;
    }
    let mut clients = Vec::new();
    for replica in 0..replicas.members.len() {
        clients.push(replicas.client(replica).await);
    }
    let ledger = Arc::new(Mutex::new(Ledger::default()));
    let end = CancellationToken::new();
    let crawlers = (0..CLIENTS).map(|number| {
        let api = |client: &Client| Api::namespaced(client.clone(), "crawlers");
        let crawler = Crawler {
            number,
            apis: clients.iter().map(api).collect(),
            ledger: Arc::clone(&ledger),
        };
        tokio::spawn(crawler.lease_until(end.clone()))
    });
    let crawlers: Vec<_> = crawlers.collect();

    let grants = || ledger.lock().grants.len();
    let first = rand::random_range(0..replicas.members.len());
    for kill in 0..KILLS {
        let wanted = grants() + GRANTS_PER_KILL;
        let Replicas {
            cluster, members, ..
        } = &mut replicas;
        let enough = || {
            for replica in members.iter_mut() {
                replica.restart_if_replaced(cluster);
            }
            // A crawler ends this early only if one of its assertions has failed.
            let failed = crawlers.iter().any(tokio::task::JoinHandle::is_finished);
            (failed || grants() >= wanted).then_some(())
        };
        cluster.until("leases to be granted", enough).await;
        // The replicas are killed in turn, so that the leader is among them.
        let killed = (first + kill) % replicas.members.len();
        replicas.members[killed].kill();
        replicas.members[killed].start(&replicas.cluster);
    }
    end.cancel();
    for crawler in join_all(crawlers).await {
        crawler.unwrap();
    }

    // The crawlers have deleted all their leases, so none may be bound and no slot in use.
    let leases: Api<ProxyLease> = Api::namespaced(clients[0].clone(), "crawlers");
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(clients[0].clone(), "crawlers");
    replicas.all_ready().await;
    let remaining = leases.list(&ListParams::default()).await.unwrap();
    let is_bound = |lease: &&ProxyLease| {
        lease
            .status
            .as_ref()
            .is_some_and(|status| status.phase == LeasePhase::Bound)
    };
    assert_eq!(remaining.iter().find(is_bound), None);
    let no_slots_in_use = async || {
        let endpoints = endpoints.list(&ListParams::default()).await.ok();
        let active = endpoints.map(|list| {
            let active = |endpoint: &ProxyEndpoint| endpoint.status.as_ref().unwrap().active;
            list.iter().map(active).sum::<i32>()
        });
        Ok((active == Some(0)).then_some(()))
    };
    let waited = devcluster::wait_for("all slots to be free", DEADLINE, no_slots_in_use);
    waited.await.unwrap();
}
