//! Finds out which RoleBindings `kubectl px pool create` has to add, so that the operator and
//! lease-apiserver can use the Secret with the list. This module writes nothing. The servers' *home*
//! is the namespace in which they run.

use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::RoleBinding;

use super::objects::Object;
use crate::error::Error;
use crate::secret_bindings::{self as bindings, SERVERS};
use crate::session::Session;
use crate::terminal::print_warning;

/// What is known about the two bindings in the namespace of the pool.
pub(super) enum Bindings {
    /// These have to be created, and the server has accepted each in a dry run. All others exist, or
    /// the binding that opens the namespace stands in for them.
    Checked { missing: Vec<Object> },
    /// The user may not see which exist, and has been warned.
    Unknown,
}

impl Bindings {
    pub(super) fn missing(&self) -> &[Object] {
        match self {
            Self::Checked { missing } => missing.as_slice(),
            Self::Unknown => &[],
        }
    }
}

/// Builds the RoleBinding that lets one of the two servers use the Secrets of the namespace.
pub(super) fn binding(server: &str, home: &str) -> Object {
    Object::new::<RoleBinding>(bindings::manifest(server, home))
}

/// Looks for both bindings in the session's namespace. Fails if one is wrong, or is missing and
/// cannot be created.
pub(super) async fn check(session: &Session, home: &str) -> Result<Bindings, Error> {
    let namespace = &session.namespace;
    let commands = SERVERS.map(|server| bindings::command(server, home, namespace));
    let admin_advice = format!("an administrator has to run: {}", commands.join("; "));
    // The requests below report a failure to read bindings.
    let opening = Box::pin(session.find::<RoleBinding>(bindings::OPENING)).await;
    let mut missing = Vec::new();
    for server in SERVERS {
        if matches!(&opening, Ok(Some(found)) if bindings::home_in(found, server).is_some()) {
            continue;
        }
        let object = binding(server, home);
        match session.find::<RoleBinding>(&bindings::name(server)).await {
            Ok(Some(found)) if bindings::home_in(&found, server).is_some() => {},
            Ok(Some(_)) => {
                return Err(Error::Usage(format!(
                    "{object} exists, but does not give {server} its role: correct or delete it"
                )));
            },
            Ok(None) => {
                require_account(&session.in_namespace(home), server).await?;
                Box::pin(object.try_write(session)).await.map_err(|error| {
                    if error.is_forbidden() {
                        error.with_hint(Some(format!("First {admin_advice}")))
                    } else {
                        error
                    }
                })?;
                missing.push(object);
            },
            // A user with the role `edit` may not read bindings. That is only a warning,
            // because the chart may well have created them.
            Err(error) if error.is_forbidden() => {
                print_warning(&format!(
                    "you may not get rolebindings in namespace {namespace}. Unless the servers can read its Secrets already, {admin_advice}"
                ));
                return Ok(Bindings::Unknown);
            },
            Err(error) => return Err(error),
        }
    }
    Ok(Bindings::Checked { missing })
}

/// Fails if a server's ServiceAccount is known not to exist. A binding for it would go to whoever
/// creates that account later.
async fn require_account(home: &Session, server: &str) -> Result<(), Error> {
    match home.find::<ServiceAccount>(server).await {
        Ok(None) => Err(Error::Usage(format!(
            "namespace {} has no ServiceAccount {server}: name the namespace of the servers with --operator-namespace",
            home.namespace
        ))),
        Err(error) if !error.is_forbidden() => Err(error),
        Ok(Some(_)) | Err(_) => Ok(()),
    }
}
