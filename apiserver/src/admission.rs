//! The cluster's validating policies and webhooks, and the resource `leaseadmissions`, from which `kubectl px doctor`
//! learns about them.

use std::sync::Arc;

use aggregated_api::admission::{Mode, ValidatingAdmission};
use aggregated_api::error::ApiError;
use aggregated_api::http::ApiServiceBuilder;
use aggregated_api::registry::{ComputedResource, InvalidResource, ReadStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::lease_admission::{
    AdmissionCheck, LeaseAdmission, LeaseAdmissionSpec, LeaseAdmissionStatus, NAME,
};
use runtime_kit::admin::Health;

/// Adds admission and its resource to a server.
pub fn serve(
    admission: &Arc<ValidatingAdmission>,
) -> Result<impl FnOnce(ApiServiceBuilder) -> ApiServiceBuilder + use<>, InvalidResource> {
    let admission = Arc::clone(admission);
    let reports = ComputedResource::new()?.read(Arc::new(Reports(Arc::clone(&admission))));
    Ok(move |server: ApiServiceBuilder| {
        server
            .computed_resource(reports)
            .validating_admission(admission)
    })
}

/// The server is ready even if it may not list the policies. It then refuses writes, but an unavailable APIService would
/// also stop the deletion of all namespaces.
pub fn add_checks(health: &Health, admission: &Arc<ValidatingAdmission>) {
    if admission.mode() == Mode::Report {
        return;
    }
    let (starting, listing) = (Arc::clone(admission), Arc::clone(admission));
    health.ready_check("admission policies", move || {
        if starting.is_starting() {
            return Err("not listed yet".to_owned());
        }
        Ok(())
    });
    health.warning("admission", move || {
        let unlisted = listing.report().unlisted;
        unlisted.map_or(Ok(()), |why| Err(format!("writes are refused: {why}")))
    });
}

struct Reports(Arc<ValidatingAdmission>);

impl Reports {
    fn compute(&self) -> LeaseAdmission {
        let report = self.0.report();
        let checks = report.checks.into_iter().map(|check| AdmissionCheck {
            kind: check.kind.to_string(),
            name: check.name,
            ignores_failures: check.ignores_failures,
            problem: check.problem,
        });
        let enforced = self.0.mode() == Mode::Enforce;
        LeaseAdmission {
            status: Some(LeaseAdmissionStatus {
                problem: report.unlisted,
                checks: checks.collect(),
            }),
            ..LeaseAdmission::new(NAME, LeaseAdmissionSpec { enforced })
        }
    }
}

#[async_trait]
impl ReadStrategy<LeaseAdmission> for Reports {
    async fn get(&self, _: &RequestCtx, name: &str) -> Result<Option<LeaseAdmission>, ApiError> {
        Ok((name == NAME).then(|| self.compute()))
    }

    async fn list(&self, _: &RequestCtx) -> Result<Vec<LeaseAdmission>, ApiError> {
        Ok(vec![self.compute()])
    }
}
