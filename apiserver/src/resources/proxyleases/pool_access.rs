//! Checks whether a user may lease from a pool. The pool must be in the namespace of the lease, or allow this
//! namespace, or the user has the verb `lease` on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{PoolRef, ProxyLease};
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;

use super::{LeaseStrategy, invalid};
use crate::access::rule::{describe_forbidden_pool, has_selector, lease_from};
use crate::allocator::pool_info::PoolKey;

impl LeaseStrategy {
    /// Fails if the user may not lease from the pool, or if it does not exist.
    pub(super) async fn check_pool_access(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        reference: &PoolRef,
    ) -> Result<(), ApiError> {
        let namespace = reference.namespace.as_deref().unwrap_or(&ctx.namespace);
        self.check_watched(lease, namespace)?;
        let key = PoolKey {
            namespace: namespace.into(),
            name: reference.name.as_str().into(),
        };
        let pool = match self.cluster.pool(&key) {
            Some(pool) => Some(pool),
            None => self.lookup.pool(&key).await?.map(Arc::new),
        };
        // This comes before the check that the pool exists. Otherwise users could find out the names of all pools.
        if !self.may_lease(ctx, &key, pool.as_deref()).await? {
            let why = describe_forbidden_pool(&key, &ctx.namespace, &ctx.user.name);
            let name = lease.name_any();
            return Err(ApiError::forbidden(self.resource(), &name, &why));
        }
        if pool.is_none() {
            let detail = format!("there is no ProxyPool of this name in namespace {namespace:?}");
            let error = FieldError::invalid("spec.poolRef.name", &reference.name, &detail);
            return Err(invalid(lease, &[error]));
        }
        Ok(())
    }

    pub(super) async fn may_lease(
        &self,
        ctx: &RequestCtx,
        key: &PoolKey,
        pool: Option<&ProxyPool>,
    ) -> Result<bool, ApiError> {
        Ok(self.is_open(key, pool, &ctx.namespace).await? || ctx.may(&lease_from(key)).await?)
    }

    /// Whether the pool is in a namespace, or its `allowedNamespaces` include that.
    pub(super) async fn is_open(
        &self,
        key: &PoolKey,
        pool: Option<&ProxyPool>,
        namespace: &str,
    ) -> Result<bool, ApiError> {
        if *key.namespace == *namespace {
            return Ok(true);
        }
        let Some(pool) = pool else {
            return Ok(false);
        };
        let labels = if has_selector(pool) {
            self.lookup.namespace_labels(namespace).await?
        } else {
            BTreeMap::new()
        };
        let allows = pool.allows_namespace(namespace, &labels);
        Ok(allows.unwrap_or_else(|error| {
            tracing::warn!(pool = %pool.name_any(), error = error.to_string(), "the selector of allowedNamespaces is invalid");
            false
        }))
    }
}
