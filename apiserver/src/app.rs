//! Starts the parts of the process, and runs them until a signal or the first failure.
//!
//! The start has three stages:
//!
//! 1. [`run`] binds the ports, so that `/readyz` can say what the later stages wait for.
//! 2. `Startup` opens the store, connects to kube-apiserver, and serves the lease API. Every replica does this.
//! 3. `Leader` restores the leases, and starts watches and controllers. With a store of its own, the process does this
//!    before it serves. With a shared store, it does so in the background, once it is elected.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::admission::{Mode, ValidatingAdmission};
use aggregated_api::auth::SubjectAccessReviewAuthorizer;
use aggregated_api::registry::StoreCache;
use aggregated_api::replicas::Replication;
use aggregated_api::server::{Server, ServerConfig};
use aggregated_api::store::Store;
use aggregated_api::store::transform::TransformedStore;
use anyhow::Context;
use crawl_api::lease::LEASE_GROUP;
use kube::Client;
use prometheus::{IntGauge, Registry};
use runtime_kit::admin::{AdminServer, Health, ReadyFlag};
use runtime_kit::api_requests::ApiRequests;
use runtime_kit::clock::{Clock, SystemClock};
use runtime_kit::kubeconfig::{KubeArgs, connect};
use runtime_kit::tasks::{Spawner, Supervisor, stop_on_signal};
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate, install_default_provider};
use tokio::net::TcpListener;

use crate::allocator::ban_history::BanTimes;
use crate::allocator::quotas::LeaseLimits;
use crate::args::{Args, StoreUrl};
use crate::cluster::lookup::KubeLookup;
use crate::controllers::ControllerContext;
use crate::leader_election::Candidate;
use crate::lease_api::{LeaseApi, LeaseApiConfig, check};
use crate::serving_certificate::{ManagedCertificate, expiry_metric};
use crate::storage::OpenedStore;
use crate::watches::Watches;
use crate::{admission, backup, data_format, memory, replication, storage, watches};

/// How long a new leader waits for the lists of its watches before it handles requests.
const MAX_LIST_WAIT: Duration = Duration::from_secs(3);
/// How often a new leader looks whether the lists of its watches have come.
const WAIT_INTERVAL: Duration = Duration::from_millis(20);
/// The time that the process gets to stop, beyond the times that the flags give to open requests.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);

/// Runs the process until it is told to stop.
///
/// # Errors
/// Files, ports or the store cannot be used, or a part of the process failed.
pub async fn run(args: Args) -> anyhow::Result<()> {
    install_default_provider();
    memory::disable_huge_pages();
    memory::return_free_memory_soon();
    let certificate = load_certificate_files(&args).await?;
    let address = SocketAddr::new(args.bind_address, args.secure_port);
    let listener = runtime_kit::listen::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}: choose another --secure-port"))?;

    let health = Health::new();
    // Without any check, `/readyz` would pass.
    let store_opened = health.ready_flag("store", "the store is being opened");
    let started = health.ready_flag("start", "starting");
    let metrics = Registry::new();
    let admin = AdminServer::bind(args.admin_address, health.clone(), metrics.clone()).await?;
    tracing::info!(address = %admin.address(), "serving /healthz, /readyz and /metrics");
    let supervisor = Supervisor::new();
    supervisor.spawn_closing("admin endpoints", admin.serve(supervisor.closing()));

    let grace = args.shutdown_grace + args.shutdown_delay_duration + SHUTDOWN_MARGIN;
    let startup = Startup {
        store_opened,
        started,
        args,
        clock: SystemClock::shared(),
        health,
        metrics,
        certificate,
        listener,
        tasks: supervisor.spawner(),
    };
    supervisor.spawn_job("start", startup.run());
    supervisor.run(grace).await?;
    Ok(())
}

/// Runs the process without the API and the store, until it is told to stop. It is ready, so that a rollout ends.
///
/// # Errors
/// The admin address cannot be used.
pub async fn run_maintenance(args: &Args) -> anyhow::Result<()> {
    const NOTE: &str =
        "no leases are served while --maintenance or LEASE_APISERVER_MAINTENANCE is set";
    let stop = stop_on_signal()?;
    let health = Health::new();
    health.warning("maintenance", || Err(NOTE.to_owned()));
    let admin = AdminServer::bind(args.admin_address, health, Registry::new()).await?;
    tracing::warn!("{NOTE}");
    Ok(admin.serve(stop).await?)
}

/// Loads the serving certificate that the flags name. Returns `None` if they name none.
async fn load_certificate_files(args: &Args) -> anyhow::Result<Option<Arc<ReloadingCertificate>>> {
    let files = args
        .tls_cert_file
        .clone()
        .zip(args.tls_private_key_file.clone());
    let Some((certificate, key)) = files else {
        return Ok(None);
    };
    let loaded = ReloadingCertificate::load(KeyPairFiles { certificate, key })
        .await
        .context("--tls-cert-file, --tls-private-key-file")?;
    Ok(Some(loaded))
}

/// What exists before the store is open and the API server answers.
struct Startup {
    args: Args,
    clock: Arc<dyn Clock>,
    health: Health,
    metrics: Registry,
    /// `None` if the server manages its certificate itself.
    certificate: Option<Arc<ReloadingCertificate>>,
    listener: TcpListener,
    store_opened: ReadyFlag,
    started: ReadyFlag,
    tasks: Spawner,
}

impl Startup {
    /// Opens the store, connects to the API server, and starts the lease API.
    async fn run(self) -> anyhow::Result<()> {
        let stop = self.tasks.shutdown();
        let leading = IntGauge::new(
            "lease_apiserver_leader",
            "1 if this replica has restored the leases and grants new ones.",
        )?;
        self.metrics.register(Box::new(leading.clone()))?;
        let opening = storage::open(
            self.args.store.clone(),
            self.store_opened.clone(),
            &*self.clock,
        );
        let Some(opened) = stop.run_until_cancelled(opening).await.transpose()? else {
            return Ok(()); // The process stops.
        };
        self.start_backup_socket(&opened.store);
        let Some(clients) = Box::pin(self.connect()).await? else {
            return Ok(()); // The process stops.
        };
        let Some(certificate) = self.prepare_certificate(&clients.main).await? else {
            return Ok(()); // The process stops.
        };
        expiry_metric::register(&self.metrics, Arc::clone(&certificate))?;
        let StoreAccess {
            store,
            candidate,
            replication,
        } = self.prepare_store_access(&opened).await?;
        let admission = self.start_admission(&clients.main)?;
        let role = if let Some(candidate) = candidate {
            Role::Candidate(candidate)
        } else {
            Role::OnlyReplica(Watches::start(
                &self.tasks,
                &self.health,
                &clients.main,
                &self.args.namespaces,
            ))
        };
        let server = Server::start(ServerConfig {
            authentication_client: clients.authentication,
            authorization_client: clients.authorization.clone(),
            audiences: self.args.api_audiences,
            store_history: self.args.store_history,
            shutdown_delay: self.args.shutdown_delay_duration,
            shutdown_grace: self.args.shutdown_grace,
            replication,
            clock: Arc::clone(&self.clock),
            metrics: self.metrics.clone(),
            health: self.health.clone(),
            ..ServerConfig::new(
                clients.main.clone(),
                Arc::clone(&store),
                self.listener,
                certificate,
            )
        })
        .await?;
        let dropping =
            memory::drop_old_history(Arc::clone(server.cache()), Arc::clone(&self.clock));
        crate::controllers::spawn(&self.tasks, "history in memory", dropping);
        let authorizer =
            SubjectAccessReviewAuthorizer::new(clients.authorization, Arc::clone(&self.clock));
        let lease_api = LeaseApi::new(LeaseApiConfig {
            authorizer: Arc::new(authorizer),
            store,
            cache: Arc::clone(server.cache()),
            clock: self.clock,
            lookup: Arc::new(KubeLookup(clients.main.clone())),
            metrics: self.metrics,
            health: self.health.clone(),
            max_ttl: self.args.max_lease_ttl,
            limits: LeaseLimits {
                per_namespace: self.args.max_leases_per_namespace,
                per_pod: self.args.max_leases_per_pod,
            },
            ban_times: BanTimes {
                patience: self.args.lease_ban_after,
                first_cooldown: self.args.lease_cooldown,
            },
            namespaces: self.args.namespaces.clone(),
        })?;

        let namespaces = Arc::clone(&lease_api.context.namespaces);
        let watching = watches::watch_namespaces(clients.main.clone(), namespaces);
        crate::controllers::spawn(&self.tasks, "watch of namespaces", watching);

        // This comes before the server runs, so that a single replica handles no request before its restore.
        let leader = Leader {
            store: opened.store,
            has_encryption: self.args.store.encryption_provider_config.is_some(),
            cache: Arc::clone(server.cache()),
            context: lease_api.context.clone(),
            client: clients.main,
            health: self.health.clone(),
            tasks: self.tasks.clone(),
            leading,
        };
        match role {
            Role::OnlyReplica(watches) => leader.start(watches).await?,
            Role::Candidate(candidate) => leader.spawn_election(candidate, self.args.namespaces),
        }
        let usage = Arc::clone(&lease_api.context.usage);
        let server = server
            .configure(|service| lease_api.serve(service))
            .configure(admission::serve(&admission)?);
        let serving = Box::pin(server.run(stop.cancelled_owned()));
        self.tasks.spawn("lease API", async move {
            let served = serving.await;
            // The server has stopped, so the reports of its last requests are saved too.
            usage.save_at_stop().await;
            served
        });
        self.started.set_ready();
        Ok(())
    }

    /// Lets `lease-apiserver backup` read an embedded store while this process has it open.
    fn start_backup_socket(&self, opened: &TransformedStore) {
        if let StoreUrl::Redb(path) = &self.args.store.store {
            let store = Arc::clone(opened.inner());
            let clock = Arc::clone(&self.clock);
            let backups = backup::socket::serve(path.clone(), store, clock, self.tasks.shutdown());
            self.tasks.spawn_job("backups", backups);
        }
    }

    /// Prepares the leader election, if several replicas can use the store.
    async fn prepare_store_access(&self, opened: &OpenedStore) -> anyhow::Result<StoreAccess> {
        let unfenced: Arc<dyn Store> = Arc::<TransformedStore>::clone(&opened.store);
        if !opened.is_shared {
            return Ok(StoreAccess {
                store: unfenced,
                candidate: None,
                replication: None,
            });
        }
        let port = self.listener.local_addr()?.port();
        let (fenced, candidate, replication) =
            replication::prepare(&self.args, port, unfenced, &self.clock).await?;
        Ok(StoreAccess {
            store: fenced,
            candidate: Some(candidate),
            replication: Some(replication),
        })
    }

    /// Starts to watch the admission policies. Replicas that are not the leader do that too, so that they know the
    /// policies when they take over.
    fn start_admission(&self, client: &Client) -> anyhow::Result<Arc<ValidatingAdmission>> {
        let mode = if self.args.enforce_admission {
            Mode::AllRules
        } else {
            Mode::NamedRules
        };
        let clock = Arc::clone(&self.clock);
        let admission = ValidatingAdmission::new(
            client.clone(),
            LEASE_GROUP,
            mode,
            admission::PARAMS_REMEDY,
            clock,
            &self.metrics,
        )?;
        admission::add_checks(&self.health, &admission);
        let running = Arc::clone(&admission);
        crate::controllers::spawn(&self.tasks, "admission", async move { running.run().await });
        Ok(admission)
    }

    /// Returns the certificate of the flags, or one that the server manages. Returns `None` if the process stops before
    /// there is one.
    async fn prepare_certificate(
        &self,
        client: &Client,
    ) -> anyhow::Result<Option<Arc<ReloadingCertificate>>> {
        if let Some(certificate) = &self.certificate {
            return Ok(Some(Arc::clone(certificate)));
        }
        let clock = Arc::clone(&self.clock);
        let mut managed = ManagedCertificate::new(client.clone(), &self.args.cert_dir, clock);
        let ready = self
            .health
            .ready_flag("serving certificate", "not created yet");
        let stop = self.tasks.shutdown();
        let loaded = stop.run_until_cancelled(managed.load(&ready)).await;
        let Some(certificate) = loaded.transpose()? else {
            return Ok(None);
        };
        let running = stop.run_until_cancelled_owned(managed.run());
        self.tasks.spawn_job("serving certificate", async {
            running.await.unwrap_or_default();
        });
        Ok(Some(certificate))
    }

    /// Waits until the API server accepts all clients. Returns `None` if the process stops before.
    async fn connect(&self) -> anyhow::Result<Option<Clients>> {
        let requests = ApiRequests::register(&self.metrics)?;
        let ready = self
            .health
            .ready_flag("kube-apiserver", "not connected yet");
        let stop = self.tasks.shutdown();
        let client_for = async |kube: &KubeArgs| {
            let connection = connect(kube, &requests, &*self.clock, &ready, &stop).await;
            connection.map(|connection| connection.client)
        };
        let Some(main) = client_for(&self.args.kube).await else {
            return Ok(None);
        };
        let own_client_or_main = async |kubeconfig: &Option<PathBuf>| match kubeconfig {
            None => Some(main.clone()),
            Some(file) => {
                let kube = KubeArgs {
                    kubeconfig: Some(file.clone()),
                    context: None,
                };
                client_for(&kube).await
            },
        };
        let authentication = own_client_or_main(&self.args.authentication_kubeconfig).await;
        let authorization = own_client_or_main(&self.args.authorization_kubeconfig).await;
        let clients = authentication.zip(authorization);
        Ok(clients.map(|(authentication, authorization)| Clients {
            main,
            authentication,
            authorization,
        }))
    }
}

/// How this replica uses the store. `candidate` and `replication` are `None` if it has the store to itself.
struct StoreAccess {
    /// If replicas share the store, it is *fenced*: it accepts writes only while this replica is the leader.
    store: Arc<dyn Store>,
    candidate: Option<Candidate>,
    replication: Option<Replication>,
}

/// How this replica becomes the leader.
enum Role {
    /// It has the store to itself, so its watches list their objects while it reads the store.
    OnlyReplica(Watches),
    Candidate(Candidate),
}

/// One client per purpose. They may have the same identity.
struct Clients {
    main: Client,
    authentication: Client,
    authorization: Client,
}

/// What only the leader runs. A replica with a store of its own is always the leader.
struct Leader {
    /// The store without the fence, which the checks and the encryption at the start use.
    store: Arc<TransformedStore>,
    has_encryption: bool,
    cache: Arc<StoreCache>,
    context: ControllerContext,
    client: Client,
    health: Health,
    tasks: Spawner,
    leading: IntGauge,
}

impl Leader {
    /// Restores the leases, handles the events of the watches, and starts the controllers.
    async fn start(&self, watches: Watches) -> anyhow::Result<()> {
        data_format::check_and_record(&*self.store).await?;
        // Values are encrypted anew before the restore, because that changes the versions that the allocator
        // remembers. It reads the whole store, which is needless without keys.
        if self.has_encryption {
            let rewritten = self.store.rewrite_stale().await;
            let encrypted = rewritten.context("values cannot be encrypted as configured")?;
            if encrypted > 0 {
                tracing::info!(encrypted, "values were encrypted with the first key");
            }
        }
        self.cache
            .wait_until_fresh()
            .await
            .context("the store cannot be read")?;
        let restored = self.context.restore().await;
        restored.context("leases cannot be restored (for unreadable data, run the version that wrote it, or restore a backup: see docs/operate/store.md)")?;
        watches.deliver_to(self.context.clone());
        self.context.spawn(&self.tasks);
        let heartbeat = self.context.clone().run_heartbeat(self.client.clone());
        let heartbeat = self.tasks.shutdown().run_until_cancelled_owned(heartbeat);
        self.tasks.spawn_job("cluster heartbeat", async {
            heartbeat.await.unwrap_or(Ok(())) // None: the process stops.
        });
        self.leading.set(1);
        Ok(())
    }

    /// Runs [`Self::start_when_elected`] in the background.
    fn spawn_election(self, candidate: Candidate, namespaces: Vec<String>) {
        let tasks = self.tasks.clone();
        let elected = self
            .health
            .ready_flag("leader", "the leader is not known yet");
        let election = Box::pin(self.start_when_elected(candidate, elected, namespaces));
        let until_stop = tasks.shutdown().run_until_cancelled_owned(election);
        tasks.spawn_job("leader election", async {
            until_stop.await.unwrap_or(Ok(())) // None: the process stops.
        });
    }

    /// Starts when this replica is elected. The process stops when another replica takes over, because
    /// its state in memory is outdated then.
    async fn start_when_elected(
        self,
        candidate: Candidate,
        elected: ReadyFlag,
        namespaces: Vec<String>,
    ) -> anyhow::Result<()> {
        candidate.campaign(&elected).await;
        tracing::info!("this replica is the leader");
        let candidate = Arc::new(candidate);
        let elected_candidate = Arc::clone(&candidate);
        let closing = self.tasks.closing();
        // Heartbeats begin before the restore, so that no other replica takes over during a long one.
        self.tasks.spawn_closing("leadership", async move {
            tokio::select! {
                lost = candidate.lead() => Err(lost),
                () = closing.cancelled() => {
                    candidate.resign().await;
                    Ok(())
                },
            }
        });
        // The watches get a `Health` of their own at first, so that a replica that was ready as a follower stays ready
        // while they list their objects.
        let watch_health = Health::new();
        let watches = Watches::start(&self.tasks, &watch_health, &self.client, &namespaces);
        self.start(watches).await?;
        let clock = &self.context.clock;
        let give_up = clock.elapsed() + MAX_LIST_WAIT;
        while watch_health.ready().is_err() && clock.elapsed() < give_up {
            clock.sleep(WAIT_INTERVAL).await;
        }
        self.health
            .ready_check("watches", move || check(&watch_health));
        // Requests have waited since the election, and are handled from now on.
        elected_candidate.start_leading();
        elected.set_ready();
        Ok(())
    }
}
