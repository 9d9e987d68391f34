//! Refuses reports whose fields are invalid, contradict each other, or do not fit their lease.

use std::sync::Arc;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::SubresourceStrategy;
use crawl_api::lease::{LEASE_GROUP, ProxyLease};
use crawl_api::lease_report::{LeaseReportSpec, ReportResult};
use kube::ResourceExt;

use super::Report;
use crate::objects::target_domain;
use crate::resources::proxyleases::{failure, pace, rotation};
use crate::resources::references;

fn invalid(lease_name: &str, error: FieldError) -> ApiError {
    ApiError::invalid(LEASE_GROUP, Report::KIND, lease_name, &[error])
}

/// Checks a report with [`validate`], and refuses the fields that this lease cannot use. Returns the registrable
/// domain of `spec.target`.
pub(super) fn validate_for_lease(
    spec: &LeaseReportSpec,
    lease: &ProxyLease,
) -> Result<Option<Arc<str>>, ApiError> {
    let name = lease.name_any();
    let target = validate(spec, &name)?;
    let error = pace::validate_report(lease, spec, target.as_deref())
        .or_else(|| rotation::validate_report(lease, spec));
    match error {
        Some(error) => Err(invalid(&name, error)),
        None => Ok(target),
    }
}

/// Refuses fields that are invalid or contradict each other. Returns the registrable domain of `spec.target`.
pub(super) fn validate(
    spec: &LeaseReportSpec,
    lease_name: &str,
) -> Result<Option<Arc<str>>, ApiError> {
    if let Some(binding) = &spec.binding
        && let Some(error) =
            references::validate_proxy_uid("spec.binding.proxyUID", &binding.proxy_uid)
    {
        return Err(invalid(lease_name, error));
    }
    if let Some(error) = failure::validate_report(spec) {
        return Err(invalid(lease_name, error));
    }
    if spec.fallback_worked == Some(true) && spec.result != ReportResult::Ok {
        return Err(invalid(
            lease_name,
            FieldError::forbidden("spec.fallbackWorked", "needs the result OK"),
        ));
    }
    if spec.sender.is_some() && spec.binding.is_none() {
        let detail = "a report with spec.sender must name the proxy that it is about";
        return Err(invalid(
            lease_name,
            FieldError::required("spec.binding", detail),
        ));
    }
    if spec.only_bans == Some(true) && spec.result != ReportResult::Banned {
        return Err(invalid(
            lease_name,
            FieldError::forbidden("spec.onlyBans", "needs the result Banned"),
        ));
    }
    let Some(target) = &spec.target else {
        return Ok(None);
    };
    let domain = target_domain::registrable(target).map_err(|error| {
        let error = FieldError::invalid("spec.target", target, &error.to_string());
        invalid(lease_name, error)
    })?;
    Ok(Some(domain.into()))
}
