//! Downloads a file from a URL that a user chose, such as a vendor's list of proxies. It connects only to the addresses
//! that probes may connect to, and trusts the same certificate authorities.
//!
//! Errors never contain the URL or the response, because both may have passwords.

use std::iter;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, LINK, LOCATION, TRANSFER_ENCODING};
use http::{HeaderValue, StatusCode, Version};
use rustls::ClientConfig;
use tokio::net::lookup_host;
use url::Url;

use super::allowed_addresses::AllowedAddresses;

/// The size of the largest file. It is enough for a list of 10,000 proxies in JSON, with 400 bytes for each.
const MAX_BYTES: usize = 4 * 1024 * 1024;
const MAX_REDIRECTS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Downloads files. By default, it connects only to public addresses and trusts the system's CAs.
#[derive(Clone, Default)]
pub(crate) struct Downloader {
    pub(super) allowed: AllowedAddresses,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) content: Vec<u8>,
    /// Whether only the end of the connection marked the end of the response. It may then have been cut off.
    pub(crate) may_be_cut_off: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DownloadError {
    #[error(
        "the server's address is not public: an administrator can allow it with --allow-proxy-cidrs"
    )]
    AddressNotAllowed,
    #[error("{0}")]
    Connection(String),
    #[error("the server responded with {0}")]
    Status(StatusCode),
    #[error("the server redirects more than {MAX_REDIRECTS} times")]
    TooManyRedirects,
    #[error("the server redirects to an invalid URL, or from https to http")]
    Redirect,
    #[error("the response is larger than 4 MiB")]
    TooLarge,
    #[error("the response's Link header names another page: ask the vendor for the whole list")]
    Paginated,
    #[error("it took more than {TIMEOUT:?}")]
    Timeout,
}

impl From<reqwest::Error> for DownloadError {
    fn from(error: reqwest::Error) -> Self {
        let error: &dyn std::error::Error = &error.without_url();
        let cause = iter::successors(Some(error), |error| error.source()).last();
        Self::Connection(cause.unwrap_or(error).to_string())
    }
}

impl Downloader {
    pub(crate) async fn get(
        &self,
        url: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<File, DownloadError> {
        tokio::time::timeout(TIMEOUT, self.follow_redirects(url, authorization))
            .await
            .unwrap_or(Err(DownloadError::Timeout))
    }

    /// Follows redirects, except from https to http. Only the origin of the `first` URL gets the `authorization`.
    async fn follow_redirects(
        &self,
        first: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<File, DownloadError> {
        let mut url = first.clone();
        for _ in 0..=MAX_REDIRECTS {
            let mut request = self.client_for(&url).await?.get(url.clone());
            if let Some(value) = authorization
                && url.origin() == first.origin()
            {
                request = request.header(AUTHORIZATION, value);
            }
            let response = request.send().await?;
            if response.status().is_redirection()
                && let Some(location) = response.headers().get(LOCATION)
            {
                url = redirect_target(&url, location)?;
                continue;
            }
            return read_body(response).await;
        }
        Err(DownloadError::TooManyRedirects)
    }

    /// A client that connects only to the addresses that were checked.
    async fn client_for(&self, url: &Url) -> Result<reqwest::Client, DownloadError> {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let addresses: Vec<SocketAddr> = lookup_host(format!("{host}:{port}"))
            .await
            .map_err(|error| DownloadError::Connection(error.to_string()))?
            .filter(|address| self.allowed.contains(address.ip()))
            .collect();
        if addresses.is_empty() {
            return Err(DownloadError::AddressNotAllowed);
        }
        let mut client = reqwest::Client::builder()
            .user_agent("proxy-operator")
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .resolve_to_addrs(host, &addresses);
        if let Some(tls) = &self.tls {
            client = client.tls_backend_preconfigured(ClientConfig::clone(tls));
        }
        Ok(client.build()?)
    }
}

/// Returns the URL to which a Location header leads. A redirect may keep the scheme, or change it to https.
fn redirect_target(from: &Url, location: &HeaderValue) -> Result<Url, DownloadError> {
    let text = location.to_str().map_err(|_| DownloadError::Redirect)?;
    let target = from.join(text).map_err(|_| DownloadError::Redirect)?;
    if target.scheme() == from.scheme() || target.scheme() == "https" {
        Ok(target)
    } else {
        Err(DownloadError::Redirect)
    }
}

/// Whether a Link header (RFC 8288) refers to a next or a previous page.
fn names_other_page(links: &HeaderValue) -> bool {
    let links = String::from_utf8_lossy(links.as_bytes()).to_lowercase();
    links
        .split([';', ','])
        .filter_map(|parameter| parameter.split_once('='))
        .filter(|(name, _)| name.trim() == "rel")
        .flat_map(|(_, relations)| relations.split(['"', ' ', '\t']))
        .any(|relation| ["next", "prev", "previous"].contains(&relation))
}

async fn read_body(mut response: reqwest::Response) -> Result<File, DownloadError> {
    if response.status() != StatusCode::OK {
        return Err(DownloadError::Status(response.status()));
    }
    if response
        .headers()
        .get_all(LINK)
        .iter()
        .any(names_other_page)
    {
        return Err(DownloadError::Paginated);
    }
    let may_be_cut_off = response.version() < Version::HTTP_2
        && response.content_length().is_none()
        && !response.headers().contains_key(TRANSFER_ENCODING);
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_BYTES {
            return Err(DownloadError::TooLarge);
        }
    }
    Ok(File {
        content: body,
        may_be_cut_off,
    })
}
