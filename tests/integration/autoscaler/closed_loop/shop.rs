//! A Deployment whose pods share a load, and count their requests for the metric server. The test plays their kubelet.
//!
//! No request is really sent. Each pod has an *exporter*, a small HTTP server whose counter grows by the pod's share of the load.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::routing::get;
use devcluster::ports::ReservedPort;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::support::metrics_server::MetricsServer;

/// How long a removed pod stays in the list of targets. Its port closes at once.
const STILL_LISTED: Duration = Duration::from_secs(3);
/// With [`Fault::OneFlaps`], scrapes fail in the last `FLAP_SECONDS` of each period of this length.
const FLAP_PERIOD_SECONDS: u64 = 240;
const FLAP_SECONDS: u64 = 70;

/// What is wrong with the metric of some pods. These pods are ready and serve their share of the load all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    /// Every scrape of one pod fails. That pod is the last to be removed.
    OneFails,
    /// The scrapes of one pod fail for 70 seconds in every four minutes, which hits at least one scrape at the default interval.
    OneFlaps,
    /// Every scrape of every second pod fails.
    HalfFail,
    /// Every second pod is not in the list of targets, as with a wrong annotation.
    HalfNotListed,
    /// Every second pod has another name for its counter, as in a rollout.
    HalfRenamed,
}

/// The pods of a Deployment. They stop when this is dropped.
pub(super) struct Shop {
    state: Arc<Mutex<State>>,
    kubelet: JoinHandle<()>,
}

struct State {
    fault: Fault,
    began: Instant,
    /// Requests per second, for all pods together.
    load: f64,
    counted_until: Instant,
    pods_created: u32,
    replicas: BTreeMap<String, Replica>,
}

struct Replica {
    /// How many pods were created before it.
    number: u32,
    port: ReservedPort,
    exporter: JoinHandle<()>,
    phase: Phase,
    requests: f64,
}

impl Replica {
    /// Whether the faults of one pod hit this one.
    fn is_first(&self) -> bool {
        self.number == 0
    }

    /// Whether the faults of every second pod hit this one.
    fn is_odd(&self) -> bool {
        self.number % 2 == 1
    }
}

/// The steps in the life of a pod. Each time is when the step began.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The pod exists, and becomes ready after the startup time.
    Starting(Instant),
    /// Only now does it get a share of the load, and can be scraped.
    Ready,
    /// The pod was deleted. It is forgotten after [`STILL_LISTED`].
    Removed(Instant),
}

impl Shop {
    /// Runs the pods with the label `app: NAME`. Each one becomes ready after `startup`.
    pub(super) fn start(
        pods: Api<Pod>,
        name: &str,
        server: Arc<MetricsServer>,
        fault: Fault,
        startup: Duration,
    ) -> Self {
        let state = Arc::new(Mutex::new(State {
            fault,
            began: Instant::now(),
            load: 0.0,
            counted_until: Instant::now(),
            pods_created: 0,
            replicas: BTreeMap::new(),
        }));
        let kubelet = Kubelet {
            pods,
            app: name.to_owned(),
            server,
            startup,
            state: Arc::clone(&state),
        };
        Self {
            state,
            kubelet: tokio::spawn(kubelet.run()),
        }
    }

    pub(super) fn set_load(&self, load: f64) {
        let mut state = self.state.lock();
        state.count_requests();
        state.load = load;
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        self.kubelet.abort();
        // Each exporter holds the state, so the state would never be dropped.
        for replica in self.state.lock().replicas.values() {
            replica.exporter.abort();
        }
    }
}

impl State {
    /// Brings the counters up to date. Call this before the load or the ready pods change.
    fn count_requests(&mut self) {
        let now = Instant::now();
        let seconds = (now - self.counted_until).as_secs_f64();
        self.counted_until = now;
        let ready: Vec<_> = self
            .replicas
            .values_mut()
            .filter(|pod| pod.phase == Phase::Ready)
            .collect();
        let share = self.load * seconds / f64::from(u32::try_from(ready.len().max(1)).unwrap());
        for replica in ready {
            replica.requests += share;
        }
    }

    /// Returns the metrics of a pod, or `None` if its scrape fails.
    fn scrape(&mut self, pod: &str) -> Option<String> {
        self.count_requests();
        let replica = self.replicas.get(pod)?;
        if replica.phase != Phase::Ready || self.fails_scrape_of(replica) {
            return None;
        }
        let counter = if self.fault == Fault::HalfRenamed && replica.is_odd() {
            "http_server_requests_total"
        } else {
            "http_requests_total"
        };
        Some(format!("{counter} {}\n", replica.requests.floor()))
    }

    /// Whether the fault makes a scrape of this pod fail now.
    fn fails_scrape_of(&self, replica: &Replica) -> bool {
        match self.fault {
            Fault::OneFails => replica.is_first(),
            Fault::OneFlaps => {
                let second = self.began.elapsed().as_secs() % FLAP_PERIOD_SECONDS;
                replica.is_first() && second >= FLAP_PERIOD_SECONDS - FLAP_SECONDS
            },
            Fault::HalfFail => replica.is_odd(),
            Fault::None | Fault::HalfNotListed | Fault::HalfRenamed => false,
        }
    }

    /// Whether the fault leaves this pod out of the list of targets.
    fn hides(&self, replica: &Replica) -> bool {
        self.fault == Fault::HalfNotListed && replica.is_odd()
    }

    /// Forgets the pods that were removed some time ago.
    fn forget_removed(&mut self) {
        self.replicas.retain(|_, replica| match replica.phase {
            Phase::Removed(since) => since.elapsed() < STILL_LISTED,
            Phase::Starting(_) | Phase::Ready => true,
        });
    }

    /// Stops the exporters of the pods that are no longer in `running`.
    fn stop_all_but(&mut self, running: &[String]) {
        for (name, replica) in &mut self.replicas {
            let is_stopped = matches!(replica.phase, Phase::Removed(_));
            if !is_stopped && !running.contains(name) {
                replica.exporter.abort();
                replica.phase = Phase::Removed(Instant::now());
            }
        }
    }
}

/// The task that runs an exporter for each pod, lists the exporters as scrape targets, and marks
/// the pods as ready.
struct Kubelet {
    pods: Api<Pod>,
    app: String,
    server: Arc<MetricsServer>,
    startup: Duration,
    state: Arc<Mutex<State>>,
}

impl Kubelet {
    #[expect(
        clippy::disallowed_methods,
        reason = "Kubernetes writes these objects, so they are readable"
    )]
    async fn run(self) {
        let (store, writer) = reflector::store();
        let config = watcher::Config::default().labels(&format!("app={}", self.app));
        let events = watcher(self.pods.clone(), config).default_backoff();
        let mut events = pin!(reflector(writer, events));
        let mut listed = Vec::new();
        loop {
            // Wake at least once a second, because pods become ready as time passes. Errors are
            // ignored, because the watch retries by itself.
            drop(timeout(Duration::from_secs(1), events.next()).await);
            let pods = store.state();
            let running = pods
                .iter()
                .filter(|pod| pod.metadata.deletion_timestamp.is_none());
            self.start_and_stop(&running.map(|pod| pod.name_any()).collect::<Vec<_>>());
            let targets = self.targets();
            if targets != listed {
                self.server.set_targets(&self.app, &targets);
                listed = targets;
            }
            if let Some((name, number)) = self.find_started() {
                self.set_ready(&name, number).await;
            }
        }
    }

    /// Starts an exporter for each new pod in `running`, and stops those of the pods that are gone.
    fn start_and_stop(&self, running: &[String]) {
        let mut state = self.state.lock();
        state.count_requests();
        state.forget_removed();
        state.stop_all_but(running);
        for name in running {
            if !state.replicas.contains_key(name) {
                let port = ReservedPort::reserve().unwrap();
                let replica = Replica {
                    number: state.pods_created,
                    exporter: self.start_exporter(name.clone(), address_of(&port)),
                    port,
                    phase: Phase::Starting(Instant::now()),
                    requests: 0.0,
                };
                state.pods_created += 1;
                state.replicas.insert(name.clone(), replica);
            }
        }
    }

    fn start_exporter(&self, pod: String, address: SocketAddr) -> JoinHandle<()> {
        let state = Arc::clone(&self.state);
        let respond = move || async move {
            let metrics = state.lock().scrape(&pod);
            // An open connection would outlive the pod.
            let headers = [(CONNECTION, "close")];
            (headers, metrics.ok_or(StatusCode::SERVICE_UNAVAILABLE))
        };
        let routes = Router::new().route("/metrics", get(respond));
        tokio::spawn(async move {
            // The port was tried a moment ago, and a child process that another test starts may still hold that socket.
            let bind = async || tokio::net::TcpListener::bind(address).await;
            let mut listener = bind().await;
            while listener.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
                listener = bind().await;
            }
            axum::serve(listener.unwrap(), routes).await.unwrap();
        })
    }

    fn targets(&self) -> Vec<(SocketAddr, Value)> {
        let state = self.state.lock();
        let replicas = state.replicas.iter();
        replicas
            .filter(|(_, replica)| !state.hides(replica))
            .map(|(name, replica)| {
                let labels =
                    json!({"namespace": self.pods.namespace(), "app": self.app, "pod": name});
                (address_of(&replica.port), labels)
            })
            .collect()
    }

    /// Returns the name and the number of a pod that should become ready.
    fn find_started(&self) -> Option<(String, u32)> {
        let state = self.state.lock();
        state.replicas.iter().find_map(|(name, replica)| {
            let has_started =
                matches!(replica.phase, Phase::Starting(since) if since.elapsed() >= self.startup);
            has_started.then(|| (name.clone(), replica.number))
        })
    }

    /// Marks a pod as ready. If the request fails, the pod is still starting, so the next round tries again.
    async fn set_ready(&self, name: &str, number: u32) {
        // The ReplicaSet removes the pods with the lowest cost first.
        let cost = if number == 0 { "1" } else { "0" };
        let ready = Patch::Merge(json!({
            "metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": cost}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
        }));
        let params = PatchParams::default();
        let patched = self.pods.patch_status(name, &params, &ready).await;
        if patched.is_ok() {
            let mut state = self.state.lock();
            state.count_requests();
            state.replicas.get_mut(name).unwrap().phase = Phase::Ready;
        }
    }
}

fn address_of(port: &ReservedPort) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port.number()))
}
