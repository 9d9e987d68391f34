//! [`Cluster`] starts and stops a control plane, and gives tests its files, ports and processes.
//!
//! The start has three steps: create the folder and the CAs, write the certificates and kubeconfigs,
//! and start etcd, kube-apiserver and kube-controller-manager in this order. `access.rs` adds the
//! methods for clients and tokens, and `aggregation.rs` those for aggregated APIs.

use std::path::{Path, PathBuf};
use std::process::Command;

use k8s_openapi::api::core::v1::ServiceAccount;
use kube::{Api, Client};
use parking_lot::Mutex;

use crate::binaries::{Binaries, Binary};
use crate::components::{self, Layout};
use crate::error::{Error, Result};
use crate::kubeconfig::{Credential, build_kubeconfig};
use crate::options::Options;
use crate::pki::{self, Authority, CertPair};
use crate::ports::ReservedPort;
use crate::process::{Process, ProcessGroup};
use crate::settings;
use crate::wait::{DEADLINE, wait_for};

/// File name of the administrator's kubeconfig.
pub(crate) const KUBECONFIG: &str = "kubeconfig";
/// Folder of certificates and keys.
pub(crate) const PKI_FOLDER: &str = "pki";
/// Name of the cluster's CA.
pub(crate) const CA: &str = "ca";

/// A running control plane: etcd, kube-apiserver and kube-controller-manager, with RBAC, the
/// aggregator and the default admission plugins. It has no nodes, so Pods stay Pending.
///
/// All processes stop when this is dropped, and when the process that owns it ends, even by
/// SIGKILL. Data and logs are then deleted, unless a thread has panicked or `DEVCLUSTER_KEEP` is
/// set.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    /// Whether `dir` is a temporary folder, which is normally deleted at the end.
    temporary: bool,
    /// Whether the start has failed, so that the logs must stay.
    has_failed_to_start: bool,
    group: ProcessGroup,
    binaries: Binaries,
    ca: Authority,
    front_proxy_ca: Authority,
    front_proxy_client: CertPair,
    url: String,
    etcd_url: String,
    kubeconfig: PathBuf,
    processes: Vec<Process>,
    apiserver_port: u16,
    /// The ports that stay reserved while the cluster lives.
    ports: Mutex<Vec<ReservedPort>>,
}

/// The commands that start the components of a control plane.
struct Commands {
    etcd: Command,
    apiserver: Command,
    controller_manager: Command,
}

impl Cluster {
    /// Starts a control plane and waits until it is ready. The first use downloads or builds the
    /// binaries, which takes minutes.
    pub async fn start(options: Options) -> Result<Self> {
        let mut cluster = Self::prepare(&options).await?;
        let started = cluster.start_control_plane(&options).await;
        // The error may refer to a log, so keep it.
        cluster.has_failed_to_start = started.is_err();
        started.map(|()| cluster)
    }

    /// Gets the binaries, and creates the folder, the CAs and the process group. It starts no
    /// component.
    async fn prepare(options: &Options) -> Result<Self> {
        let binaries = ensure(Binary::OF_CLUSTER.to_vec()).await?;
        let temporary = options.dir.is_none();
        let dir = match &options.dir {
            Some(dir) => dir.clone(),
            None => temporary_folder()?,
        };
        let pki_dir = dir.join(PKI_FOLDER);
        create_private_folder(&pki_dir)?;
        let ca = Authority::load_or_create(&pki_dir, CA)?;
        let front_proxy_ca = Authority::load_or_create(&pki_dir, "front-proxy-ca")?;
        let front_proxy_client = front_proxy_ca.client(crate::FRONT_PROXY_NAME, &[])?;
        // If this process is killed, `drop` does not run, and the group deletes the folder instead.
        let remove = (temporary && !settings::keep_data()).then_some(dir.as_path());
        let group = ProcessGroup::start(&dir.join("logs"), remove)?;
        let port = ReservedPort::reserve_again(&dir.join("port"))?;
        let etcd = ReservedPort::reserve()?;
        Ok(Self {
            url: format!("https://127.0.0.1:{}", port.number()),
            etcd_url: options.etcd_url(etcd.number()),
            kubeconfig: dir.join(KUBECONFIG),
            dir,
            temporary,
            has_failed_to_start: false,
            group,
            binaries,
            ca,
            front_proxy_ca,
            front_proxy_client,
            processes: Vec::new(),
            apiserver_port: port.number(),
            ports: Mutex::new(vec![port, etcd]),
        })
    }

    /// Starts the three components, and waits for them.
    async fn start_control_plane(&mut self, options: &Options) -> Result<()> {
        let commands = self.configure_components(options)?;
        self.processes.push(self.spawn("etcd", commands.etcd)?);
        self.processes
            .push(self.spawn("kube-apiserver", commands.apiserver)?);
        // This reads the administrator's kubeconfig, which `configure_components` has written.
        let client = self.client().await?;
        let starting = self.start_controller_manager(&client, commands.controller_manager);
        let Ok(started) = tokio::time::timeout(DEADLINE, starting).await else {
            return Err(Error::Timeout {
                what: "the control plane".to_owned(),
                waited: DEADLINE,
                detail: format!(": see {}", self.group.log_folder().display()),
            });
        };
        self.processes.push(started?);
        Ok(())
    }

    /// Starts kube-controller-manager once kube-apiserver is ready, and waits until its controllers work.
    async fn start_controller_manager(&self, client: &Client, command: Command) -> Result<Process> {
        // The controller manager exits if the API server is not ready within ten seconds.
        self.wait_for_apiserver(client).await?;
        let manager = self.spawn("kube-controller-manager", command)?;
        self.wait_for_controllers(client, &manager).await?;
        Ok(manager)
    }

    /// Writes the certificates and kubeconfigs, reserves the remaining ports, and returns the commands that use them.
    fn configure_components(&self, options: &Options) -> Result<Commands> {
        let pki_dir = self.pki_folder();
        let serving = self
            .ca
            .serving(&[
                "kubernetes.default.svc",
                "kubernetes.default",
                "kubernetes",
                "localhost",
                "127.0.0.1",
                components::FIRST_SERVICE_IP,
            ])?
            .write(&pki_dir, "apiserver")?;
        let front_proxy_client = self
            .front_proxy_client
            .write(&pki_dir, "front-proxy-client")?;
        let service_account = pki::service_account_key(&pki_dir)?;
        let admin = self.ca.client("kubernetes-admin", &["system:masters"])?;
        self.write_kubeconfig(
            KUBECONFIG,
            "kubernetes-admin",
            &Credential::Certificate(&admin),
            "default",
        )?;
        let manager_identity = self.ca.client("system:kube-controller-manager", &[])?;
        let manager_kubeconfig = self.write_kubeconfig(
            "kube-controller-manager.kubeconfig",
            "system:kube-controller-manager",
            &Credential::Certificate(&manager_identity),
            "default",
        )?;
        let layout = Layout {
            pki: &pki_dir,
            etcd_data: &self.dir.join("etcd"),
            etcd_url: &self.etcd_url,
            etcd_peer_url: &options.etcd_url(self.free_port()?),
            serving: &serving,
            front_proxy_client: &front_proxy_client,
            service_account: &service_account,
            controller_manager_kubeconfig: &manager_kubeconfig,
            controller_manager_port: self.free_port()?,
            port: self.port(),
        };

        let mut etcd = self.command(Binary::Etcd)?;
        etcd.args(components::etcd_args(&layout));
        if !options.durable {
            etcd.arg("--unsafe-no-fsync");
        }
        let mut apiserver = self.command(Binary::KubeApiserver)?;
        apiserver
            .args(components::apiserver_args(&layout))
            .args(&options.apiserver_args);
        if options.private_etcd {
            components::require_etcd_certificate(&pki_dir, &mut etcd, &mut apiserver)?;
        }
        let mut controller_manager = self.command(Binary::KubeControllerManager)?;
        controller_manager
            .args(components::controller_manager_args(&layout))
            .args(&options.controller_manager_args)
            .envs(options.controller_manager_env.iter().cloned());

        Ok(Commands {
            etcd,
            apiserver,
            controller_manager,
        })
    }

    async fn wait_for_apiserver(&self, client: &Client) -> Result<()> {
        wait_for("kube-apiserver to be ready", DEADLINE, async || {
            self.check_running()?;
            let request = http_get("/readyz")?;
            let is_ready = client
                .request_text(request)
                .await
                .is_ok_and(|answer| answer == "ok");
            Ok(is_ready.then_some(()))
        })
        .await
    }

    /// Waits for the ServiceAccount `default`, which a controller creates.
    async fn wait_for_controllers(&self, client: &Client, manager: &Process) -> Result<()> {
        let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "default");
        wait_for(
            "kube-controller-manager to make the default ServiceAccount",
            DEADLINE,
            async || {
                self.check_running()?;
                manager.check_running()?;
                Ok(accounts.get("default").await.ok().map(drop))
            },
        )
        .await
    }

    /// Returns an error with the end of the log if a component has exited.
    pub fn check_running(&self) -> Result<()> {
        self.processes.iter().try_for_each(Process::check_running)
    }

    /// The folder of the cluster. It has `kubeconfig`, `pki/`, `logs/` and `etcd/`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The folder of certificates and keys, such as `ca.crt`, `front-proxy-ca.crt` and
    /// `front-proxy-client.key`.
    pub fn pki_folder(&self) -> PathBuf {
        self.dir.join(PKI_FOLDER)
    }

    /// The folder with a `<name>.log` for each process.
    pub fn log_folder(&self) -> &Path {
        self.group.log_folder()
    }

    /// URL of kube-apiserver.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// URL of etcd, which requires no authentication without [`Options::private_etcd`].
    pub fn etcd_url(&self) -> &str {
        &self.etcd_url
    }

    /// The port of kube-apiserver.
    pub(crate) fn port(&self) -> u16 {
        self.apiserver_port
    }

    /// Kubeconfig of an administrator (group `system:masters`).
    pub fn kubeconfig_path(&self) -> &Path {
        &self.kubeconfig
    }

    /// CA of clients and servers.
    pub fn client_ca(&self) -> &Authority {
        &self.ca
    }

    /// CA of front proxies (`requestheader-client-ca-file`).
    pub fn request_header_ca(&self) -> &Authority {
        &self.front_proxy_ca
    }

    /// The client certificate that kube-apiserver uses for aggregated APIs. With it, a test can act
    /// as the aggregator and set the `X-Remote-*` headers.
    pub fn front_proxy_client(&self) -> &CertPair {
        &self.front_proxy_client
    }

    /// Reserves a loopback port as long as this cluster lives.
    pub fn free_port(&self) -> Result<u16> {
        let port = ReservedPort::reserve()?;
        let number = port.number();
        self.ports.lock().push(port);
        Ok(number)
    }

    pub fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// Finds a component by name, such as `kube-apiserver`.
    pub fn process(&self, name: &str) -> Option<&Process> {
        self.processes.iter().find(|process| process.name() == name)
    }

    pub fn group(&self) -> &ProcessGroup {
        &self.group
    }

    /// Starts another program that ends with the cluster. Its output goes to `logs/<name>.log` and
    /// is printed when a test panics.
    pub fn spawn(&self, name: &str, command: Command) -> Result<Process> {
        self.group.spawn(name, command)
    }

    pub(crate) fn command(&self, binary: Binary) -> Result<Command> {
        self.path_of(binary).map(Command::new)
    }

    /// The path of kubectl. Use [`Self::kubectl_as`] unless you need other environment variables.
    pub fn kubectl_path(&self) -> Result<&Path> {
        self.path_of(Binary::Kubectl)
    }

    fn path_of(&self, binary: Binary) -> Result<&Path> {
        self.binaries.get(binary).ok_or_else(|| Error::Spawn {
            name: binary.name().to_owned(),
            source: std::io::ErrorKind::NotFound.into(),
        })
    }

    pub(crate) fn write_kubeconfig(
        &self,
        file: &str,
        user: &str,
        credential: &Credential<'_>,
        namespace: &str,
    ) -> Result<PathBuf> {
        let path = self.dir.join(file);
        let text = build_kubeconfig(&self.url, self.ca.pem(), user, credential, namespace);
        pki::write_file(&path, &text)?;
        Ok(path)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.group.end();
        if !self.temporary {
            return;
        }
        if self.has_failed_to_start || std::thread::panicking() || settings::keep_data() {
            report_kept(&self.dir);
        } else if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove the data of a cluster");
        }
    }
}

#[expect(
    clippy::print_stderr,
    reason = "whoever reads the failure of a test needs the path"
)]
fn report_kept(dir: &Path) {
    eprintln!("devcluster: data and logs are kept in {}", dir.display());
}

/// Calls [`Binaries::ensure`] without blocking the runtime.
pub(crate) async fn ensure(wanted: Vec<Binary>) -> Result<Binaries> {
    match tokio::task::spawn_blocking(move || Binaries::ensure(&wanted)).await {
        Ok(found) => found,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

pub(crate) fn http_get(path: &str) -> Result<http::Request<Vec<u8>>> {
    http::Request::get(path)
        .body(Vec::new())
        .map_err(|error| Error::api(format!("ask for {path}"))(kube::Error::HttpError(error)))
}

fn temporary_folder() -> Result<PathBuf> {
    tempfile::Builder::new()
        .prefix("devcluster-")
        .tempdir()
        .map(tempfile::TempDir::keep)
        .map_err(Error::file("create a folder in", std::env::temp_dir()))
}

fn create_private_folder(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(Error::file("create", path))
}
