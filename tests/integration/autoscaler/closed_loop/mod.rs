//! Tests the autoscaler with real Prometheus and VictoriaMetrics servers, in a closed loop: the replicas produce the metric, and
//! the metric decides about the replicas. Each replica is a scrape target that comes and goes as the autoscaler acts.
//!
//! A `System` is one metric server with an operator. Its workloads differ in what scales them, and in a `Fault` of their metric.

mod manifests;
mod shop;
mod system;

use std::collections::HashMap;
use std::sync::Arc;

use devcluster::Options;
use futures::future::{join_all, join3};

use self::manifests::Manifests;
use self::shop::Fault;
use self::system::{HIGH, LOW, Load, MEDIUM, SMALL, Scaler, System, Timing, Workload};
use crate::support::metrics_server::Backend;
use crate::support::{external_metrics, start_cluster_with};

/// The cases in which half of the pods are not in the metric, so that no replica may be removed.
const HALF_MISSING: [(Scaler, Fault); 4] = [
    (Scaler::FirstExample, Fault::HalfFail),
    (Scaler::FirstExample, Fault::HalfNotListed),
    (Scaler::FirstExample, Fault::HalfRenamed),
    (Scaler::Imported, Fault::HalfNotListed),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: prometheus; needs: prometheus, victoria-metrics"]
async fn on_prometheus_and_victoria_metrics_replicas_follow_the_load_unless_half_lack_the_metric() {
    let systems = start_systems(Timing::Shortened).await;
    join_all(systems.iter().map(rise_and_descend)).await;
    // The control plane is never dropped, and would use the processors until the last test ends.
    for process in systems[0].environment.cluster.processes() {
        process.kill9().unwrap();
    }
}

/// Starts both metric servers. They get a control plane of their own, because their many pods would delay other tests.
async fn start_systems(timing: Timing) -> Vec<System> {
    let options = Options::default()
        .controller_manager_arg("--controllers=horizontal-pod-autoscaler-controller")
        .controller_manager_arg("--kube-api-qps=200");
    let cluster = &*Box::leak(Box::new(start_cluster_with(options).await));
    let backends = [Backend::Prometheus, Backend::VictoriaMetrics];
    join_all(backends.map(|backend| System::start(cluster, backend, timing))).await
}

/// Raises the load of some workloads, lets the server lose its data, and then lowers the load. The
/// `incomplete` workloads, in which half of the pods lack the metric, must lose no replica.
///
/// If the test machine stalls, scrapes really fail, and the autoscaler is right to scale down
/// later. So the test checks no times. The faults exist from the start, so no stall can make the
/// metric of an incomplete workload look complete.
async fn rise_and_descend(system: &System) {
    let rising = [Fault::None, Fault::OneFails].map(async |fault| {
        let workload = system.add(Scaler::FirstExample, fault, LOW).await;
        workload.follow(HIGH).await;
        workload
    });
    let steady = [
        (Scaler::Imported, Fault::OneFails),
        (Scaler::OldExample, Fault::None),
    ]
    .map(|(scaler, fault)| system.add(scaler, fault, SMALL));
    let incomplete = HALF_MISSING.map(|(scaler, fault)| system.add(scaler, fault, SMALL));
    let (mut following, steady, incomplete) =
        join3(join_all(rising), join_all(steady), join_all(incomplete)).await;
    following.extend(steady);

    // The server crashes and loses its samples.
    system.server.stop();
    for workload in &following {
        workload.wait_for_reason("AllMetricsFailed").await;
    }
    system.server.start_empty();

    join_all(following.iter().map(|workload| workload.follow(LOW))).await;
    for workload in &incomplete {
        assert_nothing_was_removed(workload).await;
    }
}

async fn assert_nothing_was_removed(workload: &Workload<'_>) {
    let check = || {
        let counts = workload.counts();
        assert!(counts.is_sorted(), "{}: {counts:?}", workload.name);
    };
    check();
    workload
        .wait_for_reason("MetricsPartiallyUnavailable")
        .await;
    check();
}

/// Prints the times of benches/README.md. Rises and descents have workloads of their own, so that all of them run at once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes half an hour; `make test-autoscaler` runs it"]
async fn with_the_documented_times_beside_a_real_hpa() {
    let systems = start_systems(Timing::Documented).await;
    let cluster = systems[0].environment.cluster;

    // The HPAs get the query of the first example, as a metrics adapter would run it.
    let servers = systems
        .iter()
        .map(|system| (system.environment.namespace, Arc::clone(&system.server)));
    let servers = Arc::new(servers.collect::<HashMap<_, _>>());
    let example = Arc::new(Manifests::first_example());
    let read = move |metric: String| {
        let servers = Arc::clone(&servers);
        let example = Arc::clone(&example);
        async move {
            let (namespace, name) = metric.split_once('.')?;
            let load = servers[namespace]
                .query(&example.query(namespace, name))
                .await?;
            format!("{load:.0}").parse().ok()
        }
    };
    runtime_kit::tls::install_default_provider();
    external_metrics::serve(cluster, read).await.unwrap();
    join_all(systems.iter().map(measure_all)).await;
}

#[expect(
    clippy::print_stdout,
    reason = "the figures are the result of this run"
)]
async fn measure_all(system: &System) {
    // Each case has what scales the workload, the fault of its metric, and the load before and
    // after.
    let cases = [
        (Scaler::FirstExample, Fault::None, LOW, HIGH),
        (Scaler::Hpa, Fault::None, LOW, HIGH),
        (Scaler::FirstExample, Fault::None, HIGH, LOW),
        (Scaler::FirstExample, Fault::OneFails, HIGH, LOW),
        (Scaler::FirstExample, Fault::OneFlaps, HIGH, LOW),
        (Scaler::Sample, Fault::OneFails, HIGH, LOW),
        (Scaler::Imported, Fault::None, HIGH, LOW),
        (Scaler::Imported, Fault::OneFails, HIGH, LOW),
        (Scaler::Hpa, Fault::None, HIGH, LOW),
        (Scaler::Hpa, Fault::OneFails, HIGH, LOW),
    ];
    let measured = cases.map(|(scaler, fault, from, to)| measure(system, scaler, fault, from, to));
    let incomplete = HALF_MISSING.map(|(scaler, fault)| system.add(scaler, fault, MEDIUM));
    let hpa = system.add(Scaler::Hpa, Fault::HalfNotListed, MEDIUM);
    let (_, incomplete, hpa) = join3(join_all(measured), join_all(incomplete), hpa).await;
    for workload in incomplete.iter().chain([&hpa]) {
        println!(
            "{} {}: {:?}",
            system.environment.namespace,
            workload.name,
            workload.counts()
        );
    }
    for workload in &incomplete {
        assert_nothing_was_removed(workload).await;
    }
}

#[expect(
    clippy::print_stdout,
    reason = "the figures are the result of this run"
)]
async fn measure(system: &System, scaler: Scaler, fault: Fault, from: Load, to: Load) {
    let workload = system.add(scaler, fault, from).await;
    // The clock starts when the metric shows nearly all of the first load.
    workload.wait_for_metric(from.per_second * 0.92).await;
    let minutes = workload.follow(to).await.as_secs_f64() / 60.0;
    let namespace = system.environment.namespace;
    let name = &workload.name;
    println!(
        "{namespace} {name}: {:?} in {minutes:.1} minutes",
        workload.counts()
    );
}
