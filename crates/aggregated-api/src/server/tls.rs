//! The TLS configuration of the port. The serving certificate and the client authorities can change while the server runs.
//!
//! The handshake accepts every client certificate and verifies only that the client has its private key. The
//! authenticators verify the certificate for each request. So an unknown client gets 401, and a new CA takes effect on open
//! connections.

use std::sync::Arc;

use arc_swap::ArcSwap;
use runtime_kit::chain;
use rustls::{
    DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
        verify_tls13_signature_with_raw_key,
    },
    server::{
        ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::auth::DelegatedConfig;

/// The TLS configuration is invalid.
#[derive(Debug, Error)]
#[error("TLS cannot be configured")]
pub struct TlsError(#[from] rustls::Error);

/// The TLS configuration of new connections.
pub struct ServingTls {
    certificate: Arc<dyn ResolvesServerCert>,
    clients: Arc<DelegatedConfig>,
    current: ArcSwap<ServerConfig>,
}

impl ServingTls {
    /// `certificate` is usually a [`ReloadingCertificate`](runtime_kit::tls::ReloadingCertificate). The handshake requests
    /// client certificates of the authorities in `clients`.
    ///
    /// # Errors
    /// [`TlsError`] when the cryptography provider does not support TLS 1.2 and 1.3.
    pub fn new(
        certificate: Arc<dyn ResolvesServerCert>,
        clients: Arc<DelegatedConfig>,
    ) -> Result<Arc<Self>, TlsError> {
        let config = build_config(Arc::clone(&certificate), &clients)?;
        Ok(Arc::new(Self {
            certificate,
            clients,
            current: ArcSwap::from_pointee(config),
        }))
    }

    /// The configuration for the next handshake.
    pub(super) fn current(&self) -> Arc<ServerConfig> {
        self.current.load_full()
    }

    /// Updates the client authorities until `stop`.
    pub async fn run(&self, stop: CancellationToken) {
        let mut clients = self.clients.subscribe();
        loop {
            // This also runs before the first wait, because the authorities may have changed before the subscription.
            match build_config(Arc::clone(&self.certificate), &self.clients) {
                Ok(config) => self.current.store(Arc::new(config)),
                Err(err) => tracing::error!(
                    error = %chain(&err),
                    "the client authorities cannot be updated"
                ),
            }
            match stop.run_until_cancelled(clients.changed()).await {
                Some(Ok(())) => {},
                Some(Err(_)) | None => return,
            }
        }
    }
}

fn build_config(
    certificate: Arc<dyn ResolvesServerCert>,
    clients: &DelegatedConfig,
) -> Result<ServerConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = Arc::new(AskForCertificate::new(&provider, clients));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Accepts any client certificate if the client has its private key.
#[derive(Debug)]
struct AskForCertificate {
    /// The names of the trusted authorities. The handshake sends them, so that the client can choose its certificate.
    acceptable: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl AskForCertificate {
    fn new(provider: &CryptoProvider, clients: &DelegatedConfig) -> Self {
        let trust = clients.trust();
        let proxy_ca = trust.request_header.as_ref().map(|config| &config.ca);
        let bundles = trust.client_ca.iter().chain(proxy_ca);
        let mut acceptable: Vec<DistinguishedName> = Vec::new();
        for subject in bundles.flat_map(|ca| ca.subjects()) {
            let is_known = acceptable
                .iter()
                .any(|known| known.as_ref() == subject.as_ref());
            if !is_known {
                acceptable.push(subject.clone());
            }
        }
        Self {
            acceptable,
            algorithms: provider.signature_verification_algorithms,
        }
    }
}

impl ClientCertVerifier for AskForCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.acceptable
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // The authenticators verify it for each request.
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let verified = verify_tls13_signature(message, cert, dss, &self.algorithms);
        // rustls cannot parse certificates of X.509 version 1, as `openssl x509 -req` makes them. The
        // handshake needs only the key.
        if let Err(rustls::Error::InvalidCertificate(_)) = &verified
            && let Some(key) = public_key(cert)
        {
            return verify_tls13_signature_with_raw_key(message, &key, dss, &self.algorithms);
        }
        verified
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(SubjectPublicKeyInfoDer::from(
        certificate.public_key().raw.to_vec(),
    ))
}
