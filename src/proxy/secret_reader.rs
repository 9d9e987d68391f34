//! Gets the Secrets of one pass, either from the API server or from the cache of earlier reads.
//!
//! Only a managed Proxy reuses a Secret, and only to find out that there is nothing to do. A pass that has found anything
//! else calls [`SecretReader::confirm`] before it acts.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::Proxy;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;

use super::context::Context;
use super::secrets;

/// The longest time between two reads of a Secret, because no watch reports that the permission to read it was withdrawn.
/// The manual promises ten minutes, which leaves one for a pass that is late.
const MAX_READ_INTERVAL: Duration = Duration::from_mins(9);

pub(super) struct SecretReader<'a> {
    ctx: &'a Context,
    proxy: &'a Proxy,
    may_reuse: bool,
    /// The Secrets that came from the cache.
    reused: Vec<Arc<Secret>>,
}

impl<'a> SecretReader<'a> {
    pub(super) fn new(ctx: &'a Context, proxy: &'a Proxy) -> Self {
        Self {
            may_reuse: proxy.is_managed(),
            ..Self::without_cache(ctx, proxy)
        }
    }

    /// A reader that gets each Secret from the API server.
    pub(super) fn without_cache(ctx: &'a Context, proxy: &'a Proxy) -> Self {
        Self {
            ctx,
            proxy,
            may_reuse: false,
            reused: Vec::new(),
        }
    }

    /// Returns a Secret in the namespace of the Proxy, or `None` if it does not exist.
    pub(super) async fn get(&mut self, name: &str) -> Result<Option<Arc<Secret>>, kube::Error> {
        let Some(secret) = self.cached(name) else {
            return self.read_afresh(name).await;
        };
        self.reused.push(Arc::clone(&secret));
        Ok(Some(secret))
    }

    /// Reads the reused Secrets afresh, and returns whether all are still the same. If not, the pass must be repeated, and
    /// then gets the new Secret or the error.
    pub(super) async fn confirm(self) -> bool {
        for reused in &self.reused {
            let Ok(Some(fresh)) = self.read_afresh(&reused.name_any()).await else {
                return false;
            };
            if fresh.resource_version() != reused.resource_version() {
                return false;
            }
        }
        true
    }

    fn cached(&self, name: &str) -> Option<Arc<Secret>> {
        if !self.may_reuse {
            return None;
        }
        // The next chance to read the Secret comes with the next poll.
        let max_age = MAX_READ_INTERVAL.checked_sub(self.ctx.settings.polls.drift)?;
        self.ctx
            .secrets
            .get(&self.proxy.namespace()?, name, max_age)
    }

    async fn read_afresh(&self, name: &str) -> Result<Option<Arc<Secret>>, kube::Error> {
        let api = secrets::api(&self.ctx.client, self.proxy);
        let result = api.get_opt(name).await.map(|found| found.map(for_cache));
        let secret = result.as_ref().ok().and_then(Option::as_ref);
        let namespace = self.proxy.namespace().unwrap_or_default();
        self.ctx.secrets.record_read(&namespace, name, secret);
        result
    }
}

/// Removes the managedFields, which nobody reads, and which are larger than the rest of a Secret with a password.
fn for_cache(mut secret: Secret) -> Arc<Secret> {
    secret.metadata.managed_fields = None;
    Arc::new(secret)
}
