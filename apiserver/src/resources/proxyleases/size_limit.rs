//! Limits the size of a lease's metadata and selector.

use aggregated_api::error::FieldError;
use crawl_api::lease::ProxyLease;

use crate::resources::metadata_size::{self, json_size};

/// The largest selector, in bytes as JSON. The allocator keeps selectors in memory, also those of
/// sessions without leases, and matches them with many proxies.
const MAX_SELECTOR_BYTES: u64 = 2 * 1024;

/// Refuses a field above the limit, unless an update leaves it no larger than it was.
pub(super) fn validate_size(new: &ProxyLease, old: Option<&ProxyLease>) -> Vec<FieldError> {
    let mut errors = metadata_size::validate(&new.metadata, old.map(|old| &old.metadata));
    let old_selector = old.map_or(0, |old| json_size(&old.spec.selector));
    if json_size(&new.spec.selector) > MAX_SELECTOR_BYTES.max(old_selector) {
        errors.push(FieldError::too_long("spec.selector", MAX_SELECTOR_BYTES));
    }
    errors
}
