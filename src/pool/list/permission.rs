//! Decides whether a pool may use a Secret as its list of proxies.
//!
//! A pool reveals the Secret's content: its members show the addresses, and leases get the
//! passwords. So either the Secret must have a label that allows this, or the pool's *author*, the
//! user who named the Secret in the pool, must be allowed to read it. The operator does not know
//! the author. The admission policy in `config/rbac/proxies.yaml` checks the author's permission,
//! and the operator trusts the pools that were created after that policy.
//!
//! Requiring the label on every Secret would break released manifests. Recording the author for a later check would
//! need Kubernetes 1.36, or a webhook that delays every write.

use crawl_api::pool::ProxyPool;
use crawl_api::{conditions as c, names};
use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt};
use runtime_kit::{Classify, ErrorClass};

use super::secrets::Unreadable;

/// The name of the policy and of its binding.
const POLICY: &str = "proxy-operator-list-secrets";

/// Why a pool can use only a Secret with the label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum LabelRequired {
    #[error(
        "the pool requires it by its annotation {}",
        names::ANNOTATION_REQUIRE_LIST_LABEL
    )]
    ByAnnotation,
    #[error(
        "the admission policy {POLICY}, which checks that the author of a pool may read the Secret, is not installed \
         or not enforced, or the operator may not read it (see config/rbac/proxies.yaml)"
    )]
    NoPolicy,
    #[error(
        "the pool is older than the admission policy {POLICY}, so nobody has checked that its author may read the Secret"
    )]
    OlderThanPolicy,
}

/// Checks that the pool may use the Secret. An error never reveals the Secret's content.
pub(in crate::pool) async fn check(
    client: &Client,
    pool: &ProxyPool,
    secret: &Secret,
) -> Result<(), Unreadable> {
    if is_true(secret.labels().get(names::LABEL_PROXY_LIST)) {
        return Ok(());
    }
    let enforced_since = match read_policy(client).await {
        Ok(since) => since,
        Err(error) if matches!(error.class(), ErrorClass::NotFound | ErrorClass::Forbidden) => None,
        Err(error) => {
            let error = runtime_kit::chain(&error);
            return Err(Unreadable {
                reason: c::REASON_SECRET_UNREADABLE,
                message: format!(
                    "the admission policy {POLICY} cannot be read at the moment: {error}"
                ),
            });
        },
    };
    let name = secret.name_any();
    let namespace = pool.namespace().unwrap_or_default();
    check_author(pool, enforced_since).map_err(|cause| Unreadable {
        reason: c::REASON_SECRET_REF_NOT_PERMITTED,
        message: format!(
            "Secret {name} needs the label of a list of proxies, because {cause}. If it is such a list, run \
             `kubectl label secret {name} -n {namespace} --overwrite {}=true`",
            names::LABEL_PROXY_LIST
        ),
    })
}

/// Succeeds if the policy was enforced when the pool was created, so that it has checked the
/// pool's author, and if the pool does not ask for the label anyway.
fn check_author(pool: &ProxyPool, enforced_since: Option<Timestamp>) -> Result<(), LabelRequired> {
    if is_true(pool.annotations().get(names::ANNOTATION_REQUIRE_LIST_LABEL)) {
        return Err(LabelRequired::ByAnnotation);
    }
    let since = enforced_since.ok_or(LabelRequired::NoPolicy)?;
    match pool.creation_timestamp() {
        Some(created) if created.0 >= since => Ok(()),
        Some(_) | None => Err(LabelRequired::OlderThanPolicy),
    }
}

/// Reads the time since which the policy is enforced. Returns `None` if its binding denies nothing.
async fn read_policy(client: &Client) -> Result<Option<Timestamp>, kube::Error> {
    let policies: Api<ValidatingAdmissionPolicy> = Api::all(client.clone());
    let bindings: Api<ValidatingAdmissionPolicyBinding> = Api::all(client.clone());
    let (policy, binding) = tokio::try_join!(policies.get_metadata(POLICY), bindings.get(POLICY))?;
    let denies = binding.spec.validation_actions.contains(&"Deny".to_owned());
    if !denies {
        return Ok(None);
    }
    let both_exist_since = policy
        .creation_timestamp()
        .max(binding.creation_timestamp());
    Ok(both_exist_since.map(|time| time.0))
}

fn is_true(value: Option<&String>) -> bool {
    value.is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pool_from_before_the_policy_needs_the_label() {
        let pool = json!({
            "metadata": {"creationTimestamp": "2026-05-01T12:00:00Z"},
            "spec": {"template": {"spec": {"mode": "External"}}},
        });
        let pool: ProxyPool = serde_json::from_value(pool).unwrap();
        let check = |since: &str| check_author(&pool, since.parse().ok());
        assert_eq!(check("2026-05-01T12:00:00Z"), Ok(()));
        assert_eq!(
            check("2026-05-01T12:00:01Z"),
            Err(LabelRequired::OlderThanPolicy)
        );
        assert_eq!(check_author(&pool, None), Err(LabelRequired::NoPolicy));
    }
}
