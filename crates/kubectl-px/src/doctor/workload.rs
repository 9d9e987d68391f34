//! Finds out why a server is dead. This file reads its Deployment, pods, claim and events, and
//! [`causes`] turns them into findings.

mod causes;
mod crash;
#[cfg(test)]
mod tests;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod, PodCondition};
use kube::api::ListParams;
use runtime_kit::{Clock, SystemClock, shell};

use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::finding::{Finding, Level, Remedy, Topic};
use crate::session::Session;

/// What Kubernetes knows about one server. A list that could not be read is `None`.
struct Workload {
    /// The name of the server, which is also that of its Deployment and its container.
    server: &'static str,
    namespace: String,
    pods: Vec<Pod>,
    deployments: Option<Vec<Deployment>>,
    claims: Option<Vec<PersistentVolumeClaim>>,
    events: Option<Vec<Event>>,
}

/// Lists the pods of a server in the namespace of the session.
pub(super) async fn read_pods(session: &Session, server: &str) -> Result<Vec<Pod>, Error> {
    let params = ListParams::default().labels(&format!("app.kubernetes.io/name={server}"));
    Ok(session.list(&params).await?.readable)
}

/// Returns a failure for each cause that keeps the server from working, and a note for each list
/// that could not be read. `pods` is the result of [`read_pods`].
pub(super) async fn find_causes(
    session: &Session,
    server: &'static str,
    pods: Result<Vec<Pod>, Error>,
) -> Vec<Finding> {
    let pods = match pods {
        Ok(pods) => pods,
        Err(error) => return vec![not_read::<Pod>(session, server, &error)],
    };
    let mut notes = Vec::new();
    let workload = Workload {
        server,
        namespace: session.namespace.clone(),
        pods,
        deployments: Box::pin(list_or_note(session, server, &mut notes)).await,
        claims: Box::pin(list_or_note(session, server, &mut notes)).await,
        events: Box::pin(list_or_note(session, server, &mut notes)).await,
    };
    let mut findings = workload.causes(SystemClock::new().now());
    findings.extend(notes);
    findings
}

async fn list_or_note<K: NamespacedKind>(
    session: &Session,
    server: &str,
    notes: &mut Vec<Finding>,
) -> Option<Vec<K>> {
    match session.list(&ListParams::default()).await {
        Ok(listing) => Some(listing.readable),
        Err(error) => {
            notes.push(not_read::<K>(session, server, &error));
            None
        },
    }
}

fn not_read<K: NamespacedKind>(session: &Session, server: &str, error: &Error) -> Finding {
    let resource = K::plural(&());
    let namespace = &session.namespace;
    let note = |why: String| {
        let message = format!("the cause may be hidden from you, because {why}");
        Finding::new(Level::Note, server, message).about(Topic::Unchecked, [])
    };
    if !error.is_forbidden() {
        return note(format!("its {resource} cannot be read: {error}"));
    }
    let command = format!("kubectl px doctor -n {}", shell::word(namespace));
    note(format!(
        "you may not list {resource} in namespace {namespace}"
    ))
    .remedy(Remedy::run(
        "ask somebody who has the role view there to run this",
        command,
    ))
}

/// Whether the pod works, and is not about to end.
pub(super) fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && has_condition(pod, "Ready")
}

/// Whether a container of the pod has this argument.
pub(super) fn has_flag(pod: &Pod, flag: &str) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut arguments = containers.flat_map(|container| container.args.iter().flatten());
    arguments.any(|argument| argument == flag)
}

fn has_condition(pod: &Pod, type_: &str) -> bool {
    condition(pod, type_).is_some_and(|condition| condition.status == "True")
}

fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}
