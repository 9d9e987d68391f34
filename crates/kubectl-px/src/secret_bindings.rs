//! The two RoleBindings that let the operator and lease-apiserver use the Secrets of a namespace,
//! as docs/fleet/credentials.md describes. `pool create` creates them, and the doctor suggests the
//! command for a missing one. The one binding that opens a namespace for machines can stand in for
//! both. A server's *home* is the namespace in which it runs.

use k8s_openapi::api::rbac::v1::RoleBinding;
use runtime_kit::shell;
use serde_json::{Value, json};

use crate::session::Session;

pub(crate) const OPERATOR: &str = "proxy-operator";
pub(crate) const LEASE_APISERVER: &str = "lease-apiserver";
/// The names of the servers' ServiceAccounts, Deployments and main containers.
pub(crate) const SERVERS: [&str; 2] = [OPERATOR, LEASE_APISERVER];
/// The name of the binding that opens a namespace, of its ClusterRole and of the admission policy.
pub(crate) const OPENING: &str = "proxy-operator-machines";

/// The name of a server's binding, and of its ClusterRole.
pub(crate) fn name(server: &str) -> String {
    format!("{server}-secrets")
}

/// The manifest of a server's binding. `home` is the namespace in which the server runs.
pub(crate) fn manifest(server: &str, home: &str) -> Value {
    json!({
        "metadata": {"name": name(server)},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name(server)},
        "subjects": [{"kind": "ServiceAccount", "name": server, "namespace": home}],
    })
}

/// The kubectl command that creates a server's binding in `namespace`.
pub(crate) fn command(server: &str, home: &str, namespace: &str) -> String {
    let name = name(server);
    format!(
        "kubectl create rolebinding {name} -n {} --clusterrole={name} --serviceaccount={}:{server}",
        shell::word(namespace),
        shell::word(home)
    )
}

/// The kubectl command that opens `namespace`.
pub(crate) fn opening_command(home: &str, namespace: &str) -> String {
    let home = shell::word(home);
    format!(
        "kubectl create rolebinding {OPENING} -n {} --clusterrole={OPENING} \
         --serviceaccount={home}:{OPERATOR} --serviceaccount={home}:{LEASE_APISERVER}",
        shell::word(namespace)
    )
}

/// The namespace in which a server runs, if this binding lets the server use Secrets.
pub(crate) fn home_in(binding: &RoleBinding, server: &str) -> Option<String> {
    if binding.role_ref.name != name(server) && binding.role_ref.name != OPENING {
        return None;
    }
    let account = binding
        .subjects
        .iter()
        .flatten()
        .find(|subject| subject.name == server)?;
    account.namespace.clone()
}

/// Returns the command that creates the binding of lease-apiserver in the session's namespace. It
/// is `None` unless the user can see that this binding is missing, and that the operator's exists,
/// from which the home is taken.
pub(crate) async fn command_for_lease_apiserver(session: &Session) -> Option<String> {
    let Ok(Some(of_operator)) = session.find::<RoleBinding>(&name(OPERATOR)).await else {
        return None;
    };
    let of_lease_apiserver = session.find::<RoleBinding>(&name(LEASE_APISERVER)).await;
    let is_known_to_be_missing = matches!(of_lease_apiserver, Ok(None));
    if !is_known_to_be_missing {
        return None;
    }
    let home = home_in(&of_operator, OPERATOR)?;
    Some(command(LEASE_APISERVER, &home, &session.namespace))
}
