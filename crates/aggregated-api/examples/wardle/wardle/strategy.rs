//! The rules for creating a `Flunder`, one of the example's two made-up kinds, as in `k8s.io/sample-apiserver`.
//!
//! A flunder may refer to another flunder or to a `Fischer`, and each fischer lists names that no flunder may have.

use aggregated_api::error::{ApiError, FieldError, GroupResource};
use aggregated_api::registry::{Collection, CreatePlan, CreateStrategy, RequestCtx};
use async_trait::async_trait;
use kube::core::Resource as _;

use crate::wardle::kinds::{FISCHER, FLUNDER, Fischer, Flunder, FlunderSpec};

/// Validates references, and rejects names that a fischer disallows.
pub(crate) struct FlunderStrategy {
    /// Group and plural of flunders, for errors.
    pub(crate) flunders: GroupResource,
    pub(crate) fischers: Collection<Fischer>,
}

/// Only one reference may be set, and it must be of the type in `referenceType`.
fn check(spec: &FlunderSpec) -> Vec<FieldError> {
    let flunder = &spec.flunder_reference;
    let fischer = &spec.fischer_reference;
    let kind = spec.reference_type.as_str();
    let invalid = |field: &str, value: &str, why: &str| {
        FieldError::invalid(format!("spec.{field}"), &value, why)
    };
    let is_empty = |named| format!("cannot be empty if referenceType is {named}");
    let has_other_type = |named| format!("cannot be set if referenceType is not {named}");
    let mut errors = Vec::new();
    if !flunder.is_empty() && !fischer.is_empty() {
        let why = "cannot be set with flunderReference at the same time";
        errors.push(invalid("fischerReference", fischer, why));
    } else if !flunder.is_empty() && kind != FLUNDER {
        errors.push(invalid(
            "flunderReference",
            flunder,
            &has_other_type(FLUNDER),
        ));
    } else if !fischer.is_empty() && kind != FISCHER {
        errors.push(invalid(
            "fischerReference",
            fischer,
            &has_other_type(FISCHER),
        ));
    } else if fischer.is_empty() && kind == FISCHER {
        errors.push(invalid("fischerReference", fischer, &is_empty(FISCHER)));
    } else if flunder.is_empty() && kind == FLUNDER {
        errors.push(invalid("flunderReference", flunder, &is_empty(FLUNDER)));
    }
    if !matches!(kind, "" | FLUNDER | FISCHER) {
        errors.push(invalid("referenceType", kind, "must be Flunder or Fischer"));
    }
    errors
}

#[async_trait]
impl CreateStrategy<Flunder> for FlunderStrategy {
    fn validate(&self, _: &RequestCtx, flunder: &Flunder) -> Vec<FieldError> {
        check(&flunder.spec)
    }

    // `sample-apiserver` accepts any path segment.
    fn name_errors(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    async fn plan(
        &self,
        _: &RequestCtx,
        object: Flunder,
        _: Option<Flunder>,
    ) -> Result<CreatePlan<Flunder>, ApiError> {
        let name = object.meta().name.clone().unwrap_or_default();
        let is_disallowed = self
            .fischers
            .list()
            .iter()
            .any(|fischer| fischer.disallowed_flunders.contains(&name));
        if is_disallowed {
            let why = "this name may not be used, please change the resource name";
            return Err(ApiError::forbidden(&self.flunders, &name, why));
        }
        Ok(CreatePlan::write(object))
    }
}
