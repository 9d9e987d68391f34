//! Determines the holder of a new lease, and checks that only the holder or a manager acts on an existing one. The holder
//! is a user, and possibly a pod with which the lease ends.

use aggregated_api::auth::{Attributes, GROUP_MASTERS, User};
use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{Holder, LEASE_GROUP, LEASE_VERSION, ProxyLease, VERB_MANAGE};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;

use super::{LeaseStrategy, invalid};
use crate::access::identity::EXTRA_POD_UID;
use crate::objects::lease::status;
use crate::resources::references;

const EXTRA_POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Kubernetes controllers, which may change and delete all leases.
const SYSTEM_CONTROLLERS: [&str; 5] = [
    "system:kube-controller-manager",
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:pod-garbage-collector",
    "system:serviceaccount:kube-system:ttl-after-finished-controller",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TokenPod<'a> {
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) uid: &'a str,
}

/// The pod that the user's ServiceAccount token is bound to.
pub(super) fn token_pod(user: &User) -> Option<TokenPod<'_>> {
    let extra = |key| {
        user.extra
            .get(key)
            .and_then(|values| values.first())
            .map(String::as_str)
    };
    let account = user.name.strip_prefix(SERVICE_ACCOUNT_PREFIX)?;
    Some(TokenPod {
        namespace: account.split(':').next()?,
        name: extra(EXTRA_POD_NAME)?,
        uid: extra(EXTRA_POD_UID)?,
    })
}

fn owners(lease: &ProxyLease) -> &[OwnerReference] {
    lease
        .metadata
        .owner_references
        .as_deref()
        .unwrap_or_default()
}

fn is_pod(owner: &OwnerReference) -> bool {
    owner.kind == "Pod" && owner.api_version == "v1"
}

pub(super) fn pod_owner(lease: &ProxyLease) -> Option<&OwnerReference> {
    owners(lease).iter().find(|owner| is_pod(owner))
}

/// Replaces the pod among the owners of `lease` by the one among the owners of `new`, if there is one.
pub(super) fn replace_pod_owner(lease: &mut ProxyLease, new: &ProxyLease) {
    if let Some(owner) = pod_owner(new).cloned() {
        let owners = lease.metadata.owner_references.get_or_insert_default();
        owners.retain(|owner| !is_pod(owner));
        owners.push(owner);
    }
}

/// Refuses a second pod among the owners, because a lease ends with one pod.
pub(super) fn validate_owners(lease: &ProxyLease) -> Vec<FieldError> {
    owners(lease)
        .iter()
        .enumerate()
        .filter(|(_, owner)| is_pod(owner))
        .skip(1)
        .map(|(index, _)| {
            let detail = "only one owner may be a pod; create one lease for each pod";
            FieldError::forbidden(format!("metadata.ownerReferences[{index}]"), detail)
        })
        .collect()
}

/// Determines the holder of a new lease, and makes its pod an owner of the lease.
///
/// This is the pod among the owners, or else the pod of the user's token. So a dispatcher can create leases for
/// its workers.
pub(super) fn set_holder(user: &User, lease: &mut ProxyLease) -> Holder {
    let mut holder = Holder {
        username: user.name.clone(),
        pod_name: None,
        pod_uid: None,
    };
    if let Some(owner) = pod_owner(lease) {
        holder.pod_name = Some(owner.name.clone());
        holder.pod_uid = Some(owner.uid.clone());
        return holder;
    }
    let Some(pod) = token_pod(user) else {
        return holder;
    };
    // The garbage collector deletes objects whose owner is in another namespace.
    if lease.metadata.namespace.as_deref() == Some(pod.namespace) {
        let owners = lease.metadata.owner_references.get_or_insert_default();
        owners.push(OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name: pod.name.to_owned(),
            uid: pod.uid.to_owned(),
            controller: None,
            block_owner_deletion: None,
        });
    }
    holder.pod_name = Some(pod.name.to_owned());
    holder.pod_uid = Some(pod.uid.to_owned());
    holder
}

impl LeaseStrategy {
    /// Fails if the user neither holds the lease nor has the verb `manage`. `action` is what the user wants to do,
    /// such as "renew".
    pub(super) async fn check_holder(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        action: &str,
    ) -> Result<(), ApiError> {
        let holder = status::holder(lease).map(|holder| holder.username.as_str());
        self.check_user(ctx, &lease.name_any(), holder, action)
            .await
    }

    /// Fails if the user is neither `holder` nor a controller of Kubernetes, and lacks the verb `manage` for the
    /// lease of this name.
    pub(super) async fn check_user(
        &self,
        ctx: &RequestCtx,
        lease: &str,
        holder: Option<&str>,
        action: &str,
    ) -> Result<(), ApiError> {
        let user = &ctx.user.name;
        let is_system =
            ctx.user.in_group(GROUP_MASTERS) || SYSTEM_CONTROLLERS.contains(&user.as_str());
        if holder == Some(user) || is_system {
            return Ok(());
        }
        let manage = Attributes::Resource {
            verb: VERB_MANAGE.to_owned(),
            group: LEASE_GROUP.to_owned(),
            version: LEASE_VERSION.to_owned(),
            resource: self.resource().resource.clone(),
            subresource: String::new(),
            namespace: ctx.namespace.clone(),
            name: lease.to_owned(),
        };
        if ctx.may(&manage).await? {
            return Ok(());
        }
        let why = format!(
            "User {user:?} cannot {action} a lease held by {:?}: that needs the verb {VERB_MANAGE:?} on {}",
            holder.unwrap_or("nobody"),
            self.resource(),
        );
        Err(ApiError::forbidden(self.resource(), lease, &why))
    }

    /// Determines the holder of a new lease with [`set_holder`]. Fails if an owner or the pod of the user's token
    /// does not exist.
    pub(super) async fn assign_holder(
        &self,
        user: &User,
        lease: &mut ProxyLease,
    ) -> Result<Holder, ApiError> {
        self.check_owners(lease, &[]).await?;
        if pod_owner(lease).is_none()
            && let Some(TokenPod {
                namespace,
                name,
                uid,
            }) = token_pod(user)
        {
            self.check_watched(lease, namespace)?;
            if !self.is_pod_running(namespace, name, uid).await? {
                let why =
                    format!("the pod {namespace}/{name} that the token is bound to has ended");
                let lease = lease.name_any();
                return Err(ApiError::forbidden(self.resource(), &lease, &why));
            }
        }
        Ok(set_holder(user, lease))
    }

    /// Fails if an owner does not exist, because the garbage collector would delete the lease at once. Does not check
    /// owners that the lease already has (`existing`).
    pub(super) async fn check_owners(
        &self,
        lease: &ProxyLease,
        existing: &[OwnerReference],
    ) -> Result<(), ApiError> {
        let namespace = lease.metadata.namespace.as_deref().unwrap_or_default();
        for (index, owner) in owners(lease).iter().enumerate() {
            if existing.contains(owner) {
                continue;
            }
            let field = format!("metadata.ownerReferences[{index}]");
            if let Some(kind) = references::misspelled_kind(owner) {
                let detail = format!("must be written {kind:?}");
                let error = FieldError::invalid(format!("{field}.kind"), &owner.kind, &detail);
                return Err(invalid(lease, &[error]));
            }
            if self.owner_exists(namespace, owner).await? {
                continue;
            }
            let OwnerReference {
                kind, name, uid, ..
            } = owner;
            let detail = format!(
                "not found in namespace {namespace:?}: Kubernetes deletes a lease whose owner does not exist \
                 in the namespace of the lease"
            );
            let shown = format!("{kind} {name} with uid {uid}");
            return Err(invalid(
                lease,
                &[FieldError::invalid(field, &shown, &detail)],
            ));
        }
        Ok(())
    }

    async fn owner_exists(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<bool, ApiError> {
        if !references::is_possible_owner(owner) {
            return Ok(false);
        }
        if is_pod(owner) {
            return self
                .is_pod_running(namespace, &owner.name, &owner.uid)
                .await;
        }
        Ok(self.lookup.owner_exists(namespace, owner).await?)
    }

    async fn is_pod_running(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> Result<bool, ApiError> {
        if self.cluster.is_pod_running(namespace, name, uid) {
            return Ok(true);
        }
        // The watch may not have seen a new pod yet.
        let running = self.lookup.running_pod(namespace, name).await?;
        Ok(running.as_deref() == Some(uid))
    }
}
