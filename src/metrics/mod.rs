//! Metrics of the controllers and their objects. Provider calls and garbage collection have their
//! metrics in their own modules, and the health engine counts its probes itself.

mod placements;
pub(crate) mod probes;
mod proxies;
mod replacements;

pub(crate) use self::placements::register_placements;
pub use self::proxies::register_proxy_count;
pub(crate) use self::proxies::{register_pool_conditions, register_proxy_warnings};
pub(crate) use self::replacements::Replacements;
