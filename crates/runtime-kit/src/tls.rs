//! TLS certificates that are replaced while the process runs.
//!
//! Servers build their rustls configuration around a [`ReloadingCertificate`] and run
//! [`ReloadingCertificate::watch`] beside it. The module also installs the cryptography provider, and recognises TLS
//! errors that come from wrong settings.

use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
pub use crate::reloading_file::RELOAD_INTERVAL;
use crate::reloading_file::ReloadingFile;

/// Makes aws-lc the default cryptography provider of this process. Every binary calls this first. A
/// second call changes nothing.
pub fn install_default_provider() {
    let installed = default_provider().install_default();
    if installed.is_err() {
        tracing::debug!("a cryptography provider is installed already");
    }
}

/// Begins the configuration of a TLS server, with aws-lc and the default versions of TLS.
#[expect(clippy::expect_used, reason = "aws-lc supports the default versions")]
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default versions")
}

/// Begins the configuration of a TLS client, with aws-lc and the default versions of TLS.
#[expect(clippy::expect_used, reason = "aws-lc supports the default versions")]
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default versions")
}

/// The error message for a certificate of X.509 version 1 or 2. Go programs such as kubectl accept those, but rustls does not.
pub(crate) const OLD_VERSION_REMEDY: &str = "the certificate is not of X.509 version 3: sign it again with an \
    extension, for example by adding -extfile <(echo basicConstraints=CA:FALSE) to openssl x509 -req; its key can stay";

/// Whether this error says that the settings of a client and its server do not fit. For example, one of them does not
/// accept the other's certificate, or the server speaks no TLS.
pub fn is_mismatch(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::{AlertDescription as Alert, Error as Tls, InvalidMessage};

    matches!(
        crate::error_text::tls_error(error),
        Some(
            Tls::InvalidCertificate(_)
                | Tls::InvalidMessage(InvalidMessage::InvalidContentType)
                | Tls::PeerIncompatible(_)
                | Tls::AlertReceived(
                    Alert::BadCertificate
                        | Alert::CertificateExpired
                        | Alert::CertificateRequired
                        | Alert::CertificateRevoked
                        | Alert::CertificateUnknown
                        | Alert::HandshakeFailure
                        | Alert::ProtocolVersion
                        | Alert::UnknownCA
                        | Alert::UnrecognisedName
                        | Alert::UnsupportedCertificate
                )
        )
    )
}

/// Whether rustls has refused a certificate because it is of X.509 version 1 or 2.
pub fn is_old_certificate_version(error: &rustls::Error) -> bool {
    // rustls does not export the type of this cause.
    matches!(
        error,
        rustls::Error::InvalidCertificate(rustls::CertificateError::Other(cause))
            if format!("{cause:?}").contains("UnsupportedCertVersion")
    )
}

/// A certificate chain and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// PEM, leaf first.
    pub certificate: PathBuf,
    /// PEM: PKCS #8, PKCS #1 or SEC 1.
    pub key: PathBuf,
}

/// Why a key pair cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{path} holds no readable PEM certificate")]
    ParseCertificate {
        path: PathBuf,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("{path} holds no readable PEM private key")]
    ParseKey {
        path: PathBuf,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    /// The key does not belong to the certificate, or is of a kind that rustls does not support.
    #[error("the key in {key} cannot be used with the certificate in {certificate}")]
    Mismatch {
        certificate: PathBuf,
        key: PathBuf,
        #[source]
        source: rustls::Error,
    },
}

impl KeyPairFiles {
    fn load(&self) -> Result<CertifiedKey, Error> {
        let no_certificate = |source| Error::ParseCertificate {
            path: self.certificate.clone(),
            source,
        };
        let certificates = CertificateDer::pem_slice_iter(&read(&self.certificate)?)
            .collect::<Result<Vec<_>, _>>()
            .map_err(no_certificate)?;
        if certificates.is_empty() {
            return Err(no_certificate(rustls_pki_types::pem::Error::NoItemsFound));
        }
        let key =
            PrivateKeyDer::from_pem_slice(&read(&self.key)?).map_err(|source| Error::ParseKey {
                path: self.key.clone(),
                source,
            })?;
        let provider = default_provider();
        CertifiedKey::from_der(certificates, key, &provider).map_err(|source| Error::Mismatch {
            certificate: self.certificate.clone(),
            key: self.key.clone(),
            source,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|source| Error::Read {
        path: path.to_owned(),
        source,
    })
}

/// A server certificate that is reloaded when its files change. Use it as the certificate resolver
/// of rustls.
pub struct ReloadingCertificate(Arc<ReloadingFile<CertifiedKey, Error>>);

impl ReloadingCertificate {
    /// Reads the key pair.
    ///
    /// # Errors
    /// It cannot be used.
    pub async fn load(files: KeyPairFiles) -> Result<Arc<Self>, Error> {
        let paths = vec![files.certificate.clone(), files.key.clone()];
        let file = tokio::task::spawn_blocking(|| ReloadingFile::open(paths, move || files.load()))
            .await
            .unwrap_or_else(|error| resume_unwind(error.into_panic()))?;
        Ok(Arc::new(Self(file)))
    }

    /// The certificate and key in use.
    pub fn current(&self) -> Arc<CertifiedKey> {
        self.0.current()
    }

    /// Reads the files again if they have changed. Returns whether there is a new pair.
    ///
    /// # Errors
    /// The new pair is invalid, and the old one stays in use. This happens for a moment if
    /// certificate and key are not replaced together.
    pub async fn reload(&self) -> Result<bool, Arc<Error>> {
        self.0.reload().await
    }

    /// Reloads at an interval until `shutdown`.
    pub async fn watch(
        self: Arc<Self>,
        interval: Duration,
        clock: Arc<dyn Clock>,
        shutdown: CancellationToken,
    ) {
        let watching = Arc::clone(&self.0).watch(interval, clock);
        shutdown.run_until_cancelled(watching).await;
    }
}

impl std::fmt::Debug for ReloadingCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReloadingCertificate")
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertifiedKey as Generated, generate_simple_self_signed};

    use super::*;

    struct Pair {
        certificate: String,
        key: String,
        der: Vec<u8>,
    }

    fn generate() -> Pair {
        let names = vec!["localhost".to_owned()];
        let Generated { cert, signing_key } =
            generate_simple_self_signed(names).expect("a certificate");
        Pair {
            certificate: cert.pem(),
            key: signing_key.serialize_pem(),
            der: cert.der().to_vec(),
        }
    }

    fn files(folder: &tempfile::TempDir) -> KeyPairFiles {
        KeyPairFiles {
            certificate: folder.path().join("tls.crt"),
            key: folder.path().join("tls.key"),
        }
    }

    fn write(files: &KeyPairFiles, pair: &Pair) {
        std::fs::write(&files.certificate, &pair.certificate).expect("written");
        std::fs::write(&files.key, &pair.key).expect("written");
    }

    fn served(certificate: &ReloadingCertificate) -> Vec<u8> {
        certificate.current().cert[0].to_vec()
    }

    #[tokio::test]
    async fn a_replaced_pair_is_served_after_the_next_interval() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = files(&folder);
        let old = generate();
        let new = generate();
        write(&files, &old);
        let certificate = ReloadingCertificate::load(files.clone())
            .await
            .expect("loaded");
        assert_eq!(served(&certificate), old.der);
        assert!(!certificate.reload().await.expect("readable"));

        write(&files, &new);
        assert!(certificate.reload().await.expect("readable"));
        assert_eq!(served(&certificate), new.der);
    }

    #[tokio::test]
    async fn the_old_pair_stays_in_use_until_both_files_are_replaced() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = files(&folder);
        let old = generate();
        let new = generate();
        write(&files, &old);
        let certificate = ReloadingCertificate::load(files.clone())
            .await
            .expect("loaded");

        std::fs::write(&files.certificate, &new.certificate).expect("written");
        let error = certificate
            .reload()
            .await
            .expect_err("the key is another one's");
        assert!(matches!(*error, Error::Mismatch { .. }), "{error}");
        assert_eq!(served(&certificate), old.der);

        std::fs::write(&files.key, &new.key).expect("written");
        assert!(certificate.reload().await.expect("whole"));
        assert_eq!(served(&certificate), new.der);
    }

    #[tokio::test]
    async fn missing_and_damaged_files_are_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = files(&folder);
        let missing = ReloadingCertificate::load(files.clone())
            .await
            .expect_err("no files");
        assert!(missing.to_string().contains("tls.crt"));
        let pair = generate();
        std::fs::write(&files.certificate, "not a certificate").expect("written");
        std::fs::write(&files.key, &pair.key).expect("written");
        let damaged = ReloadingCertificate::load(files)
            .await
            .expect_err("no certificate");
        assert!(
            matches!(damaged, Error::ParseCertificate { .. }),
            "{damaged}"
        );
    }

    #[tokio::test]
    async fn the_watch_reloads_at_its_interval_and_ends_at_shutdown() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = files(&folder);
        let old = generate();
        let new = generate();
        write(&files, &old);
        let certificate = ReloadingCertificate::load(files.clone())
            .await
            .expect("loaded");
        let clock = crate::SteppedClock::default();
        let stop = CancellationToken::new();
        let watching = tokio::spawn(Arc::clone(&certificate).watch(
            RELOAD_INTERVAL,
            Arc::new(clock.clone()),
            stop.clone(),
        ));
        write(&files, &new);
        let replaced = async {
            while served(&certificate) != new.der {
                clock.advance(RELOAD_INTERVAL);
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), replaced)
            .await
            .expect("reloaded");
        stop.cancel();
        watching.await.expect("ended");
    }
}
