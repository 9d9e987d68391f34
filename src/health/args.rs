//! The flags of the health engine, and the files that they name.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ipnet::IpNet;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use url::Url;

use super::allowed_addresses::AllowedAddresses;
use super::geo::{GeoIp, GeoIpError};
use crate::echo::{EchoKey, EchoKeyError};

#[derive(Debug, Clone, clap::Args)]
#[group(id = "health")]
pub struct Args {
    /// URLs of echo targets (`proxy-operator echo`), separated by commas and probed in turn.
    /// Proxies without health check URLs of their own are probed with them. Only echo targets
    /// report exit IPs: without any, healthCheck.expect.exitIP and country are not checked.
    #[arg(
        long,
        value_name = "URL,…",
        value_delimiter = ',',
        requires = "echo_key_file"
    )]
    pub echo_url: Vec<Url>,
    /// The key with which the echo targets sign their responses.
    #[arg(long, value_name = "FILE", requires = "echo_url")]
    pub echo_key_file: Option<PathBuf>,
    /// Certificate authorities (PEM) that probes trust for targets, in addition to the system's.
    /// Whoever controls such an authority can intercept traffic without being noticed.
    #[arg(long, value_name = "FILE")]
    pub probe_ca_file: Option<PathBuf>,
    /// Certificate authorities (PEM) that probes trust for proxies with the scheme https, in
    /// addition to the system's.
    #[arg(long, value_name = "FILE")]
    pub proxy_ca_file: Option<PathBuf>,
    /// GeoIP databases in MaxMind's format, separated by commas. They provide the country and the
    /// autonomous system of exit IPs. Replaced files are reloaded.
    #[arg(long, value_name = "FILE,…", value_delimiter = ',')]
    pub geoip_db: Vec<PathBuf>,
    /// Private networks that probes may connect to when a user names a host there (spec.endpoint,
    /// healthCheck.probes, the URL of a list), in CIDR notation, separated by commas. Not needed for
    /// --echo-url and for addresses that providers report.
    #[arg(long, value_name = "CIDR,…", value_delimiter = ',')]
    pub allow_proxy_cidrs: Vec<IpNet>,
    /// How many probes run at once. Each needs one socket. Proxies that are not healthy get at most
    /// half of them.
    #[arg(long, value_name = "NUMBER", default_value_t = MAX_PROBES, value_parser = clap::value_parser!(u16).range(2..))]
    pub max_concurrent_probes: u16,
    /// Export no metrics for single proxies, which are about 13 time series for each. The metrics
    /// of pools stay, and the alerts and the Grafana dashboard need only those.
    #[arg(long)]
    pub no_per_proxy_metrics: bool,
}

/// The default number of probes that run at once. It is half of the usual limit of 1,024 open files.
const MAX_PROBES: u16 = 512;

impl Default for Args {
    fn default() -> Self {
        Self {
            echo_url: Vec::new(),
            echo_key_file: None,
            probe_ca_file: None,
            proxy_ca_file: None,
            geoip_db: Vec::new(),
            allow_proxy_cidrs: Vec::new(),
            max_concurrent_probes: MAX_PROBES,
            no_per_proxy_metrics: false,
        }
    }
}

/// Why the health engine cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot register the metrics of the health engine")]
    Metrics(#[from] prometheus::Error),
    #[error("--echo-key-file cannot be used")]
    EchoKey(#[source] EchoKeyError),
    #[error("--echo-url and --echo-key-file must be set together")]
    EchoIncomplete,
    #[error(
        "--echo-url {0} must be like https://echo.example.com:8443/, without query or user info"
    )]
    EchoUrl(Url),
    #[error("{flag} {} contains no readable certificates", path.display())]
    ReadCa {
        flag: &'static str,
        path: PathBuf,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("{flag} {} contains a certificate that cannot be an authority", path.display())]
    AddCa {
        flag: &'static str,
        path: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error(transparent)]
    GeoIp(#[from] GeoIpError),
    #[error("cannot set up TLS for probes")]
    Tls(#[source] rustls::Error),
}

/// The flags with the contents of their files.
pub(super) struct Settings {
    pub(super) echo: Option<EchoTargets>,
    pub(super) tls: TlsSettings,
    pub(super) geoip: Option<Arc<GeoIp>>,
    pub(super) allowed_addresses: AllowedAddresses,
    pub(super) max_concurrent_probes: u16,
    pub(super) per_proxy_metrics: bool,
}

/// The echo servers of `--echo-url`, which answer a request with its source address and sign that answer.
#[derive(Clone, Debug)]
pub(super) struct EchoTargets {
    /// At least one.
    pub(super) urls: Vec<Url>,
    pub(super) key: EchoKey,
}

/// The TLS settings of probes.
///
/// Targets and proxies have separate authorities. With shared ones, a proxy's authority could also
/// sign certificates for targets, and a proxy that intercepts traffic would pass the health check.
pub(super) struct TlsSettings {
    pub(super) for_targets: ClientConfig,
    pub(super) for_proxies: ClientConfig,
}

impl Args {
    pub(super) fn load(self) -> Result<Settings, Error> {
        let Self {
            echo_url,
            echo_key_file,
            probe_ca_file,
            proxy_ca_file,
            geoip_db,
            allow_proxy_cidrs,
            max_concurrent_probes,
            no_per_proxy_metrics,
        } = self;
        let system = load_system_authorities();
        Ok(Settings {
            echo: load_echo_targets(echo_url, echo_key_file.as_deref())?,
            tls: TlsSettings {
                for_targets: load_tls(system.clone(), "--probe-ca-file", probe_ca_file)?,
                for_proxies: load_tls(system, "--proxy-ca-file", proxy_ca_file)?,
            },
            geoip: GeoIp::open(&geoip_db)?,
            allowed_addresses: AllowedAddresses::public_and(allow_proxy_cidrs),
            max_concurrent_probes,
            per_proxy_metrics: !no_per_proxy_metrics,
        })
    }
}

fn load_echo_targets(
    urls: Vec<Url>,
    key_file: Option<&Path>,
) -> Result<Option<EchoTargets>, Error> {
    if urls.is_empty() && key_file.is_none() {
        return Ok(None);
    }
    let file = key_file.ok_or(Error::EchoIncomplete)?;
    if urls.is_empty() {
        return Err(Error::EchoIncomplete);
    }
    for url in &urls {
        let is_http = matches!(url.scheme(), "http" | "https") && url.has_host();
        let goes_on_after_path = url.query().is_some() || url.fragment().is_some();
        let has_user_info = !url.username().is_empty() || url.password().is_some();
        if !is_http || goes_on_after_path || has_user_info {
            return Err(Error::EchoUrl(url.clone()));
        }
    }
    let key = EchoKey::read(file).map_err(Error::EchoKey)?;
    Ok(Some(EchoTargets { urls, key }))
}

fn load_system_authorities() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    let system = rustls_native_certs::load_native_certs();
    let (_, ignored) = roots.add_parsable_certificates(system.certs);
    for error in system.errors {
        tracing::warn!(%error, "cannot read some of the system's certificate authorities");
    }
    if ignored > 0 {
        tracing::debug!(
            ignored,
            "some of the system's certificate authorities are invalid"
        );
    }
    roots
}

/// Trusts `roots` and the authorities in the file of this flag.
fn load_tls(
    mut roots: RootCertStore,
    flag: &'static str,
    file: Option<PathBuf>,
) -> Result<ClientConfig, Error> {
    if let Some(path) = file {
        let certificates = CertificateDer::pem_file_iter(&path)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .and_then(|found| {
                if found.is_empty() {
                    Err(rustls_pki_types::pem::Error::NoItemsFound)
                } else {
                    Ok(found)
                }
            })
            .map_err(|source| Error::ReadCa {
                flag,
                path: path.clone(),
                source,
            })?;
        for certificate in certificates {
            roots.add(certificate).map_err(|source| Error::AddCa {
                flag,
                path: path.clone(),
                source,
            })?;
        }
    }
    if roots.is_empty() {
        tracing::warn!(
            "no certificate authority is trusted, so TLS will fail: install the system's \
             certificates, or set {flag}"
        );
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(Error::Tls)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(tls)
}
