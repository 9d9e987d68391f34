//! The resource `proxyleases`. Each verb and each subresource has its own file.

mod consequences;
mod counts;
mod create;
mod credentials;
mod delete;
mod denials;
mod effect;
mod failure;
mod fallback;
mod holder;
pub(super) mod leasable_pools;
mod leaving;
mod meaning;
mod pace;
mod pool_access;
mod recent_reports;
mod renew;
mod repeated_create;
mod report;
mod reported_binding;
mod review;
mod rotation;
mod size_limit;
mod spec_validation;
mod store_space;
mod suspension;
mod update;
mod wide_target;

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::{ApiError, FieldError, GroupResource};
use aggregated_api::registry::{Collection, ComputedResource, InvalidResource, Resource};
use crawl_api::cooldown::ProxyCooldown;
use crawl_api::lease::{LEASE_GROUP, LeasePhase, ProxyLease};
use crawl_api::lease_review::LeaseReview;
use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{CustomResourceExt, ResourceExt};

pub use self::recent_reports::RecentReports;
pub use self::store_space::StoreSpace;
use crate::allocator::Allocator;
use crate::cluster::cache::ClusterCache;
use crate::cluster::lookup::ClusterLookup;
use crate::controllers::ControllerContext;
use crate::ended_leases::EndedLeases;
use crate::metrics::Metrics;
use crate::objects::lease::status;
use crate::past_bindings::PastBindings;
use crate::proxy_traffic::ProxyTraffic;
use crate::usage::Usage;

const REASON_PENDING: &str = "LeasePending";
const REASON_EXPIRED: &str = "LeaseExpired";
const REASON_REVOKED: &str = "LeaseRevoked";

/// Implements the verbs of `proxyleases`. aggregated-api calls it for each request.
pub struct LeaseStrategy {
    /// A request uses this to check the holder's access, and to end a lease that has lost it.
    pub context: ControllerContext,
    pub allocator: Allocator,
    pub leases: Collection<ProxyLease>,
    pub cooldowns: Collection<ProxyCooldown>,
    pub space: StoreSpace,
    pub cluster: Arc<ClusterCache>,
    pub lookup: Arc<dyn ClusterLookup>,
    pub ended_leases: Arc<EndedLeases>,
    pub past_bindings: Arc<PastBindings>,
    pub recent_reports: RecentReports,
    pub metrics: Arc<Metrics>,
    pub traffic: Arc<ProxyTraffic>,
    pub usage: Arc<Usage>,
    /// The longest ttl for any user, which `--max-lease-ttl` sets.
    pub max_ttl: Duration,
}

/// Words that users try for the fields of a lease, mostly because our flags and columns have them.
const FIELD_SYNONYMS: &[(&str, &str)] = &[
    ("site", "spec.target"),
    ("sites", "spec.target"),
    ("domain", "spec.target"),
    ("host", "spec.target"),
    ("url", "spec.target"),
    ("duration", "spec.ttlSeconds"),
    ("leaseDurationSeconds", "spec.ttlSeconds"),
    ("poolName", "spec.poolRef.name"),
    ("labelSelector", "spec.selector"),
    ("protocol", "spec.schemes"),
];

/// `leasereviews`, whose permissions are checked like those of `proxyleases`.
pub fn reviews(
    strategy: &Arc<LeaseStrategy>,
) -> Result<ComputedResource<LeaseReview>, InvalidResource> {
    review::resource(Arc::clone(strategy))
}

pub fn resource(strategy: &Arc<LeaseStrategy>) -> Result<Resource<ProxyLease>, InvalidResource> {
    let shared = || Arc::clone(strategy);
    Resource::new(strategy.leases.clone())
        .create(shared())
        .update(shared())
        .delete(shared())
        .strict_creates(FIELD_SYNONYMS)
        .batches(&["renew", "report"])
        .subresource(Arc::new(renew::Renew(shared())))?
        .subresource(Arc::new(report::Report(shared())))?
        .subresource(Arc::new(credentials::Credentials(shared())))
}

impl LeaseStrategy {
    fn resource(&self) -> &GroupResource {
        self.leases.resource()
    }

    /// Refuses a lease that needs a namespace outside of `--namespaces`.
    fn check_watched(&self, lease: &ProxyLease, namespace: &str) -> Result<(), ApiError> {
        if self.cluster.is_watched(namespace) {
            return Ok(());
        }
        let why = format!(
            "lease-apiserver does not work in namespace {namespace:?}: use another one, or ask an administrator to add \
             it to --namespaces (namespaces of the Helm chart)"
        );
        Err(ApiError::forbidden(
            self.resource(),
            &lease.name_any(),
            &why,
        ))
    }

    /// Fails if the lease has no proxy. `action` is what cannot be done then, such as "renewed".
    fn check_bound(&self, lease: &ProxyLease, action: &str) -> Result<(), ApiError> {
        let (reason, why) = match status::phase(lease) {
            LeasePhase::Bound if lease.metadata.deletion_timestamp.is_some() => {
                (REASON_REVOKED, "it is being deleted")
            },
            LeasePhase::Bound => return Ok(()),
            LeasePhase::Pending => (REASON_PENDING, "it waits for a proxy"),
            LeasePhase::Expired => (REASON_EXPIRED, "it has expired; create another one"),
            LeasePhase::Revoked => {
                let why = status::why_access_was_lost(lease);
                (
                    REASON_REVOKED,
                    why.unwrap_or("it was revoked; create another one"),
                )
            },
        };
        let name = lease.name_any();
        let text = format!("lease {name:?} cannot be {action}: {why}");
        Err(ApiError::new(StatusCode::CONFLICT, reason, text).regarding(self.resource(), &name))
    }
}

/// Metadata of the response of a subresource: it names the lease.
fn response_metadata(lease: &ProxyLease) -> ObjectMeta {
    ObjectMeta {
        name: Some(lease.name_any()),
        namespace: lease.namespace(),
        uid: lease.uid(),
        ..ObjectMeta::default()
    }
}

fn invalid(lease: &ProxyLease, errors: &[FieldError]) -> ApiError {
    let kind = ProxyLease::api_resource().kind;
    ApiError::invalid(LEASE_GROUP, &kind, &lease.name_any(), errors)
}

pub(super) fn not_listed(kind: &str) -> ApiError {
    let text = format!("lease-apiserver has not listed the {kind} yet; try again");
    ApiError::service_unavailable(text).retry_after(1)
}
