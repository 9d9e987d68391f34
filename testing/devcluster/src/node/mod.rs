//! Runs the pods of a [`Cluster`] as processes, as a kubelet does with containers.
//!
//! A process gets what its pod has, and nothing else: arguments, environment, volumes, ServiceAccount token, user and a
//! read-only root. Each pod has an IP address of its own. The image only decides which programs exist: those of the
//! system, and those in a folder. Memory and CPU are not limited.
//!
//! This needs mounts and network interfaces that other programs must not see. So run the whole test with
//! [`isolated`].

mod container;
mod environment;
mod hosts;
mod network;
mod pod;
mod probe;
mod volumes;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node as NodeObject, Pod};
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::options::Options;
use pod::RunningPod;

const NAME: &str = "node-0";
/// The pause between two updates of all pods.
const INTERVAL: Duration = Duration::from_millis(200);

/// Prepares a command that runs a program in network and mount namespaces of its own. An ordinary user also gets a user
/// namespace, and is root there.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    if !std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        command.arg("--map-root-user");
    }
    // `ip netns` keeps its namespaces in /run.
    let script = r#"mount -t tmpfs tmpfs /run && ip link set lo up && exec "$0" "$@""#;
    command.args(["--net", "--mount", "--propagation=private"]);
    command.args(["sh", "-c", script]).arg(program);
    command
}

/// Whether this is the user namespace of an ordinary user. It has one user and one group, who own all files of the pods.
fn has_single_user() -> bool {
    std::fs::read_to_string("/proc/self/setgroups").is_ok_and(|text| text.trim() == "deny")
}

/// A node of a cluster. It stops when this is dropped, and its processes stop with the cluster.
#[derive(Debug)]
pub struct Node {
    running: JoinHandle<()>,
}

impl Node {
    /// Options for a cluster whose API server and pods reach each other.
    pub fn cluster_options() -> Options {
        Options::default()
            .apiserver_arg("--bind-address=0.0.0.0")
            .apiserver_arg("--enable-aggregator-routing=true")
    }

    /// Starts a node that runs all pods. Their containers have the programs in `programs` in /usr/local/bin. Needs a
    /// runtime with several threads.
    pub async fn start(cluster: Arc<Cluster>, programs: &Path) -> Result<Self> {
        network::create_bridge()?;
        let client = cluster.client().await?;
        let node = NodeObject {
            metadata: ObjectMeta {
                name: Some(NAME.to_owned()),
                ..ObjectMeta::default()
            },
            ..NodeObject::default()
        };
        Api::all(client.clone())
            .create(&PostParams::default(), &node)
            .await
            .map_err(Error::api("create a node"))?;
        let mut kubelet = Kubelet {
            cluster,
            client,
            programs: programs.to_owned(),
            pods: HashMap::new(),
            started: 0,
        };
        let running = tokio::spawn(async move {
            loop {
                if let Err(error) = kubelet.update_all().await {
                    tracing::warn!(%error, "cannot update the pods");
                }
                tokio::time::sleep(INTERVAL).await;
            }
        });
        Ok(Self { running })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.running.abort();
    }
}

/// Does the work of both the scheduler and the kubelet, by polling all pods.
struct Kubelet {
    cluster: Arc<Cluster>,
    client: Client,
    programs: PathBuf,
    /// The pods that have been started, by their UID.
    pods: HashMap<String, RunningPod>,
    /// Number of pods that have been started.
    started: u16,
}

impl Kubelet {
    async fn update_all(&mut self) -> Result<()> {
        let all: Api<Pod> = Api::all(self.client.clone());
        let pods = all
            .list(&ListParams::default())
            .await
            .map_err(Error::api("list the pods"))?
            .items;
        hosts::update(&self.cluster, &self.client, &pods).await?;
        for pod in pods {
            let api = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
            let updated = match pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) {
                None => bind(&api, &pod).await,
                Some(_) => self.update(&api, &pod).await,
            };
            if let Err(error) = updated {
                let message = format!("{error}: {:?}", std::error::Error::source(&error));
                write_status(&api, &pod, json!({"message": message})).await?;
            }
        }
        Ok(())
    }

    /// Starts, probes or stops the containers of one pod, and writes its status if that has
    /// changed.
    async fn update(&mut self, api: &Api<Pod>, pod: &Pod) -> Result<()> {
        let uid = pod.uid().unwrap_or_default();
        if pod.metadata.deletion_timestamp.is_some() {
            let has_ended = match self.pods.get_mut(&uid) {
                Some(running) => running.stop()?,
                None => true,
            };
            if has_ended {
                self.pods.remove(&uid);
                return remove(api, pod).await;
            }
            return Ok(());
        }
        if !self.pods.contains_key(&uid) {
            self.started += 1;
            let prepared =
                RunningPod::prepare(&self.cluster, &self.client, pod, self.started).await?;
            self.pods.insert(uid.clone(), prepared);
        }
        let Some(running) = self.pods.get_mut(&uid) else {
            return Ok(());
        };
        let status = running.update(&self.cluster, &self.programs, pod).await?;
        if running.reported.as_ref() != Some(&status) {
            write_status(api, pod, status.clone()).await?;
            running.reported = Some(status);
        }
        Ok(())
    }
}

/// Assigns a pod to this node, as the scheduler would.
async fn bind(api: &Api<Pod>, pod: &Pod) -> Result<()> {
    let name = pod.name_any();
    let binding = json!({
        "apiVersion": "v1", "kind": "Binding",
        "metadata": {"name": name}, "target": {"apiVersion": "v1", "kind": "Node", "name": NAME},
    });
    let params = PostParams::default();
    api.create_subresource("binding", &name, &params, &binding)
        .await
        .map(|_: Value| ())
        .map_err(Error::api(format!("bind pod {name}")))
}

async fn write_status(api: &Api<Pod>, pod: &Pod, status: Value) -> Result<()> {
    let name = pod.name_any();
    let patch = Patch::Merge(json!({"status": status}));
    let patched = api
        .patch_status(&name, &PatchParams::default(), &patch)
        .await;
    match patched {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        other => other
            .map(drop)
            .map_err(Error::api(format!("write the status of pod {name}"))),
    }
}

async fn remove(api: &Api<Pod>, pod: &Pod) -> Result<()> {
    let name = pod.name_any();
    let deleted = api
        .delete(&name, &kube::api::DeleteParams::default().grace_period(0))
        .await;
    match deleted {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        other => other
            .map(drop)
            .map_err(Error::api(format!("delete pod {name}"))),
    }
}
