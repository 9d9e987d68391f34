//! Decides which TLS certificates of an admission webhook are trusted. It accepts those that kube-apiserver accepts.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, UnixTime,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

/// The TLS configuration for calls to a webhook with this `caBundle`. If that is empty, the CAs of the system are trusted.
pub(super) fn client_config(ca_bundle: &[u8]) -> Result<ClientConfig, String> {
    let bundle: Vec<_> = CertificateDer::pem_slice_iter(ca_bundle)
        .flatten()
        .collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match ca_bundle {
        [] => rustls_native_certs::load_native_certs().certs,
        _ => bundle.clone(),
    });
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let roots = Arc::new(roots);
    let algorithms = provider.signature_verification_algorithms.all;
    let standard =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(|_| "its caBundle has no valid certificate")?;
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Ok(config
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier {
            bundle,
            roots,
            algorithms,
            standard,
        }))
        .with_no_client_auth())
}

/// Like Go, this verifier also accepts a certificate that is itself in the bundle, and one that is marked as a CA.
/// `openssl req -x509` sets that mark, and rustls refuses it in the certificate of a server.
#[derive(Debug)]
struct Verifier {
    bundle: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    /// The standard verifier of rustls. Only the signatures of the handshake are left to it.
    standard: Arc<WebPkiServerVerifier>,
}

impl Verifier {
    /// Verifies the chain of a server's certificate. rustls checks a copy without the mark of a CA, so all its other checks
    /// still apply. The issuer's signature is verified over the original bytes.
    fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let copy = without_ca_mark(certificate).unwrap_or_else(|| certificate.clone());
        let original = parse(certificate)?;
        let unmarked = parse(&copy)?;
        let signature_checks: Vec<_> = self
            .algorithms
            .iter()
            .map(|&algorithm| OriginalSignatureCheck {
                algorithm,
                original: original.tbs_certificate.as_ref(),
                unmarked: unmarked.tbs_certificate.as_ref(),
            })
            .collect();
        let algorithms = signature_checks
            .iter()
            .map(|algorithm| -> &dyn SignatureVerificationAlgorithm { algorithm });
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(&copy)?,
            &self.roots,
            intermediates,
            now,
            &algorithms.collect::<Vec<_>>(),
        )
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

/// A copy of a certificate with `CA:FALSE`, or `None` if it does not have `CA:TRUE`.
fn without_ca_mark(certificate: &CertificateDer<'_>) -> Option<CertificateDer<'static>> {
    let parsed = parse(certificate).ok()?;
    let constraints = parsed
        .get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS)
        .ok()??
        .value;
    // In DER, this is a SEQUENCE that begins with the BOOLEAN true.
    let [0x30, _, 0x01, 0x01, mark @ 0xff, ..] = constraints else {
        return None;
    };
    let mut copy = certificate.to_vec();
    copy[certificate.element_offset(mark)?] = 0;
    Some(copy.into())
}

/// A signature algorithm that verifies the original of a certificate when it is asked to verify the unmarked copy.
#[derive(Debug)]
struct OriginalSignatureCheck<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    /// The signed part of the certificate, as the server has sent it.
    original: &'a [u8],
    /// The same part of the copy with `CA:FALSE`.
    unmarked: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalSignatureCheck<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.unmarked {
            self.original
        } else {
            message
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        if !self.bundle.iter().any(|trusted| trusted == certificate) {
            self.verify_chain(certificate, intermediates, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        // The certificate itself is in the bundle, so only its dates remain to be checked.
        let parsed = parse(certificate)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < parsed.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > parsed.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
