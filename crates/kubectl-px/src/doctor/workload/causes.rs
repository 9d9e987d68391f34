//! Names what keeps the pods of a server from running, each cause with its remedy. This module
//! sends no requests.
//!
//! The scheduler gives its reasons only as text, so some remedies depend on its words. The findings
//! always quote it, and so stay right if a later version uses other words.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use runtime_kit::shell;

use super::{Workload, condition, has_condition, has_flag, is_ready};
use crate::finding::{Finding, Level, Remedy};

/// The reasons with which the kubelet lets a container wait for its image.
const IMAGE_REASONS: [&str; 5] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "ImageInspectError",
    "InvalidImageName",
];
/// If a deleted pod outlasts its grace period by this much, no kubelet is ending it.
const OVERDUE: SignedDuration = SignedDuration::from_mins(1);
/// A container that runs again is judged by its last crash only if that is more recent than this.
const RECENT_CRASH: SignedDuration = SignedDuration::from_mins(10);
const MAINTENANCE_VARIABLE: &str = "LEASE_APISERVER_MAINTENANCE";
const PINNED_VOLUME: &str = "docs/operate/runbook.md#if-the-volume-cannot-move";

impl Workload {
    /// Returns no finding if nothing is wrong with the pods. Of several pods that have the same
    /// remedy, it names the first.
    pub(super) fn causes(&self, now: Timestamp) -> Vec<Finding> {
        let mut findings: Vec<_> = self.check_deployment().into_iter().collect();
        // Kubernetes keeps a pod that has ended, such as an evicted one, beside its successor.
        let has_live_pod = !self.pods.iter().all(has_ended);
        let is_explained = !findings.is_empty();
        for pod in &self.pods {
            if !has_ended(pod) {
                findings.extend(self.check_pod(pod, now));
            } else if !has_live_pod && !is_explained {
                findings.push(self.ended_pod(pod));
            }
        }
        if findings.is_empty() && self.pods.is_empty() {
            findings.push(self.no_pod());
        }
        let mut remedies = BTreeSet::new();
        findings.retain(|finding| remedies.insert(finding.remedy.clone()));
        findings
    }

    pub(super) fn failure(&self, message: String, remedy: impl Into<Remedy>) -> Finding {
        Finding::new(Level::Fail, self.server, message).remedy(remedy)
    }

    /// A command of kubectl in the namespace of the server.
    pub(super) fn kubectl(&self, arguments: &str) -> String {
        format!("kubectl {arguments} -n {}", shell::word(&self.namespace))
    }

    /// A command of kubectl for all pods of the server.
    pub(super) fn kubectl_for_pods(&self, arguments: &str) -> String {
        let server = self.server;
        self.kubectl(&format!("{arguments} -l app.kubernetes.io/name={server}"))
    }

    fn describe_pods(&self, advice: &str) -> Remedy {
        Remedy::run(advice, self.kubectl_for_pods("describe pods"))
    }

    fn deployment(&self) -> Option<&Deployment> {
        let mut deployments = self.deployments.iter().flatten();
        deployments.find(|deployment| deployment.name_any() == self.server)
    }

    fn check_deployment(&self) -> Option<Finding> {
        let server = self.server;
        let deployment = self.deployment()?;
        if deployment.spec.as_ref()?.replicas == Some(0) {
            let scale = self.kubectl(&format!("scale deployment {server} --replicas=1"));
            let remedy = Remedy::run("unless somebody is working on it, start it again", scale);
            return Some(self.failure("its Deployment has 0 replicas".to_owned(), remedy));
        }
        let mut conditions = deployment.status.as_ref()?.conditions.iter().flatten();
        let refusal = conditions.find(|it| it.type_ == "ReplicaFailure" && it.status == "True")?;
        let refusal = refusal.message.as_deref().unwrap_or_default();
        let remedy = if refusal.contains(" quota: ") {
            let advice = "raise the quota, or give the pod the resources that it asks for";
            Remedy::run(advice, self.kubectl("describe resourcequotas"))
        } else {
            Remedy::from(
                "change what the message names, either in the cluster or in the chart's values",
            )
        };
        Some(self.failure(format!("Kubernetes refuses its pod: {refusal}"), remedy))
    }

    fn no_pod(&self) -> Finding {
        let server = self.server;
        let namespace = &self.namespace;
        if self.deployments.is_some() && self.deployment().is_none() {
            return self.failure(
                format!("it has no Deployment and no pod in namespace {namespace}"),
                "install it as in docs/start/install.md, or name its namespace with --operator-namespace. \
                 If it runs outside the cluster, as in the demo, start it again",
            );
        }
        let describe = self.kubectl(&format!("describe deployment {server}"));
        let remedy = Remedy::run("see why its Deployment creates none", describe);
        self.failure(format!("it has no pod in namespace {namespace}"), remedy)
    }

    fn ended_pod(&self, pod: &Pod) -> Finding {
        let status = pod.status.as_ref();
        let reason = status.and_then(|status| status.message.as_deref());
        let message = format!(
            "pod {} has ended, and has no successor yet: {}",
            pod.name_any(),
            reason.unwrap_or("its containers have stopped")
        );
        self.failure(message, self.describe_pods("if no new pod comes, see why"))
    }

    fn check_pod(&self, pod: &Pod, now: Timestamp) -> Option<Finding> {
        let name = pod.name_any();
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        if let Some(node) = node
            && is_on_dead_node(pod, now)
        {
            let advice = "bring the node back. If that is not possible, follow \
                docs/operate/runbook.md#if-a-node-has-died. This shows its state";
            let remedy = Remedy::run(
                advice,
                format!("kubectl describe node {}", shell::word(node)),
            );
            let message = format!("node {node} does not answer, so its pod {name} is lost");
            return Some(self.failure(message, remedy));
        }
        if is_ready(pod) {
            return is_in_maintenance(pod).then(|| self.maintenance(&name));
        }
        if pod.metadata.deletion_timestamp.is_some() {
            let remedy = "wait a minute, and run the doctor again";
            return Some(self.failure(format!("pod {name} is shutting down"), remedy));
        }
        if node.is_none() {
            return Some(
                self.check_claims(pod)
                    .unwrap_or_else(|| self.unscheduled(pod)),
            );
        }
        let status = pod.status.as_ref();
        let sidecars = status.and_then(|status| status.init_container_statuses.as_ref());
        let others = status.and_then(|status| status.container_statuses.as_ref());
        let containers = sidecars.into_iter().chain(others).flatten();
        let mut unready = containers.filter(|container| !container.ready);
        let failure = unready.find_map(|container| self.check_container(&name, container, now));
        Some(failure.unwrap_or_else(|| self.not_started(pod)))
    }

    fn maintenance(&self, pod: &str) -> Finding {
        let server = self.server;
        let advice =
            "when the work on its store is done, remove the flag --maintenance or the variable";
        let unset = self.kubectl(&format!(
            "set env deployment/{server} {MAINTENANCE_VARIABLE}-"
        ));
        let message = format!("pod {pod} is in maintenance mode, in which it serves no leases");
        self.failure(message, Remedy::run(advice, unset))
    }

    fn check_claims(&self, pod: &Pod) -> Option<Finding> {
        let volumes = pod.spec.as_ref()?.volumes.iter().flatten();
        let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        claims.find_map(|claim| self.check_claim(&claim.claim_name))
    }

    fn check_claim(&self, name: &str) -> Option<Finding> {
        let mut claims = self.claims.as_ref()?.iter();
        let replace = format!(
            "the store is lost with its volume. {PINNED_VOLUME} says how to get a new claim, and how to restore a backup"
        );
        let Some(claim) = claims.find(|claim| claim.name_any() == name) else {
            let remedy = format!(
                "run `helm upgrade` or apply your manifest, which creates it with an empty store. Read {PINNED_VOLUME} first"
            );
            let message = format!("its PersistentVolumeClaim {name} does not exist");
            return Some(self.failure(message, remedy));
        };
        if claim.metadata.deletion_timestamp.is_some() {
            let message = format!("its PersistentVolumeClaim {name} is being deleted");
            return Some(self.failure(message, replace));
        }
        let phase = claim.status.as_ref().and_then(|it| it.phase.as_deref());
        match phase {
            Some("Bound") => return None,
            Some("Lost") => {
                let message = format!("the volume of its PersistentVolumeClaim {name} is gone");
                return Some(self.failure(message, replace));
            },
            _ => {},
        }
        // A warning says more than the note that the claim waits for its provisioner.
        let events = self.events_of(claim.uid());
        let event = events.max_by_key(|event| (is_warning(event), last_seen(event)))?;
        // Such a claim waits for the scheduler, which has the reason.
        if event.reason.as_deref() == Some("WaitForFirstConsumer") {
            return None;
        }
        let reason = event.message.as_deref().unwrap_or_default();
        let advice = "it needs a StorageClass that exists, and whose provisioner runs. To choose another, \
            delete the claim, which has no data yet, and set leaseApiserver.volume.storageClassName. This lists them";
        Some(self.failure(
            format!("its PersistentVolumeClaim {name} gets no volume: {reason}"),
            Remedy::run(advice, "kubectl get storageclasses"),
        ))
    }

    fn unscheduled(&self, pod: &Pod) -> Finding {
        let name = pod.name_any();
        let Some(reasons) = condition(pod, "PodScheduled").and_then(|it| it.message.as_deref())
        else {
            let remedy = "if this lasts, check that the cluster's scheduler runs";
            return self.failure(format!("pod {name} has not been scheduled yet"), remedy);
        };
        // The first words are those since Kubernetes 1.33.
        let is_pinned = reasons.contains("PersistentVolume's node affinity")
            || reasons.contains("volume node affinity conflict");
        let has_cordoned_node = reasons.contains("were unschedulable");
        let advice = match (is_pinned, has_cordoned_node) {
            (true, true) => format!(
                "its volume cannot leave its node or zone. If you have drained that node, bring it back with \
                 kubectl uncordon. Otherwise follow {PINNED_VOLUME}"
            ),
            (true, false) => format!(
                "its volume cannot leave its node or zone, so bring that node back. \
                 If it is gone for good, follow {PINNED_VOLUME}"
            ),
            (false, true) => {
                "bring a drained node back with kubectl uncordon, or add a node".to_owned()
            },
            (false, false) => {
                "add a node that suits the pod, or change resources, nodeSelector, affinity or \
                tolerations in the chart's values"
                    .to_owned()
            },
        };
        let remedy = Remedy::run(
            format!("{advice}. This lists the nodes"),
            "kubectl get nodes",
        );
        self.failure(format!("pod {name} cannot be scheduled: {reasons}"), remedy)
    }

    /// Returns `None` for a container that is merely starting.
    fn check_container(
        &self,
        pod: &str,
        container: &ContainerStatus,
        now: Timestamp,
    ) -> Option<Finding> {
        let state = container.state.as_ref()?;
        let waiting = state.waiting.as_ref();
        let reason = waiting
            .and_then(|it| it.reason.as_deref())
            .unwrap_or_default();
        let message = waiting
            .and_then(|it| it.message.as_deref())
            .unwrap_or_default();
        if IMAGE_REASONS.contains(&reason) {
            let image = &container.image;
            return Some(self.failure(
                format!("pod {pod} cannot get the image {image}: {reason}: {message}"),
                "push the image, or correct image.repository, image.tag and imagePullSecrets in the chart's values. \
                 See docs/start/install.md#build-the-image",
            ));
        }
        if matches!(
            reason,
            "CreateContainerConfigError" | "CreateContainerError"
        ) {
            return Some(self.failure(
                format!("the kubelet cannot create the container of pod {pod}: {message}"),
                "create what the message says is missing, or correct the chart's values",
            ));
        }
        let last_state = container.last_state.as_ref();
        let last_end = last_state.and_then(|state| state.terminated.as_ref());
        let end = state.terminated.as_ref().or(last_end)?;
        let finished = end.finished_at.as_ref();
        let is_old = finished.is_some_and(|time| now.duration_since(time.0) > RECENT_CRASH);
        if state.running.is_some() && is_old {
            return None;
        }
        Some(self.crash(pod, &container.name, end))
    }

    /// The finding for a pod that has a node, and whose containers have not failed.
    fn not_started(&self, pod: &Pod) -> Finding {
        let warnings = self.events_of(pod.uid()).filter(|event| is_warning(event));
        // The scheduler's earlier complaints no longer matter.
        let warning = warnings
            .filter(|event| event.reason.as_deref() != Some("FailedScheduling"))
            .max_by_key(|event| last_seen(event));
        let remedy = match warning.and_then(|event| event.reason.as_deref()) {
            Some("FailedAttachVolume") => Remedy::from(
                "its volume may still be attached to another node. If that one is dead, \
                 follow docs/operate/runbook.md#if-a-node-has-died",
            ),
            _ if phase(pod) == "Running" => Remedy::run(
                "its log says what it waits for",
                self.kubectl_for_pods("logs"),
            ),
            _ => self.describe_pods("if this lasts, see what the kubelet waits for"),
        };
        let name = pod.name_any();
        let message = match warning.and_then(|event| event.message.as_deref()) {
            Some(reason) => format!("pod {name} is not ready: {reason}"),
            None => format!("pod {name} is not ready yet"),
        };
        self.failure(message, remedy)
    }

    fn events_of(&self, uid: Option<String>) -> impl Iterator<Item = &Event> {
        let events = self.events.iter().flatten();
        events.filter(move |event| event.involved_object.uid == uid)
    }
}

fn phase(pod: &Pod) -> &str {
    let status = pod.status.as_ref();
    status
        .and_then(|it| it.phase.as_deref())
        .unwrap_or_default()
}

fn has_ended(pod: &Pod) -> bool {
    matches!(phase(pod), "Failed" | "Succeeded")
}

/// A pod on a dead node keeps the last status of its kubelet, such as Running. The control plane
/// first changes only its condition Ready, and then deletes it, which nobody confirms.
fn is_on_dead_node(pod: &Pod, now: Timestamp) -> bool {
    let has_gates = pod
        .spec
        .as_ref()
        .is_some_and(|spec| spec.readiness_gates.is_some());
    let is_overruled =
        has_condition(pod, "ContainersReady") && !has_condition(pod, "Ready") && !has_gates;
    let disruption = condition(pod, "DisruptionTarget").filter(|it| it.status == "True");
    let is_evicted =
        disruption.is_some_and(|it| it.reason.as_deref() == Some("DeletionByTaintManager"));
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    is_overruled || is_evicted || deadline.is_some_and(|time| now.duration_since(time.0) > OVERDUE)
}

fn is_in_maintenance(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut variables = containers.flat_map(|container| container.env.iter().flatten());
    has_flag(pod, "--maintenance")
        || variables
            .any(|it| it.name == MAINTENANCE_VARIABLE && it.value.as_deref() != Some("false"))
}

fn is_warning(event: &Event) -> bool {
    event.type_.as_deref() == Some("Warning")
}

fn last_seen(event: &Event) -> Option<Timestamp> {
    let created = event.metadata.creation_timestamp.as_ref();
    event.last_timestamp.as_ref().or(created).map(|time| time.0)
}
