//! Starts the parts of the operator, and runs them until a signal or the first failure.
//!
//! The start has this order:
//!
//! 1. The admin server listens, so that `/healthz` answers even while the API server does not.
//! 2. The operator connects, builds its parts, and waits until their caches are filled. The parts are
//!    the *fleet*, which manages Proxies and ProxyPools, and the autoscaler.
//! 3. It reports that it is ready. That comes before the election, so that a standby is ready too.
//! 4. It waits until it is the leader, and only then starts the controllers.

mod fleet;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use autoscaler::Autoscaling;
use controller_kit::controllers::Controllers;
use controller_kit::events::Events;
use controller_kit::reconcile_metrics::ReconcileMetrics;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, ResourceExt};
use prometheus::{IntGauge, Registry};
use providers::{Providers, ProvidersFile, RequestMetrics};
use runtime_kit::admin::{AdminServer, Health, ReadyFlag};
use runtime_kit::api_requests::ApiRequests;
use runtime_kit::kubeconfig::{self, Connection};
use runtime_kit::leader::{Candidate, LeaderConfig, Lost};
use runtime_kit::logging;
use runtime_kit::metrics_server::MetricsServer;
use runtime_kit::tasks::{Outcome, Spawner, stop_on_signal};
use runtime_kit::{Clock, Supervisor, SystemClock};
use tokio::sync::mpsc;

use self::fleet::Fleet;
use crate::admin_api::{AdminApi, Cluster};
use crate::args::{Args, Command, Controller, EchoCommand, OperatorArgs};
use crate::echo;
use crate::proxy::{PollIntervals, Settings};

/// The name of the Lease for leader election.
const LEASE_NAME: &str = "proxy-operator";

/// Runs the operator, or the subcommand that the command line has.
pub async fn run(args: Args) -> anyhow::Result<()> {
    let Args {
        command,
        operator,
        log,
    } = args;
    match command {
        Some(Command::Echo(EchoCommand { echo, log })) => {
            logging::init(&log)?;
            echo::run(echo).await
        },
        Some(Command::Replay(args)) => replay::run(&args),
        None => {
            logging::init(&log)?;
            Box::pin(run_operator(operator)).await
        },
    }
}

/// Starts the admin server immediately, and the controllers when the API server answers.
async fn run_operator(args: OperatorArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        args.gc.previous_clusters.is_empty()
            || args.namespaces.is_empty()
            || args.gc.allow_namespaced,
        "--gc-previous-clusters has no effect with --namespaces: add --gc-allow-namespaced"
    );
    let clock = SystemClock::shared();
    let registry = Registry::new();
    let providers = build_providers(&args, &registry, &clock).await?;
    let health = Health::new();
    let cluster = Arc::new(OnceLock::new());
    let admin_api = AdminApi {
        providers: providers.clone(),
        clock: Arc::clone(&clock),
        cluster: Arc::clone(&cluster),
    };
    let supervisor = Supervisor::new();
    let tasks = supervisor.spawner();
    let grace = args.shutdown_grace;
    let (report_lost_leadership, leadership_lost) = mpsc::channel(1);
    let startup = Startup {
        connected: health.ready_flag("kube-apiserver", "not connected yet"),
        listed: health.ready_flag("objects", "the objects are not listed yet"),
        args,
        clock,
        registry: registry.clone(),
        providers: providers.clone(),
        cluster,
        tasks: tasks.clone(),
        report_lost_leadership,
    };
    let admin = AdminServer::bind(startup.args.bind_address, health, registry)
        .await?
        .with(admin_api.routes());
    tracing::info!(address = %admin.address(), "serving /healthz, /readyz and /metrics");

    tasks.spawn_closing("admin endpoints", admin.serve(tasks.closing()));
    spawn_until_shutdown(&tasks, "check of providers", async move {
        providers.check().await;
    });
    spawn_until_shutdown(&tasks, "start of controllers", startup.run());
    tokio::select! {
        // The supervisor has to listen for signals first, or it could miss one.
        biased;
        stopped = supervisor.run(grace) => Ok(stopped?),
        // A replica that has lost the leadership exits at once. If it waited for running work, that
        // work would overlap with the next leader's.
        lost = wait_until_lost(leadership_lost) => lost,
    }
}

/// Waits until this replica loses the leadership. That is a failure, unless a signal has told the
/// replica to stop, so that it was about to give the leadership up.
async fn wait_until_lost(mut leadership_lost: mpsc::Receiver<Lost>) -> anyhow::Result<()> {
    let told_to_stop = stop_on_signal()?;
    let Some(lost) = leadership_lost.recv().await else {
        return std::future::pending().await; // This replica does not lead, and never will.
    };
    if !told_to_stop.is_cancelled() {
        return Err(lost.into());
    }
    let error = runtime_kit::chain(&lost).to_string();
    tracing::warn!(error, "stopping without waiting for running work");
    Ok(())
}

/// What the operator has before the API server answers, and needs to build its controllers.
struct Startup {
    args: OperatorArgs,
    clock: Arc<dyn Clock>,
    registry: Registry,
    providers: Providers,
    /// Shared with the admin server, and set when the fleet is built.
    cluster: Arc<OnceLock<Cluster>>,
    /// Tells `/readyz` that the API server has answered.
    connected: ReadyFlag,
    /// Tells `/readyz` that the caches are filled.
    listed: ReadyFlag,
    tasks: Spawner,
    /// A message on this channel ends the process.
    report_lost_leadership: mpsc::Sender<Lost>,
}

impl Startup {
    /// Connects to the API server, waits until this replica leads, and starts the controllers.
    async fn run(self) -> anyhow::Result<()> {
        let shutdown = self.tasks.shutdown();
        let requests = ApiRequests::register(&self.registry)?;
        let leading = IntGauge::new(
            "proxy_operator_leader",
            "1 if this replica runs the controllers.",
        )?;
        self.registry.register(Box::new(leading.clone()))?;
        let connection = kubeconfig::connect(
            &self.args.kube,
            &requests,
            &self.clock,
            &self.connected,
            &shutdown,
        );
        let Some(Connection { client, config }) = Box::pin(connection).await else {
            return Ok(()); // The process stops.
        };
        if let Some(address) = self.args.metrics_address {
            let server = MetricsServer::bind(address, self.registry.clone()).await?;
            let serving = server.serve(client.clone(), shutdown.clone());
            self.tasks.spawn("metrics endpoint", serving);
        }
        let Self {
            args,
            clock,
            registry,
            tasks,
            ..
        } = &self;
        let events = Events::new(client.clone(), args.identity.clone(), Arc::clone(clock));
        let controllers = Controllers {
            metrics: ReconcileMetrics::register(registry, Arc::clone(clock))?,
            concurrency: args.max_concurrent_reconciles,
            shutdown,
        };
        let namespace = args
            .leader_elect_namespace
            .clone()
            .unwrap_or(config.default_namespace);
        // Built before the election, so that a standby with a wrong flag fails immediately.
        let fleet = if args.controllers.contains(&Controller::Proxies) {
            let cluster_id = read_cluster_id(&client, &**clock).await;
            Some(self.build_fleet(&client, &namespace, events.clone(), cluster_id)?)
        } else {
            None
        };
        let autoscaling = if args.controllers.contains(&Controller::Autoscalers) {
            Some(Autoscaling::new(
                &client,
                &args.autoscale,
                &args.namespaces,
                events,
                clock,
                registry,
                tasks,
            )?)
        } else {
            None
        };
        let is_listed = wait_until_listed(fleet.as_ref(), autoscaling.as_ref()).await;
        if !is_listed {
            return Ok(()); // The process stops.
        }
        self.listed.set_ready();
        let is_leader = self.lead(client, namespace).await;
        if !is_leader {
            return Ok(()); // The process stops.
        }
        leading.set(1);
        if let Some(fleet) = fleet {
            let scalers = autoscaling.as_ref().map(Autoscaling::scalers);
            fleet.start(&controllers, scalers, tasks);
        }
        if let Some(autoscaling) = autoscaling {
            tasks.spawn("autoscaler controller", autoscaling.run(&controllers));
        }
        Ok(())
    }

    /// Waits until this replica is the leader, and keeps it so. Returns `false` if the process stops before that.
    async fn lead(&self, client: Client, namespace: String) -> bool {
        let Self { args, tasks, .. } = self;
        if args.no_leader_elect {
            return true;
        }
        let config = LeaderConfig::new(namespace, LEASE_NAME, &args.identity);
        let candidate = Candidate::new(client, config, Arc::clone(&self.clock));
        let Some(leadership) = candidate.campaign(&tasks.shutdown()).await else {
            return false;
        };
        let report = self.report_lost_leadership.clone();
        let closing = tasks.closing();
        tasks.spawn_closing("leadership", async move {
            let Err(error) = leadership.hold(closing).await else {
                return;
            };
            let reported = report.send(error).await;
            if reported.is_ok() {
                // The receiver ends the process, so the task must not end first.
                std::future::pending::<()>().await;
            }
        });
        true
    }
}

/// Waits until the caches of the parts that run are filled. Returns `false` if a watch ends before that.
async fn wait_until_listed(fleet: Option<&Fleet>, autoscaling: Option<&Autoscaling>) -> bool {
    if let Some(fleet) = fleet
        && !fleet.wait_until_listed().await
    {
        return false;
    }
    match autoscaling {
        Some(autoscaling) => autoscaling.wait_until_listed().await,
        None => true,
    }
}

/// Runs a job that does not watch for the shutdown itself. It is dropped when the process stops.
fn spawn_until_shutdown<F>(tasks: &Spawner, name: &str, job: F)
where
    F: Future<Output: Outcome> + Send + 'static,
{
    let job = tasks.shutdown().run_until_cancelled_owned(Box::pin(job));
    tasks.spawn_job(name, async {
        job.await.map_or(Ok(()), Outcome::into_result)
    });
}

async fn build_providers(
    args: &OperatorArgs,
    registry: &Registry,
    clock: &Arc<dyn Clock>,
) -> anyhow::Result<Providers> {
    let accounts = match &args.providers_config {
        Some(path) => ProvidersFile::read(path)?,
        None => ProvidersFile::default(),
    };
    let requests = RequestMetrics::register(registry)?;
    Ok(Providers::build(&accounts, &requests, clock).await?)
}

/// The settings of the Proxy controller, from the flags.
pub(crate) fn settings(args: &OperatorArgs, cluster_id: String, namespace: &str) -> Settings {
    Settings {
        cluster_id,
        namespace: namespace.to_owned(),
        name_prefix: args.instance_name_prefix.clone(),
        dry_run: args.dry_run,
        polls: PollIntervals {
            provisioning: args.provisioning_poll,
            deletion: args.deletion_poll,
            drift: args.drift_poll,
            quota: args.quota_retry,
        },
    }
}

/// The pause after a failed attempt to read the ID of the cluster.
const CLUSTER_ID_RETRY: Duration = Duration::from_secs(5);

/// Reads the UID of the namespace `kube-system`. It never changes, and each cluster has another
/// one.
async fn read_cluster_id(client: &Client, clock: &dyn Clock) -> String {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    loop {
        match namespaces.get_metadata("kube-system").await {
            Ok(namespace) => return namespace.uid().unwrap_or_default(),
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::warn!(error, "cannot read the namespace kube-system, trying again");
            },
        }
        clock.sleep(CLUSTER_ID_RETRY).await;
    }
}
