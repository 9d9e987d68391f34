//! Refuses a request whose path or verb its resource does not have, or whose name is invalid.

use runtime_kit::names::path_segment_errors;

use crate::error::ApiError;
use crate::http::request::ResourceRequest;
use crate::schema::discovery::{ServedKind, ServedSubresource};
use crate::schema::resource_info::ResourceInfo;

/// Checks that the resource has this path and verb. Returns the subresource of the path, or `None` if it has none.
///
/// Clients can see the order of the checks: a request with several faults gets the error for the first one.
pub(super) fn check_route<'a>(
    request: &ResourceRequest,
    info: &ResourceInfo,
    served: &'a ServedKind,
) -> Result<Option<&'a ServedSubresource>, ApiError> {
    check_namespace(request, info)?;
    let subresource = check_verb(request, served)?;
    check_name(request)?;
    Ok(subresource)
}

/// Checks that the path has a namespace if, and only if, the request needs one.
fn check_namespace(request: &ResourceRequest, info: &ResourceInfo) -> Result<(), ApiError> {
    let path_has_namespace = request.namespaced;
    if !info.namespaced {
        if path_has_namespace {
            return Err(ApiError::unknown_resource());
        }
        return Ok(());
    }
    // Without a namespace, a namespaced kind can only be listed and watched.
    let needs_namespace = !matches!(request.verb, "list" | "watch");
    if !path_has_namespace {
        if !request.name.is_empty() {
            return Err(ApiError::unknown_resource());
        }
        if needs_namespace {
            return Err(ApiError::method_not_allowed());
        }
    }
    if needs_namespace && request.namespace.is_empty() {
        return Err(ApiError::bad_request("Namespace parameter required."));
    }
    Ok(())
}

/// Checks that the resource, or the subresource in the path, has the request's verb. Returns that subresource.
fn check_verb<'a>(
    request: &ResourceRequest,
    served: &'a ServedKind,
) -> Result<Option<&'a ServedSubresource>, ApiError> {
    let name = &request.name;
    let verb = request.verb;
    let subresource = served.subresource(&request.subresource);
    let allowed = if request.subresource.is_empty() {
        let path_fits_verb = match verb {
            "create" => name.is_empty(),
            "update" | "patch" => !name.is_empty(),
            _ => true,
        };
        served.verbs.contains(&verb) && path_fits_verb
    } else {
        let subresource = subresource.ok_or_else(ApiError::unknown_resource)?;
        subresource.verbs.contains(&verb)
    };
    if !allowed {
        return Err(ApiError::method_not_allowed());
    }
    Ok(subresource)
}

/// Checks that the name in the path is valid. Creates and watches are exempt.
fn check_name(request: &ResourceRequest) -> Result<(), ApiError> {
    let name = &request.name;
    if name.is_empty() || matches!(request.verb, "create" | "watch") {
        return Ok(());
    }
    let errors = path_segment_errors(name);
    if errors.is_empty() {
        return Ok(());
    }
    let why = errors.join(";");
    let message = format!("Name parameter invalid: {name:?}: {why}");
    Err(ApiError::bad_request(message))
}
