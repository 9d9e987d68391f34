//! Applies the cluster's validating policies and webhooks to leases. It also serves the resource `leaseadmissions`,
//! from which `kubectl px doctor` learns which of them match and whether they work.
//!
//! The server first has to list the policies and webhooks from kube-apiserver. Until that succeeds, `unlisted` in its
//! report says why it has not, and writes are refused.

use std::sync::Arc;

use aggregated_api::admission::{Diagnosis, Impact, Mode, ValidatingAdmission};
use aggregated_api::error::ApiError;
use aggregated_api::http::ApiServiceBuilder;
use aggregated_api::registry::{ComputedResource, InvalidResource, ReadStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::lease::{Holder, ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_admission::{
    AdmissionCheck, AdmissionImpact, LeaseAdmission, LeaseAdmissionSpec, LeaseAdmissionStatus, NAME,
};
use futures::FutureExt;
use futures::future::{BoxFuture, WeakShared};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Resource;
use parking_lot::Mutex;
use runtime_kit::admin::Health;
use serde_json::{Value, json};

use crate::objects::lease::status;

/// How an administrator lets the server read the parameters of policies.
pub const PARAMS_REMEDY: &str = "an administrator has to set leaseApiserver.admission.grantParams in the chart, and list the \
    resource in leaseApiserver.admission.params. Without Helm, give the ServiceAccount lease-apiserver a role with get and list \
    on it, see docs/leases/admission.md";

/// Adds admission and its resource to a server.
pub fn serve(
    admission: &Arc<ValidatingAdmission>,
) -> Result<impl FnOnce(ApiServiceBuilder) -> ApiServiceBuilder + use<>, InvalidResource> {
    let admission = Arc::clone(admission);
    let resource = ComputedResource::new()?.read(Arc::new(AdmissionStrategy {
        admission: Arc::clone(&admission),
        running: Mutex::default(),
    }));
    Ok(move |server: ApiServiceBuilder| {
        server
            .computed_resource(resource)
            .validating_admission(admission)
    })
}

/// Adds the checks of `/readyz` for admission. A server that may not list the policies refuses writes, but only gets a
/// warning and stays ready, because an unavailable APIService would stop the deletion of all namespaces.
pub fn add_checks(health: &Health, admission: &Arc<ValidatingAdmission>) {
    let starting = Arc::clone(admission);
    let listing = Arc::clone(admission);
    health.ready_check("admission policies", move || {
        if starting.is_starting() {
            return Err("not listed yet".to_owned());
        }
        Ok(())
    });
    health.warning("admission", move || {
        if let Some(why_not_listed) = listing.report().unlisted {
            return Err(format!("writes are refused: {why_not_listed}"));
        }
        Ok(())
    });
}

/// Computes the `LeaseAdmission` object for each request.
struct AdmissionStrategy {
    admission: Arc<ValidatingAdmission>,
    /// The computation that runs now. Requests share it, because it reads parameters and connects to webhooks.
    /// The reference is weak, so the computation is dropped when no request waits for it any more.
    running: Mutex<Option<WeakShared<BoxFuture<'static, LeaseAdmission>>>>,
}

impl AdmissionStrategy {
    /// Joins the computation that runs now, or starts a new one.
    fn read(&self, now: Timestamp) -> impl Future<Output = LeaseAdmission> + use<> {
        let mut running = self.running.lock();
        // `peek` returns the result of a computation that has finished. Such a computation exists until the last of
        // its requests has taken the result, but a new request must not get that old result.
        let unfinished = running
            .as_ref()
            .and_then(WeakShared::upgrade)
            .filter(|shared| shared.peek().is_none());
        let shared = unfinished
            .unwrap_or_else(|| diagnose(Arc::clone(&self.admission), now).boxed().shared());
        *running = shared.downgrade();
        shared
    }
}

async fn diagnose(admission: Arc<ValidatingAdmission>, now: Timestamp) -> LeaseAdmission {
    let resource = ProxyLease::plural(&());
    let sample = sample_lease(now);
    let diagnoses = admission.diagnose(&resource, &sample).await;
    let spec = LeaseAdmissionSpec {
        enforced: admission.mode() == Mode::AllRules,
        enforces_named_rules: true,
    };
    LeaseAdmission {
        status: Some(LeaseAdmissionStatus {
            problem: admission.report().unlisted,
            checks: diagnoses.into_iter().map(describe).collect(),
        }),
        ..LeaseAdmission::new(NAME, spec)
    }
}

/// An ordinary new lease, as policies see it.
fn sample_lease(now: Timestamp) -> Value {
    let spec = ProxyLeaseSpec {
        target: Some("example.com".to_owned()),
        ..ProxyLeaseSpec::default()
    };
    let mut lease = ProxyLease::new("sample", spec);
    lease.metadata.uid = Some("00000000-0000-0000-0000-000000000000".to_owned());
    lease.metadata.creation_timestamp = Some(Time(now));
    lease.metadata.generation = Some(1);
    let holder = Holder {
        username: "system:serviceaccount:default:default".to_owned(),
        pod_name: None,
        pod_uid: None,
    };
    status::set_pending(&mut lease, holder, now);
    json!(lease)
}

/// Describes one policy or webhook for the status of the `LeaseAdmission`.
fn describe(Diagnosis { check, impact, .. }: Diagnosis) -> AdmissionCheck {
    // The impact says what a problem means for leases. So a check without a problem shows none, although its diagnosis
    // has `NoRefusal`.
    let has_problem = check.problem.is_some();
    AdmissionCheck {
        kind: check.kind.to_string(),
        name: check.name,
        ignores_failures: check.ignores_failures,
        enforced: check.is_enforced,
        impact: has_problem.then_some(impact_in_api(impact)),
        problem: check.problem,
    }
}

/// Converts the library's impact into that of our API. [`Impact`] is `non_exhaustive`, so the last branch stands both
/// for `MayRefuse` and for any variant that the library adds later.
fn impact_in_api(impact: Impact) -> AdmissionImpact {
    if impact == Impact::Refuses {
        AdmissionImpact::Refuses
    } else if impact == Impact::NoRefusal {
        AdmissionImpact::NoRefusal
    } else {
        AdmissionImpact::MayRefuse
    }
}

#[async_trait]
impl ReadStrategy<LeaseAdmission> for AdmissionStrategy {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<LeaseAdmission>, ApiError> {
        if name != NAME {
            return Ok(None);
        }
        Ok(Some(self.read(ctx.now).await))
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<LeaseAdmission>, ApiError> {
        Ok(vec![self.read(ctx.now).await])
    }
}
