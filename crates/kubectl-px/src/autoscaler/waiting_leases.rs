//! Finds the leases that wait for a proxy in the namespace of an AutoScaler, for `kubectl px
//! autoscaler why`.
//!
//! A queue grows while its workers wait for proxies. So their AutoScaler asks for more workers, and
//! its status cannot tell why these do not help.

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::{AutoScaler, MetricType};
use crawl_api::lease::{PoolRef, ProxyLease};
use crawl_api::pool::ProxyPool;
use kube::api::ListParams;
use kube::{Resource, ResourceExt};
use runtime_kit::plural::count_with;
use runtime_kit::shell;

use crate::error::Error;
use crate::session::Session;
use crate::terminal::print_to_stderr;

/// The field selector for leases that wait.
const PENDING: &str = "status.phase=Pending";

/// The longest wait for the lease API. After that, the command tells the AutoScaler's decision without the leases.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the AutoScaler's workload may be a crawler, so that waiting leases could explain its
/// load. That excludes a pool, and an AutoScaler with a `LeaseDemand` metric, whose condition
/// `LeasesServed` already reports waiting leases.
fn may_scale_crawlers(scaler: &AutoScaler) -> bool {
    let mut types = scaler.spec.metrics.iter().map(|metric| metric.type_);
    scaler.spec.target_ref.kind != ProxyPool::kind(&())
        && !types.any(|type_| type_ == MetricType::LeaseDemand)
}

/// Lists the leases that wait in the session's namespace. The list is empty if the user cannot use
/// the lease API.
pub(super) async fn list(session: &Session, scaler: &AutoScaler) -> Vec<ProxyLease> {
    if !may_scale_crawlers(scaler) {
        return Vec::new();
    }
    let params = ListParams::default().fields(PENDING);
    let listed = tokio::time::timeout(LIST_TIMEOUT, session.list(&params)).await;
    match listed.unwrap_or(Err(Error::RequestTimeout(LIST_TIMEOUT.as_secs()))) {
        Ok(leases) => leases.skip_unreadable(),
        Err(error) if error.is_resource_missing() || error.is_forbidden() => Vec::new(),
        Err(error) => {
            print_to_stderr(&format!("Note: it is unknown whether leases wait: {error}"));
            Vec::new()
        },
    }
}

/// Returns a cause with its remedy for each pool that leases wait for. `pending` may have the leases of other namespaces, too.
pub(super) fn describe(scaler: &AutoScaler, pending: &[ProxyLease]) -> Vec<String> {
    if !may_scale_crawlers(scaler) {
        return Vec::new();
    }
    let namespace = scaler.namespace().unwrap_or_default();
    let mut leases_by_pool: BTreeMap<Option<String>, usize> = BTreeMap::new();
    for lease in pending {
        if lease.metadata.namespace == scaler.metadata.namespace {
            let pool = lease
                .spec
                .pool_ref
                .as_ref()
                .map(|pool| name_of_pool(pool, &namespace));
            *leases_by_pool.entry(pool).or_default() += 1;
        }
    }
    let describe_pool = |(pool, leases): (Option<String>, usize)| {
        let (wanted, command) = match pool {
            Some(pool) => (
                format!("a proxy of the pool {pool}"),
                format!(
                    "kubectl px why --pool {} -n {namespace}",
                    shell::word(&pool)
                ),
            ),
            None => (
                "a proxy".to_owned(),
                format!("kubectl get proxyleases -n {namespace} --field-selector {PENDING}"),
            ),
        };
        format!(
            "In this namespace, {} for {wanted}. If this workload is the crawler, more replicas will only wait too.\n\
             -> find out why before you raise maxReplicas: {command}",
            count_with(leases, "lease waits", "leases wait")
        )
    };
    leases_by_pool.into_iter().map(describe_pool).collect()
}

/// The name of a pool as `--pool` takes it in this namespace.
fn name_of_pool(pool: &PoolRef, namespace: &str) -> String {
    match pool.namespace.as_deref().filter(|own| *own != namespace) {
        Some(other) => format!("{other}/{}", pool.name),
        None => pool.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn scaler(kind: &str) -> AutoScaler {
        let scaler = json!({
            "metadata": {"name": "workers", "namespace": "crawlers"},
            "spec": {"targetRef": {"kind": kind, "name": "workers"}, "minReplicas": 1, "maxReplicas": 9, "metrics": []},
        });
        serde_json::from_value(scaler).expect("an AutoScaler")
    }

    fn lease(namespace: &str, pool: &Value) -> ProxyLease {
        let lease =
            json!({"metadata": {"name": "a", "namespace": namespace}, "spec": {"poolRef": pool}});
        serde_json::from_value(lease).expect("a lease")
    }

    #[test]
    fn the_leases_of_the_namespace_are_counted_by_pool() {
        let pending = [
            lease("crawlers", &json!({"name": "eu"})),
            lease("crawlers", &json!({"name": "eu", "namespace": "crawlers"})),
            lease("crawlers", &json!({"name": "us", "namespace": "fleet"})),
            lease("crawlers", &json!(null)),
            lease("others", &json!({"name": "eu"})),
        ];
        let found = describe(&scaler("Deployment"), &pending);
        let expected = [
            (
                "1 lease waits for a proxy.",
                "-n crawlers --field-selector status.phase=Pending",
            ),
            (
                "2 leases wait for a proxy of the pool eu.",
                "kubectl px why --pool eu -n crawlers",
            ),
            (
                "1 lease waits for a proxy of the pool fleet/us.",
                "--pool fleet/us -n crawlers",
            ),
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (text, (cause, command)) in found.iter().zip(expected) {
            assert!(text.contains(cause), "{text}");
            assert!(text.ends_with(command), "{text}");
        }
        assert!(describe(&scaler("ProxyPool"), &pending).is_empty());
    }
}
