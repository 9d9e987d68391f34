//! Lists the *subjects* of the benchmark. Each is a server, a route of requests to it, and a way to
//! delete the created objects. A [`Target`] tells the load generator where to send which request,
//! and as whom.

use anyhow::{Context as _, Result};
use bench_support::connect::Server;
use bench_support::load::{self, Connections, Target};
use devcluster::{Cluster, SampleApiserver};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::json;

use crate::instant;
use crate::setup::{CRD_GROUP, NAMESPACE, POOL};

/// The number of connections of a direct route. kube-apiserver also uses only one for each backend, as
/// observed with 1 to 64 clients.
const AGGREGATOR_CONNECTIONS: usize = 1;
/// Numbers of clients that every subject is measured with.
pub(crate) const CLIENTS: [usize; 3] = [1, 16, MOST_CLIENTS];
/// The number of clients at which the rates have goals.
pub(crate) const MOST_CLIENTS: usize = 64;
/// The API version in which sample-apiserver stores its objects, so that it has to convert nothing.
const SAMPLE_VERSION: &str = "v1alpha1";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerKind {
    /// lease-apiserver, with one pod.
    Leases,
    /// lease-apiserver, with a thousand pods.
    LeasesManyUsers,
    /// A server that stores nothing and answers at once, while kube-controller-manager watches it.
    Instant,
    /// A CRD.
    Crd,
    /// The Go sample-apiserver.
    Sample,
}

/// How requests reach a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    /// Through kube-apiserver.
    Aggregator,
    /// Directly, with the client certificate of kube-apiserver.
    Direct,
}

/// How objects are deleted after a measurement.
#[derive(Clone)]
pub(crate) enum Cleanup {
    /// One by one.
    DeleteEach(Target),
    /// All with one request, after which watchers list again.
    DeleteAll(Target),
}

pub(crate) struct Subject {
    pub(crate) server_kind: ServerKind,
    pub(crate) route: Route,
    /// Numbers of concurrent clients to measure with.
    pub(crate) clients: &'static [usize],
    pub(crate) target: Target,
    pub(crate) cleanup: Cleanup,
    /// The number of users that send a request before a measurement, so that the server has them in its
    /// caches.
    pub(crate) known_users: Option<usize>,
    /// Maximal number of creates in one measurement.
    pub(crate) limit: usize,
}

/// What the subjects are built from.
pub(crate) struct Parts<'a> {
    pub(crate) cluster: &'a Cluster,
    /// The token of the first pod.
    pub(crate) token: &'a str,
    /// The headers with which kube-apiserver would name each pod.
    pub(crate) pods: &'a [HeaderMap],
    pub(crate) lease_port: u16,
    pub(crate) instant_port: u16,
    pub(crate) sample: &'a SampleApiserver,
    /// The number of leases that all proxies together can have.
    pub(crate) slots: usize,
}

impl ServerKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Leases => "lease-apiserver",
            Self::LeasesManyUsers => "lease-apiserver, 1,000 identities",
            Self::Instant => "watched instant peer",
            Self::Crd => "CRD",
            Self::Sample => "Go sample-apiserver",
        }
    }
}

impl Route {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Aggregator => "through the aggregator",
            Self::Direct => "directly",
        }
    }
}

impl Subject {
    pub(crate) fn label(&self) -> String {
        format!("{} {}", self.server_kind.name(), self.route.name())
    }
}

impl Cleanup {
    /// Deletes the objects of a measurement.
    pub(crate) async fn clean(&self, names: Vec<String>) -> Result<()> {
        match self {
            Self::DeleteEach(target) => load::clean(target, names).await,
            // With an empty name, the request goes to the collection itself.
            Self::DeleteAll(target) => load::clean(target, vec![String::new()]).await,
        }
    }
}

impl Parts<'_> {
    /// All subjects, in the order of the first round.
    pub(crate) fn subjects(&self) -> Result<Vec<Subject>> {
        let lease_json = lease_body(crawl_api::lease::LEASE_GROUP);
        let instant_json = lease_body(instant::GROUP);
        let crd_json = lease_body(CRD_GROUP);
        // `Flunder` is the example kind of sample-apiserver.
        let flunder = json!({
            "apiVersion": format!("{}/{SAMPLE_VERSION}", devcluster::SAMPLE_GROUP),
            "kind": "Flunder",
            "metadata": { "generateName": "crawler-" },
            "spec": {},
        })
        .to_string();
        let lease_path = path(crawl_api::lease::LEASE_GROUP, "v1alpha1", "proxyleases");
        let instant_path = path(instant::GROUP, instant::VERSION, instant::RESOURCE);
        let crd_path = path(CRD_GROUP, "v1alpha1", "proxyleases");
        let sample_path = path(devcluster::SAMPLE_GROUP, SAMPLE_VERSION, "flunders");
        let through = |path: &str, body: &str| self.through_aggregator(path, body);
        let direct = |port, path: &str, body: &str| self.direct(port, path, body);
        let sample_port = self.sample_port()?;

        let one_user = direct(self.lease_port, &lease_path, &lease_json)?;
        let mut many_users = one_user.clone();
        many_users.identities = self.pods.to_vec();
        let lease_cleanup = Cleanup::DeleteEach(self.cleaner(self.lease_port, &lease_path)?);
        let sample_cleanup = Cleanup::DeleteEach(self.cleaner(sample_port, &sample_path)?);
        let delete_all = Cleanup::DeleteAll(self.cleaner(self.instant_port, &instant_path)?);

        let subject = |server_kind, route, target, cleanup: &Cleanup| Subject {
            server_kind,
            route,
            clients: &CLIENTS,
            target,
            cleanup: cleanup.clone(),
            known_users: None,
            limit: usize::MAX,
        };
        let mut subjects = vec![
            subject(
                ServerKind::Leases,
                Route::Aggregator,
                through(&lease_path, &lease_json)?,
                &lease_cleanup,
            ),
            subject(
                ServerKind::Instant,
                Route::Aggregator,
                through(&instant_path, &instant_json)?,
                &delete_all,
            ),
            subject(
                ServerKind::Crd,
                Route::Aggregator,
                through(&crd_path, &crd_json)?,
                &Cleanup::DeleteEach(self.administrator(&crd_path)?),
            ),
            subject(
                ServerKind::Sample,
                Route::Aggregator,
                through(&sample_path, &flunder)?,
                &sample_cleanup,
            ),
            subject(ServerKind::Leases, Route::Direct, one_user, &lease_cleanup),
            Subject {
                clients: &[MOST_CLIENTS],
                known_users: Some(self.pods.len()),
                ..subject(
                    ServerKind::LeasesManyUsers,
                    Route::Direct,
                    many_users,
                    &lease_cleanup,
                )
            },
            subject(
                ServerKind::Instant,
                Route::Direct,
                direct(self.instant_port, &instant_path, &instant_json)?,
                &delete_all,
            ),
            subject(
                ServerKind::Sample,
                Route::Direct,
                direct(sample_port, &sample_path, &flunder)?,
                &sample_cleanup,
            ),
        ];
        // lease-apiserver can grant only as many leases as there are slots.
        for subject in &mut subjects {
            match subject.server_kind {
                ServerKind::Leases | ServerKind::LeasesManyUsers => subject.limit = self.slots,
                ServerKind::Instant | ServerKind::Crd | ServerKind::Sample => {},
            }
        }
        Ok(subjects)
    }

    fn sample_port(&self) -> Result<u16> {
        let url = &self.sample.url;
        let port = url
            .rsplit(':')
            .next()
            .context("the URL of sample-apiserver has no port")?;
        port.parse().with_context(|| format!("no port in {url}"))
    }

    /// A target that sends `body` to kube-apiserver, with the token of the first pod.
    fn through_aggregator(&self, path: &str, body: &str) -> Result<Target> {
        let server = Server::new(port_of(self.cluster)?, self.cluster.client_ca().pem(), None)?;
        let bearer = format!("Bearer {}", self.token);
        Ok(Target {
            server,
            connections: Connections::PerClient,
            path: path.to_owned(),
            headers: headers(&[(AUTHORIZATION.as_str(), &bearer)])?,
            identities: Vec::new(),
            body: body.to_owned().into(),
        })
    }

    /// A target that sends `body` directly to the server at `port`, in the name of that pod.
    fn direct(&self, port: u16, path: &str, body: &str) -> Result<Target> {
        let first_pod = self.pods.first().context("there is no pod")?;
        self.as_front_proxy(port, path, body, first_pod.clone())
    }

    /// A target that deletes objects directly at a server, as an administrator.
    fn cleaner(&self, port: u16, path: &str) -> Result<Target> {
        let administrator = headers(&[
            ("x-remote-user", "bench:cleaner"),
            ("x-remote-group", "system:masters"),
        ])?;
        self.as_front_proxy(port, path, "", administrator)
    }

    /// A target that reaches a server directly, with the client certificate of kube-apiserver.
    fn as_front_proxy(
        &self,
        port: u16,
        path: &str,
        body: &str,
        headers: HeaderMap,
    ) -> Result<Target> {
        let client = self.cluster.front_proxy_client();
        Ok(Target {
            server: Server::new(port, self.cluster.client_ca().pem(), Some(client))?,
            connections: Connections::Shared(AGGREGATOR_CONNECTIONS),
            path: path.to_owned(),
            headers,
            identities: Vec::new(),
            body: body.to_owned().into(),
        })
    }

    /// A target that reaches kube-apiserver as an administrator.
    pub(crate) fn administrator(&self, path: &str) -> Result<Target> {
        let ca = self.cluster.client_ca();
        let pair = ca.client("bench:cleaner", &["system:masters"])?;
        Ok(Target {
            server: Server::new(port_of(self.cluster)?, ca.pem(), Some(&pair))?,
            headers: HeaderMap::new(),
            ..self.through_aggregator(path, "")?
        })
    }
}

/// The one of `subjects` with this server and route.
pub(crate) fn subject(
    subjects: &[Subject],
    server_kind: ServerKind,
    route: Route,
) -> Result<&Subject> {
    subjects
        .iter()
        .find(|subject| subject.server_kind == server_kind && subject.route == route)
        .with_context(|| format!("no subject {} {}", server_kind.name(), route.name()))
}

/// The lease that all clients create, for this API group.
fn lease_body(group: &str) -> String {
    json!({
        "apiVersion": format!("{group}/v1alpha1"),
        "kind": "ProxyLease",
        "metadata": { "generateName": "crawler-" },
        "spec": { "poolRef": { "name": POOL }, "target": "shop.example.com", "ttlSeconds": 3600 },
    })
    .to_string()
}

fn path(group: &str, version: &str, resource: &str) -> String {
    format!("/apis/{group}/{version}/namespaces/{NAMESPACE}/{resource}")
}

fn headers(pairs: &[(&str, &str)]) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        headers.append(HeaderName::try_from(*name)?, HeaderValue::from_str(value)?);
    }
    Ok(headers)
}

fn port_of(cluster: &Cluster) -> Result<u16> {
    let url = cluster.url();
    let port = url
        .rsplit(':')
        .next()
        .context("the URL of the cluster has no port")?;
    port.parse().with_context(|| format!("no port in {url}"))
}
