//! Starts, restarts and stops the containers of a pod, and computes its status.
//!
//! The node polls its pods. It calls [`RunningPod::prepare`] once, then [`RunningPod::update`] in
//! each round, and after the pod's deletion [`RunningPod::stop`] until that returns `true`. No call
//! waits for a process. Unlike with a kubelet, a failed liveness probe restarts nothing, and only
//! makes the container unready.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::container::build_command;
use super::network::PodNetwork;
use super::volumes::{self, Volumes};
use super::{NAME, hosts, probe};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::process::Process;
use nix::sys::signal::Signal;

/// The shortest time between two starts of a container.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct RunningPod {
    network: PodNetwork,
    volumes: Volumes,
    folder: PathBuf,
    /// Its containers in the order of their start, so the sidecars come first.
    containers: Vec<RunningContainer>,
    /// When its processes are killed. This is set once the pod is being stopped.
    kill_at: Option<Instant>,
    /// The status that the node has written last. The node sets it, and skips writes that change nothing.
    pub(super) reported: Option<Value>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// An init container that keeps running. The later containers wait until it has started.
    Sidecar,
    Main,
}

/// A container, which passes through these states:
///
/// - Without a `process`, it does not run. [`RunningPod::update`] starts it.
/// - With a `process`, it is starting, until its startup probe succeeds and sets `is_started`.
/// - From then on, its liveness and readiness probes decide `is_ready`. An exit leads back to the first state.
struct RunningContainer {
    spec: Container,
    role: Role,
    process: Option<Process>,
    last_start: Option<Instant>,
    starts: u32,
    /// Whether the startup probe has succeeded since the start.
    is_started: bool,
    is_ready: bool,
}

impl RunningPod {
    /// Creates the pod's network and volumes. Its address comes from `number`, which must be
    /// unique.
    pub(super) async fn prepare(
        cluster: &Cluster,
        client: &Client,
        pod: &Pod,
        number: u16,
    ) -> Result<Self> {
        let folder = cluster.dir().join("pods").join(pod.name_any());
        let volume_folder = folder.join("volumes");
        let volumes = Box::pin(volumes::create(cluster, client, pod, &volume_folder)).await?;
        let spec = pod.spec.clone().unwrap_or_default();
        let sidecars = spec
            .init_containers
            .into_iter()
            .flatten()
            .map(|container| RunningContainer::new(container, Role::Sidecar));
        let others = spec
            .containers
            .into_iter()
            .map(|container| RunningContainer::new(container, Role::Main));
        let containers: Vec<_> = sidecars.chain(others).collect();
        for container in &containers {
            let policy = container.spec.restart_policy.as_deref();
            if container.role == Role::Sidecar && policy != Some("Always") {
                return Err(Error::Pod {
                    container: container.spec.name.clone(),
                    problem: "init containers are not supported, except sidecars".to_owned(),
                });
            }
        }
        Ok(Self {
            network: PodNetwork::create(number)?,
            volumes,
            folder,
            containers,
            kill_at: None,
            reported: None,
        })
    }

    /// Starts containers that do not run, and probes the others. Returns the status of the pod.
    pub(super) async fn update(
        &mut self,
        cluster: &Cluster,
        programs: &Path,
        pod: &Pod,
    ) -> Result<Value> {
        for running in &mut self.containers {
            running.notice_exit()?;
            if running.needs_start() {
                let root = self.folder.join(format!("{}-root", running.spec.name));
                std::fs::create_dir_all(&root).map_err(Error::file("create", &root))?;
                let mut command = build_command(
                    pod,
                    &running.spec,
                    &self.network,
                    &self.volumes,
                    programs,
                    &hosts::file(cluster),
                    &root,
                )?;
                command.env(
                    "KUBERNETES_SERVICE_HOST",
                    crate::components::FIRST_SERVICE_IP,
                );
                command.env("KUBERNETES_SERVICE_PORT", cluster.port().to_string());
                let name = format!("{}-{}", pod.name_any(), running.spec.name);
                running.process = Some(cluster.spawn(&name, command)?);
                running.last_start = Some(Instant::now());
                running.starts += 1;
            }
            running.update_from_probes(&self.network).await;
            // The later containers wait until this sidecar has started.
            if running.role == Role::Sidecar && !running.is_started {
                break;
            }
        }
        Ok(self.status())
    }

    /// Sends SIGTERM at the first call, and SIGKILL at calls after the grace period. Returns whether all
    /// processes have ended.
    pub(super) fn stop(&mut self) -> Result<bool> {
        const GRACE: Duration = Duration::from_secs(30);
        let processes = || self.containers.iter().filter_map(|c| c.process.as_ref());
        let Some(kill_at) = self.kill_at else {
            for process in processes() {
                process.signal(Signal::SIGTERM)?;
            }
            self.kill_at = Some(Instant::now() + GRACE);
            return Ok(false);
        };
        let mut all_ended = true;
        for process in processes() {
            if process.exit_status()?.is_none() {
                all_ended = false;
                if Instant::now() > kill_at {
                    process.signal(Signal::SIGKILL)?;
                }
            }
        }
        Ok(all_ended)
    }

    fn status(&self) -> Value {
        let is_ready = self.containers.iter().all(|container| container.is_ready);
        let ready = if is_ready { "True" } else { "False" };
        let statuses = |role: Role| -> Vec<Value> {
            self.containers
                .iter()
                .filter(|container| container.role == role)
                .map(RunningContainer::status)
                .collect()
        };
        let condition = |name: &str, status: &str| json!({"type": name, "status": status});
        json!({
            "phase": "Running",
            "message": null,
            "hostIP": "10.244.0.1",
            "podIP": self.network.address,
            "podIPs": [{"ip": self.network.address}],
            "conditions": [
                condition("PodScheduled", "True"),
                condition("Initialized", "True"),
                condition("ContainersReady", ready),
                condition("Ready", ready),
            ],
            "initContainerStatuses": statuses(Role::Sidecar),
            "containerStatuses": statuses(Role::Main),
        })
    }
}

impl RunningContainer {
    fn new(spec: Container, role: Role) -> Self {
        Self {
            spec,
            role,
            process: None,
            last_start: None,
            starts: 0,
            is_started: false,
            is_ready: false,
        }
    }

    /// Forgets the process if it has exited.
    fn notice_exit(&mut self) -> Result<()> {
        if let Some(process) = &self.process
            && process.exit_status()?.is_some()
        {
            self.process = None;
            self.is_started = false;
        }
        Ok(())
    }

    /// Whether the container does not run, and was not started just now.
    fn needs_start(&self) -> bool {
        let has_paused = |at: Instant| at.elapsed() > RESTART_PAUSE;
        self.process.is_none() && self.last_start.is_none_or(has_paused)
    }

    /// Runs the probes that are due in the present state, and sets `is_started` and `is_ready`.
    async fn update_from_probes(&mut self, network: &PodNetwork) {
        let container = &self.spec;
        let address = network.address;
        let is_running = self.process.is_some();
        if is_running && !self.is_started {
            let probe = container.startup_probe.as_ref();
            self.is_started = probe::succeeds(probe, container, address).await;
        }
        if !is_running || !self.is_started {
            self.is_ready = false;
            return;
        }
        let is_alive = probe::succeeds(container.liveness_probe.as_ref(), container, address).await;
        self.is_ready = is_alive
            && probe::succeeds(container.readiness_probe.as_ref(), container, address).await;
    }

    fn status(&self) -> Value {
        json!({
            "name": self.spec.name,
            "image": self.spec.image,
            "imageID": "",
            "ready": self.is_ready,
            "started": self.is_started,
            "restartCount": self.starts.saturating_sub(1),
            "state": {"running": {}},
            "containerID": format!("process://{NAME}/{}", self.starts),
        })
    }
}
