//! Gives the holder the URL of its proxy with user name and password: in the response to a create, and later through
//! `proxyleases/credentials`. That URL is never stored.
//!
//! A login may depend on the lease's *token*, the serial number under which it got the proxy.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{RequestCtx, SubresourceStrategy, SubresourceWrite, TxnExtras};
use async_trait::async_trait;
use crawl_api::lease::{LeasePhase, ProxyLease, denial};
use crawl_api::lease_credentials::{LeaseCredentials, LeaseCredentialsStatus};
use crawl_api::proxy_credentials;
use http::StatusCode;
use kube::ResourceExt;

use super::{LeaseStrategy, not_listed, response_metadata};
use crate::allocator::proxy_auth::ProxyAuth;
use crate::allocator::proxy_info::ProxyInfo;
use crate::cluster::cache::WatchState;
use crate::objects::lease::{fields, status};

/// `Retry-After` while the credentials cannot be read.
const RETRY_SECONDS: u32 = 5;

pub(super) struct Credentials(pub(super) Arc<LeaseStrategy>);

#[async_trait]
impl SubresourceStrategy<ProxyLease> for Credentials {
    type Body = LeaseCredentials;
    const NAME: &'static str = "credentials";
    const KIND: &'static str = "LeaseCredentials";

    async fn plan(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        _: &LeaseCredentials,
    ) -> Result<SubresourceWrite<ProxyLease, LeaseCredentials>, ApiError> {
        let Self(strategy) = self;
        let action = "get the credentials of";
        strategy.check_holder(ctx, &lease, action).await?;
        strategy.check_usable(ctx, &mut lease, "used").await?;
        let credentials = strategy.read_credentials(&lease).await?;
        let answer = LeaseCredentials {
            metadata: response_metadata(&lease),
            status: Some(credentials).filter(|_| !ctx.dry_run),
            ..LeaseCredentials::default()
        };
        Ok(SubresourceWrite {
            parent: None,
            extras: TxnExtras::default(),
            body: answer,
        })
    }
}

/// The response to a create: the stored object and the credentials of the proxy; `None` if it needs none.
pub(super) fn create_response(lease: &ProxyLease, proxy: &ProxyInfo) -> Option<Box<ProxyLease>> {
    let credentials = credentials_of(lease, proxy)?;
    let mut response = Box::new(lease.clone());
    let status = response.status.get_or_insert_default();
    status.proxy_url = Some(credentials.ok()?.url(proxy.endpoint.as_ref()?));
    Some(response)
}

/// The login for the present proxy of a lease, or why there is none. Returns `None` if the proxy needs no login.
fn credentials_of(
    lease: &ProxyLease,
    proxy: &ProxyInfo,
) -> Option<Result<proxy_credentials::Credentials, Arc<str>>> {
    let auth = proxy.auth.as_ref()?;
    let token = lease
        .status
        .as_ref()
        .and_then(|status| status.last_token)
        .unwrap_or_default();
    Some(auth.credentials_of(&proxy.uid, token, &session_seed(lease)))
}

/// The text from which the user name at a gateway is derived. Leases with the same seed have the same exit. All
/// leases of a session share a seed until a ban. A lease without a session keeps its seed until it gets another proxy,
/// and with it another token.
fn session_seed(lease: &ProxyLease) -> String {
    let status = lease.status.as_ref();
    let number = status.and_then(|status| status.vendor_session);
    if let Some((session, number)) = lease.spec.session.as_ref().zip(number) {
        let namespace = lease.metadata.namespace.as_deref().unwrap_or_default();
        return format!("{namespace}/{session}/{number}");
    }
    let token = status.and_then(|status| status.last_token);
    let uid = fields::uid(lease);
    format!("{uid}/{}", token.unwrap_or_default())
}

impl LeaseStrategy {
    /// The response to a repeated create: the lease with the credentials of its proxy. It is `None` if there are none
    /// to add.
    pub(super) async fn repeated_response(
        &self,
        lease: &ProxyLease,
    ) -> Result<Option<Box<ProxyLease>>, ApiError> {
        if status::phase(lease) != LeasePhase::Bound {
            return Ok(None);
        }
        let Some(proxy) = self.proxy_of(lease).await? else {
            return Ok(None);
        };
        if let Some(problem) = proxy.auth.as_ref().and_then(ProxyAuth::problem) {
            return Err(self.credentials_unavailable(lease, &problem));
        }
        Ok(create_response(lease, &proxy))
    }

    async fn read_credentials(
        &self,
        lease: &ProxyLease,
    ) -> Result<LeaseCredentialsStatus, ApiError> {
        let proxy = self.proxy_of(lease).await?;
        let endpoint = proxy.as_ref().and_then(|proxy| proxy.endpoint.as_ref());
        let (Some(proxy), Some(endpoint)) = (&proxy, endpoint) else {
            return Err(self.credentials_unavailable(lease, "the proxy has no address"));
        };
        let credentials = credentials_of(lease, proxy)
            .transpose()
            .map_err(|problem| self.credentials_unavailable(lease, &problem))?;
        let lease_status = lease.status.as_ref();
        Ok(LeaseCredentialsStatus {
            proxy_url: credentials.as_ref().map_or_else(
                || endpoint.to_string(),
                |credentials| credentials.url(endpoint),
            ),
            username: credentials.as_ref().map(|found| found.username.clone()),
            password: credentials.map(|found| found.password),
            last_token: lease_status.and_then(|status| status.last_token),
        })
    }

    /// The proxy of a lease, once its Secret was read. It is `None` if the `Proxy` was deleted.
    async fn proxy_of(&self, lease: &ProxyLease) -> Result<Option<ProxyInfo>, ApiError> {
        let leased = lease
            .status
            .as_ref()
            .and_then(|status| status.proxy.as_ref());
        if let Some(leased) = leased {
            self.allocator.wait_for_secret(&leased.uid).await?;
        }
        let proxy = leased.and_then(|leased| self.allocator.proxy(&leased.uid));
        if proxy.is_none() && self.cluster.proxies_and_pools_watch() == WatchState::Starting {
            return Err(not_listed("proxies"));
        }
        Ok(proxy)
    }

    fn credentials_unavailable(&self, lease: &ProxyLease, problem: &str) -> ApiError {
        let name = lease.name_any();
        let message = format!("the proxy of lease {name:?} cannot be used now: {problem}");
        ApiError::new(
            StatusCode::CONFLICT,
            denial::CREDENTIALS_UNAVAILABLE,
            message,
        )
        .regarding(self.resource(), &name)
        .retry_after(RETRY_SECONDS)
    }
}
