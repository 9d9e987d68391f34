//! Sends one probe: a fresh connection through the proxy, one request, and checks of the response.
//!
//! The *target* is the server that a probe requests. An *echo target* is one of ours, and answers with the exit IP that it has
//! seen. Nothing is reused for the next probe, neither a connection nor a TLS session.

mod assertions;
mod connection;
mod http_client;
#[cfg(test)]
pub(crate) mod imitation;

use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::logins::LIST_URL;
use crawl_api::proxy::{Expectations, HealthCheck};
use crawl_api::proxy_credentials::Credentials;
use data_encoding::HEXLOWER;
use http::StatusCode;
use proxy_dial::Connection;
use runtime_kit::Clock;
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use url::{Host, Url};

use self::assertions::Assertions;
pub(super) use self::connection::Traffic;
use self::connection::{BoxedStream, LimitedStream};
use self::http_client::{RequestForm, Target, TargetResponse};
use super::allowed_addresses::AllowedAddresses;
use super::args::{EchoTargets, TlsSettings};
use super::download::Downloader;
use super::geo::GeoIp;
use super::probe_outcome::{ProbeFailure, ProbeSuccess};
use super::types::MonitoredProxy;

/// A request that an HTTP proxy answers by itself, because it names no target.
const HTTP_GREETING: &[u8] =
    b"OPTIONS * HTTP/1.1\r\nHost: proxy.invalid\r\nMax-Forwards: 0\r\nConnection: close\r\n\r\n";
/// The first message of SOCKS5. It offers two ways to log in: none, and a password.
const SOCKS5_GREETING: &[u8] = &[5, 2, 0, 2];

/// Sends probes. Clones share their settings.
#[derive(Clone)]
pub(crate) struct Prober {
    tls_to_targets: TlsConnector,
    tls_to_proxies: TlsConnector,
    /// The addresses that may be dialled if a user has named the host.
    allowed_addresses: AllowedAddresses,
    assertions: Arc<Assertions>,
    clock: Arc<dyn Clock>,
    #[cfg(test)]
    pub(super) imitation: imitation::Imitation,
}

/// What a target answered to a request without a proxy.
pub(super) struct DirectResponse {
    /// `None` unless the target is an echo target.
    nonce: Option<String>,
    result: Result<TargetResponse, ProbeFailure>,
}

impl Prober {
    pub(super) fn new(
        tls: TlsSettings,
        allowed_addresses: AllowedAddresses,
        echo: Option<EchoTargets>,
        geoip: Option<Arc<GeoIp>>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let TlsSettings {
            for_targets,
            for_proxies,
        } = tls;
        let connector = |mut config: ClientConfig| {
            // A resumed session would not check the certificate again.
            config.resumption = rustls::client::Resumption::disabled();
            TlsConnector::from(Arc::new(config))
        };
        Self {
            tls_to_targets: connector(for_targets),
            tls_to_proxies: connector(for_proxies),
            allowed_addresses,
            assertions: Arc::new(Assertions { echo, geoip }),
            clock,
            #[cfg(test)]
            imitation: imitation::Imitation::default(),
        }
    }

    pub(super) fn downloader(&self) -> Downloader {
        Downloader {
            allowed: self.allowed_addresses.clone(),
            tls: Some(Arc::clone(self.tls_to_targets.config())),
        }
    }

    /// The URLs that are probed in turn: those of the health check, or the echo targets if it has
    /// none. If the check expects something of the exit, the echo targets are added, because only
    /// they report it.
    pub(super) fn urls(&self, check: &HealthCheck) -> Result<Vec<Url>, ProbeFailure> {
        let echo = self.assertions.echo.as_ref();
        let expect = check.expect.as_ref();
        let expects_body = expect.is_some_and(Expectations::includes_body);
        let needs_own_urls = check.has_custom_probe_urls() || expects_body;
        if !needs_own_urls && let Some(echo) = echo {
            return Ok(echo.urls.clone());
        }
        let mut urls = Vec::new();
        for text in check.probe_urls() {
            let url = Url::parse(text).map_err(|error| {
                ProbeFailure::InvalidCheck(format!("{text:?} is not a URL: {error}"))
            })?;
            urls.push(url);
        }
        let expects_exit = expect.is_some_and(Expectations::includes_exit);
        if expects_exit && let Some(echo) = echo {
            for url in &echo.urls {
                if !urls.contains(url) {
                    urls.push(url.clone());
                }
            }
        }
        Ok(urls)
    }

    /// Requests `url` through the proxy, within the timeout of the health check.
    pub(super) async fn probe(
        &self,
        proxy: &MonitoredProxy,
        url: &Url,
        traffic: Traffic,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        #[cfg(test)]
        if let Some(result) = self.imitation.probe(proxy) {
            return result;
        }
        let check = &proxy.health_check;
        let nonce = self.create_nonce(url);
        let nonce = nonce.as_deref();
        let mut timeout = self.clock.sleep(check.timeout());
        let stream = tokio::select! {
            connected = self.connect_to_proxy(proxy, traffic) => connected?,
            () = &mut timeout => return Err(ProbeFailure::ConnectTimeout),
        };
        let request = Box::pin(self.request_through(stream, proxy, url, nonce));
        let response = tokio::select! {
            response = request => response?,
            () = &mut timeout => return Err(ProbeFailure::TimedOut),
        };
        self.assertions.verify(nonce, check, url, &response)
    }

    /// Whether the proxy server answers, although a probe through it has failed in this way.
    pub(super) async fn answers_despite(
        &self,
        proxy: &MonitoredProxy,
        failure: &ProbeFailure,
    ) -> bool {
        match failure {
            ProbeFailure::ConnectionRefused
            | ProbeFailure::ConnectTimeout
            | ProbeFailure::Connect(_)
            | ProbeFailure::AddressNotAllowed
            | ProbeFailure::ProxyTls(_) => false,
            // The proxy may only have waited for the target, or passed its failure on.
            ProbeFailure::TimedOut
            | ProbeFailure::ConnectAborted(_)
            | ProbeFailure::InvalidCheck(_) => tokio::select! {
                answer = Box::pin(self.greet(proxy)) => answer.is_some(),
                () = self.clock.sleep(proxy.health_check.timeout()) => false,
            },
            ProbeFailure::ProxyAuth(_)
            | ProbeFailure::TargetUnreachable(_)
            | ProbeFailure::TunnelRefused(_)
            | ProbeFailure::TlsIntercepted(_)
            | ProbeFailure::Tls(_)
            | ProbeFailure::UnexpectedStatus(_)
            | ProbeFailure::UnexpectedContent(_)
            | ProbeFailure::WrongExitIp { .. }
            | ProbeFailure::ExitIpIsOwn(_)
            | ProbeFailure::GeoMismatch { .. } => true,
        }
    }

    /// Sends the proxy a message that it answers without a target. Returns the answer's first byte.
    async fn greet(&self, proxy: &MonitoredProxy) -> Option<u8> {
        let endpoint = &proxy.endpoint;
        let greeting = match endpoint.scheme {
            Scheme::Http | Scheme::Https => HTTP_GREETING,
            Scheme::Socks5 => SOCKS5_GREETING,
        };
        let stream = self
            .connect_to_proxy(proxy, Traffic::default())
            .await
            .ok()?;
        let started = Connection::start(stream, endpoint, &self.tls_to_proxies).await;
        let mut stream = started.ok()?;
        stream.write_all(greeting).await.ok()?;
        stream.flush().await.ok()?;
        stream.read_u8().await.ok()
    }

    /// Opens a TCP connection to the proxy. An address that a provider has reported is not checked, unlike one from a user.
    async fn connect_to_proxy(
        &self,
        proxy: &MonitoredProxy,
        traffic: Traffic,
    ) -> Result<LimitedStream, ProbeFailure> {
        let restriction = if proxy.managed {
            None
        } else {
            Some(&self.allowed_addresses)
        };
        let endpoint = &proxy.endpoint;
        connection::connect(&endpoint.host, endpoint.port, restriction, traffic).await
    }

    /// Sends a list of logins to the machine, within the timeout of the health check. Returns the body of the answer, or why
    /// there is none.
    pub(super) async fn put_list(
        &self,
        proxy: &MonitoredProxy,
        body: String,
    ) -> Result<String, String> {
        let response = tokio::select! {
            response = Box::pin(self.request_with_list(proxy, body)) => response,
            () = self.clock.sleep(proxy.health_check.timeout()) => return Err("it does not answer in time".into()),
        };
        let response = response.map_err(|failure| failure.to_string())?;
        let answer = &response.head.quotation;
        match response.head.status {
            StatusCode::OK => Ok(String::from_utf8_lossy(&response.body).into_owned()),
            StatusCode::FORBIDDEN | StatusCode::PROXY_AUTHENTICATION_REQUIRED => Err(format!(
                "it answers with {answer}, so it may have another key than the Secret of spec.auth"
            )),
            _ => Err(format!("it answers with {answer}")),
        }
    }

    async fn request_with_list(
        &self,
        proxy: &MonitoredProxy,
        body: String,
    ) -> Result<TargetResponse, ProbeFailure> {
        let url =
            Url::parse(LIST_URL).map_err(|error| ProbeFailure::InvalidCheck(error.to_string()))?;
        let endpoint = &proxy.endpoint;
        let stream = self.connect_to_proxy(proxy, Traffic::default()).await?;
        let stream = Connection::start(stream, endpoint, &self.tls_to_proxies)
            .await
            .map_err(|error| connection::dial_failure(error, &endpoint.host))?;
        let credentials = proxy.probe_credentials(&url);
        http_client::put(
            Box::new(stream),
            &Target::new(url)?,
            credentials.as_ref(),
            body,
        )
        .await
    }

    /// Requests `url` without a proxy.
    pub(super) async fn probe_directly(&self, url: &Url, timeout: Duration) -> DirectResponse {
        let nonce = self.create_nonce(url);
        let result = tokio::select! {
            result = Box::pin(self.request_directly(url, nonce.as_deref())) => result,
            () = self.clock.sleep(timeout) => Err(ProbeFailure::TimedOut),
        };
        DirectResponse { nonce, result }
    }

    /// Checks a direct response. What the health check expects of the exit concerns the proxy only.
    pub(super) fn verify_direct(
        &self,
        response: &DirectResponse,
        url: &Url,
        check: &HealthCheck,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let DirectResponse { nonce, result } = response;
        let mut check = check.clone();
        if let Some(expect) = &mut check.expect {
            expect.exit_ip = None;
            expect.country = None;
        }
        let response = result.as_ref().map_err(Clone::clone)?;
        self.assertions
            .verify(nonce.as_deref(), &check, url, response)
    }

    /// Returns a random value that an echo target must sign, so that its answer cannot be replayed. Other targets get none.
    fn create_nonce(&self, url: &Url) -> Option<String> {
        let echo = self.assertions.echo.as_ref()?;
        if !echo.urls.contains(url) {
            return None;
        }
        Some(HEXLOWER.encode(&rand::random::<[u8; 24]>()))
    }

    async fn request_directly(
        &self,
        url: &Url,
        nonce: Option<&str>,
    ) -> Result<TargetResponse, ProbeFailure> {
        let target = build_target(url, nonce)?;
        let host = match target.host() {
            Host::Domain(name) => name.clone(),
            Host::Ipv4(ip) => ip.to_string(),
            Host::Ipv6(ip) => ip.to_string(),
        };
        // Only echo targets have a nonce. They come from --echo-url, so they may have any address. Other URLs come from users.
        let is_echo_target = nonce.is_some();
        let restriction = if is_echo_target {
            None
        } else {
            Some(&self.allowed_addresses)
        };
        let stream =
            connection::connect(&host, target.port(), restriction, Traffic::default()).await?;
        self.get_from_target(Box::new(stream), &target, None).await
    }

    /// Requests `url` on a connection to the proxy. An HTTP proxy forwards plain HTTP, and everything else needs a tunnel.
    async fn request_through(
        &self,
        stream: LimitedStream,
        proxy: &MonitoredProxy,
        url: &Url,
        nonce: Option<&str>,
    ) -> Result<TargetResponse, ProbeFailure> {
        let target = build_target(url, nonce)?;
        let credentials = proxy.probe_credentials(url);
        let credentials = credentials.as_ref();
        let endpoint = &proxy.endpoint;
        let failure = |error| connection::dial_failure(error, &endpoint.host);
        let started = Connection::start(stream, endpoint, &self.tls_to_proxies).await;
        let mut stream = Box::new(started.map_err(failure)?);
        if endpoint.scheme != Scheme::Socks5 && !target.is_https() {
            return http_client::get(stream, &target, RequestForm::Absolute, credentials).await;
        }
        stream
            .open_tunnel(&target.tunnel_target()?, credentials)
            .await
            .map_err(failure)?;
        self.get_from_target(stream, &target, credentials).await
    }

    /// Sends a GET on a connection that ends at the target.
    async fn get_from_target(
        &self,
        stream: BoxedStream,
        target: &Target,
        credentials: Option<&Credentials>,
    ) -> Result<TargetResponse, ProbeFailure> {
        let stream = if target.is_https() {
            connection::tls_to_target(&self.tls_to_targets, stream, target).await?
        } else {
            stream
        };
        http_client::get(stream, target, RequestForm::Origin, credentials).await
    }
}

fn build_target(url: &Url, nonce: Option<&str>) -> Result<Target, ProbeFailure> {
    let mut url = url.clone();
    if let Some(nonce) = nonce {
        url.query_pairs_mut().append_pair("nonce", nonce);
    }
    Target::new(url)
}
