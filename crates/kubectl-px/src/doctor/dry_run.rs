//! Tries a lease as a dry run, for the doctor and the dashboard. That is the only way to be sure
//! that a pool can grant leases: the condition Ready is the operator's view, and lease-apiserver
//! may still refuse every proxy. A dry run takes no slot and no quota, and does not count as
//! demand. Owners and those on call may not create leases, so they ask with a `LeaseReview`.

use crawl_api::endpoint::Scheme;
use crawl_api::lease::denial::{LeaseDenial, Reason};
use crawl_api::lease::{LEASE_GROUP, PoolRef, ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::names::LABEL_POOL;
use futures::{StreamExt, stream};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::Api;
use kube::api::PostParams;
use lease_client::create_lease;

use crate::error::Error;
use crate::finding::Scope;
use crate::secret_bindings;
use crate::session::Session;

const PLURAL: &str = "proxyleases";
const LEASE_NAME: &str = "px-doctor-dry-run";
/// The site of the dry run. Its name is reserved, so it has no bans or limits. Without a site, the
/// server would send a warning.
const SITE: &str = "dry-run.example";
/// The TTL of the dry run. It is the shortest that the server accepts, so that no maximum can
/// refuse the lease.
const TTL_SECONDS: i32 = 10;
/// The number of dry runs that are sent at the same time.
const CONCURRENCY: usize = 8;

/// What the dry run of a lease has shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DryRunOutcome {
    Granted,
    /// No proxy is free. `message` is that of the server.
    Denied {
        denial: LeaseDenial,
        message: String,
        /// The command that lets lease-apiserver read the passwords, if its binding is known to be missing.
        bind_command: Option<String>,
    },
    /// The user may create neither leases nor their reviews in this namespace.
    Forbidden {
        namespace: String,
    },
    /// The dry run does not show whether crawlers get leases. The text says why.
    Inconclusive(String),
    /// The request has failed with this message, as that of a crawler would.
    Failed(String),
}

/// Tries a lease in each group, from the group's own namespace. A group is a pool, or the proxies
/// of a namespace that belong to no pool.
pub(crate) async fn try_all(
    session: &Session,
    groups: impl IntoIterator<Item = Scope>,
) -> Vec<(Scope, DryRunOutcome)> {
    let attempts = groups.into_iter().map(|group| {
        Box::pin(async move {
            let outcome = try_lease(&session.in_namespace(&group.namespace), &group).await;
            (group, outcome)
        })
    });
    stream::iter(attempts).buffered(CONCURRENCY).collect().await
}

/// Tries a lease in the session's namespace.
pub(super) async fn try_lease(session: &Session, group: &Scope) -> DryRunOutcome {
    let wanted = wanted_from(group);
    let spec = ProxyLeaseSpec {
        pool_ref: wanted.pool_ref.clone(),
        selector: wanted.selector.clone(),
        target: wanted.target.clone(),
        schemes: wanted.schemes.clone(),
        ttl_seconds: TTL_SECONDS,
        ..ProxyLeaseSpec::default()
    };
    let api = session.api();
    let lease = ProxyLease::new(LEASE_NAME, spec);
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let create = session.request_for(PLURAL, "create", async || {
        create_lease(&api, &params, &lease).await
    });
    let Err(error) = Box::pin(create).await else {
        return DryRunOutcome::Granted;
    };
    let Error::Request(kube::Error::Api(status)) = &error else {
        return DryRunOutcome::Failed(error.to_string());
    };
    let message = status.message.clone();
    match LeaseDenial::from_status(status) {
        // The server checks the quota before it looks at any proxy.
        Some(denial) if denial.has(Reason::QuotaExceeded) => exceeded_quota(&message),
        Some(denial) => {
            let bind_command = if denial.has(Reason::CredentialsUnavailable) {
                let owner = session.in_namespace(&group.namespace);
                Box::pin(secret_bindings::command_for_lease_apiserver(&owner)).await
            } else {
                None
            };
            DryRunOutcome::Denied {
                denial,
                message,
                bind_command,
            }
        },
        None if error.is_forbidden() && !may_create_leases(session).await => {
            match Box::pin(session.review(wanted)).await {
                Ok(review) => outcome_of_review(&review),
                Err(error) if error.is_forbidden() => DryRunOutcome::Forbidden {
                    namespace: session.namespace.clone(),
                },
                Err(error) => DryRunOutcome::Failed(error.to_string()),
            }
        },
        // A `LeaseReview` has the same checks except for admission, so if it succeeds, admission
        // has refused the lease. A policy may well accept the leases of real crawlers.
        None if status.code < 500 && Box::pin(session.review(wanted)).await.is_ok() => {
            DryRunOutcome::Inconclusive(format!(
                "an admission policy or webhook refuses the dry run: {message}"
            ))
        },
        None => DryRunOutcome::Failed(message),
    }
}

/// What a dry run would have shown, except that no admission policy has seen the lease.
fn outcome_of_review(review: &LeaseReviewStatus) -> DryRunOutcome {
    if review.free > 0 {
        return DryRunOutcome::Granted;
    }
    let reasons = review.reasons.iter();
    let denial = LeaseDenial::new(reasons.filter_map(|it| Reason::named(&it.reason)), None);
    let messages: Vec<_> = review.reasons.iter().map(|it| &*it.message).collect();
    let message = if messages.is_empty() {
        "it has no proxies".to_owned()
    } else {
        messages.join(", ")
    };
    if denial.has(Reason::QuotaExceeded) {
        return exceeded_quota(&message);
    }
    DryRunOutcome::Denied {
        denial,
        message,
        bind_command: None,
    }
}

fn exceeded_quota(message: &str) -> DryRunOutcome {
    DryRunOutcome::Inconclusive(format!("the quota allows no further lease: {message}"))
}

/// Describes a lease that accepts every proxy of the group.
fn wanted_from(group: &Scope) -> LeaseReviewSpec {
    let outside_pools = LabelSelector {
        match_expressions: Some(vec![LabelSelectorRequirement {
            key: LABEL_POOL.to_owned(),
            operator: "DoesNotExist".to_owned(),
            values: None,
        }]),
        match_labels: None,
    };
    LeaseReviewSpec {
        pool_ref: group.pool.clone().map(|name| PoolRef {
            name,
            namespace: Some(group.namespace.clone()),
        }),
        selector: group.pool.is_none().then_some(outside_pools),
        target: Some(SITE.to_owned()),
        schemes: vec![Scheme::Http, Scheme::Https, Scheme::Socks5],
        only_limited_sites: None,
    }
}

/// Whether RBAC lets the user create leases. It distinguishes a refusal by RBAC from other
/// responses with status 403.
async fn may_create_leases(session: &Session) -> bool {
    let review = SelfSubjectAccessReview {
        spec: SelfSubjectAccessReviewSpec {
            resource_attributes: Some(ResourceAttributes {
                group: Some(LEASE_GROUP.to_owned()),
                resource: Some(PLURAL.to_owned()),
                verb: Some("create".to_owned()),
                namespace: Some(session.namespace.clone()),
                ..ResourceAttributes::default()
            }),
            non_resource_attributes: None,
        },
        ..SelfSubjectAccessReview::default()
    };
    let api = Api::all(session.client.clone());
    let params = PostParams::default();
    let create = async || api.create(&params, &review).await;
    let answer = Box::pin(session.request_for("selfsubjectaccessreviews", "create", create)).await;
    answer.is_ok_and(|review| review.status.is_some_and(|status| status.allowed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn outcome(free: i32, reason: Reason) -> DryRunOutcome {
        let reasons = json!([{"reason": reason.name(), "proxies": 1, "message": "why"}]);
        let review = json!({"free": free, "reasons": reasons, "proxies": []});
        outcome_of_review(&serde_json::from_value(review).unwrap())
    }

    #[test]
    fn a_review_stands_in_for_a_dry_run() {
        assert_eq!(outcome(1, Reason::Unhealthy), DryRunOutcome::Granted);
        let denied = DryRunOutcome::Denied {
            denial: LeaseDenial::new([Reason::Unhealthy], None),
            message: "why".to_owned(),
            bind_command: None,
        };
        assert_eq!(outcome(0, Reason::Unhealthy), denied);
        assert_eq!(outcome(0, Reason::QuotaExceeded), exceeded_quota("why"));
    }
}
