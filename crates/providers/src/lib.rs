//! The clouds that run instances.
//!
//! **To add a cloud**, implement [`ProviderConfig`] and [`Provider`] in a new module. Add the
//! module below, and a line to `provider_types.rs`. `docs/contributing/writing-a-provider.md` has the details.
//!
//! [`Providers`] are built from the providers file ([`ProvidersFile`]). [`Middleware`] wraps each
//! provider and adds rate limits, time limits, metrics and caching.

mod digitalocean;
mod ec2;
mod gcp;
mod hetzner;
pub mod mock;

mod config_checks;
mod credentials_file;
mod error;
mod http;
mod json_api;
mod list_cache;
mod middleware;
mod numbered_id;
mod provider;
mod provider_types;
mod providers_file;
mod rate_limit;
mod request_checks;
mod shared_credentials;
mod stock;

use std::collections::BTreeMap;
use std::sync::Arc;

use runtime_kit::{Classify, Clock};

pub use self::error::Error;
pub use self::list_cache::Lookup;
pub use self::middleware::{Middleware, RequestMetrics};
pub use self::provider::{
    AccountState, BuildContext, Created, GoneCause, Instance, InstanceRequest, InstanceState,
    Listing, Provider, ProviderConfig, Tags, UnreadableZone, UnusedTag,
};
pub use self::providers_file::{ProviderEntry, ProvidersFile};
pub use self::rate_limit::{CallRefused, Limits, Priority, Rate, RateLimiter};
use self::shared_credentials::FileUser;
pub use self::stock::OutOfStock;

/// The providers of this installation by name.
#[derive(Clone, Default)]
pub struct Providers(Arc<BTreeMap<String, Arc<Middleware>>>);

#[derive(Debug, thiserror::Error)]
#[error("provider {name} cannot be used")]
pub struct BuildError {
    pub name: String,
    #[source]
    pub source: Error,
}

/// A provider that has been built, and has no [`Middleware`] yet.
struct Unwrapped<'a> {
    entry: &'a ProviderEntry,
    provider: Arc<dyn Provider>,
    rate_limiter: RateLimiter,
}

impl Unwrapped<'_> {
    /// The provider with its credentials file, if it has one.
    fn file_user(&self) -> Option<FileUser<'_>> {
        Some(FileUser {
            provider: &self.entry.name,
            cloud: self.entry.type_name,
            path: self.provider.credentials_file()?,
        })
    }
}

impl Providers {
    /// Builds the providers of the providers file. Reads their credentials, but makes no call.
    ///
    /// # Errors
    /// The credentials of a provider are missing or malformed.
    pub async fn build(
        file: &ProvidersFile,
        metrics: &RequestMetrics,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self, BuildError> {
        // Providers of the same account share one rate limiter.
        let mut rate_limiters = BTreeMap::new();
        let mut providers = Vec::new();
        for entry in &file.providers {
            let name = &entry.name;
            let rate_limiter = rate_limiters
                .entry(entry.account())
                .or_insert_with_key(|account| {
                    RateLimiter::new(account, file.limits_of(account), Arc::clone(clock))
                });
            let context = BuildContext {
                clock: Arc::clone(clock),
                rate_limiter: rate_limiter.clone(),
            };
            let provider = entry
                .config
                .build(context)
                .await
                .map_err(|source| BuildError {
                    name: name.clone(),
                    source,
                })?;
            providers.push(Unwrapped {
                entry,
                provider,
                rate_limiter: rate_limiter.clone(),
            });
        }
        // The warning about a shared credentials file needs all providers, so they are wrapped
        // last.
        let file_users: Vec<_> = providers.iter().filter_map(Unwrapped::file_user).collect();
        let wrapped = providers.iter().map(|unwrapped| {
            let name = &unwrapped.entry.name;
            let warning = shared_credentials::find_warning(name, &file_users);
            let middleware = Middleware::new(
                name.clone(),
                Arc::clone(&unwrapped.provider),
                metrics.clone(),
                Arc::clone(clock),
                unwrapped.rate_limiter.clone(),
            )
            .with_shared_credentials(warning);
            (name.clone(), Arc::new(middleware))
        });
        Ok(wrapped.collect())
    }

    /// Checks each account, and logs those that cannot be used. Such an account does not stop the
    /// operator, which still has to look after the proxies of the other accounts.
    pub async fn check(&self) {
        for (name, provider) in self.iter() {
            if let Some(warning) = provider.shared_credentials() {
                tracing::warn!(provider = name, "{warning}");
            }
            match provider.check().await {
                Ok(()) => tracing::info!(provider = name, "the account accepts the credentials"),
                Err(error) if error.is_out_of_stock() => {
                    tracing::warn!(
                        provider = name,
                        "the account accepts the credentials, but {error}"
                    );
                },
                Err(error) => {
                    let reason = error.reason();
                    let error = runtime_kit::chain(&error).to_string();
                    tracing::error!(provider = name, reason, error, "the account cannot be used");
                },
            }
        }
    }

    pub fn get(&self, name: &str) -> Option<&Arc<Middleware>> {
        self.0.get(name)
    }

    /// Names and providers, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Arc<Middleware>)> {
        self.0
            .iter()
            .map(|(name, provider)| (name.as_str(), provider))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl FromIterator<(String, Arc<Middleware>)> for Providers {
    fn from_iter<I: IntoIterator<Item = (String, Arc<Middleware>)>>(providers: I) -> Self {
        Self(Arc::new(providers.into_iter().collect()))
    }
}

/// Gives each provider the default limits, and metrics that are not exported.
impl FromIterator<(String, Arc<dyn Provider>)> for Providers {
    fn from_iter<I: IntoIterator<Item = (String, Arc<dyn Provider>)>>(providers: I) -> Self {
        let wrap = |(name, provider): (String, _)| {
            let clock = runtime_kit::SystemClock::shared();
            let limiter = RateLimiter::new(&name, Limits::default(), Arc::clone(&clock));
            // An empty registry refuses no metric.
            let metrics = RequestMetrics::register(&prometheus::Registry::new()).ok()?;
            let wrapped = Middleware::new(name.clone(), provider, metrics, clock, limiter);
            Some((name, Arc::new(wrapped)))
        };
        providers.into_iter().filter_map(wrap).collect()
    }
}
