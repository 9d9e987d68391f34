//! The two RoleBindings of docs/fleet/credentials.md, which let the servers use the Secrets of a namespace.

use k8s_openapi::api::rbac::v1::RoleBinding;
use runtime_kit::shell;
use serde_json::{Value, json};

use crate::session::Session;

const OPERATOR: &str = "proxy-operator";
const LEASE_APISERVER: &str = "lease-apiserver";
/// The names of the servers' ServiceAccounts, Deployments and main containers.
pub(crate) const SERVERS: [&str; 2] = [OPERATOR, LEASE_APISERVER];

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

/// The namespace in which a server runs, if this binding gives the server its role.
pub(crate) fn home_in(binding: &RoleBinding, server: &str) -> Option<String> {
    let account = binding
        .subjects
        .iter()
        .flatten()
        .find(|it| it.name == server)?;
    account
        .namespace
        .clone()
        .filter(|_| binding.role_ref.name == name(server))
}

/// The command for the binding of lease-apiserver, if the user can see that the namespace has only that of the operator.
pub(crate) async fn command_for_lease_apiserver(session: &Session) -> Option<String> {
    let of_operator: RoleBinding = session.find(&name(OPERATOR)).await.ok()??;
    let of_lease_apiserver: Option<RoleBinding> =
        session.find(&name(LEASE_APISERVER)).await.ok()?;
    let home = home_in(&of_operator, OPERATOR)?;
    of_lease_apiserver
        .is_none()
        .then(|| command(LEASE_APISERVER, &home, &session.namespace))
}
