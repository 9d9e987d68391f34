//! Verifies client certificates against a bundle of certificate authorities.
//!
//! The bundle caches its results. A new bundle starts with an empty cache, so a rotation takes effect on open
//! connections with their next request.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime_kit::Clock;
use rustls::{
    DistinguishedName, RootCertStore,
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use sha2::{Digest, Sha256};
use thiserror::Error;
use x509_parser::{oid_registry::Oid, prelude::*};

use super::peer::PeerCertificates;

/// The most results that a bundle caches. A cluster has few front proxy certificates.
const CACHE_SIZE: usize = 1024;
/// How long a rejection is cached: short, because a certificate may become valid.
const REJECTION_TTL: Duration = Duration::from_secs(10);
/// The shortest time between two warnings about certificates, which anybody can send.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// Attribute of the subject that contains the UID of a Kubernetes user.
const UID_OID: [u64; 8] = [1, 3, 6, 1, 4, 1, 57683, 2];

/// Why a bundle is invalid.
#[derive(Debug, Error)]
pub(crate) enum CaBundleError {
    /// The text is not PEM.
    #[error("the CA bundle is not valid PEM")]
    Pem(#[source] rustls_pki_types::pem::Error),
    /// The bundle is empty.
    #[error("the CA bundle holds no certificate")]
    Empty,
    /// A certificate cannot be a trust anchor.
    #[error("certificate {index} of the CA bundle cannot be used as an authority")]
    Anchor {
        /// Position in the bundle, from 0.
        index: usize,
        /// What is wrong with it.
        #[source]
        source: rustls::Error,
    },
    /// rustls rejects the bundle.
    #[error("the CA bundle cannot be used to verify clients")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
}

/// The subject of a verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subject {
    /// Empty if there is none.
    pub(crate) common_name: String,
    /// Organizations, in order: the groups of a client certificate.
    pub(crate) organizations: Vec<String>,
    /// Empty if there is none.
    pub(crate) uid: String,
    /// Lower-case hex SHA-256 of the certificate.
    pub(crate) sha256: String,
}

/// The subject of a valid certificate, or why it is rejected.
type Verification = Result<Arc<Subject>, Arc<str>>;

struct CachedVerification {
    result: Verification,
    until: UnixTime,
}

/// Authorities that sign client certificates.
pub(crate) struct CaBundle {
    pem: String,
    verifier: Arc<dyn ClientCertVerifier>,
    clock: Arc<dyn Clock>,
    /// The results of verifications, by the fingerprint of the certificate chain.
    cache: Mutex<HashMap<[u8; 32], CachedVerification>>,
    /// The earliest time of the next warning, by [`Clock::elapsed`].
    next_warning: Mutex<Duration>,
}

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaBundle")
            .field("authorities", &self.verifier.root_hint_subjects().len())
            .finish_non_exhaustive()
    }
}

impl CaBundle {
    /// Parses a PEM bundle. `clock` is used to check whether certificates have expired.
    ///
    /// # Errors
    /// [`CaBundleError`] when the bundle is empty or a certificate is invalid.
    pub(crate) fn from_pem(pem: &str, clock: Arc<dyn Clock>) -> Result<Self, CaBundleError> {
        let mut roots = RootCertStore::empty();
        for (index, certificate) in CertificateDer::pem_slice_iter(pem.as_bytes()).enumerate() {
            let certificate = certificate.map_err(CaBundleError::Pem)?;
            roots
                .add(certificate)
                .map_err(|source| CaBundleError::Anchor { index, source })?;
        }
        if roots.is_empty() {
            return Err(CaBundleError::Empty);
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
        )
        .build()
        .map_err(CaBundleError::Verifier)?;
        Ok(Self {
            pem: pem.to_owned(),
            verifier,
            clock,
            cache: Mutex::default(),
            next_warning: Mutex::default(),
        })
    }

    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    /// DER subjects of the authorities, for the CertificateRequest of a TLS handshake.
    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    /// Verifies that one of the authorities signed the certificate of `peer`, that it is valid now and that it is
    /// for clients. Returns its subject.
    ///
    /// # Errors
    /// Why the certificate is rejected, for the log.
    pub(crate) fn verify(&self, peer: &PeerCertificates) -> Verification {
        let now = unix_time(self.clock.now().as_second());
        if let Some(known) = self.cache.lock().get(peer.fingerprint())
            && now < known.until
        {
            return known.result.clone();
        }
        let verification = self.verify_uncached(peer, now);
        let result = verification.result.clone();
        let mut cache = self.cache.lock();
        if cache.len() >= CACHE_SIZE {
            cache.clear();
        }
        cache.insert(*peer.fingerprint(), verification);
        result
    }

    /// Logs that a certificate is rejected for its old version of X.509. kube-apiserver accepts such certificates, so
    /// without this warning the administrator would not know why requests get 401.
    fn warn_of_old_version(&self, peer: &PeerCertificates, error: &str) {
        let mut next_warning = self.next_warning.lock();
        let elapsed = self.clock.elapsed();
        if elapsed >= *next_warning {
            *next_warning = elapsed + WARNING_INTERVAL;
            let subject = read_subject(peer.leaf()).unwrap_or_default();
            let common_name = runtime_kit::shortened(&subject.common_name, 64);
            tracing::warn!(?common_name, error, "a client certificate is rejected");
        }
    }

    fn verify_uncached(&self, peer: &PeerCertificates, now: UnixTime) -> CachedVerification {
        let rejected = |why: String| CachedVerification {
            result: Err(why.into()),
            until: UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + REJECTION_TTL),
        };
        if let Err(err) = self
            .verifier
            .verify_client_cert(peer.leaf(), peer.intermediates(), now)
        {
            let why = format!("client certificate: {}", runtime_kit::chain(&err));
            if runtime_kit::tls::is_old_certificate_version(&err) {
                self.warn_of_old_version(peer, &why);
            }
            return rejected(why);
        }
        let subject = match read_subject(peer.leaf()) {
            Ok(subject) => subject,
            Err(why) => return rejected(why),
        };
        CachedVerification {
            until: valid_until(peer),
            result: Ok(Arc::new(subject)),
        }
    }
}

fn unix_time(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// The earliest time at which any certificate of the chain expires. The cached result ends then.
fn valid_until(peer: &PeerCertificates) -> UnixTime {
    std::iter::once(peer.leaf())
        .chain(peer.intermediates())
        .map(|certificate| {
            X509Certificate::from_der(certificate)
                .map_or(0, |(_, parsed)| parsed.validity().not_after.timestamp())
        })
        .min()
        .map_or(UnixTime::since_unix_epoch(Duration::ZERO), unix_time)
}

fn read_subject(leaf: &CertificateDer<'_>) -> Result<Subject, String> {
    let (_, certificate) = X509Certificate::from_der(leaf)
        .map_err(|err| format!("client certificate cannot be parsed: {err}"))?;
    let subject = certificate.subject();
    let text = |attribute: &AttributeTypeAndValue<'_>| attribute.as_str().map(str::to_owned);
    // Of several common names the last one counts, as in Go.
    let common_name = match subject.iter_common_name().last() {
        None => String::new(),
        Some(name) => text(name).map_err(|err| format!("common name is not text: {err}"))?,
    };
    let organizations = subject
        .iter_organization()
        .map(text)
        .collect::<Result<_, _>>()
        .map_err(|err| format!("organization is not text: {err}"))?;
    let uid_oid = Oid::from(&UID_OID).map_err(|_| "UID attribute type".to_owned())?;
    let mut uids = subject.iter_by_oid(&uid_oid);
    let uid = match (uids.next(), uids.next()) {
        (None, _) => String::new(),
        (Some(uid), None) => text(uid).map_err(|err| format!("UID is not text: {err}"))?,
        (Some(_), Some(_)) => return Err("client certificate names more than one UID".to_owned()),
    };
    Ok(Subject {
        common_name,
        organizations,
        uid,
        sha256: data_encoding::HEXLOWER.encode(&Sha256::digest(leaf)),
    })
}

#[cfg(test)]
mod tests {
    use rcgen::date_time_ymd;
    use runtime_kit::SteppedClock;

    use super::*;
    use crate::auth::test_pki::{Authority, client_params};

    const DAY: Duration = Duration::from_hours(24);

    fn at(date: &str) -> SteppedClock {
        SteppedClock::new(format!("{date}T00:00:00Z").parse().unwrap())
    }

    #[test]
    fn a_cached_certificate_is_rejected_when_it_expires() {
        let authority = Authority::new("ca");
        let clock = at("2026-01-09");
        let ca = CaBundle::from_pem(&authority.pem(), Arc::new(clock.clone())).unwrap();
        let mut params = client_params("bob");
        params.not_after = date_time_ymd(2026, 1, 10);
        let peer = authority.issue(&params).peer();
        assert!(ca.verify(&peer).is_ok());
        clock.advance(2 * DAY);
        assert!(ca.verify(&peer).is_err());
    }

    #[test]
    fn a_certificate_is_accepted_at_most_ten_seconds_after_it_becomes_valid() {
        let authority = Authority::new("ca");
        let clock = at("2026-01-09");
        let ca = CaBundle::from_pem(&authority.pem(), Arc::new(clock.clone())).unwrap();
        let mut params = client_params("bob");
        params.not_before = date_time_ymd(2026, 1, 10);
        let peer = authority.issue(&params).peer();
        // One second before the certificate becomes valid, it is rejected, and that result is cached for ten seconds.
        clock.advance(Duration::from_secs(24 * 3600 - 1));
        assert!(ca.verify(&peer).is_err());
        clock.advance(Duration::from_secs(10));
        assert!(ca.verify(&peer).is_ok());
    }

    #[test]
    fn the_cache_has_a_maximum_size() {
        let authority = Authority::new("ca");
        let clock = at("2026-01-09");
        let ca = CaBundle::from_pem(&authority.pem(), Arc::new(clock)).unwrap();
        for index in 0..=CACHE_SIZE {
            let nonsense = CertificateDer::from(index.to_be_bytes().to_vec());
            let peer = PeerCertificates::new(vec![nonsense]).unwrap();
            assert!(ca.verify(&peer).is_err());
        }
        assert!(ca.cache.lock().len() <= CACHE_SIZE);
        assert!(ca.verify(&authority.client("bob").peer()).is_ok());
    }

    #[test]
    fn a_bundle_without_a_certificate_is_refused() {
        for pem in ["", "nonsense"] {
            let rejected = CaBundle::from_pem(pem, Arc::new(at("2026-01-09")));
            assert!(
                matches!(rejected, Err(CaBundleError::Empty)),
                "{rejected:?}"
            );
        }
    }
}
