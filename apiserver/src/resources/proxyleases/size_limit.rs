//! Limits the size of leases, because each change of a lease is stored and sent to every watcher.

use aggregated_api::error::FieldError;
use crawl_api::lease::ProxyLease;
use serde::Serialize;

/// Largest size of a field, in bytes as JSON. The allocator keeps selectors in memory, also those of sessions without leases, and
/// matches them with many proxies. `managedFields` have their own limit, so that an apply allows as much metadata as a create.
const MAX_BYTES: Sizes = Sizes {
    metadata: 16 * 1024,
    managed_fields: 32 * 1024,
    selector: 2 * 1024,
};

/// The sizes of the limited fields, in bytes as JSON.
#[derive(Default)]
struct Sizes {
    /// The metadata without `managedFields`.
    metadata: u64,
    managed_fields: u64,
    selector: u64,
}

/// Refuses a field above the limit, unless an update leaves it no larger than it was.
pub(super) fn validate_size(new: &ProxyLease, old: Option<&ProxyLease>) -> Vec<FieldError> {
    let old = old.map(sizes).unwrap_or_default();
    let new = sizes(new);
    let mut errors = Vec::new();
    let mut check = |field: &str, size_of: fn(&Sizes) -> u64| {
        let max = size_of(&MAX_BYTES);
        if size_of(&new) > max && size_of(&new) > size_of(&old) {
            errors.push(FieldError::too_long(field, max));
        }
    };
    check("metadata", |sizes| sizes.metadata);
    check("metadata.managedFields", |sizes| sizes.managed_fields);
    check("spec.selector", |sizes| sizes.selector);
    errors
}

fn sizes(lease: &ProxyLease) -> Sizes {
    let selector = json_size(&lease.spec.selector);
    if lease.metadata.managed_fields.is_none() {
        return Sizes {
            metadata: json_size(&lease.metadata),
            managed_fields: 0,
            selector,
        };
    }
    let mut metadata = lease.metadata.clone();
    let managed_fields = metadata.managed_fields.take();
    Sizes {
        metadata: json_size(&metadata),
        managed_fields: json_size(&managed_fields),
        selector,
    }
}

fn json_size(part: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(part).unwrap_or_default();
    u64::try_from(json.len()).unwrap_or(u64::MAX)
}
