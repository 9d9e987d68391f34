//! The TLS certificate with which a replica identifies itself to the others.
//!
//! Each replica of the server generates its own. No CA is involved: the replicas learn each other's fingerprints from the store.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError as Rejected, ClientConfig, DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use thiserror::Error;

use crate::auth::PeerCertificates;

/// The server name with which replicas connect to each other. For all other names, a server uses the certificate that
/// its users know.
pub(super) const SERVER_NAME: &str = "replica.aggregated-api.internal";

/// Why a replica has no certificate.
#[derive(Debug, Error)]
pub enum CertificateError {
    /// The key pair cannot be generated.
    #[error("the certificate of this replica cannot be generated")]
    Generate(#[from] rcgen::Error),
    /// The key pair cannot be used.
    #[error("the certificate of this replica cannot be used for TLS")]
    Use(#[from] rustls::Error),
}

/// A self-signed certificate. It is valid as long as the process runs, as the private key is only in memory.
pub struct ReplicaCertificate {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    certified_key: Arc<CertifiedKey>,
    fingerprint: String,
    provider: Arc<CryptoProvider>,
}

impl ReplicaCertificate {
    /// Generates a key pair.
    ///
    /// # Errors
    /// The system has no random numbers, for example.
    pub fn generate() -> Result<Arc<Self>, CertificateError> {
        let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
        let certificate = generated.cert.der().clone();
        let key = PrivateKeyDer::from(generated.signing_key);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let chain = vec![certificate.clone()];
        Ok(Arc::new(Self {
            fingerprint: fingerprint_of(&certificate),
            certified_key: Arc::new(CertifiedKey::from_der(chain, key.clone_key(), &provider)?),
            certificate,
            key,
            provider,
        }))
    }

    /// Identifies the certificate.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// The TLS configuration for connecting to another replica. It presents this certificate, and trusts only the one with
    /// `fingerprint`.
    pub(super) fn client_config(&self, fingerprint: &str) -> Result<ClientConfig, rustls::Error> {
        let verifier = ExpectedCertificate {
            fingerprint: fingerprint.to_owned(),
            algorithms: self.provider.signature_verification_algorithms,
        };
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(vec![self.certificate.clone()], self.key.clone_key())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// The fingerprint of a TLS peer.
pub(super) fn peer_fingerprint(peer: &PeerCertificates) -> String {
    HEXLOWER.encode(peer.fingerprint())
}

fn fingerprint_of(certificate: &CertificateDer<'_>) -> String {
    let peer = PeerCertificates::new(vec![certificate.clone().into_owned()]);
    peer.as_ref().map(peer_fingerprint).unwrap_or_default()
}

/// Chooses the certificate of a new connection: the replica's own if the client asks for [`SERVER_NAME`], and otherwise the
/// ordinary serving certificate.
#[derive(Debug)]
pub(crate) struct ServingCertificates {
    for_replicas: Arc<CertifiedKey>,
    for_users: Arc<dyn ResolvesServerCert>,
}

impl ServingCertificates {
    pub(crate) fn new(replica: &ReplicaCertificate, users: Arc<dyn ResolvesServerCert>) -> Self {
        Self {
            for_replicas: Arc::clone(&replica.certified_key),
            for_users: users,
        }
    }
}

impl ResolvesServerCert for ServingCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name() == Some(SERVER_NAME) {
            return Some(Arc::clone(&self.for_replicas));
        }
        self.for_users.resolve(hello)
    }
}

/// Accepts only the certificate with this fingerprint.
#[derive(Debug)]
struct ExpectedCertificate {
    fingerprint: String,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ExpectedCertificate {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if fingerprint_of(end_entity) == self.fingerprint {
            return Ok(ServerCertVerified::assertion());
        }
        Err(Rejected::ApplicationVerificationFailure.into())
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
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
