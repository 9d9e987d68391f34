//! Metrics of the controllers and their objects. Health checks, provider calls and garbage collection
//! have their metrics in their own modules.

mod proxies;
mod reconcile;
mod replacements;

pub use self::proxies::register_proxy_count;
pub use self::reconcile::ReconcileMetrics;
pub(crate) use self::replacements::Replacements;
