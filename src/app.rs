//! Starts the parts of the operator, and runs them until a signal or the first failure.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use futures::StreamExt;
use futures::stream::select_all;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, ResourceExt};
use prometheus::{IntGauge, Registry};
use runtime_kit::admin::{AdminServer, Health, ReadyFlag};
use runtime_kit::api_requests::ApiRequests;
use runtime_kit::kubeconfig::{self, Connection};
use runtime_kit::leader::{Candidate, LeaderConfig, Lost};
use runtime_kit::logging;
use runtime_kit::metrics_server::MetricsServer;
use runtime_kit::tasks::{Outcome, Spawner};
use runtime_kit::{Clock, Supervisor, SystemClock};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use crate::abandoned_instances::AbandonedInstances;
use crate::admin_api::{AdminApi, Cluster};
use crate::args::{Args, Command, Controller, EchoCommand, OperatorArgs};
use crate::autoscale::Autoscaling;
use crate::controllers::Controllers;
use crate::events::Events;
use crate::gc::{self, Collector};
use crate::health::{Engine, VerdictChanges};
use crate::lease_api_client::LeaseApi;
use crate::providers::{Providers, ProvidersFile, RequestMetrics};
use crate::proxy::{PollIntervals, Settings};
use crate::secret_watch::{objects_with_changed_secrets, objects_with_changed_secrets_and};
use crate::watch::SharedWatch;
use crate::{echo, metrics, pool, provider_credentials_watch, proxy};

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
    let (report_lost_leadership, mut leadership_lost) = mpsc::channel(1);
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
        stopped = supervisor.run(grace) => Ok(stopped?),
        // A replica that has lost the leadership exits at once. If it waited for running work, that
        // work would overlap with the next leader's.
        Some(error) = leadership_lost.recv() => Err(error.into()),
    }
}

/// What the operator has before the API server answers, and needs to build its controllers.
struct Startup {
    args: OperatorArgs,
    clock: Arc<dyn Clock>,
    registry: Registry,
    providers: Providers,
    cluster: Arc<OnceLock<Cluster>>,
    connected: ReadyFlag,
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
            metrics: metrics::ReconcileMetrics::register(registry, Arc::clone(clock))?,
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

    /// Builds the parts for Proxies and ProxyPools, and starts their watches, but not their
    /// controllers.
    fn build_fleet(
        &self,
        client: &Client,
        namespace: &str,
        events: Events,
        cluster_id: String,
    ) -> anyhow::Result<Fleet> {
        let Self {
            args,
            clock,
            registry,
            providers,
            tasks,
            ..
        } = self;
        let proxies = SharedWatch::<Proxy>::start(client, &args.namespaces, tasks);
        let pools = SharedWatch::<ProxyPool>::start(client, &args.namespaces, tasks);
        let leases = LeaseApi::new(client.clone());
        let (health_engine, verdicts) = Engine::new(
            Arc::clone(clock),
            registry,
            args.health.clone(),
            Arc::new(leases.clone()),
        )?;
        let abandoned = AbandonedInstances::new(client.clone(), namespace);
        let garbage_collector = Collector::new(
            client.clone(),
            abandoned.clone(),
            providers.clone(),
            args.namespaces.clone(),
            cluster_id.clone(),
            Arc::clone(clock),
            gc::Args {
                dry_run: args.gc.dry_run || args.dry_run,
                ..args.gc.clone()
            },
            registry,
        )?;
        let garbage_collector = Arc::new(garbage_collector);
        let proxy_context = proxy::Context::new(
            client.clone(),
            abandoned,
            proxies.store(),
            pools.store(),
            providers.clone(),
            health_engine.clone(),
            leases.clone(),
            events.clone(),
            Arc::clone(clock),
            settings(args, cluster_id.clone()),
        );
        let mut pool_context = pool::Context::new(
            client.clone(),
            proxies.store(),
            leases,
            events.clone(),
            Arc::clone(clock),
        )
        .with_health_engine(health_engine.clone())
        .with_interruptions(pools.store(), tasks.shutdown())
        .with_max_list_proxies(args.max_list_proxies)
        .with_unreadable(proxies.unreadable());
        metrics::register_proxy_count(registry, proxies.store())?;
        metrics::register_proxy_warnings(registry, proxies.store())?;
        metrics::register_pool_conditions(registry, pools.store())?;
        metrics::register_placements(registry, pools.store(), proxies.store())?;
        let replacements = &proxy_context.replacements;
        pool_context.replacements = replacements.clone();
        replacements.register(registry, proxies.store())?;
        self.cluster.get_or_init(|| Cluster {
            id: cluster_id,
            proxies: proxies.store(),
            health: health_engine.clone(),
            collector: Arc::clone(&garbage_collector),
        });
        Ok(Fleet {
            client: client.clone(),
            events,
            clock: Arc::clone(clock),
            providers: providers.clone(),
            health_engine,
            verdicts,
            garbage_collector,
            proxy_context: Arc::new(proxy_context),
            pool_context: Arc::new(pool_context),
            proxies,
            pools,
        })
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
                // The receiver ends the process with this error, so the task must not end first.
                std::future::pending::<()>().await;
            }
        });
        true
    }
}

/// The controllers' state, watches and services for Proxies and ProxyPools. Every replica runs the
/// watches, and only the leader starts the rest.
struct Fleet {
    client: Client,
    events: Events,
    clock: Arc<dyn Clock>,
    providers: Providers,
    health_engine: Engine,
    verdicts: VerdictChanges,
    garbage_collector: Arc<Collector>,
    proxy_context: Arc<proxy::Context>,
    pool_context: Arc<pool::Context>,
    proxies: SharedWatch<Proxy>,
    pools: SharedWatch<ProxyPool>,
}

impl Fleet {
    /// Waits until both caches are filled. Returns `false` if a watch ends before that.
    async fn wait_until_listed(&self) -> bool {
        self.proxies.wait_until_listed().await && self.pools.wait_until_listed().await
    }

    fn start(
        self,
        controllers: &Controllers,
        scalers: Option<&SharedWatch<AutoScaler>>,
        tasks: &Spawner,
    ) {
        let Self {
            client,
            events,
            clock,
            providers,
            health_engine,
            verdicts,
            garbage_collector,
            proxy_context,
            pool_context,
            proxies,
            pools,
        } = self;
        let (retry, proxies_to_retry) = mpsc::unbounded_channel();
        let credentials_watch =
            provider_credentials_watch::run(Arc::clone(&proxy_context), providers, clock, retry);
        let proxy_triggers = select_all([
            objects_with_changed_secrets(client.clone(), &proxies).boxed(),
            UnboundedReceiverStream::new(proxies_to_retry).boxed(),
            ReceiverStream::new(verdicts).boxed(),
        ]);
        let proxy_controller =
            controllers.run_proxies(&proxies, &pools, proxy_context, proxy_triggers);
        let context = Arc::clone(&pool_context);
        let pools_with_changed_secrets =
            objects_with_changed_secrets_and(client, &pools, move |secret| {
                context.record_secret_change(secret)
            });
        let mut pool_triggers = select_all([pools_with_changed_secrets.boxed()]);
        if let Some(scalers) = scalers {
            pool_context.set_scalers(scalers.store());
            let pool_of =
                |scaler: Arc<AutoScaler>| std::future::ready(pool::pool_of_scaler(&scaler));
            pool_triggers.push(scalers.touched_objects().filter_map(pool_of).boxed());
        }
        let pool_controller = controllers.run_pools(&proxies, &pools, pool_context, pool_triggers);
        let shutdown = tasks.shutdown();

        let warnings = proxies.unreadable().publish_events(events.clone());
        spawn_until_shutdown(tasks, "events of unreadable proxies", warnings);
        let warnings = pools.unreadable().publish_events(events);
        spawn_until_shutdown(tasks, "events of unreadable pools", warnings);
        tasks.spawn("proxy controller", proxy_controller);
        tasks.spawn("pool controller", pool_controller);
        tasks.spawn("health engine", health_engine.run(shutdown.clone()));
        tasks.spawn_job("garbage collector", garbage_collector.run(shutdown));
        spawn_until_shutdown(tasks, "watch of provider credentials", credentials_watch);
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
pub(crate) fn settings(args: &OperatorArgs, cluster_id: String) -> Settings {
    Settings {
        cluster_id,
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
