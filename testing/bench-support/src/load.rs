//! The load generator of the benchmarks, which measures how fast an API server creates objects.
//! Each of its clients sends its next create as soon as the last one is answered.
//!
//! Connections are HTTP/2 over TLS, kept open, as client-go and kube-rs have them. The clients of one
//! [`Target`] either have a connection each, like separate crawlers, or share a few, like the requests that
//! kube-apiserver forwards. A measurement in which any request failed has no figure.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::Full;
use hyper::client::conn::http2::SendRequest;
use runtime_kit::Clock;

use crate::connect::{Server, send};
use crate::machine::percentile;

/// The number of clients that delete objects at the same time.
const CLEANERS: usize = 32;
/// The number of connections that those clients share, if the target asks for one for each client.
const CLEANER_CONNECTIONS: usize = 4;
/// The fewest counted creates that make a valid measurement.
const MIN_CREATES: usize = 20;

/// How many connections the clients have.
#[derive(Debug, Clone, Copy)]
pub enum Connections {
    /// Each client has its own.
    PerClient,
    /// All clients share this number of connections.
    Shared(usize),
}

/// What is created, where, and as whom.
#[derive(Clone)]
pub struct Target {
    /// Where requests go.
    pub server: Server,
    /// How the clients connect to the server.
    pub connections: Connections,
    /// Path of the collection.
    pub path: String,
    /// The credentials, which every request sends.
    pub headers: HeaderMap,
    /// The headers of users, which the requests take in turn. Without any, `headers` name the user.
    pub identities: Vec<HeaderMap>,
    /// The object, which has a `generateName`.
    pub body: Bytes,
}

/// The size and the duration of one measurement.
#[derive(Debug, Clone)]
pub struct Load {
    /// The number of clients, each of which has one request in flight.
    pub clients: usize,
    /// The time at the start whose creates are not counted.
    pub warm_up: Duration,
    /// The time after the warm-up whose creates are counted.
    pub measured: Duration,
    /// The greatest number of creates, including those of the warm-up.
    pub limit: usize,
}

/// The figures of one measurement.
#[derive(Debug, Clone)]
pub struct Sample {
    /// Creates per second.
    pub rate: f64,
    /// Milliseconds that half of the creates took at most.
    pub p50: f64,
    /// Milliseconds that 99 of 100 creates took at most.
    pub p99: f64,
}

/// The result of a measurement, with the names of the objects that the caller has to delete.
pub struct Measurement {
    /// The figure, or why there is none.
    pub sample: Result<Sample>,
    /// The names of the created objects.
    pub names: Vec<String>,
}

struct Client {
    sender: SendRequest<Full<Bytes>>,
    target: Arc<Target>,
    uri: Uri,
}

/// What all clients of one measurement share. Its times are those of `clock`.
struct Schedule {
    load: Load,
    clock: Arc<dyn Clock>,
    /// The end of the warm-up.
    counted_from: Duration,
    end: Duration,
    remaining_creates: AtomicUsize,
}

impl Schedule {
    /// Uses up one of the remaining creates. Returns false if none is left.
    fn take_create(&self) -> bool {
        let one_less = |left: usize| left.checked_sub(1);
        self.remaining_creates
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less)
            .is_ok()
    }
}

/// A create that has succeeded after the warm-up.
struct CountedCreate {
    answered_at: Duration,
    took: Duration,
}

/// What one client has sent, and how it was answered.
#[derive(Default)]
struct Tally {
    names: Vec<String>,
    answered: Vec<CountedCreate>,
    failed: usize,
    first_failure: Option<anyhow::Error>,
}

impl Client {
    fn new(sender: SendRequest<Full<Bytes>>, target: &Arc<Target>) -> Result<Self> {
        let port = target.server.port;
        let uri = format!("https://localhost:{port}{}", target.path).parse()?;
        Ok(Self {
            sender,
            target: Arc::clone(target),
            uri,
        })
    }

    /// Creates an object. `number` chooses the user, if the target has several identities.
    async fn create(&mut self, number: usize) -> Result<Bytes> {
        let Self {
            sender,
            target,
            uri,
        } = self;
        let mut request = Request::new(Full::new(target.body.clone()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.clone();
        let turn = number.checked_rem(target.identities.len());
        let identity = turn.and_then(|turn| target.identities.get(turn));
        let headers = request.headers_mut();
        headers.clone_from(identity.unwrap_or(&target.headers));
        headers.insert(
            http::header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        headers.insert(
            http::header::ACCEPT,
            HeaderValue::from_static("application/json"),
        );
        send(sender, request, &[StatusCode::CREATED]).await
    }
}

/// Sends one request on a connection of its own; anything but 200 is an error.
pub async fn ask(server: &Server, method: Method, path: &str, body: Bytes) -> Result<Bytes> {
    let mut sender = server.connect().await?;
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method;
    *request.uri_mut() = format!("https://localhost:{}{path}", server.port).parse()?;
    send(&mut sender, request, &[StatusCode::OK]).await
}

/// Creates one object and returns the answer.
pub async fn create_one(target: &Target) -> Result<Bytes> {
    let target = Arc::new(target.clone());
    let sender = target.server.connect().await?;
    Client::new(sender, &target)?.create(0).await
}

/// Lets `clients` create `count` objects. Returns their names.
pub async fn create_many(
    target: &Target,
    clients: usize,
    count: usize,
    clock: &Arc<dyn Clock>,
) -> Result<Vec<String>> {
    let load = Load {
        clients,
        warm_up: Duration::ZERO,
        measured: Duration::from_hours(1),
        limit: count,
    };
    let Measurement { sample, names } = run(target, &load, clock).await?;
    if names.len() < count {
        sample.context("cannot create the objects")?;
        bail!("only {} objects were created in an hour", names.len());
    }
    Ok(names)
}

/// Lets the clients of `load` create objects at `target`, and measures their rate and latency.
pub async fn run(target: &Target, load: &Load, clock: &Arc<dyn Clock>) -> Result<Measurement> {
    let target = Arc::new(target.clone());
    let connections = match target.connections {
        Connections::PerClient => load.clients,
        Connections::Shared(number) => number.min(load.clients),
    };
    let senders = try_join_all((0..connections).map(|_| target.server.connect())).await?;
    let begin = clock.elapsed();
    let counted_from = begin + load.warm_up;
    let schedule = Arc::new(Schedule {
        load: load.clone(),
        clock: Arc::clone(clock),
        counted_from,
        end: counted_from + load.measured,
        remaining_creates: AtomicUsize::new(load.limit),
    });
    let clients = senders
        .iter()
        .cycle()
        .take(load.clients)
        .enumerate()
        .map(|(index, sender)| {
            let client = Client::new(sender.clone(), &target);
            let schedule = Arc::clone(&schedule);
            async move {
                let running = tokio::spawn(run_client(client?, index, schedule));
                running.await.context("a client panicked")
            }
        });
    let tallies = try_join_all(clients).await?;
    let names = tallies
        .iter()
        .flat_map(|tally| tally.names.clone())
        .collect();
    Ok(Measurement {
        sample: sample_of(tallies, counted_from),
        names,
    })
}

/// Finds the name in the answer to a create. It does not parse the answer, because that would slow the clients down.
pub fn name_in(answer: &[u8]) -> Result<String> {
    let (_, rest) = str::from_utf8(answer)?
        .split_once(r#""name":""#)
        .context("the answer has no name")?;
    Ok(rest.chars().take_while(|letter| *letter != '"').collect())
}

/// Creates objects one after the other, until the schedule has no time or no creates left.
async fn run_client(mut client: Client, index: usize, schedule: Arc<Schedule>) -> Tally {
    let load = &schedule.load;
    let clock = &schedule.clock;
    let mut tally = Tally::default();
    loop {
        let sent_at = clock.elapsed();
        if sent_at >= schedule.end {
            return tally;
        }
        if !schedule.take_create() {
            return tally;
        }
        let number = index + tally.names.len() * load.clients;
        let created = client.create(number).await;
        match created.and_then(|answer| name_in(&answer)) {
            Ok(name) => {
                tally.names.push(name);
                let answered_at = clock.elapsed();
                if sent_at >= schedule.counted_from {
                    tally.answered.push(CountedCreate {
                        answered_at,
                        took: answered_at.saturating_sub(sent_at),
                    });
                }
            },
            Err(error) => {
                tally.failed += 1;
                tally.first_failure.get_or_insert(error);
                // The measurement is void already, and going on would flood a broken server.
                return tally;
            },
        }
    }
}

/// Computes the figures of a measurement. It fails if a create has failed, or if too little was measured.
fn sample_of(tallies: Vec<Tally>, counted_from: Duration) -> Result<Sample> {
    let failed: usize = tallies.iter().map(|tally| tally.failed).sum();
    let mut answered = Vec::new();
    for tally in tallies {
        if let Some(error) = tally.first_failure {
            return Err(error.context(format!("{failed} creates failed, the first")));
        }
        answered.extend(tally.answered);
    }
    ensure!(
        answered.len() >= MIN_CREATES,
        "only {} creates were counted",
        answered.len()
    );
    let last_answered_at = answered
        .iter()
        .map(|create| create.answered_at)
        .max()
        .unwrap_or_default();
    let took = last_answered_at.saturating_sub(counted_from);
    ensure!(
        took >= Duration::from_millis(100),
        "measured for {took:?} only: enlarge the fleet"
    );
    let mut times: Vec<f64> = answered
        .iter()
        .map(|create| create.took.as_secs_f64() * 1000.0)
        .collect();
    times.sort_by(f64::total_cmp);
    Ok(Sample {
        rate: f64::from(u32::try_from(times.len())?) / took.as_secs_f64(),
        p50: percentile(&times, 50),
        p99: percentile(&times, 99),
    })
}

/// Deletes `names` from the collection `target.path`, with the credentials of `target`. A missing
/// object is no error.
pub async fn clean(target: &Target, names: Vec<String>) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let connections = match target.connections {
        Connections::PerClient => CLEANER_CONNECTIONS,
        Connections::Shared(number) => number,
    };
    let senders = try_join_all((0..connections).map(|_| target.server.connect())).await?;
    let names = Arc::new(parking_lot::Mutex::new(names));
    let cleaners = senders.iter().cycle().take(CLEANERS).map(|sender| {
        let mut sender = sender.clone();
        let names = Arc::clone(&names);
        async move {
            loop {
                let next = names.lock().pop();
                let Some(name) = next else {
                    return Ok::<_, anyhow::Error>(());
                };
                let uri = format!(
                    "https://localhost:{}{}/{name}",
                    target.server.port, target.path
                );
                let mut request = Request::new(Full::default());
                *request.method_mut() = Method::DELETE;
                *request.uri_mut() = uri.parse()?;
                request.headers_mut().clone_from(&target.headers);
                let good = [StatusCode::OK, StatusCode::ACCEPTED, StatusCode::NOT_FOUND];
                send(&mut sender, request, &good)
                    .await
                    .with_context(|| format!("cannot delete {name}"))?;
            }
        }
    });
    try_join_all(cleaners).await.map(drop)
}
