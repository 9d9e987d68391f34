//! Watches the metadata of running pods, so that the leases of a pod are deleted when it ends.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod as KubePod;
use kube::api::ObjectMeta;
use kube::core::PartialObjectMeta;
use runtime_kit::watch::CompleteList;

use super::WatchHandler;
use crate::cluster::cache::{Pod, WatchState};
use crate::controllers::ControllerContext;

/// The field selector of the watch. A pod that ends no longer matches it, which the watch reports as a deletion.
pub(super) const NOT_ENDED: &str = "status.phase!=Succeeded,status.phase!=Failed";

pub(super) struct PodHandler(pub(super) ControllerContext);

impl WatchHandler for PodHandler {
    type Object = PartialObjectMeta<KubePod>;
    /// The uid.
    type Key = Arc<str>;
    const PLURAL: &'static str = "pods";

    fn key(metadata: &ObjectMeta) -> Option<Arc<str>> {
        metadata.uid.as_deref().map(Arc::from)
    }

    fn applied(&self, uid: &Arc<str>, pod: Self::Object) {
        let pod = Pod {
            namespace: pod.metadata.namespace.unwrap_or_default(),
            name: pod.metadata.name.unwrap_or_default(),
        };
        self.0.cluster.insert_pod(Arc::clone(uid), pod);
    }

    async fn deleted(&self, uid: Arc<str>) {
        self.0.cluster.remove_pod(&uid);
        self.0.delete_leases_of_pod(&uid).await;
    }

    async fn listed(&self, list: CompleteList<Arc<str>>) {
        self.0.cluster.retain_pods(&list);
        // The leases of missing pods are not deleted here, because this list may not have a new pod yet.
        // `controllers/ended_pods.rs` deletes them if their pods stay missing.
    }

    fn set_state(&self, state: WatchState) {
        self.0.cluster.set_pods_watch(state);
    }
}
