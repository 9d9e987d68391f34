//! Watches the uids of all namespaces. Every replica does that, because each one serves reads.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use runtime_kit::decode::identity;
use runtime_kit::watch::watch_decoded;

use crate::cluster::lookup::NamespaceInfo;
use crate::namespaces::Namespaces;

/// A watch that resumes has no event in a quiet cluster. One that still fails says so within this time.
const RESUMED_AFTER: Duration = Duration::from_mins(2);

/// Passes the events of the watch to `namespaces`, for ever.
pub async fn watch_namespaces(client: Client, namespaces: Arc<Namespaces>) {
    let config = watcher::Config::default();
    let mut events = watch_decoded::<Namespace>(Api::all(client), &config, &["spec", "status"]);
    let mut listed = HashSet::new();
    loop {
        let event = match tokio::time::timeout(RESUMED_AFTER, events.next()).await {
            Ok(Some(event)) => event,
            Ok(None) => return,
            Err(_) => {
                namespaces.observe_interruption(false);
                continue;
            },
        };
        match &event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(object) | Event::Apply(object)) => {
                let metadata = identity(object);
                let name = metadata.name.clone().unwrap_or_default();
                namespaces.observe(&name, Some(&NamespaceInfo::of(metadata)));
                if matches!(event, Ok(Event::InitApply(_))) {
                    listed.insert(name);
                }
            },
            Ok(Event::InitDone) => namespaces.observe_list(&std::mem::take(&mut listed)),
            Ok(Event::Delete(object)) => {
                let name = identity(object).name.as_deref().unwrap_or_default();
                namespaces.observe(name, None);
            },
            // The server has the same watch for its creates, which logs a warning.
            Err(error) => {
                tracing::debug!(error = %runtime_kit::chain(error), "namespaces cannot be watched");
                namespaces.observe_interruption(true);
            },
        }
    }
}
