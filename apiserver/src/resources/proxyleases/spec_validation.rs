//! Checks the spec and the owners of a new lease. Nothing is looked up here: whether its pool and its owners exist is
//! checked later, when the create is planned.

use aggregated_api::error::FieldError;
use aggregated_api::registry::RequestCtx;
use crawl_api::endpoint::Scheme;
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};

use super::holder::{token_pod, validate_owners};
use super::{LeaseStrategy, pace, rotation};
use crate::allocator::constraints::Candidates;
use crate::objects::lease::{MAX_POD_TTL, MAX_TTL, MIN_TTL, fields};
use crate::resources::references;

impl LeaseStrategy {
    /// Returns all errors in the fields of a new lease.
    pub(super) fn validate_new_lease(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
    ) -> Vec<FieldError> {
        let spec = &lease.spec;
        let mut errors = validate_owners(lease);
        errors.extend(self.validate_ttl(ctx, lease));
        errors.extend(references::validate_candidates(spec));
        if let Some(selector) = &spec.selector
            && let Err(error) = Candidates::labels(&ctx.namespace, selector)
        {
            errors.push(FieldError::invalid("spec.selector", selector, &error));
        }
        errors.extend(validate_session(spec));
        errors.extend(pace::validate_spec(spec));
        errors.extend(rotation::validate_spec(spec));
        errors.extend(validate_schemes(spec));
        errors
    }

    /// Checks the range of the ttl. A user whose token is bound to a pod may ask for a longer one.
    fn validate_ttl(&self, ctx: &RequestCtx, lease: &ProxyLease) -> Option<FieldError> {
        let is_pod = token_pod(&ctx.user).is_some();
        let max_of_user = if is_pod { MAX_POD_TTL } else { MAX_TTL };
        let max = max_of_user.min(self.max_ttl);
        let ttl = fields::ttl(&lease.spec);
        if (MIN_TTL..=max).contains(&ttl) {
            return None;
        }
        let mut detail = format!(
            "must be between {} and {}",
            MIN_TTL.as_secs(),
            max.as_secs()
        );
        if !is_pod && self.max_ttl > MAX_TTL {
            let max_of_pods = MAX_POD_TTL.min(self.max_ttl).as_secs();
            detail =
                format!("{detail}, or up to {max_of_pods} with a token that is bound to a pod");
        }
        let given = &lease.spec.ttl_seconds;
        Some(FieldError::invalid("spec.ttlSeconds", given, &detail))
    }
}

/// Refuses a scheme that is listed twice.
fn validate_schemes(spec: &ProxyLeaseSpec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen: Vec<Scheme> = Vec::new();
    for (index, scheme) in spec.schemes.iter().enumerate() {
        if seen.contains(scheme) {
            let field = format!("spec.schemes[{index}]");
            errors.push(FieldError::invalid(field, scheme, "is a duplicate"));
        }
        seen.push(*scheme);
    }
    errors
}

/// Refuses fields that have no effect without a session.
fn validate_session(spec: &ProxyLeaseSpec) -> Vec<FieldError> {
    if spec.session.is_some() {
        return Vec::new();
    }
    let fields = [
        ("spec.sessionTTLSeconds", spec.session_ttl_seconds.is_some()),
        ("spec.sessionPolicy", spec.session_policy.is_some()),
        ("spec.sessionWaits", spec.session_waits.is_some()),
    ];
    fields
        .into_iter()
        .filter(|(_, is_given)| *is_given)
        .map(|(field, _)| FieldError::forbidden(field, "needs spec.session"))
        .collect()
}
